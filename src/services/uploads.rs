//! Limits the large request bodies that are received at a time.

use std::pin::pin;
use std::time::Duration;

use castd_actors::Error;

use super::budget::{MemoryPool, Reservation};

/// Bodies up to this size need no reservation: they fit into the buffer of their connection.
const SMALL_BODY_BYTES: u64 = 64 << 10;

/// The assumed size of a body whose length is not known in advance.
const UNKNOWN_BODY_BYTES: u64 = 256 << 10;

/// A body is in memory about this many times while it is parsed and proposed.
const COPIES: usize = 3;

/// A slow client, or one that waits for a lock, keeps others waiting for this long at most.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The memory for large bodies. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Uploads {
    /// For JSON, which waits in its socket.
    reserved: MemoryPool,
    /// For gRPC, which cannot wait.
    counted: MemoryPool,
}

/// The bytes of one request that have arrived. Their memory is released on drop.
#[derive(Debug, Default)]
pub(crate) struct Received {
    uncounted_bytes: usize,
    reservations: Vec<Reservation>,
}

impl Uploads {
    /// Requests of gRPC may have `budget_bytes` together, which take [`COPIES`] times as much memory.
    /// One request of `request_bytes_max` always fits.
    pub(crate) fn new(budget_bytes: u64, request_bytes_max: usize) -> Self {
        let largest = (request_bytes_max as u64).saturating_mul(2);
        Self {
            reserved: MemoryPool::new(budget_bytes),
            counted: MemoryPool::new(budget_bytes.max(largest)),
        }
    }

    /// Counts more bytes of a request.
    ///
    /// # Errors
    /// `TooManyRequests` when the request is large, and others have all the memory.
    pub(crate) fn count(&self, received: &mut Received, bytes: usize) -> Result<(), Error> {
        received.uncounted_bytes += bytes;
        if received.uncounted_bytes as u64 > SMALL_BODY_BYTES {
            let reservation =
                self.counted.try_reserve(std::mem::take(&mut received.uncounted_bytes));
            received.reservations.push(reservation.ok_or(Error::TooManyRequests)?);
        }
        Ok(())
    }

    /// Waits for the memory of a body of this length, of which `max_bytes` are read at most.
    pub(crate) async fn reserve(
        &self,
        length: Option<u64>,
        max_bytes: usize,
    ) -> Option<Reservation> {
        let bytes = length.unwrap_or(UNKNOWN_BODY_BYTES).min(max_bytes as u64);
        if bytes <= SMALL_BODY_BYTES {
            return None;
        }
        Some(self.reserved.reserve((bytes as usize).saturating_mul(COPIES)).await)
    }
}

/// Runs `call`, and releases the reservation when the call ends or has taken too long.
pub(crate) async fn release_after<T>(
    reservation: Option<Reservation>,
    call: impl Future<Output = T>,
) -> T {
    let mut call = pin!(call);
    if reservation.is_some()
        && let Ok(outcome) = tokio::time::timeout(RESERVATION_TIMEOUT, &mut call).await
    {
        return outcome;
    }
    drop(reservation);
    call.await
}
