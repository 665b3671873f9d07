//! Counts a large request in the pool of requests.

use std::time::Instant;

use castd_actors::Error;
use castd_actors::framework::{Held, Pool};
use tonic::Status;

use crate::services::ServiceError;

/// Requests up to this size are not counted: they fit into the buffer of their connection.
pub(super) const SMALL_REQUEST_BYTES: u64 = 64 << 10;

/// The error of a request whose memory its pool has reclaimed.
pub(super) fn stalled() -> Status {
    Status::unavailable(
        "castd: the client has stopped sending its request, and others need its memory",
    )
}

/// The memory of one gRPC request. It is released on drop.
#[derive(Debug, Default)]
pub(crate) struct Received {
    uncounted_bytes: u64,
    memory: Option<Held>,
}

impl Received {
    /// Adds `bytes` to the request. They are counted in steps of [`SMALL_REQUEST_BYTES`].
    ///
    /// # Errors
    /// `TooManyRequests` when other requests hold the pool.
    pub(super) fn count(&mut self, pool: &Pool, bytes: usize) -> Result<(), Status> {
        self.uncounted_bytes += bytes as u64;
        if self.uncounted_bytes <= SMALL_REQUEST_BYTES {
            return Ok(());
        }
        let memory = self.memory.get_or_insert_with(|| pool.hold(0));
        if memory.try_grow(std::mem::take(&mut self.uncounted_bytes)) {
            return Ok(());
        }
        // The client will try again, and half of the pool has room for the largest request.
        pool.reclaim(pool.size() / 2, Instant::now());
        Err(ServiceError::from(Error::TooManyRequests).into())
    }

    /// Waits for more of the request. Fails if the pool reclaims its memory first.
    pub(super) async fn wait_for<T>(&self, client: impl Future<Output = T>) -> Result<T, Status> {
        match &self.memory {
            Some(memory) => Box::pin(memory.wait_for(client)).await.ok_or_else(stalled),
            None => Ok(client.await),
        }
    }
}
