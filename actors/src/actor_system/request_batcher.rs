//! Batches the requests and replies of one network thread.
//!
//! Waking a task on another thread costs a system call. So the batcher, a task of the network
//! thread, receives the replies to hundreds of calls as one message and hands them on locally.
//!
//! The batcher also makes linearizable reads cheap: all reads that arrive while a read index is
//! pending share the next read index. If the pending read index takes long, the batcher requests
//! the next without waiting for it.

use std::pin::pin;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep_until};

use crate::framework::{Inbox, Mailbox, MailboxRegistry};
use crate::mvcc::{Delivery, ReplySender};
use crate::proposer::ReadWaiter;
use crate::raft_node::{RaftMessage, ReadReply, read_spacing};

/// The most batches of replies that may wait for the thread.
const REPLY_BATCHES_MAX: usize = 256;
/// The most reads in the mailbox, and the most reads that wait for the next read index.
const READS_MAX: usize = 16_384;

/// The task; see the module's documentation.
#[derive(Debug)]
pub struct RequestBatcher {
    replies: Inbox<Vec<Delivery>>,
    reads: Inbox<ReadWaiter>,
    raft: Mailbox<RaftMessage>,
    /// Reads for the next read index.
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

    /// Runs as long as its thread.
    pub async fn run(mut self) {
        let mut pending = FuturesUnordered::new();
        let mut requested_at = Instant::now();
        // The timer is reset only after it has expired, so that fast answers cause no timer
        // updates.
        let mut timer = pin!(sleep_until(requested_at));
        loop {
            if !self.waiting.is_empty() {
                let now = Instant::now();
                let due = requested_at + read_spacing(pending.len());
                if pending.is_empty() || now >= due {
                    pending.push(self.request_read_index());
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
                Some(()) = pending.next(), if !pending.is_empty() => {}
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
                // The client may be gone.
                let _ = read.send(answer);
            }
        })
    }
}
