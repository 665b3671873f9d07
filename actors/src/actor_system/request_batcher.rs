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

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep_until};

use crate::framework::{Inbox, Mailbox, MailboxRegistry};
use crate::mvcc::{Delivery, ReplySender};
use crate::proposer::ReadWaiter;
use crate::raft_node::{RaftMessage, ReadReply, read_spacing};

/// Maximum number of reply batches that wait for the network thread.
const REPLY_BATCHES_MAX: usize = 256;
/// Limits two queues separately: the reads in the batcher's mailbox, and the reads that the batcher
/// has taken from the mailbox and holds for the next read index.
const READS_MAX: usize = 16_384;

/// A task on a network thread that delivers replies to the thread's requests, and lets the thread's
/// linearizable reads share read index requests.
#[derive(Debug)]
pub struct RequestBatcher {
    replies: Inbox<Vec<Delivery>>,
    reads: Inbox<ReadWaiter>,
    raft: Mailbox<RaftMessage>,
    /// The reads for which no read index has been requested yet.
    waiting: Vec<ReadWaiter>,
}

impl RequestBatcher {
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
        // Wakes the loop when the next read index request is due. The timer is reset only after it
        // has expired. Most read indexes are answered before that, and so cause no timer update.
        let mut timer = pin!(sleep_until(requested_at));
        loop {
            if !self.waiting.is_empty() {
                let now = Instant::now();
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
                Some(()) = pending_read_indexes.next(), if !pending_read_indexes.is_empty() => {}
                () = &mut timer, if !self.waiting.is_empty() => {}
                else => return,
            }
        }
    }

    /// Requests one read index for all waiting reads. The returned future answers the reads.
    fn request_read_index(&mut self) -> impl Future<Output = ()> + use<> {
        let reads: Vec<ReadWaiter> = self.waiting.drain(..).collect();
        let answer = self.raft.try_ask(|reply| RaftMessage::ReadIndex(ReadReply(reply)));
        answer.map(move |answer| {
            let answer = answer.unwrap_or_else(Err);
            for read in reads {
                // Fails only if the client no longer waits for the read.
                let _ = read.send(answer);
            }
        })
    }
}
