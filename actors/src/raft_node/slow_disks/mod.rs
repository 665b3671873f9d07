//! The rules for slow and hung disks.
//!
//! In etcd, raft stands still during an fsync: it neither ticks nor answers. RaftNode goes on, so
//! that reads and lease renewals need no disk. This has two consequences:
//!
//! - Timers would expire while the messages that they wait for still wait for a disk. So a slow
//!   sync stops the election timer.
//! - A member with a hung disk still sends and answers heartbeats, so raft takes it for healthy. So
//!   each member times its own disk (`own_disk`), and a leader also times its followers' disks
//!   (`leadership`).
//!
//! A disk is *slow* while an append has waited for more than a heartbeat interval. It is *stalled*
//! instead when appends wait, and none has finished for a request timeout. The leader times its
//! followers' fsyncs by their acknowledgements. A follower is *faster* if its fsync takes at most a
//! third of the time that the leader has been waiting.
//!
//! - The disk of a follower or candidate is slow: the member stops its election timer, as in etcd.
//!   Reason: its votes and vote requests still wait for the disk.
//! - A vote arrives after the candidate's election timeout, in the same term: the member counts the
//!   vote. Reason: a slow voter would be too late in every election.
//! - A voter syncs its vote: the member ignores pre-votes. Reason: its answer would depose the
//!   winner.
//! - Committed entries have waited an election timeout for the leader's fsync, and a majority of
//!   the voters is faster: the member transfers the leadership to the fastest follower, and steps
//!   down if that fails. Reason: the leader's own clients wait.
//! - A transfer to a follower has failed, and that follower has not led since: the leader tries it
//!   again only if the leader's disk is stalled. Reason: the follower may reach no majority, and
//!   each try costs an election.
//! - Nothing has committed for a request timeout, and the faster and the unreachable followers
//!   together are a majority of the voters: the member steps down. Reason: a hung member answers
//!   heartbeats, and so keeps a useless leader in office.
//! - The leader and the target of a transfer have slow disks: the member allows the transfer four
//!   more fsyncs, at most a request timeout. Reason: the target must catch up and sync its vote.
//! - The leader's disk is slow, and a peer runs etcd: the member puts off a failing quorum check,
//!   at most for a request timeout. Reason: etcd answers no heartbeats during its own fsync.
//! - The last fsync took 50 ms or more: the member lets WalWriter write for that long before the
//!   next fsync. Reason: a vote would wait behind an fsync for each MiB of backlog.
//! - The disk is stalled: the member fails `/health` and `/readyz`, and drops new messages that
//!   would wait for the disk. Reason: it stores nothing, and the messages would fill its memory.
//! - The disk is stalled while the others commit: the member refuses reads, writes and watches
//!   whose client requires a leader, and ends such streams after three election timeouts. It still
//!   forwards keep-alives. Reason: their clients then move to another member.

mod late_votes;
mod leadership;
mod own_disk;
mod pace;

use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::Message;
use raft::{INVALID_ID, Raft, RawNode, StateRole};

pub(super) use self::late_votes::LateVotes;
use self::leadership::Leadership;
use self::own_disk::OwnDisk;
use self::pace::Pace;
use super::log_store::LogStore;
use super::settings::RaftSettings;
use super::tick::{Tick, Ticks};
use super::typed::TypedRaft;
use crate::{LogIndex, MemberId};

#[derive(Debug)]
pub(super) struct SlowDisks {
    request_timeout: Ticks,
    pub(super) own: OwnDisk,
    /// Whether a peer runs etcd, which answers no heartbeats during an fsync.
    pub(super) has_etcd_peers: bool,
    /// The highest commit index in a leader's append message. Unlike raft's commit index, it also
    /// advances while this member has no room for the entries.
    announced_commit: LogIndex,
    commits: Pace,
    /// `None` unless this member leads.
    leadership: Option<Leadership>,
    /// The targets of this member's handovers. A target is removed once it is seen as the leader.
    tried_successors: BTreeSet<MemberId>,
}

impl SlowDisks {
    pub(super) fn new(settings: &RaftSettings) -> Self {
        Self {
            request_timeout: settings.request_timeout_ticks,
            own: OwnDisk::new(settings),
            has_etcd_peers: false,
            announced_commit: LogIndex::ZERO,
            commits: Pace::default(),
            leadership: None,
            tried_successors: BTreeSet::new(),
        }
    }

    /// Times the disks, and makes a leader give way if other members would do better. Call it once
    /// per tick, before raft's own tick.
    pub(super) fn tick(
        &mut self,
        node: &mut RawNode<LogStore>,
        connected_since: &BTreeMap<MemberId, Tick>,
    ) {
        let raft = &node.raft;
        self.own.tick();
        self.commits.tick(self.known_commit(raft), raft.last_index());
        if raft.state != StateRole::Leader {
            self.leadership = None;
            self.tried_successors.remove(&raft.leader());
            return;
        }
        let term = raft.current_term();
        self.leadership.take_if(|leadership| leadership.term != term);
        let leadership =
            self.leadership.get_or_insert_with(|| Leadership::new(term, self.request_timeout));
        let peers_may_be_syncing = self.has_etcd_peers && self.own.is_slow();
        leadership.tick(node, connected_since, &mut self.tried_successors, peers_may_be_syncing);
    }

    /// Whether raft's election timer stands still in this tick. On a leader, that timer triggers
    /// the quorum check, and aborts a transfer.
    pub(super) fn is_timer_stopped(&self, raft: &Raft<LogStore>) -> bool {
        if raft.state == StateRole::Leader {
            self.leadership.as_ref().is_some_and(|leadership| leadership.is_timer_stopped)
        } else {
            self.own.is_slow()
        }
    }

    /// Whether to ignore a pre-vote request for a later term, because this member is still syncing
    /// its vote. The answer would leave together with the vote, and so depose the election's winner.
    pub(super) fn ignores_pre_vote(&self, raft: &Raft<LogStore>, request: &Message) -> bool {
        let is_election_open =
            raft.leader() == MemberId::NONE && raft.term > raft.raft_log.last_term();
        let is_syncing_vote = is_election_open && raft.vote != INVALID_ID && !self.own.is_idle();
        is_syncing_vote && request.term > raft.term
    }

    /// Notes the commit index of an append message, even if the message is then dropped.
    pub(super) fn record_commit(&mut self, raft: &Raft<LogStore>, append: &Message) {
        if append.term >= raft.term {
            self.announced_commit = self.announced_commit.max(LogIndex::new(append.commit));
        }
    }

    /// Whether this member is stalled, and its clients would do better at another member.
    ///
    /// When all disks stall at once, the others may have committed a last entry without this
    /// member. So if the commits have stopped too, the member waits for another request timeout.
    pub(super) fn is_left_behind(&self, raft: &Raft<LogStore>) -> bool {
        if !self.own.is_stalled() || self.known_commit(raft) <= raft.persisted_index() {
            return false;
        }
        let others_commit = 2 * self.commits.waiting() < self.request_timeout;
        others_commit || self.own.silence() >= 2 * self.request_timeout
    }

    fn known_commit(&self, raft: &Raft<LogStore>) -> LogIndex {
        self.announced_commit.max(raft.committed_index())
    }
}
