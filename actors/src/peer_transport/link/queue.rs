//! Sorts the raft messages for one peer into three classes ([`Lane`](crate::messages::peer_transport::Lane)), and provides a bounded queue
//! for a lane's messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::framework::SendError;

/// The limits of the urgent lane's queue.
pub(crate) const URGENT_QUEUE: QueueLimits =
    QueueLimits { messages_max: 4096, bytes_max: 16 << 20 };
/// The limits of the bulk lane's queue.
pub(crate) const BULK_QUEUE: QueueLimits = QueueLimits { messages_max: 4096, bytes_max: 64 << 20 };
/// Once a parcel (one batch of raft messages) has reached this size, no further message is added.
pub(crate) const PARCEL_BYTES_MAX: usize = 1 << 20;
/// Maximum number of raft messages that are sent as one batch (a parcel).
const PARCEL_MESSAGES_MAX: usize = 1024;

/// Number of `MsgAppend` messages.
pub(crate) fn count_appends(messages: &[Message]) -> u64 {
    messages.iter().filter(|message| message.msg_type() == MessageType::MsgAppend).count() as u64
}

/// The capacity of a lane's queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueLimits {
    messages_max: usize,
    /// Limits the encoded size of all queued messages. An empty queue accepts a message of any
    /// size.
    bytes_max: usize,
}

/// Creates a lane's queue. The queue drops a proposal that has waited for `request_timeout`,
/// because the client's request has failed by then.
pub(crate) fn lane_queue(
    QueueLimits { messages_max, bytes_max }: QueueLimits,
    request_timeout: Duration,
) -> (LaneSender, LaneReceiver) {
    let (sender, receiver) = mpsc::channel(messages_max);
    let counts = Arc::<Counts>::default();
    let sender = LaneSender { sender, counts: Arc::clone(&counts), bytes_max };
    (sender, LaneReceiver { first: None, receiver, counts, request_timeout })
}

/// The counters that the sender and the receiver of a queue share.
#[derive(Debug, Default)]
struct Counts {
    queued_bytes: AtomicUsize,
    /// Number of calls to [`LaneSender::discard_proposals`].
    discards: AtomicUsize,
}

#[derive(Debug)]
struct Queued {
    message: Message,
    bytes: usize,
    /// `None` unless the message is a proposal.
    proposal: Option<QueuedProposal>,
}

/// Records when a proposal was queued, so that the queue's receiver can drop the proposal if it is
/// outdated.
#[derive(Clone, Copy, Debug)]
struct QueuedProposal {
    queued_at: Instant,
    /// The value of [`Counts::discards`] when the proposal was queued. If that counter has changed
    /// since, the proposal was discarded.
    discards: usize,
}

/// The sending end of a lane's queue. A queue has only one sender, so the free space cannot shrink
/// between checking it and queueing a message.
#[derive(Debug)]
pub(crate) struct LaneSender {
    sender: mpsc::Sender<Queued>,
    counts: Arc<Counts>,
    bytes_max: usize,
}

impl LaneSender {
    /// Queues a message, if there is space.
    pub(crate) fn try_send(&self, message: Message) -> Result<(), SendError<()>> {
        self.try_send_within(message, usize::MAX)
    }

    /// Queues a message, unless the queue is full or the queued bytes would exceed `bytes_max`. The
    /// queue's own limits apply too.
    pub(crate) fn try_send_within(
        &self,
        message: Message,
        bytes_max: usize,
    ) -> Result<(), SendError<()>> {
        let bytes = message.encoded_len();
        let queued_bytes = self.counts.queued_bytes.load(Relaxed);
        let limit_bytes = self.bytes_max.min(bytes_max);
        // An empty queue accepts a message of any size.
        if queued_bytes > 0 && queued_bytes + bytes > limit_bytes {
            return Err(SendError::Full(()));
        }
        self.counts.queued_bytes.fetch_add(bytes, Relaxed);
        let is_proposal = message.msg_type() == MessageType::MsgPropose;
        let proposal = is_proposal.then(|| QueuedProposal {
            queued_at: Instant::now(),
            discards: self.counts.discards.load(Relaxed),
        });
        let queued = Queued { message, bytes, proposal };
        let Err(refused) = self.sender.try_send(queued) else { return Ok(()) };
        // The message was not queued, so undo the addition above.
        self.counts.queued_bytes.fetch_sub(bytes, Relaxed);
        match refused {
            mpsc::error::TrySendError::Full(_) => Err(SendError::Full(())),
            mpsc::error::TrySendError::Closed(_) => Err(SendError::Closed(())),
        }
    }

    pub(crate) fn queued_bytes(&self) -> usize {
        self.counts.queued_bytes.load(Relaxed)
    }

    /// Marks all currently queued proposals as discarded. The receiver drops them instead of
    /// sending them.
    pub(crate) fn discard_proposals(&self) {
        self.counts.discards.fetch_add(1, Relaxed);
    }

    /// Whether the receiver was dropped.
    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
    }
}

/// The receiver of a queue.
#[derive(Debug)]
pub(crate) struct LaneReceiver {
    /// The oldest message, if [`Self::wait`] has taken it from the channel.
    first: Option<Queued>,
    receiver: mpsc::Receiver<Queued>,
    counts: Arc<Counts>,
    request_timeout: Duration,
}

/// Raft messages that are sent to the peer together.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) messages: Vec<Message>,
    /// Encoded size of the messages.
    pub(crate) bytes: usize,
}

impl Batch {
    fn has_room(&self) -> bool {
        self.bytes < PARCEL_BYTES_MAX && self.messages.len() < PARCEL_MESSAGES_MAX
    }
}

