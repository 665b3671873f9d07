//! The responses of a shared watch that one client has not taken yet.
//!
//! The shared watch never waits. A client that falls too far behind loses its subscription with the
//! queued responses, and continues with a dedicated watch. So all queues of a watch hold the same
//! newest responses.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::hub::{Shared, event_revision};

/// How far a client may be behind. The byte limit does not include the client's next response,
/// which may be of any size.
const RESPONSES_MAX: usize = 8192;
const BYTES_MAX: usize = 16 << 20;

/// The capacity that an empty queue keeps.
const IDLE_CAPACITY: usize = 16;

#[derive(Default)]
struct Channel {
    queue: Mutex<Queue>,
    changed: Notify,
}

#[derive(Default)]
struct Queue {
    responses: VecDeque<Arc<Shared>>,
    size_bytes: usize,
    /// No further response will be added.
    is_closed: bool,
    /// The discarded responses have no event before this revision; 0 if there are none.
    first_discarded: i64,
}

/// The sending end of a client's queue, held by the shared watch.
pub(super) struct Subscriber(Arc<Channel>);

/// The receiving end of a client's queue.
pub(super) struct Subscription(Arc<Channel>);

pub(super) fn subscribe() -> (Subscriber, Subscription) {
    let channel = Arc::new(Channel::default());
    (Subscriber(Arc::clone(&channel)), Subscription(channel))
}

impl Subscriber {
    /// Queues a response. Returns false if the client has gone or is too far behind.
    pub(super) fn offer(&self, shared: &Arc<Shared>) -> bool {
        let mut queue = self.0.queue.lock();
        if queue.is_closed {
            return false;
        }
        let next_bytes = queue.responses.front().map_or(0, |next| next.encoded.len());
        if queue.responses.len() >= RESPONSES_MAX || queue.size_bytes - next_bytes >= BYTES_MAX {
            queue.discard();
            return false;
        }
        queue.size_bytes += shared.encoded.len();
        queue.responses.push_back(Arc::clone(shared));
        self.0.changed.notify_one();
        true
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.queue.lock().is_closed
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.0.queue.lock().is_closed = true;
        self.0.changed.notify_one();
    }
}

impl Subscription {
    /// The next response; `None` if the shared watch sends no more. Cancel safe.
    pub(super) async fn next(&mut self) -> Option<Arc<Shared>> {
        loop {
            {
                let mut queue = self.0.queue.lock();
                if let Some(shared) = queue.responses.pop_front() {
                    queue.size_bytes -= shared.encoded.len();
                    return Some(shared);
                }
                if queue.is_closed {
                    return None;
                }
                queue.responses.shrink_to(IDLE_CAPACITY);
            }
            self.0.changed.notified().await;
        }
    }

    /// After the last response, the first revision that may have a discarded event; 0 if there is
    /// none. The client must continue there: the revisions before it may be compacted.
    pub(super) fn first_discarded(&self) -> i64 {
        self.0.queue.lock().first_discarded
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.0.queue.lock().discard();
    }
}

impl Queue {
    fn discard(&mut self) {
        let first = self.responses.iter().find_map(|shared| shared.response.events.first());
        let first_discarded = match first {
            Some(event) => event_revision(event),
            None => self.responses.back().map_or(0, |last| last.next),
        };
        *self = Self { is_closed: true, first_discarded, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::WatchResponse;
    use castd_proto::mvccpb::{Event, KeyValue};
    use futures::FutureExt;

    use super::*;

    fn response(size: usize) -> Arc<Shared> {
        let kv = Some(KeyValue { mod_revision: 7, ..KeyValue::default() });
        let events = vec![Event { kv, ..Event::default() }];
        let response = WatchResponse { events, ..WatchResponse::default() };
        Arc::new(Shared { response, encoded: vec![0; size].into(), next: 8 })
    }

    #[test]
    fn backlog_beyond_the_limits_is_discarded() {
        for (size, expected) in [(1, RESPONSES_MAX), (1 << 20, 17), (2 * BYTES_MAX, 2)] {
            let shared = response(size);
            let (subscriber, mut subscription) = subscribe();
            let mut queued = 0;
            for _ in 0..2 * RESPONSES_MAX {
                if subscriber.offer(&shared) {
                    queued += 1;
                }
            }
            assert_eq!(queued, expected);
            assert_eq!(Arc::strong_count(&shared), 1);
            assert!(subscription.next().now_or_never().unwrap().is_none());
            assert_eq!(subscription.first_discarded(), 7);
        }
    }

    #[test]
    fn client_continues_after_discarded_progress_responses() {
        let response = WatchResponse::default();
        let progress = Arc::new(Shared { response, encoded: bytes::Bytes::new(), next: 9 });
        let (subscriber, subscription) = subscribe();
        while subscriber.offer(&progress) {}
        assert_eq!(subscription.first_discarded(), 9);
    }

    #[test]
    fn responses_before_the_end_of_the_shared_watch_are_delivered() {
        let (subscriber, mut subscription) = subscribe();
        assert!(subscription.next().now_or_never().is_none());
        assert!(subscriber.offer(&response(1)));
        drop(subscriber);
        let mut has_next = || subscription.next().now_or_never().unwrap().is_some();
        assert_eq!([has_next(), has_next()], [true, false]);
    }
}
