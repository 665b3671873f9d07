//! The rules for a leader. It compares its own disk with the disks of the other voters, whose sync
//! times show in their acknowledgements.
//!
//! An election on slow disks takes several syncs, in which no lease is renewed. So a leader gives
//! way only if a majority could do much better without it.

use std::collections::BTreeMap;

use castd_storage::{InjectedFault, LogIndex, MemberId, Term, is_injected};
use raft::{ProgressState, Raft, RawNode, StateRole};

use super::pace::Pace;
use crate::raft_node::handover::{Handover, Reason, successors};
use crate::raft_node::internals;
use crate::raft_node::log_store::LogStore;
use crate::raft_node::tick::{Tick, Ticks};
use crate::raft_node::typed::TypedRaft;
use crate::raft_node::voters::voters;

/// A disk counts as faster if this many of its syncs fit into the leader's wait.
const FASTER_FACTOR: u64 = 3;
/// The target of a transfer needs up to three syncs to catch up, and one for its own vote.
const TRANSFER_SYNCS: u64 = 4;

/// What a follower says in a heartbeat response. etcd sends the default.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Report {
    /// Whether the follower's disk or store is stalled.
    pub(super) is_stalled: bool,
    /// Number of voters that the follower is connected to, including itself.
    pub(super) connected_voters: u64,
}

/// A voter other than the leader.
#[derive(Clone, Copy, Debug, Default)]
struct Follower {
    disk: Pace,
    /// The time since the last response of any kind.
    silence: Ticks,
    report: Report,
}

/// What the leader of one term knows about the disks.
#[derive(Debug, Default)]
pub(super) struct Leadership {
    pub(super) term: Term,
    request_timeout: Ticks,
    followers: BTreeMap<MemberId, Follower>,
    own_disk: Pace,
    pub(super) is_own_disk_stalled: bool,
    /// Counts only the time in which the leader's disk lacks committed entries.
    behind_commit: Pace,
    commits: Pace,
    has_tried_transfer: bool,
    /// How long the current transfer has taken.
    transfer_time: Ticks,
    /// The longest sync of the current transfer's target.
    target_sync_time: Ticks,
    /// How long the next quorum check has been put off.
    check_delay: Ticks,
    pub(super) is_timer_stopped: bool,
}

impl Leadership {
    pub(super) fn new(term: Term, request_timeout: Ticks) -> Self {
        Self { term, request_timeout, ..Self::default() }
    }

    pub(super) fn tick(
        &mut self,
        node: &mut RawNode<LogStore>,
        handover: &mut Handover,
        connected_since: &BTreeMap<MemberId, Tick>,
        peers_may_be_syncing: bool,
    ) {
        let raft = &node.raft;
        let leads = raft.state == StateRole::Leader && raft.current_term() == self.term;
        assert!(leads, "raft knows the followers' progress only in the leader's own term");
        self.measure(raft, connected_since);
        let extends_transfer = self.extend_transfer(raft);
        let delays_check = self.delay_quorum_check(peers_may_be_syncing);
        self.is_timer_stopped = extends_transfer || delays_check;

        if self.is_blocking_others(raft) {
            tracing::warn!("nothing commits, and the other members may do better: stepping down");
            internals::step_down(node);
        } else if raft.lead_transferee.is_none() {
            let candidates = self.faster_successors(raft, connected_since, handover);
            if !candidates.is_empty() {
                self.give_way(node, handover, &candidates);
            }
        }
    }

    pub(super) fn set_report(&mut self, id: MemberId, report: Report) {
        if let Some(follower) = self.followers.get_mut(&id) {
            follower.report = report;
        }
    }

