//! The queue that carries the responses of a watch of the cluster to one client.
//!
//! A shared watch never waits for a slow client. If a client falls too far behind, or other
//! responses need the memory, its queue is discarded and closed. The client then continues with a
//! new dedicated watch.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::upstream::{Kind, SharedResponse};
use crate::proxy::grpc::budget::{Budget, SLOW_AFTER, Size};

/// Maximum number of responses in a client's queue. If one more response arrives, the whole queue
/// is discarded.
const RESPONSES_MAX: usize = 8192;
/// Size limit of a client's queue. If a response arrives while the queue is at this limit, the
/// whole queue is discarded. The oldest queued response does not count toward the limit, so a
/// single response of any size can be delivered.
const BYTES_MAX: usize = 16 << 20;

/// A dedicated watch reads no further while its queue has this size.
const READ_AHEAD_BYTES: usize = 4 << 10;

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
    large_responses: usize,
    /// No further response will be added.
    is_closed: bool,
    /// The revision from which the client has to continue after its queue was discarded. None of
    /// the discarded responses had an event before this revision. 0 if nothing was discarded.
    first_discarded: i64,
    /// The error that follows the responses.
    failure: Option<Box<Status>>,
    /// Set while a dedicated watch waits for room.
    taken: Option<Arc<Notify>>,
}

/// The sending end of a client's queue.
pub(super) struct Subscriber {
    channel: Arc<Channel>,
}

/// The receiving end of a client's queue.
pub(super) struct Subscription {
    channel: Arc<Channel>,
}

/// The queues of all clients.
#[derive(Default)]
pub(super) struct Subscriptions(Mutex<Vec<Weak<Channel>>>);

impl Subscriptions {
    /// Creates an empty queue for one client, and returns its sending and receiving ends.
    pub(super) fn open(&self) -> (Subscriber, Subscription) {
        let channel = Arc::new(Channel::default());
        let mut all = self.0.lock();
        // Dropped queues are removed only when the list is full, so that this stays rare.
        if all.len() == all.capacity() {
            all.retain(|channel| channel.strong_count() > 0);
            let used = all.len();
            all.reserve(used);
        }
        all.push(Arc::downgrade(&channel));
        (Subscriber { channel: Arc::clone(&channel) }, Subscription { channel })
    }

    /// Whenever a response of this size waits for memory, discards the queues of the slowest clients.
    pub(super) async fn evict_slow_clients(&self, budget: &Budget, size: Size) -> ! {
        let pool = budget.pool(size);
        loop {
            pool.wanted().await;
            for channel in self.slowest_first(size) {
                if pool.is_half_free() {
                    break;
                }
                channel.queue.lock().discard();
                channel.changed.notify_one();
            }
            sleep(SLOW_AFTER / 2).await;
        }
    }

