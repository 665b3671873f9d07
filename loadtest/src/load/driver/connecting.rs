//! Opens many connections at a time, and counts them for the progress bar.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::{StreamExt, TryStreamExt, stream};

use crate::error::LoadError;

/// The most connections that one thread opens at a time. It is half of nginx's listen backlog.
const CONCURRENT_MAX: usize = 256;

/// The connections of all threads of a run.
#[derive(Debug, Default)]
pub(crate) struct Connecting {
    wanted: AtomicU64,
    opened: AtomicU64,
}

impl Connecting {
    pub(crate) fn wanted(&self) -> u64 {
        self.wanted.load(Relaxed)
    }

    pub(crate) fn opened(&self) -> u64 {
        self.opened.load(Relaxed)
    }

    /// Calls `open` for each number. Returns the connections with their numbers, in any order.
    pub(crate) async fn open_all<T>(
        &self,
        numbers: impl ExactSizeIterator<Item = usize>,
        open: impl AsyncFn(usize) -> Result<T, LoadError>,
    ) -> Result<Vec<(usize, T)>, LoadError> {
        self.wanted.fetch_add(numbers.len() as u64, Relaxed);
        let attempts = stream::iter(numbers).map(async |number| {
            let connection = open(number).await?;
            self.opened.fetch_add(1, Relaxed);
            Ok((number, connection))
        });
        attempts.buffer_unordered(CONCURRENT_MAX).try_collect().await
    }
}
