//! Linearizable reads: one read index request to the leader for all reads that wait.
//!
//! Reads wait until the request before them is answered, or for [`read_spacing`]. So members that are close
//! have one request under way, and members that are far apart have several. A confirmation of the
//! leadership never waits.

use std::collections::BTreeMap;
use std::time::Duration;

use raft::RawNode;

use super::log_store::LogStore;
use super::messages::ReadReply;
use crate::framework::{Error, InjectedFault, is_injected};

/// The time between the starts of two overlapping read index requests. It grows with the requests that are
/// `under_way`, which limits their number to about 10 for a round trip of 50 ms, and 35 for 600 ms.
pub(crate) fn read_spacing(under_way: usize) -> Duration {
    Duration::from_micros(500 * under_way.max(8) as u64)
}

/// The state of the read index requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadRounds {
    /// Changes with each request that is sent.
    pub(super) last: u64,
    pub(super) under_way: usize,
    /// Whether reads wait only because of the requests that are under way.
    pub(super) holds_reads: bool,
}

#[derive(Debug)]
struct Read {
    reply: ReadReply,
    /// Tick of the request.
    since: u64,
    /// Otherwise it only needs the confirmation of the leader.
    waits_for_apply: bool,
}

/// A read index request that the leader has not answered.
#[derive(Debug)]
struct Round {
    /// Numbers of the contexts it was sent with. The answer to any of them will do: each was
    /// sent after the reads had arrived.
    contexts: Vec<u64>,
    leader: u64,
    term: u64,
    /// Tick at which it was last sent.
    sent_at: u64,
    reads: Vec<Read>,
}

#[derive(Debug)]
pub(super) struct ReadRequests {
    member_id: u64,
    run: u64,
    retry_ticks: u64,
    /// Number of the last context. A context is never used twice: raft finds requests by it
    /// and would answer with an old index.
    last_context: u64,
    /// Reads that arrived after the last round was sent.
    new: Vec<Read>,
    /// Whether `new` may be sent beside the `rounds`.
    may_overlap: bool,
    rounds: Vec<Round>,
    /// Reads by the index that must be applied before they are answered.
    confirmed: BTreeMap<u64, Vec<Read>>,
    /// See [`RaftStatus::slow_read_indexes`](super::RaftStatus).
    pub(super) slow: u64,
    /// Number of requests that a change of the leader has failed.
    pub(super) failed: u64,
}

impl ReadRequests {
    pub(super) fn new(member_id: u64, run: u64, retry_ticks: u64) -> Self {
        Self {
            member_id,
            run,
            retry_ticks,
            last_context: 0,
            new: Vec::new(),
            may_overlap: false,
            rounds: Vec::new(),
            confirmed: BTreeMap::new(),
            slow: 0,
            failed: 0,
        }
    }

    pub(super) fn add(&mut self, reply: ReadReply, waits_for_apply: bool, now: u64) {
        self.new.push(Read { reply, since: now, waits_for_apply });
    }

    pub(super) fn rounds(&self) -> ReadRounds {
        let holds_reads = !self.new.is_empty() && !self.rounds.is_empty() && !self.may_overlap;
        ReadRounds { last: self.last_context, under_way: self.rounds.len(), holds_reads }
    }

    pub(super) fn allow_overlap(&mut self) {
        self.may_overlap = !self.new.is_empty();
    }

    /// Sends or repeats the read index request if it is time to.
    pub(super) fn send_request(
        &mut self,
        node: &mut RawNode<LogStore>,
        is_installing: bool,
        now: u64,
    ) {
        if self.new.is_empty() && self.rounds.is_empty() {
            return;
        }
        let raft = &node.raft;
        let leader = raft.leader_id;
        let term = raft.term;
        self.fail_rounds_of_old_leader(leader);
        // A leader does not answer before it has committed an entry of its term.
        if leader == raft::INVALID_ID || !raft.commit_to_current_term() || is_installing {
            return;
        }
        for at in (0..self.rounds.len()).rev() {
            let round = &self.rounds[at];
            if round.term != term || now >= round.sent_at + self.retry_ticks {
                self.send_round(at, node, now);
            }
        }
        let is_free = std::mem::take(&mut self.may_overlap) || self.rounds.is_empty();
        if self.new.iter().any(|read| is_free || !read.waits_for_apply) {
            let reads = std::mem::take(&mut self.new);
            self.rounds.push(Round { contexts: Vec::new(), leader, term, sent_at: now, reads });
            self.send_round(self.rounds.len() - 1, node, now);
        }
    }