    fn measure(&mut self, raft: &Raft<LogStore>, connected_since: &BTreeMap<MemberId, Tick>) {
        self.own_disk.tick(raft.persisted_index(), raft.last_index());
        self.behind_commit.tick(raft.persisted_index(), raft.committed_index());
        self.commits.tick(raft.committed_index(), raft.last_index());
        let before = std::mem::take(&mut self.followers);
        for id in voters(raft).into_iter().filter(|id| *id != raft.own_id()) {
            let progress = raft.progress(id).expect("raft tracks each voter");
            let mut follower = before.get(&id).copied().unwrap_or_default();
            follower.disk.tick(LogIndex::new(progress.matched), raft.last_index());
            if !connected_since.contains_key(&id) {
                // An outage says nothing about the follower's disk.
                follower.disk = Pace::default();
            }
            follower.silence =
                if progress.recent_active { Ticks::ZERO } else { follower.silence + Ticks::ONE };
            self.followers.insert(id, follower);
        }
    }

    /// Whether this many voters are a majority.
    fn is_majority(&self, count: usize) -> bool {
        2 * count > self.followers.len() + 1
    }

    /// Whether a follower responds, and reports no stall.
    fn is_working(&self, raft: &Raft<LogStore>, id: MemberId) -> bool {
        let follower = self.followers[&id];
        !follower.report.is_stalled && follower.silence < raft.timeout_ticks()
    }

    /// Whether a follower works, and syncs in a fraction of the leader's `wait`.
    fn is_faster(&self, raft: &Raft<LogStore>, id: MemberId, wait: Ticks) -> bool {
        let follower = self.followers[&id];
        let is_fast = FASTER_FACTOR * follower.disk.time() <= wait
            || is_injected(InjectedFault::HandoverToSlowDisks);
        is_fast && self.is_working(raft, id)
    }

    /// The faster followers, fastest first, if the leader's disk has lacked committed entries for too
    /// long, and a majority is faster.
    ///
    /// A successor that has not won may be cut off from the others, and each try costs an election.
    /// So only a stalled leader chooses the same successor again.
    fn faster_successors(
        &self,
        raft: &Raft<LogStore>,
        connected_since: &BTreeMap<MemberId, Tick>,
        handover: &Handover,
    ) -> Vec<MemberId> {
        // Each election restarts all TTLs, so a single short stall must not cause an election.
        let timeout = raft.timeout_ticks();
        let wait_max = if self.own_disk.last() >= timeout { timeout } else { 2 * timeout };
        if self.behind_commit.waiting() < wait_max {
            return Vec::new();
        }
        let mut faster = successors(raft, connected_since);
        faster.retain(|id| self.is_faster(raft, *id, self.own_disk.waiting()));
        if !self.is_majority(faster.len()) {
            return Vec::new();
        }
        if !self.is_own_disk_stalled {
            faster.retain(|id| !handover.has_tried(*id));
        }
        faster.sort_by_key(|id| self.followers[id].disk.time());
        faster
    }

    /// The followers that can take over from a stalled store, if a majority works without this member,
    /// which refuses further entries. That majority must have the whole log, except for voters that only
    /// a successor can help: they are cut off from this member, or wait for its store's snapshot.
    pub(super) fn caught_up_successors(
        &self,
        raft: &Raft<LogStore>,
        connected_since: &BTreeMap<MemberId, Tick>,
    ) -> Vec<MemberId> {
        if raft.state != StateRole::Leader || raft.lead_transferee.is_some() {
            return Vec::new();
        }
        let mut caught_up = Vec::new();
        let mut awaiting_snapshot = 0;
        for id in successors(raft, connected_since) {
            if !self.is_working(raft, id) {
                continue;
            }
            let progress = raft.progress(id).expect("raft tracks each voter");
            if progress.matched == raft.last_index().get() {
                caught_up.push(id);
            } else if progress.state == ProgressState::Snapshot {
                awaiting_snapshot += 1;
            }
        }
        if !self.is_majority(caught_up.len() + awaiting_snapshot + self.cut_voters()) {
            return Vec::new();
        }
        caught_up.retain(|id| self.reaches_majority_without_leader(*id));
        caught_up
    }

    /// A follower that sends no report is taken to reach all voters.
    fn reaches_majority_without_leader(&self, id: MemberId) -> bool {
        match self.followers[&id].report.connected_voters.checked_sub(1) {
            Some(others) => self.is_majority(others.min(self.followers.len() as u64) as usize),
            None => true,
        }
    }

