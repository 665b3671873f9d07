//! Pauses a connection so that other tasks can run. A single yield would end as soon as h2 polls
//! the socket again, whereas a pause lasts until the other tasks have run.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::task::{Context, Wake, Waker};

use crate::api::grpc;

/// A pause that lasts until the thread has run the other tasks that were ready. If many tasks are
/// ready, the pause may end after tokio has run one batch of them.
#[derive(Debug)]
pub(super) struct Pause {
    is_over: AtomicBool,
    /// Wakes the connection's task when the pause is over.
    pub(super) connection: Waker,
}

impl Pause {
    /// Starts a pause. The task of `context` is woken when the pause ends.
    pub(super) fn start(context: &Context<'_>) -> Arc<Self> {
        let connection = context.waker().clone();
        let pause = Arc::new(Self { is_over: AtomicBool::new(false), connection });
        // Poll `yield_now` once, with the pause itself as the waker. tokio calls that waker after
        // it has run the other ready tasks, at the point where it checks for I/O.
        let waker = Waker::from(Arc::clone(&pause));
        let yielded = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
        if yielded.is_ready() {
            waker.wake();
        }
        pause
    }

    pub(super) fn is_over(&self) -> bool {
        self.is_over.load(Acquire)
    }
}

impl Wake for Pause {
    fn wake(self: Arc<Self>) {
        self.is_over.store(true, Release);
        // The other tasks have run and have sent their responses, so the connections on this thread
        // can stop delaying their flushes.
        grpc::end_fan_out();
        self.connection.wake_by_ref();
    }
}