    fn send_round(&mut self, at: usize, node: &mut RawNode<LogStore>, now: u64) {
        let raft = &node.raft;
        let round = &mut self.rounds[at];
        self.last_context += u64::from(!is_injected(InjectedFault::ReadContextReused));
        round.contexts.push(self.last_context);
        round.term = raft.term;
        round.sent_at = now;

        let context = self.encode_context(self.last_context);
        if is_injected(InjectedFault::ReadUnconfirmed) && raft.leader_id == raft.id {
            return self.confirm(&context, raft.raft_log.committed);
        }
        node.read_index(context);
    }

    fn fail_rounds_of_old_leader(&mut self, leader: u64) {
        let is_old = |round: &mut Round| leader != raft::INVALID_ID && leader != round.leader;
        for round in self.rounds.extract_if(.., is_old) {
            self.failed += 1;
            round.reads.into_iter().for_each(|read| read.reply.send(Err(Error::LeaderChanged)));
        }
    }

    /// Handles the leader's answer: the reads of the round with this context may be answered
    /// when `index` is applied.
    pub(super) fn confirm(&mut self, context: &[u8], index: u64) {
        let Some(number) = self.decode_context(context) else { return };
        let is_answered = |round: &mut Round| round.contexts.contains(&number);
        match self.rounds.extract_if(.., is_answered).next() {
            Some(Round { mut reads, .. }) => {
                let confirmations = reads.extract_if(.., |read| !read.waits_for_apply);
                confirmations.for_each(|read| read.reply.send(Ok(())));
                self.confirmed.entry(index).or_default().extend(reads);
            }
            None => self.slow += 1,
        }
    }

    /// Answers the reads whose index is applied.
    pub(super) fn answer(&mut self, applied: u64) {
        while let Some(first) = self.confirmed.first_entry()
            && *first.key() <= applied
        {
            first.remove().into_iter().for_each(|read| read.reply.send(Ok(())));
        }
    }

    /// Removes the reads that arrived at tick `deadline` or before; returns their ticks and
    /// replies.
    pub(super) fn expire(&mut self, deadline: u64) -> Vec<(u64, ReadReply)> {
        let mut expired: Vec<Read> = Vec::new();
        let is_old = |read: &mut Read| read.since <= deadline;
        expired.extend(self.new.extract_if(.., is_old));
        for round in &mut self.rounds {
            expired.extend(round.reads.extract_if(.., is_old));
        }
        self.rounds.retain(|round| !round.reads.is_empty());
        self.slow += u64::from(!expired.is_empty());
        for reads in self.confirmed.values_mut() {
            expired.extend(reads.extract_if(.., is_old));
        }
        self.confirmed.retain(|_, reads| !reads.is_empty());
        expired.into_iter().map(|read| (read.since, read.reply)).collect()
    }

    fn encode_context(&self, number: u64) -> Vec<u8> {
        [self.member_id, self.run, number].into_iter().flat_map(u64::to_le_bytes).collect()
    }

    /// The context's number, if this run of this member sent it.
    fn decode_context(&self, context: &[u8]) -> Option<u64> {
        let (words, rest) = context.as_chunks::<8>();
        let [member_id, run, number] = words else { return None };
        let is_own = u64::from_le_bytes(*member_id) == self.member_id
            && u64::from_le_bytes(*run) == self.run
            && rest.is_empty();
        is_own.then(|| u64::from_le_bytes(*number))
    }
}
