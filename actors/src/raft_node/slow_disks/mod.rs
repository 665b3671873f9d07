//! The rules for slow and hung disks.
//!
//! In etcd, raft stands still during an fsync: it neither ticks nor answers. RaftNode goes on, so
//! that reads and lease renewals need no disk. This has two consequences:
//!
//! - Timers would expire while the messages that they wait for still wait for a disk. So a slow
//!   sync stops the election timer.
//! - A member with a hung disk still sends and answers heartbeats, so raft takes it for healthy. So
//!   each member times its own disk (`own_disk`) and its store (`own_store`), and reports a stall
//!   to its leader. The leader decides whether to give way (`leadership`).
//!
//! A disk is *slow* while an append has waited for more than a heartbeat interval. It is *stalled*
//! instead when appends wait, and none has finished for a request timeout.
//!
//! `docs/internals/ELECTIONS.md` lists each rule with its reason and its test.

mod late_votes;
mod leadership;
mod own_disk;
mod own_store;
mod pace;

use std::collections::BTreeMap;

use castd_storage::{LogIndex, MemberId};
use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, Raft, RawNode, StateRole};

use self::leadership::{Leadership, Report};
use self::own_disk::OwnDisk;
use self::own_store::OwnStore;
use self::pace::Pace;
use super::handover::{Handover, Reason};
use super::log_store::LogStore;
use super::settings::RaftSettings;
use super::tick::{Tick, Ticks};
use super::typed::TypedRaft;
use super::voters::voters;

pub(super) use self::late_votes::LateVotes;
pub(super) use self::own_store::StoreLoad;

#[derive(Debug)]
pub(super) struct SlowDisks {
    request_timeout: Ticks,
    pub(super) own: OwnDisk,
    store: OwnStore,
    /// Whether a peer runs etcd, which answers no heartbeats during an fsync.
    pub(super) has_etcd_peers: bool,
    /// Number of voters that this member was connected to at the last tick, including itself.
    connected_voters: u64,
    /// The highest commit index in a leader's append message. Unlike raft's commit index, it also
    /// advances while this member has no room for the entries.
    announced_commit: LogIndex,
    commits: Pace,
    /// `None` unless this member leads.
    leadership: Option<Leadership>,
}

impl SlowDisks {
    pub(super) fn new(settings: &RaftSettings) -> Self {
        Self {
            request_timeout: settings.request_timeout_ticks,
            own: OwnDisk::new(settings),
            store: OwnStore::new(settings),
            has_etcd_peers: false,
            connected_voters: 0,
            announced_commit: LogIndex::ZERO,
            commits: Pace::default(),
            leadership: None,
        }
    }

    /// Times the disks, and makes a leader give way if other members would do better. Call it once
    /// per tick, before raft's own tick.
    pub(super) fn tick(
        &mut self,
        node: &mut RawNode<LogStore>,
        handover: &mut Handover,
        connected_since: &BTreeMap<MemberId, Tick>,
        store_load: StoreLoad,
    ) {
        let raft = &node.raft;
        self.own.tick();
        self.store.tick(raft, store_load);
        self.commits.tick(self.known_commit(raft), raft.last_index());
        let is_connected = |id: &MemberId| *id == raft.own_id() || connected_since.contains_key(id);
        self.connected_voters = voters(raft).into_iter().filter(is_connected).count() as u64;
        if raft.state != StateRole::Leader {
            self.leadership = None;
            return;
        }
        let term = raft.current_term();
        self.leadership.take_if(|leadership| leadership.term != term);
        let leadership =
            self.leadership.get_or_insert_with(|| Leadership::new(term, self.request_timeout));
        leadership.is_own_disk_stalled = self.own.is_stalled();
        let peers_may_be_syncing = self.has_etcd_peers && self.own.is_slow();
        leadership.tick(node, handover, connected_since, peers_may_be_syncing);
        if self.store.wants_handover() {
            let candidates = leadership.caught_up_successors(&node.raft, connected_since);
            if handover.begin(node, Reason::StalledStore, &candidates) {
                self.store.begin_handover();
            }
        }
    }

    /// Adds a report to each heartbeat response, in two fields that raft-rs and etcd ignore there.
    ///
    /// `reject` says that this member is stalled: missing acknowledgements would not tell the
    /// leader a hung disk from a narrow link. `reject_hint` is the number of connected voters: the
    /// leader alone cannot tell a dead voter from a cut link.
    pub(super) fn add_report(&self, outgoing: &mut [Message]) {
        for message in outgoing {
            if message.msg_type() == MessageType::MsgHeartbeatResponse {
                message.reject = self.own.is_stalled() || self.store.is_stalled();
                message.reject_hint = self.connected_voters;
            }
        }
    }

    /// Notes a follower's report; see [`Self::add_report`].
    pub(super) fn record_heartbeat_response(&mut self, response: &Message) {
        if let Some(leadership) = &mut self.leadership
            && leadership.term.get() == response.term
        {
            let report =
                Report { is_stalled: response.reject, connected_voters: response.reject_hint };
            leadership.set_report(MemberId::new(response.from), report);
        }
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

    pub(super) fn is_quorum_overdue(&self) -> bool {
        self.leadership.as_ref().is_some_and(Leadership::is_quorum_overdue)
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
