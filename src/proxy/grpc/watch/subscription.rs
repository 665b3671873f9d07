//! The responses of a shared watch that one client has not taken yet.
//!
//! The shared watch never waits. A client that falls too far behind loses its subscription, and continues
//! with a dedicated watch after the responses that are queued.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use tokio::sync::mpsc;

use super::hub::Shared;

/// The most responses that a client may be behind.
const RESPONSES_MAX: usize = 8192;

/// Beyond this number of responses, their size is limited too.
const LARGE_RESPONSES_MAX: usize = 256;
const BYTES_MAX: usize = 4 << 20;

/// The end of the shared watch.
pub(super) struct Subscriber {
    responses: mpsc::Sender<Arc<Shared>>,
    queued_bytes: Arc<AtomicUsize>,
}

/// The end of the client.
pub(super) struct Subscription {
    responses: mpsc::Receiver<Arc<Shared>>,
    queued_bytes: Arc<AtomicUsize>,
}

pub(super) fn subscribe() -> (Subscriber, Subscription) {
    let ((sender, responses), queued_bytes) = (mpsc::channel(RESPONSES_MAX), Arc::default());
    let subscriber = Subscriber { responses: sender, queued_bytes: Arc::clone(&queued_bytes) };
    (subscriber, Subscription { responses, queued_bytes })
}

impl Subscriber {
    /// Queues a response. Returns false if the client has gone or is too far behind. It must then get no
    /// further response.
    pub(super) fn offer(&self, shared: &Arc<Shared>) -> bool {
        let queued = RESPONSES_MAX - self.responses.capacity();
        let queued_bytes = self.queued_bytes.fetch_add(shared.encoded.len(), Relaxed);
        (queued < LARGE_RESPONSES_MAX || queued_bytes < BYTES_MAX)
            && self.responses.try_send(Arc::clone(shared)).is_ok()
    }

    pub(super) fn is_closed(&self) -> bool {
        self.responses.is_closed()
    }
}

impl Subscription {
    /// The next response; `None` if the shared watch sends no more. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Arc<Shared>> {
        let shared = self.responses.recv().await?;
        self.queued_bytes.fetch_sub(shared.encoded.len(), Relaxed);
        Some(shared)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlog_is_limited_by_count_and_size() {
        for (size, expected) in [(1, RESPONSES_MAX), (4096, 1024), (1 << 20, LARGE_RESPONSES_MAX)] {
            let (encoded, response) = (vec![0; size].into(), Default::default());
            let shared = Arc::new(Shared { response, encoded, next: 0 });
            let (subscriber, _subscription) = subscribe();
            assert_eq!((0..).take_while(|_| subscriber.offer(&shared)).count(), expected);
        }
    }
}