    /// The queues of slow clients that have a response of this size.
    fn slowest_first(&self, size: Size) -> impl Iterator<Item = Arc<Channel>> + use<> {
        let now = Instant::now();
        let channels: Vec<Arc<Channel>> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        let mut slow = Vec::new();
        for channel in channels {
            let oldest = channel.queue.lock().oldest_arrival(size);
            if let Some(arrived_at) = oldest.filter(|arrived_at| *arrived_at + SLOW_AFTER <= now) {
                slow.push((arrived_at, channel));
            }
        }
        slow.sort_unstable_by_key(|(arrived_at, _)| *arrived_at);
        slow.into_iter().map(|(_, channel)| channel)
    }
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
        let oldest_bytes = queue.responses.front().map_or(0, |oldest| oldest.encoded.bytes().len());
        let is_full =
            queue.responses.len() >= RESPONSES_MAX || queue.size_bytes - oldest_bytes >= BYTES_MAX;
        if is_full {
            queue.discard();
            return false;
        }
        queue.size_bytes += shared.encoded.bytes().len();
        queue.large_responses += usize::from(shared.encoded.size() == Size::Large);
        queue.responses.push_back(Arc::clone(shared));
        self.channel.changed.notify_one();
        true
    }

    /// Waits until the client has taken nearly all responses. Returns false if the queue is closed.
    pub(super) async fn wait_for_room(&self) -> bool {
        loop {
            let taken = {
                let mut queue = self.channel.queue.lock();
                if queue.is_closed || queue.size_bytes < READ_AHEAD_BYTES {
                    return !queue.is_closed;
                }
                Arc::clone(queue.taken.insert(Arc::default()))
            };
            taken.notified().await;
        }
    }

    /// Ends the subscription with an error, after the queued responses.
    pub(super) fn fail(self, status: Status) {
        self.channel.queue.lock().failure = Some(Box::new(status));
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
    pub(super) async fn next(&mut self) -> Result<Option<Arc<SharedResponse>>, Status> {
        loop {
            {
                let mut queue = self.channel.queue.lock();
                if let Some(shared) = queue.pop() {
                    return Ok(Some(shared));
                }
                if queue.is_closed {
                    return queue.failure.take().map_or(Ok(None), |status| Err(*status));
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
    fn pop(&mut self) -> Option<Arc<SharedResponse>> {
        let shared = self.responses.pop_front()?;
        self.size_bytes -= shared.encoded.bytes().len();
        self.large_responses -= usize::from(shared.encoded.size() == Size::Large);
        self.wake_sender();
        Some(shared)
    }

    fn wake_sender(&mut self) {
        if let Some(taken) = self.taken.take() {
            taken.notify_one();
        }
    }

    /// When the oldest response has arrived. `None` if no response has this size.
    fn oldest_arrival(&self, size: Size) -> Option<Instant> {
        let count = match size {
            Size::Small => self.responses.len() - self.large_responses,
            Size::Large => self.large_responses,
        };
        self.responses.front().filter(|_| count > 0).map(|oldest| oldest.arrived_at)
    }

    /// Drops all queued responses, closes the queue, and records where the client has to continue.
    fn discard(&mut self) {
        let first_event = self.responses.iter().find_map(|shared| match shared.kind {
            Kind::Events { first_revision } => Some(first_revision),
            Kind::Progress | Kind::End => None,
        });
        // Without events, the client can continue after the last queued progress response.
        let after_progress = self.responses.back().map(|last| last.next_revision);
        let first_discarded = first_event.or(after_progress).unwrap_or(self.first_discarded);
        self.wake_sender();
        *self = Self { is_closed: true, first_discarded, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::proxy::grpc::budget::Source;
    use crate::proxy::grpc::delivery::Encoded;

    const EVENTS: Kind = Kind::Events { first_revision: 7 };

    async fn response(budget: &Budget, kind: Kind, size_bytes: usize) -> Arc<SharedResponse> {
        let large = match Size::of(size_bytes) {
            Size::Large => Some(budget.pool(Size::Large).take(Source::Watch, size_bytes).await),
            Size::Small => None,
        };
        let encoded = Arc::new(Encoded::new(budget, vec![0; size_bytes].into(), large).await);
        let arrived_at = Instant::now();
        Arc::new(SharedResponse {
            encoded,
            header: None,
            kind,
            next_revision: 9,
            is_periodic: false,
            arrived_at,
        })
    }

    #[tokio::test]
    async fn backlog_beyond_the_limits_is_discarded() {
        for (size, expected) in [(1, RESPONSES_MAX), (1 << 20, 17), (2 * BYTES_MAX, 2)] {
            let shared = response(&Budget::alone(None), EVENTS, size).await;
            let (subscriber, mut subscription) = Subscriptions::default().open();
            let queued = (0..2 * RESPONSES_MAX).filter(|_| subscriber.offer(&shared)).count();
            assert_eq!(queued, expected);
            assert_eq!(Arc::strong_count(&shared), 1);
            assert!(subscription.next().await.unwrap().is_none());
            assert_eq!(subscription.first_discarded(), 7);
        }
    }

    #[tokio::test]
    async fn client_continues_after_discarded_progress_responses() {
        let progress = response(&Budget::alone(None), Kind::Progress, 0).await;
        let (subscriber, subscription) = Subscriptions::default().open();
        while subscriber.offer(&progress) {}
        assert_eq!(subscription.first_discarded(), 9);
    }

    #[tokio::test]
    async fn responses_before_the_end_of_the_shared_watch_are_delivered() {
        let (subscriber, mut subscription) = Subscriptions::default().open();
        assert!(subscription.next().now_or_never().is_none());
        assert!(subscriber.offer(&response(&Budget::alone(None), EVENTS, 1).await));
        drop(subscriber);
        let mut has_next = || subscription.next().now_or_never().unwrap().unwrap().is_some();
        assert_eq!([has_next(), has_next()], [true, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_slowest_clients_are_evicted_and_only_for_a_waiting_response() {
        const QUARTER: usize = 5 << 20;
        let budget = Budget::alone(Some(120 << 20));
        let subscriptions = Subscriptions::default();
        let scenario = async {
            let mut clients = Vec::new();
            for size_bytes in [100, QUARTER, QUARTER, QUARTER, QUARTER] {
                let (subscriber, subscription) = subscriptions.open();
                subscriber.offer(&response(&budget, EVENTS, size_bytes).await);
                clients.push((subscriber, subscription));
                sleep(10 * SLOW_AFTER).await;
            }
            let evicted = || Vec::from_iter(clients.iter().map(|(it, _)| it.is_closed()));
            assert_eq!(evicted(), [false; 5]);
            response(&budget, EVENTS, QUARTER).await;
            assert_eq!(evicted(), [false, true, true, true, false]);
        };
        tokio::select! {
            () = scenario => {}
            never = subscriptions.evict_slow_clients(&budget, Size::Large) => never,
        }
    }
}
