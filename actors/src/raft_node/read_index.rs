//! Linearizable reads. All waiting reads share one read index request to the leader. Such a request
//! together with its reads is called a *round*. raft identifies a request by its *context*, an
//! opaque byte string that the answer repeats.
//!
//! The next round starts when the previous round is answered, or after [`read_spacing`] at the
//! latest. So a member close to the leader has one request in flight, and a distant member has
//! several. A `ConfirmLeader` request starts a round without waiting.

use std::collections::BTreeMap;

use castd_storage::{Error, InjectedFault, LogIndex, MemberId, Term, is_injected};
use raft::RawNode;
use raft::eraftpb::Message;

use super::internals;
use super::log_store::LogStore;
use super::settings::RaftSettings;
use super::tick::{Tick, Ticks};
use super::typed::TypedRaft;
use crate::messages::raft_node::ReadReply;

/// Passes a follower's read index request to the leader's raft.
///
/// A leader must show that a quorum was still in its term after the read began. If the follower and
/// the leader are a quorum, the response shows that without heartbeats: a follower in a later term
/// ignores the response, as it would ignore a heartbeat.
pub(super) fn step_read_index(node: &mut RawNode<LogStore>, request: Message) {
    let pair = [node.raft.id, request.from].into_iter().collect();
    if node.raft.prs().has_quorum(&pair) || is_injected(InjectedFault::ReadIndexWithoutQuorum) {
        internals::answer_read_index(node, request);
    } else {
        // Ignore step errors: the follower retries.
        let _ = node.step(request);
    }
}

/// The state of the read index requests.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReadRounds {
    /// The sequence number of the latest request. It changes whenever a request is sent.
    pub(super) last_context: u64,
    /// Number of requests that the leader has not answered yet.
    pub(super) unanswered: usize,
    /// Whether new reads are being held back because earlier requests are unanswered.
    pub(super) holds_reads: bool,
}

#[derive(Debug)]
struct Read {
    reply: ReadReply,
    /// The tick at which the read arrived.
    since: Tick,
    /// Whether the read index must be applied before the reply. If not, the leader's confirmation
    /// is enough.
    waits_for_apply: bool,
}

/// A read that timed out.
#[derive(Debug)]
pub(super) struct ExpiredRead {
    pub(super) reply: ReadReply,
    /// The tick at which the read arrived.
    pub(super) since: Tick,
}

/// A read index request that the leader has not answered.
#[derive(Debug)]
struct Round {
    /// The sequence numbers that identify the request and each of its retries. An answer to any of
    /// them is valid, because they were all sent after the last of `reads` had arrived.
    contexts: Vec<u64>,
    leader: MemberId,
    term: Term,
    /// The tick at which the request was last sent.
    sent_at: Tick,
    reads: Vec<Read>,
}

#[derive(Debug)]
pub(super) struct ReadRequests {
    member_id: MemberId,
    /// A number that differs for each start of this member. It is sent with every read index
    /// request, so that answers to the requests of an earlier process are ignored.
    run: u64,
    retry_ticks: Ticks,
    /// The sequence number of the latest read index request. It is part of the context, by which
    /// raft identifies the request. A number is never reused, because raft could otherwise answer a
    /// new request with an old index.
    last_context: u64,
    /// Reads for which no read index request has been sent yet.
    new: Vec<Read>,
    /// Whether a read index request for the reads in `new` may be sent while earlier requests are
    /// unanswered.
    may_overlap: bool,
    rounds: Vec<Round>,
    /// Reads that the leader has confirmed, by their read index. Each read is answered once its
    /// index is applied.
    confirmed: BTreeMap<LogIndex, Vec<Read>>,
    /// Number of read index requests that timed out, plus the number of answers that came too late.
    pub(super) slow: u64,
    /// Number of requests that failed because the leader changed.
    pub(super) failed: u64,
}

impl ReadRequests {
    pub(super) fn new(settings: &RaftSettings) -> Self {
        Self {
            member_id: settings.member_id,
            run: settings.run,
            retry_ticks: settings.read_retry_ticks,
            last_context: 0,
            new: Vec::new(),
            may_overlap: false,
            rounds: Vec::new(),
            confirmed: BTreeMap::new(),
            slow: 0,
            failed: 0,
        }
    }

    pub(super) fn add(&mut self, reply: ReadReply, waits_for_apply: bool, now: Tick) {
        self.new.push(Read { reply, since: now, waits_for_apply });
    }

    /// Summarizes the unanswered read index requests, and the reads that wait behind them.
    pub(super) fn rounds(&self) -> ReadRounds {
        let holds_reads = !self.new.is_empty() && !self.rounds.is_empty() && !self.may_overlap;
        ReadRounds { last_context: self.last_context, unanswered: self.rounds.len(), holds_reads }
    }

    /// Allows a read index request to be sent for the waiting reads, even if earlier requests are
    /// still unanswered.
    pub(super) fn allow_overlap(&mut self) {
        self.may_overlap = !self.new.is_empty();
    }

