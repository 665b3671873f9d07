//! The proxy's memory for responses.
//!
//! A response takes its memory from a [`Pool`] before the proxy reads it, and waits if the pool is
//! used up. No client can keep that memory: whoever holds it for a slow client gives it up when
//! another response waits, and fetches the response again later.
//!
//! What was passed to a connection cannot be taken back. It counts as [`UnsentBytes`], and while
//! these have no room, connections get only small copies.

use std::sync::Arc;
use std::time::Duration;

use castd_actors::unsent::UnsentBytes;
use castd_client::relay::{self, UNGATED_BYTES_MAX};
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::{Code, Status};

use crate::services::budget::{MemoryPool, Reservation};

const MIB: u64 = 1 << 20;

/// A client counts as slow when a response has waited this long for it.
pub(super) const SLOW_AFTER: Duration = Duration::from_millis(100);

/// The sizes that follow from the proxy's memory limit.
#[derive(Debug)]
pub(super) struct Budget {
    /// Small responses have their own pool, so that they never wait behind large responses.
    small: Pool,
    large: Pool,
    pub(super) unsent: UnsentBytes,
    pub(super) windows_bytes: usize,
    pub(super) cache_bytes: u64,
    /// For the requests that the proxy has decompressed.
    pub(super) upload_bytes: u64,
    /// A response is in memory twice while it is encoded again.
    response_bytes_max: u64,
}

impl Budget {
    /// `memory_bytes` is `None` if the limit is unknown.
    pub(super) fn new(memory_bytes: Option<u64>) -> Arc<Self> {
        let memory_bytes = memory_bytes.unwrap_or(u64::MAX);
        let share = |divisor: u64, max_mib: u64| (memory_bytes / divisor).min(max_mib * MIB);
        Arc::new(Self {
            small: Pool::new(share(32, 64)),
            large: Pool::new(share(16, 128)),
            unsent: UnsentBytes::new(share(8, 256)),
            windows_bytes: share(8, 1024) as usize,
            cache_bytes: share(16, 64),
            upload_bytes: share(8, 128),
            response_bytes_max: memory_bytes / 3,
        })
    }

    pub(super) fn pool(&self, size: Size) -> &Pool {
        match size {
            Size::Small => &self.small,
            Size::Large => &self.large,
        }
    }
}

/// Selects the pool of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Size {
    Small,
    Large,
}

impl Size {
    pub(super) fn of(size_bytes: usize) -> Self {
        if size_bytes <= UNGATED_BYTES_MAX { Self::Small } else { Self::Large }
    }
}

/// Memory whose holders learn when others wait for it.
#[derive(Debug)]
pub(super) struct Pool {
    memory: MemoryPool,
    /// Number of reservations that wait.
    waiting: watch::Sender<usize>,
}

impl Pool {
    fn new(bytes: u64) -> Self {
        Self { memory: MemoryPool::new(bytes), waiting: watch::Sender::new(0) }
    }

    pub(super) async fn reserve(&self, bytes: usize) -> Reservation {
        if let Some(reservation) = self.memory.try_reserve(bytes) {
            return reservation;
        }
        self.waiting.send_modify(|waiting| *waiting += 1);
        let _waiting = Waiting(self);
        Box::pin(self.memory.reserve(bytes)).await
    }

    /// Resolves when a reservation waits.
    pub(super) async fn wanted(&self) {
        // The pool owns the sender, so there is no error.
        let _ = self.waiting.subscribe().wait_for(|waiting| *waiting > 0).await;
    }

    pub(super) fn is_half_free(&self) -> bool {
        self.memory.is_half_free()
    }
}

struct Waiting<'a>(&'a Pool);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.send_modify(|waiting| *waiting -= 1);
    }
}

/// Reserves the memory for the large responses of one call or one watch, before they are read.
#[derive(Debug)]
pub(super) struct Gate {
    budget: Arc<Budget>,
    /// Whether the call ends instead of waiting for memory. The member could otherwise fill the
    /// large flow control window of each waiting call.
    refuses: bool,
    state: Mutex<GateState>,
}

#[derive(Debug, Default)]
struct GateState {
    reservation: Option<Reservation>,
    /// Responses up to this size need no further reservation.
    covered_bytes: usize,
    refused_bytes: Option<usize>,
}

impl Gate {
    pub(super) fn waiting(budget: &Arc<Budget>) -> Arc<Self> {
        Arc::new(Self { budget: Arc::clone(budget), refuses: false, state: Mutex::default() })
    }

    /// For a request that can be repeated; see [`Self::repeat`].
    pub(super) fn refusing(budget: &Arc<Budget>) -> Arc<Self> {
        Arc::new(Self { budget: Arc::clone(budget), refuses: true, state: Mutex::default() })
    }

    /// Reserves `bytes`, and then admits each response up to `covered_bytes` without waiting.
    pub(super) async fn prepay(&self, bytes: usize, covered_bytes: usize) {
        drop(self.take());
        let reservation = Some(self.budget.large.reserve(bytes).await);
        *self.state.lock() = GateState { reservation, covered_bytes, refused_bytes: None };
    }

    /// The memory of the last response, if it was large.
    pub(super) fn take(&self) -> Option<Reservation> {
        std::mem::take(&mut *self.state.lock()).reservation
    }

    /// Runs `call`. If the gate has refused its response, waits for the memory and runs it again.
    pub(super) async fn repeat<T, F: Future<Output = Result<T, Status>>>(
        &self,
        call: impl Fn() -> F,
    ) -> Result<T, Status> {
        loop {
            let result = call().await;
            let refused_bytes = self.state.lock().refused_bytes.take();
            match refused_bytes {
                // The response may grow meanwhile.
                Some(bytes) if result.is_err() => self.prepay(bytes, bytes + bytes / 4).await,
                _ => return result,
            }
        }
    }

    async fn admit(self: Arc<Self>, size_bytes: usize) -> Result<(), Status> {
        if size_bytes as u64 > self.budget.response_bytes_max {
            let text = format!(
                "grpc: received message larger than max ({size_bytes} vs. {}), which is a third of the proxy's memory",
                self.budget.response_bytes_max
            );
            return Err(Status::resource_exhausted(text));
        }
        if size_bytes <= self.state.lock().covered_bytes {
            return Ok(());
        }
        if !self.refuses {
            self.prepay(size_bytes, 0).await;
            return Ok(());
        }
        let reservation = self.budget.large.memory.try_reserve(size_bytes);
        let refused_bytes = reservation.is_none().then_some(size_bytes);
        *self.state.lock() = GateState { reservation, covered_bytes: 0, refused_bytes };
        match refused_bytes {
            None => Ok(()),
            Some(_) => Err(Status::new(Code::Aborted, "castd: the response waits for memory")),
        }
    }
}

impl relay::Gate for Gate {
    fn admit(self: Arc<Self>, size_bytes: usize) -> BoxFuture<'static, Result<(), Status>> {
        Self::admit(self, size_bytes).boxed()
    }

    fn windows_bytes(&self) -> usize {
        self.budget.windows_bytes
    }
}
