//! The queue that carries the responses of a shared watch to one client.
//!
//! The shared watch never waits for a slow client. If a client falls too far behind, its queue is
//! discarded and closed, and the client continues with a dedicated watch. So all queues of one
//! shared watch hold only recent responses. The queues share these responses, which bounds their
//! total memory.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::hub::{SharedResponse, event_revision};

/// Maximum number of responses in a client's queue. If one more response arrives, the whole queue
/// is discarded.
const RESPONSES_MAX: usize = 8192;
/// Size limit of a client's queue. If a response arrives while the queue is at this limit, the
/// whole queue is discarded. The oldest queued response does not count toward the limit, so a
/// single response of any size can be delivered.
const BYTES_MAX: usize = 16 << 20;

/// When a queue becomes empty, its capacity is shrunk to this number of responses.
const IDLE_CAPACITY: usize = 16;

#[derive(Default)]
struct Channel {
    queue: Mutex<Queue>,
    changed: Notify,
}

#[derive(Default)]
struct Queue {
    responses: VecDeque<Arc<SharedResponse>>,
    size_bytes: usize,
    /// No further response will be added.
    is_closed: bool,
    /// The revision from which the client has to continue after its queue was discarded. None of
    /// the discarded responses had an event before this revision. 0 if nothing was discarded.
    first_discarded: i64,
}

/// The sending end of a client's queue, held by the shared watch.
pub(super) struct Subscriber {
    channel: Arc<Channel>,
}

/// The receiving end of a client's queue.
pub(super) struct Subscription {
    channel: Arc<Channel>,
}

/// Creates an empty queue for one client, and returns its sending and receiving ends.
pub(super) fn subscribe() -> (Subscriber, Subscription) {
    let channel = Arc::new(Channel::default());
    (Subscriber { channel: Arc::clone(&channel) }, Subscription { channel })
}

impl Subscriber {
    /// Adds a response to the queue. Returns false if the client has dropped its [`Subscription`],
    /// or is too far behind. A client that is too far behind also loses the responses that were
    /// queued before.
    pub(super) fn offer(&self, shared: &Arc<SharedResponse>) -> bool {
        let mut queue = self.channel.queue.lock();
        if queue.is_closed {
            return false;
        }
        let oldest_bytes = queue.responses.front().map_or(0, |oldest| oldest.encoded.len());
        let is_full =
            queue.responses.len() >= RESPONSES_MAX || queue.size_bytes - oldest_bytes >= BYTES_MAX;
        if is_full {
            queue.discard();
            return false;
        }
        queue.size_bytes += shared.encoded.len();
        queue.responses.push_back(Arc::clone(shared));
        self.channel.changed.notify_one();
        true
    }

    pub(super) fn is_closed(&self) -> bool {
        self.channel.queue.lock().is_closed
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        self.channel.queue.lock().is_closed = true;
        self.channel.changed.notify_one();
    }
}

impl Subscription {
    /// Waits for the next response. Returns `None` once the queue is closed and empty. This method
    /// is cancel safe.
    pub(super) async fn next(&mut self) -> Option<Arc<SharedResponse>> {
        loop {
            {
                let mut queue = self.channel.queue.lock();
                if let Some(shared) = queue.responses.pop_front() {
                    queue.size_bytes -= shared.encoded.len();
                    return Some(shared);
                }
                if queue.is_closed {
                    return None;
                }
                queue.responses.shrink_to(IDLE_CAPACITY);
            }
            self.channel.changed.notified().await;
        }
    }

    /// The first revision whose events may have been discarded; 0 if nothing was discarded. Call
    /// this after [`Self::next`] has returned `None`. The client must continue at this revision and
    /// no earlier, because earlier revisions may be compacted by now.
    pub(super) fn first_discarded(&self) -> i64 {
        self.channel.queue.lock().first_discarded
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.channel.queue.lock().discard();
    }
}

impl Queue {
    /// Drops all queued responses, closes the queue, and records where the client has to continue.
    fn discard(&mut self) {
        let first_event = self.responses.iter().find_map(|shared| shared.response.events.first());
        let first_discarded = match first_event {
            Some(event) => event_revision(event),
            // The queue holds no events, so the client can continue after the last queued progress
            // response.
            None => self.responses.back().map_or(0, |last| last.next_revision),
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

    fn response(size: usize) -> Arc<SharedResponse> {
        let kv = Some(KeyValue { mod_revision: 7, ..KeyValue::default() });
        let events = vec![Event { kv, ..Event::default() }];
        let response = WatchResponse { events, ..WatchResponse::default() };
        Arc::new(SharedResponse { response, encoded: vec![0; size].into(), next_revision: 8 })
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
        let progress =
            Arc::new(SharedResponse { response, encoded: bytes::Bytes::new(), next_revision: 9 });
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
