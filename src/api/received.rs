//! Counts a large request in the pool of requests.

use std::time::Instant;

use castd_actors::framework::{Held, Pool};
use castd_storage::Error;
use tonic::Status;

use crate::services::ServiceError;

/// Requests up to this size are not counted: they fit into the buffer of their connection.
pub(super) const SMALL_REQUEST_BYTES: u64 = 64 << 10;

const STALLED: &str =
    "castd: the client has stopped sending its request, and others need its memory";

/// The memory of one request. It is released on drop.
#[derive(Debug, Default)]
pub(crate) struct Received {
    counted_bytes: u64,
    memory: Option<Held>,
}

impl Received {
    /// Notes that the request has grown to `total_bytes`. It counts in steps, and never shrinks.
    ///
    /// # Errors
    /// `TooManyRequests` when other requests hold the pool.
    pub(super) fn count(&mut self, pool: &Pool, total_bytes: usize) -> Result<(), Status> {
        let more_bytes = (total_bytes as u64).saturating_sub(self.counted_bytes);
        if more_bytes <= SMALL_REQUEST_BYTES {
            return Ok(());
        }
        if self.memory.get_or_insert_with(|| pool.hold(0)).try_grow(more_bytes) {
            self.counted_bytes += more_bytes;
            return Ok(());
        }
        // The client will try again, and half of the pool has room for the largest request.
        pool.reclaim(pool.size() / 2, Instant::now());
        Err(ServiceError::from(Error::TooManyRequests).into())
    }

    pub(super) fn is_counted(&self) -> bool {
        self.memory.is_some()
    }

    /// Waits for more of the request. Fails if the pool reclaims its memory first.
    pub(super) async fn wait_for<T>(&self, client: impl Future<Output = T>) -> Result<T, Status> {
        match &self.memory {
            Some(memory) => {
                Box::pin(memory.wait_for(client)).await.ok_or_else(|| Status::unavailable(STALLED))
            }
            None => Ok(client.await),
        }
    }
}