    /// Retries overdue read index requests, and sends a request for the new reads if that is
    /// allowed.
    pub(super) fn send_request(
        &mut self,
        node: &mut RawNode<LogStore>,
        is_installing: bool,
        now: Tick,
    ) {
        if self.new.is_empty() && self.rounds.is_empty() {
            return;
        }
        let raft = &node.raft;
        let leader = raft.leader();
        let term = raft.current_term();
        self.fail_rounds_of_old_leader(leader);
        // Wait until the leader has committed an entry of its own term, because it answers no read
        // index request before that.
        if leader == MemberId::NONE || !raft.commit_to_current_term() || is_installing {
            return;
        }
        for position in (0..self.rounds.len()).rev() {
            let round = &self.rounds[position];
            let needs_retry = round.term != term || now >= round.sent_at + self.retry_ticks;
            if needs_retry {
                self.send_round(position, node, now);
            }
        }
        let may_start_round = std::mem::take(&mut self.may_overlap) || self.rounds.is_empty();
        // A `ConfirmLeader` request never waits for earlier rounds. It is the only kind of read
        // whose `waits_for_apply` is false.
        let starts_round = |read: &Read| may_start_round || !read.waits_for_apply;
        if self.new.iter().any(starts_round) {
            let reads = std::mem::take(&mut self.new);
            self.rounds.push(Round { contexts: Vec::new(), leader, term, sent_at: now, reads });
            self.send_round(self.rounds.len() - 1, node, now);
        }
    }

    /// Sends or resends the read index request `self.rounds[position]`. Each attempt gets a new
    /// context, by which raft identifies it.
    fn send_round(&mut self, position: usize, node: &mut RawNode<LogStore>, now: Tick) {
        let raft = &node.raft;
        let round = &mut self.rounds[position];
        if !is_injected(InjectedFault::ReadContextReused) {
            self.last_context += 1;
        }
        round.contexts.push(self.last_context);
        round.term = raft.current_term();
        round.sent_at = now;

        let context = self.encode_context(self.last_context);
        if is_injected(InjectedFault::ReadUnconfirmed) && raft.leader_id == raft.id {
            self.confirm(&context, raft.committed_index());
            return;
        }
        node.read_index(context);
    }

    /// Fails the reads whose request was sent to a previous leader. `leader` is the current leader;
    /// if it is [`MemberId::NONE`], no read fails.
    fn fail_rounds_of_old_leader(&mut self, leader: MemberId) {
        let is_old = |round: &mut Round| leader != MemberId::NONE && leader != round.leader;
        for round in self.rounds.extract_if(.., is_old) {
            self.failed += 1;
            for read in round.reads {
                read.reply.send(Err(Error::LeaderChanged));
            }
        }
    }

    /// Handles the leader's answer to the read index request that `context` identifies.
    /// `ConfirmLeader` requests get their reply at once. All other reads get their reply once the
    /// log is applied up to `index`.
    pub(super) fn confirm(&mut self, context: &[u8], index: LogIndex) {
        let Some(number) = self.decode_context(context) else { return };
        let is_answered = |round: &mut Round| round.contexts.contains(&number);
        let Some(mut round) = self.rounds.extract_if(.., is_answered).next() else {
            // The answer came too late: its request is no longer pending.
            self.slow += 1;
            return;
        };
        for read in round.reads.extract_if(.., |read| !read.waits_for_apply) {
            read.reply.send(Ok(()));
        }
        self.confirmed.entry(index).or_default().extend(round.reads);
    }

    /// Answers the reads whose index is applied.
    pub(super) fn answer(&mut self, applied: LogIndex) {
        while let Some(first) = self.confirmed.first_entry()
            && *first.key() <= applied
        {
            for read in first.remove() {
                read.reply.send(Ok(()));
            }
        }
    }

    /// Removes the reads that arrived at or before the tick `cutoff`, and returns them.
    pub(super) fn expire(&mut self, cutoff: Tick) -> Vec<ExpiredRead> {
        let mut expired: Vec<Read> = Vec::new();
        let is_old = |read: &mut Read| read.since <= cutoff;
        expired.extend(self.new.extract_if(.., is_old));
        for round in &mut self.rounds {
            expired.extend(round.reads.extract_if(.., is_old));
        }
        self.rounds.retain(|round| !round.reads.is_empty());
        // Only the reads that the leader has not confirmed count as slow.
        if !expired.is_empty() {
            self.slow += 1;
        }
        for reads in self.confirmed.values_mut() {
            expired.extend(reads.extract_if(.., is_old));
        }
        self.confirmed.retain(|_, reads| !reads.is_empty());
        expired
            .into_iter()
            .map(|read| ExpiredRead { reply: read.reply, since: read.since })
            .collect()
    }

    /// Encodes the context that identifies a read index request. It consists of the member id,
    /// `self.run` and the sequence number, each as a little-endian `u64`.
    fn encode_context(&self, number: u64) -> Vec<u8> {
        [self.member_id.get(), self.run, number].into_iter().flat_map(u64::to_le_bytes).collect()
    }

    /// Returns the sequence number in a context. `None` if the context is malformed, or comes from
    /// another member or from an earlier process of this member.
    fn decode_context(&self, context: &[u8]) -> Option<u64> {
        let (words, rest) = context.as_chunks::<8>();
        let [member_id, run, number] = words else { return None };
        let is_own = u64::from_le_bytes(*member_id) == self.member_id.get()
            && u64::from_le_bytes(*run) == self.run
            && rest.is_empty();
        is_own.then(|| u64::from_le_bytes(*number))
    }
}
