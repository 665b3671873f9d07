//! Lets other tasks run before a connection goes on, however often h2 polls its socket meanwhile.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::task::{Context, Wake, Waker};

use crate::api::grpc;

/// A pause that lasts until the thread has run all tasks that were ready, or a batch of them.
#[derive(Debug)]
pub(super) struct Pause {
    is_over: AtomicBool,
    /// Wakes the connection at the end.
    pub(super) connection: Waker,
}

impl Pause {
    pub(super) fn start(context: &Context<'_>) -> Arc<Self> {
        let connection = context.waker().clone();
        let pause = Arc::new(Self { is_over: AtomicBool::new(false), connection });
        // tokio wakes tasks that have yielded before it polls for I/O.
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
        grpc::end_fan_out();
        self.connection.wake_by_ref();
    }
}