impl LaneReceiver {
    /// Waits until the queue has a message or is closed. Cancel safe.
    pub(crate) async fn wait(&mut self) {
        if self.first.is_none() {
            self.first = self.receiver.recv().await;
        }
    }

    /// Waits for a message, and returns as many queued messages as fit into one batch. Returns
    /// `None` when the sender was dropped and the queue is empty. Cancel safe.
    pub(crate) async fn recv(&mut self) -> Option<Batch> {
        let mut batch = Batch::default();
        // `take` drops outdated proposals, so the batch may still be empty after a message.
        while batch.messages.is_empty() {
            self.wait().await;
            let first = self.first.take()?;
            self.take(first, &mut batch);
        }
        while batch.has_room() {
            let Ok(next) = self.receiver.try_recv() else { break };
            self.take(next, &mut batch);
        }
        Some(batch)
    }

    /// Adds a dequeued message to the batch. A proposal is dropped instead if it has timed out or
    /// was discarded.
    fn take(&self, Queued { message, bytes, proposal }: Queued, batch: &mut Batch) {
        self.counts.queued_bytes.fetch_sub(bytes, Relaxed);
        if let Some(proposal) = proposal {
            let has_timed_out = proposal.queued_at.elapsed() >= self.request_timeout;
            // A changed counter means that `discard_proposals` was called in the meantime.
            if has_timed_out || proposal.discards != self.counts.discards.load(Relaxed) {
                return;
            }
        }
        batch.bytes += bytes;
        batch.messages.push(message);
    }

    /// Whether the sender was dropped.
    pub(crate) fn is_closed(&self) -> bool {
        self.receiver.is_closed()
    }

    /// Drops the queued messages; returns their number.
    pub(crate) fn clear(&mut self) -> usize {
        let mut dropped = 0;
        while let Some(Queued { bytes, .. }) =
            self.first.take().or_else(|| self.receiver.try_recv().ok())
        {
            self.counts.queued_bytes.fetch_sub(bytes, Relaxed);
            dropped += 1;
        }
        dropped
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;
    use crate::messages::peer_transport::Lane;

    const TIMEOUT: Duration = Duration::from_secs(7);

    fn append(index: u64, bytes: usize) -> Message {
        let entry = Entry { data: vec![7; bytes].into(), ..Entry::default() };
        Message { index, entries: vec![entry], ..Message::default() }
    }

    #[test]
    fn queue_returns_messages_in_order_and_in_bounded_parcels() {
        let (sender, mut receiver) =
            lane_queue(QueueLimits { messages_max: 16, bytes_max: 8 << 20 }, TIMEOUT);
        for index in 0..4 {
            sender.try_send(append(index, 600 << 10)).unwrap();
        }
        let batch = futures_executor::block_on(receiver.recv()).unwrap();
        assert_eq!(batch.messages.iter().map(|m| m.index).collect::<Vec<_>>(), [0, 1]);
        let batch = futures_executor::block_on(receiver.recv()).unwrap();
        assert_eq!(batch.messages.iter().map(|m| m.index).collect::<Vec<_>>(), [2, 3]);
        assert_eq!(batch.bytes, batch.messages.iter().map(Message::encoded_len).sum::<usize>());
        assert_eq!(receiver.counts.queued_bytes.load(Relaxed), 0);
    }

    #[test]
    fn queue_is_limited_by_messages_and_by_bytes() {
        let (sender, mut receiver) =
            lane_queue(QueueLimits { messages_max: 2, bytes_max: 1000 }, TIMEOUT);
        sender.try_send(append(0, 5000)).expect("an empty queue accepts any size");
        assert_eq!(sender.try_send(append(1, 1)), Err(SendError::Full(())));
        assert_eq!(receiver.clear(), 1);
        sender.try_send(append(2, 10)).unwrap();
        sender.try_send(append(3, 10)).unwrap();
        assert_eq!(sender.try_send(append(4, 10)), Err(SendError::Full(())));
        assert_eq!(receiver.clear(), 2);
        assert_eq!(receiver.counts.queued_bytes.load(Relaxed), 0);
        drop(receiver);
        assert_eq!(sender.try_send(append(5, 10)), Err(SendError::Closed(())));
    }

    #[test]
    fn local_messages_have_no_lane() {
        assert_eq!(Lane::of(MessageType::MsgHup), None);
        assert_eq!(Lane::of(MessageType::MsgAppend), Some(Lane::Bulk));
        assert_eq!(Lane::of(MessageType::MsgHeartbeat), Some(Lane::Urgent));
        assert_eq!(Lane::of(MessageType::MsgSnapshot), Some(Lane::Snapshot));
    }

    #[tokio::test(start_paused = true)]
    async fn queue_drops_only_proposals_that_are_too_old_or_discarded() {
        let proposal =
            |index| Message { msg_type: MessageType::MsgPropose.into(), ..append(index, 1) };
        for is_discarded in [false, true] {
            let (sender, mut receiver) = lane_queue(BULK_QUEUE, TIMEOUT);
            sender.try_send(proposal(1)).unwrap();
            sender.try_send(append(2, 1)).unwrap();
            if is_discarded {
                sender.discard_proposals();
            } else {
                tokio::time::advance(TIMEOUT).await;
            }
            sender.try_send(proposal(3)).unwrap();
            assert_eq!(receiver.recv().await.unwrap().messages, [append(2, 1), proposal(3)]);
            assert_eq!(receiver.counts.queued_bytes.load(Relaxed), 0);
        }
    }
}
