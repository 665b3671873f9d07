//! Sends the answers to keep-alives: to a client one by one, and to a follower in batches.

use std::collections::BTreeMap;

use castd_storage::Error;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use crate::messages::lease_manager::STILL_WAITING;

/// The receiver of the answer to one keep-alive.
#[derive(Debug)]
pub enum Receiver {
    /// A client of this member.
    Client(oneshot::Sender<Result<i64, Error>>),
    /// A follower that has forwarded the keep-alive as part of a batch.
    Follower {
        /// The key of the batch in `FollowerBatches`.
        batch: u64,
        /// The index of the keep-alive in the batch.
        index: usize,
    },
}

/// The destination of a keep-alive's answer, and a semaphore permit. The permit is held until the
/// answer is sent, which limits the number of pending keep-alives.
pub type KeepAliveReply = (Receiver, Option<OwnedSemaphorePermit>);

/// Collects the answers to one batch of keep-alives that a follower has forwarded.
#[derive(Debug)]
struct Batch {
    /// The TTL for each keep-alive, or [`STILL_WAITING`] if it has no answer yet.
    ttls_s: Vec<i64>,
    /// Number of keep-alives that still need an answer before the reply is sent to the follower.
    missing: usize,
    reply: oneshot::Sender<Result<Vec<i64>, Error>>,
}

/// The batches of keep-alives that followers have forwarded, and that are not answered yet.
#[derive(Debug, Default)]
pub(super) struct FollowerBatches {
    batches: BTreeMap<u64, Batch>,
    last_number: u64,
}

impl FollowerBatches {
    /// Adds a batch of `count` keep-alives (at least one), and returns the number that identifies
    /// the batch. If the follower accepts a partial answer, it gets the reply as soon as any
    /// keep-alive in the batch has an answer.
    pub(super) fn add(
        &mut self,
        count: usize,
        accepts_partial: bool,
        reply: oneshot::Sender<Result<Vec<i64>, Error>>,
    ) -> u64 {
        let missing = if accepts_partial { 1 } else { count };
        self.last_number += 1;
        let batch = Batch { ttls_s: vec![STILL_WAITING; count], missing, reply };
        self.batches.insert(self.last_number, batch);
        self.last_number
    }

    /// Delivers the answers to keep-alives. A client gets its answer at once. An answer for a
    /// follower is stored in its batch, and the batch is sent when it has enough answers or an
    /// error. A failed send is ignored: the receiver has stopped waiting, and the lease stays
    /// renewed.
    pub(super) fn send(&mut self, answers: Vec<(KeepAliveReply, Result<i64, Error>)>) {
        let mut finished_batches = Vec::new();
        for ((receiver, _permit), answer) in answers {
            match receiver {
                Receiver::Client(reply) => {
                    let _ = reply.send(answer);
                }
                Receiver::Follower { batch: number, index } => {
                    let Some(batch) = self.batches.get_mut(&number) else { continue };
                    batch.missing = batch.missing.saturating_sub(1);
                    match answer {
                        Ok(ttl_s) => batch.ttls_s[index] = ttl_s,
                        Err(error) => finished_batches.push((number, Err(error))),
                    }
                    if batch.missing == 0 {
                        finished_batches.push((number, Ok(())));
                    }
                }
            }
        }
        // A batch may be listed more than once. Only its first result is sent.
        for (number, result) in finished_batches {
            if let Some(Batch { ttls_s, reply, .. }) = self.batches.remove(&number) {
                let _ = reply.send(result.map(|()| ttls_s));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(
        batch: u64,
        index: usize,
        answer: Result<i64, Error>,
    ) -> (KeepAliveReply, Result<i64, Error>) {
        ((Receiver::Follower { batch, index }, None), answer)
    }

    #[test]
    fn partial_answer_does_not_wait_for_the_slowest_keep_alive() {
        let mut batches = FollowerBatches::default();
        let (reply, mut answered) = oneshot::channel();
        let batch = batches.add(3, true, reply);
        batches.send(vec![answer(batch, 0, Ok(10)), answer(batch, 2, Ok(0))]);
        assert_eq!(answered.try_recv(), Ok(Ok(vec![10, STILL_WAITING, 0])));
        batches.send(vec![answer(batch, 1, Ok(0))]);
        assert!(batches.batches.is_empty());
    }

    #[test]
    fn follower_of_an_earlier_release_gets_all_answers_or_an_error() {
        for (last, expected) in
            [(Ok(0), Ok(vec![10, 0])), (Err(Error::Timeout), Err(Error::Timeout))]
        {
            let mut batches = FollowerBatches::default();
            let (reply, mut answered) = oneshot::channel();
            let batch = batches.add(2, false, reply);
            batches.send(vec![answer(batch, 0, Ok(10))]);
            assert!(answered.try_recv().is_err());
            batches.send(vec![answer(batch, 1, last)]);
            assert_eq!(answered.try_recv(), Ok(expected));
        }
    }
}
