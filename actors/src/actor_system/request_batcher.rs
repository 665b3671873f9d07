//! Batches the requests and replies of one network thread.
//!
//! Waking a task on another thread costs a system call. So the replies to hundreds of calls cross
//! threads as one message. The batcher, which runs on the network thread, receives that message and
//! passes each reply to its waiting task.
//!
//! The batcher also makes linearizable reads cheap: all reads that arrive while a read index is
//! pending share the next read index. If the pending read index takes long, the batcher requests
//! the next read index without waiting for the pending one.

use std::pin::pin;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep_until};

use crate::framework::{Inbox, Mailbox, MailboxRegistry};
use crate::messages::proposer::ReadWaiter;
use crate::messages::raft_node::{RaftMessage, ReadReply, read_spacing};
use crate::messages::reply::{Delivery, ReplySender};

/// Capacity of the batcher's mailbox for replies. Each message in it is one batch of replies.
const REPLY_BATCHES_MAX: usize = 256;
/// Capacity of the batcher's mailbox for linearizable reads. The batcher also stops taking reads
/// from that mailbox while this many reads wait for the next read index request.
const READS_MAX: usize = 16_384;

/// A task that runs on each network thread and has two jobs. It passes replies to the requests that
/// wait on that thread. It also combines the thread's linearizable reads, so that many reads share
/// one read index request.
#[derive(Debug)]
pub struct RequestBatcher {
    replies: Inbox<Vec<Delivery>>,
    reads: Inbox<ReadWaiter>,
    raft: Mailbox<RaftMessage>,
    /// The reads for which no read index has been requested yet.
    waiting: Vec<ReadWaiter>,
}

impl RequestBatcher {
    /// Creates the batcher for the network thread with the number `thread`. Also returns the
    /// senders through which replies and linearizable reads reach the batcher.
    pub(super) fn new(
        thread: usize,
        registry: &MailboxRegistry,
        raft: Mailbox<RaftMessage>,
    ) -> (Self, ReplySender, Mailbox<ReadWaiter>) {
        let (reply_mailbox, replies) =
            registry.mailbox(format!("network_{thread}_replies"), REPLY_BATCHES_MAX);
        let (read_mailbox, reads) = registry.mailbox(format!("network_{thread}_reads"), READS_MAX);
        let batcher = Self { replies, reads, raft, waiting: Vec::new() };
        (batcher, ReplySender::new(reply_mailbox), read_mailbox)
    }

    /// Delivers replies and requests read indexes, for as long as the network thread runs.
    pub async fn run(mut self) {
        let mut pending_read_indexes = FuturesUnordered::new();
        let mut requested_at = Instant::now();
        // Wakes the loop when the next read index request is due. To save timer updates, the timer
        // is reset only after it has expired. Most read index requests are answered before that.
        let mut timer = pin!(sleep_until(requested_at));
        loop {
            if !self.waiting.is_empty() {
                let now = Instant::now();
                // The more requests are unanswered, the later the next request is due.
                let due = requested_at + read_spacing(pending_read_indexes.len());
                if pending_read_indexes.is_empty() || now >= due {
                    pending_read_indexes.push(self.request_read_index());
                    requested_at = now;
                } else if timer.is_elapsed() {
                    timer.as_mut().reset(due);
                }
            }
            tokio::select! {
                Some(batches) = self.replies.next() => {
                    for delivery in batches.into_iter().flatten() {
                        delivery.deliver();
                    }
                }
                Some(reads) = self.reads.next(), if self.waiting.len() < READS_MAX => {
                    self.waiting.extend(reads);
                }
                // The next two branches only wake the loop, which may then request a read index.
                Some(()) = pending_read_indexes.next(), if !pending_read_indexes.is_empty() => {}
                () = &mut timer, if !self.waiting.is_empty() => {}
                else => return,
            }
        }
    }

    /// Requests one read index for all waiting reads. The returned future waits for the result, and
    /// passes it to each of these reads.
    fn request_read_index(&mut self) -> impl Future<Output = ()> + use<> {
        // `waiting` keeps its capacity.
        let reads = self.waiting.split_off(0);
        let pending_answer = self.raft.try_ask(|reply| RaftMessage::ReadIndex(ReadReply(reply)));
        pending_answer.map(move |answer| {
            // Flatten the two errors: RaftNode was not reached, or RaftNode answered with an error.
            let result = answer.unwrap_or_else(Err);
            for read in reads {
                // Fails only if the client no longer waits for the read.
                let _ = read.send(result);
            }
        })
    }
}
