//! Limits the memory of the large request bodies that are being received at the same time.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use castd_actors::Error;

use super::budget::{MemoryPool, Reservation};

/// Bodies up to this size need no reservation: they fit into the buffer of their connection.
const SMALL_BODY_BYTES: u64 = 64 << 10;

/// The assumed size of a body whose length is not known in advance.
const UNKNOWN_BODY_BYTES: u64 = 256 << 10;

/// About this many copies of a JSON request body are in memory while it is parsed and proposed.
const COPIES: usize = 3;

/// The longest time for which a request keeps its memory reservation. Without this limit, a slow
/// client or a request that waits for a lock would block other requests.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(2);

/// A request loses its memory reservation if its body is incomplete and no byte arrives for this
/// long.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(250);

/// The memory budget for large request bodies. All clones share one budget.
#[derive(Clone, Debug)]
pub(crate) struct Uploads {
    /// The memory for JSON requests. If no memory is free, a request waits, and its body stays in
    /// the socket.
    json_pool: MemoryPool,
    /// The memory for gRPC requests. They cannot wait, so they are refused if no memory is free.
    grpc_pool: MemoryPool,
    refusals: Arc<AtomicU64>,
}

/// The memory that is reserved for the part of one gRPC request that has arrived so far. The memory
/// is released on drop.
#[derive(Debug, Default)]
pub(crate) struct Received {
    /// Received bytes for which no memory has been reserved yet.
    uncounted_bytes: usize,
    reservations: Vec<Reservation>,
}

impl Received {
    /// Whether the request holds memory that other requests may need.
    pub(crate) fn is_counted(&self) -> bool {
        !self.reservations.is_empty()
    }
}

impl Uploads {
    /// gRPC requests and JSON requests each get a budget of `budget_bytes`.
    pub(crate) fn new(budget_bytes: u64) -> Self {
        let pool = || MemoryPool::new(budget_bytes);
        Self { json_pool: pool(), grpc_pool: pool(), refusals: Arc::default() }
    }

    /// The number of requests that were refused for lack of memory.
    pub(crate) fn refusals(&self) -> u64 {
        self.refusals.load(Relaxed)
    }

    /// Records that `bytes` more bytes of a gRPC request have arrived. Reserves memory whenever
    /// more than [`SMALL_BODY_BYTES`] have accumulated.
    ///
    /// # Errors
    /// `TooManyRequests` when the request is large, and other requests hold all the memory.
    pub(crate) fn count(&self, received: &mut Received, bytes: usize) -> Result<(), Error> {
        received.uncounted_bytes += bytes;
        if received.uncounted_bytes as u64 > SMALL_BODY_BYTES {
            let uncounted_bytes = std::mem::take(&mut received.uncounted_bytes);
            let Some(reservation) = self.grpc_pool.try_reserve(uncounted_bytes) else {
                self.refusals.fetch_add(1, Relaxed);
                return Err(Error::TooManyRequests);
            };
            received.reservations.push(reservation);
        }
        Ok(())
    }

    /// Waits until there is memory for a JSON body, and reserves it. `length` is the body's length
    /// if known, and `max_bytes` is the maximum number of bytes that will be read. Returns `None`
    /// for a small body, which needs no reservation.
    pub(crate) async fn reserve(
        &self,
        length: Option<u64>,
        max_bytes: usize,
    ) -> Option<Reservation> {
        let bytes = length.unwrap_or(UNKNOWN_BODY_BYTES).min(max_bytes as u64);
        if bytes <= SMALL_BODY_BYTES {
            return None;
        }
        let needed_bytes = (bytes as usize).saturating_mul(COPIES);
        Some(self.json_pool.reserve(needed_bytes).await)
    }
}

/// Runs `call` to completion. Releases `reservation` when the call ends, or earlier if the call
/// takes longer than [`RESERVATION_TIMEOUT`] or the request body stops arriving. `missing_bytes`
/// returns the number of body bytes that have not arrived yet.
pub(crate) async fn release_after<T>(
    reservation: Option<Reservation>,
    missing_bytes: impl Fn() -> u64,
    call: impl Future<Output = T>,
) -> T {
    let mut call = pin!(call);
    let mut waited = Duration::ZERO;
    while reservation.is_some() && waited < RESERVATION_TIMEOUT {
        let missing_before = missing_bytes();
        if let Ok(outcome) = tokio::time::timeout(SILENCE_TIMEOUT, &mut call).await {
            return outcome;
        }
        let is_body_stalled = missing_before > 0 && missing_bytes() == missing_before;
        if is_body_stalled {
            break;
        }
        waited += SILENCE_TIMEOUT;
    }
    drop(reservation);
    call.await
}

#[cfg(test)]
#[tokio::test]
async fn stalled_body_loses_reservation_before_progressing_body() {
    let uploads = Uploads::new(600 << 10);
    let missing = AtomicU64::new(100);
    // A body of 100 KiB reserves 300 KiB, so two bodies use up the budget.
    let reserve = || uploads.reserve(Some(100 << 10), usize::MAX);
    // The first body receives one more byte at each check. The second body always lacks one byte.
    let moving =
        release_after(reserve().await, || missing.fetch_sub(1, Relaxed), std::future::pending());
    let stalled = release_after(reserve().await, || 1, std::future::pending());
    tokio::select! {
        () = moving => unreachable!(),
        () = stalled => unreachable!(),
        // A third body gets memory while the first body has been checked only a few times.
        _ = reserve() => assert!(missing.load(Relaxed) > 90),
    }
}
