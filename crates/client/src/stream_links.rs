//! The extra connections to an endpoint. Each closes when it is idle, before a firewall forgets it.
//!
//! They carry the watches that exceed the main connection's limit of streams, and the proxy's *heavy*
//! streams: unary calls with large responses, and watches that read old events. The main connection
//! carries all other calls, and the renewals of leases.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;
use tonic::Status;

use crate::link::Link;
use crate::route::{Metadata, Route};
use crate::status::is_connection_lost;

/// The streams of the first connection. Each further connection gets four times as many, up to
/// [`STREAMS_MAX`].
const FIRST_STREAMS: usize = 8;
const STREAMS_MAX: usize = 4096;
/// Stands for the limit of a server that has not told it.
const ASSUMED_STREAMS_MAX: usize = 64;
/// The streams that a connection keeps free for probes, if the server limits its streams.
const PROBE_STREAMS: usize = 2;

/// The maximum number of heavy streams on the main connection. A member sends one frame of each stream in
/// turn, so on a slow network each heavy stream delays the renewals of leases.
const HEAVY_STREAMS_MAX: usize = 4;

const WINDOW_BYTES_MIN: usize = 16 << 10;
const WINDOW_BYTES_MAX: usize = 2 << 20;
/// With the n-th stream, windows get the budget divided by n and by this number. So the windows of
/// tens of thousands of streams together stay within the budget.
const WINDOW_DIVISOR: usize = 8;

/// A connection is checked this often, and closes if no stream has used it since the last check.
const IDLE_TIME: Duration = Duration::from_secs(4);

/// The further connections that belong to one link.
#[derive(Debug)]
pub(crate) struct StreamLinks {
    watches: Mutex<Vec<Weak<Link>>>,
    piped: Mutex<Vec<Weak<Link>>>,
    /// Each heavy stream on the main connection holds one of these permits.
    heavy: Arc<Semaphore>,
}

impl Default for StreamLinks {
    fn default() -> Self {
        let heavy = Arc::new(Semaphore::new(HEAVY_STREAMS_MAX));
        Self { watches: Mutex::default(), piped: Mutex::default(), heavy }
    }
}

/// Counts the long streams of one connection.
#[derive(Debug, Default)]
pub(crate) struct Streams {
    /// Each stream has a clone.
    was_used: Arc<AtomicBool>,
}

/// Counts one stream against its connection's limit of streams, until it is dropped.
#[derive(Debug)]
pub struct StreamPermit {
    link: Arc<Link>,
    was_used: Arc<AtomicBool>,
    pub(crate) heavy: Option<OwnedSemaphorePermit>,
}

impl StreamPermit {
    /// `None` if the connection has `streams_max` streams already.
    fn try_new(link: &Arc<Link>, streams_max: usize) -> Option<Self> {
        let was_used = Arc::clone(&link.streams.was_used);
        let has_room = Arc::strong_count(&was_used) - 1 <= streams_max;
        has_room.then(|| Self { link: Arc::clone(link), was_used, heavy: None })
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.was_used.store(true, Relaxed);
    }
}

impl Route {
    /// The server's limit of streams on one connection.
    pub(crate) fn streams_max(&self) -> usize {
        self.link.endpoint.streams_max().unwrap_or(ASSUMED_STREAMS_MAX)
    }

    /// Opens the connection of calls, which learns the server's limit of streams.
    pub(crate) async fn connect(&self) -> Result<(), Status> {
        if self.link.is_connected() {
            return Ok(());
        }
        match self.with(Metadata::default()).probe().await {
            Err(status) if is_connection_lost(&status) => Err(status),
            _ => Ok(()),
        }
    }

    /// This route if it has fewer than `watches_max` watches, or else a further connection.
    pub(crate) async fn with_room(
        self,
        watches_max: usize,
    ) -> Result<(Self, StreamPermit), Status> {
        match StreamPermit::try_new(&self.link, watches_max) {
            Some(permit) => Ok((self, permit)),
            None => self.apart(None).await,
        }
    }

    /// Waits until the main connection has fewer than [`HEAVY_STREAMS_MAX`] heavy streams, and adds one.
    pub(crate) async fn beside_calls(self) -> Result<(Self, StreamPermit), Status> {
        let heavy = Arc::clone(&self.link.stream_links.heavy).acquire_owned().await.ok();
        let (route, mut permit) = self.clone().with_room(self.streams_max() / 2).await?;
        permit.heavy = heavy;
        Ok((route, permit))
    }

    /// Chooses the connection for a heavy stream. An extra connection is used as soon as it is open. After
    /// `patience` the main connection may be used too, because a full member accepts no new connection.
    pub(crate) async fn for_heavy_stream(
        self,
        windows_bytes: Option<usize>,
        patience: Duration,
    ) -> Result<(Self, StreamPermit), Status> {
        self.connect().await?;
        let beside_calls = async {
            if !patience.is_zero() {
                sleep(patience).await;
            }
            self.clone().beside_calls().await
        };
        let further = async {
            let (route, permit) = self.clone().apart(windows_bytes).await?;
            Box::pin(route.connect()).await.map(|()| (route, permit))
        };
        tokio::select! {
            biased;
            found = beside_calls => found,
            Ok(found) = further => Ok(found),
        }
    }

    /// A route on the first further connection that has room. With `windows_bytes`, the windows of all
    /// such streams share that memory.
    pub(crate) async fn apart(
        self,
        windows_bytes: Option<usize>,
    ) -> Result<(Self, StreamPermit), Status> {
        self.connect().await?;
        let StreamLinks { watches, piped, .. } = &self.link.stream_links;
        let mut links = if windows_bytes.is_some() { piped.lock() } else { watches.lock() };
        let allowed = self.streams_max().saturating_sub(PROBE_STREAMS).clamp(1, STREAMS_MAX);
        let mut capacity = FIRST_STREAMS.min(allowed);
        let mut total = 0;
        for position in 0.. {
            total += capacity;
            if position == links.len() {
                links.push(Weak::new());
            }
            let link = links[position].upgrade().unwrap_or_else(|| {
                let window = |bytes: usize| {
                    (bytes / WINDOW_DIVISOR / total).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX)
                };
                let link = self.link.for_streams(windows_bytes.map(window));
                links[position] = Arc::downgrade(&link);
                tokio::spawn(keep_while_used(Arc::clone(&link)));
                link
            });
            if let Some(permit) = StreamPermit::try_new(&link, capacity) {
                return Ok((Self { link: Arc::clone(&permit.link), ..self.clone() }, permit));
            }
            capacity = (4 * capacity).min(allowed);
        }
        unreachable!("a new connection has room")
    }
}

async fn keep_while_used(link: Arc<Link>) {
    let was_used = &link.streams.was_used;
    loop {
        sleep(IDLE_TIME).await;
        if Arc::strong_count(was_used) == 1 && !was_used.swap(false, Relaxed) {
            return;
        }
    }
}