    fn give_way(
        &mut self,
        node: &mut RawNode<LogStore>,
        handover: &mut Handover,
        candidates: &[MemberId],
    ) {
        if self.has_tried_transfer {
            tracing::warn!("the disk stalls and no member took over: stepping down");
            internals::step_down(node);
        } else {
            self.has_tried_transfer = handover.begin(node, Reason::SlowDisk, candidates);
        }
    }

    /// Whether nothing has committed for a request timeout, although a majority may work: the
    /// members with working disks, together with the followers that the leader cannot reach. The
    /// leader then owes its quorum to a hung disk, and its heartbeats prevent an election.
    fn is_blocking_others(&self, raft: &Raft<LogStore>) -> bool {
        let wait = self.commits.waiting();
        if wait < self.request_timeout || !self.needs_stalled_member() {
            return false;
        }
        // Beside dead voters, an election would only stop reads and renewals too. A stalled leader
        // does not wait for evidence, because its followers may be unable to send reports.
        if !self.is_own_disk_stalled && self.cut_voters() == 0 {
            return false;
        }
        let silent = self.followers.len() - self.responding().count();
        let working = self.followers.keys().filter(|id| self.is_faster(raft, **id, wait)).count();
        // This member can support only a successor that it reaches.
        let can_follow = working > 0 && !self.is_own_disk_stalled;
        self.is_majority(silent + working + usize::from(can_follow))
    }

    /// The followers that have responded within a request timeout.
    fn responding(&self) -> impl Iterator<Item = &Follower> {
        self.followers.values().filter(|it| it.silence < self.request_timeout)
    }

    /// Number of silent voters that must be alive, because a follower reaches more voters than the
    /// leader does.
    fn cut_voters(&self) -> usize {
        let reported = self.responding().map(|it| it.report.connected_voters).max().unwrap_or(0);
        let alive = reported.min(self.followers.len() as u64 + 1) as usize;
        alive.saturating_sub(1 + self.responding().count())
    }

    /// Whether the members that respond, including the leader, are a majority only together with a
    /// stalled member. A follower that catches up is not stalled, however long it takes.
    fn needs_stalled_member(&self) -> bool {
        let responding = 1 + self.responding().count();
        let stalled_followers = self.responding().filter(|it| it.report.is_stalled).count();
        let stalled = stalled_followers + usize::from(self.is_own_disk_stalled);
        stalled > 0 && !self.is_majority(responding - stalled)
    }

    /// Whether a transfer gets another tick for its target's syncs. A transfer blocks writes, so a
    /// leader with a fast disk does not wait for a slow target.
    fn extend_transfer(&mut self, raft: &Raft<LogStore>) -> bool {
        let target = raft.lead_transferee.and_then(|id| self.followers.get(&MemberId::new(id)));
        let Some(target) = target else {
            self.transfer_time = Ticks::ZERO;
            self.target_sync_time = Ticks::ZERO;
            return false;
        };
        self.transfer_time += Ticks::ONE;
        self.target_sync_time = self.target_sync_time.max(target.disk.last());
        let sync_time = self.target_sync_time.min(self.own_disk.time());
        self.transfer_time <= (TRANSFER_SYNCS * sync_time).min(self.request_timeout)
    }

    /// Whether the quorum check has been put off for longer than the leader's last sync took.
    /// Between equally slow disks, a shorter delay comes with each check, and shows no outage.
    pub(super) fn is_quorum_overdue(&self) -> bool {
        self.is_timer_stopped && self.check_delay > self.own_disk.last()
    }

    /// Whether a quorum check that would fail is put off for another tick.
    fn delay_quorum_check(&mut self, peers_may_be_syncing: bool) -> bool {
        let responding = self.followers.values().filter(|it| it.silence == Ticks::ZERO).count();
        if self.is_majority(responding + 1) {
            self.check_delay = Ticks::ZERO;
            return false;
        }
        if !peers_may_be_syncing {
            return false;
        }
        self.check_delay += Ticks::ONE;
        self.check_delay <= self.request_timeout
    }
}
