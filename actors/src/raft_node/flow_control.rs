//! All limits on entries: how many may wait for a disk, a state machine or a slow follower,
//! and how long the log is kept in memory for followers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use prost::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{Progress, ProgressState, Raft, RawNode, StateRole};

use super::internals;
use super::log_store::LogStore;
use super::settings::{RaftBudgets, RaftSettings};

/// Appends sent to WalWriter that are not durable.
pub const APPEND_WINDOW: usize = 64;
/// Batches of committed entries sent to ApplyLoop that are not applied.
pub const COMMIT_WINDOW: usize = 64;
/// Bytes of committed entries that raft hands out at a time.
pub(super) const COMMITTED_BYTES_MAX: u64 = 16 << 20;
/// Bytes of entries in one message; a larger entry is sent alone.
pub(super) const MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Messages with entries that a follower has not acknowledged. Its first heartbeat response
/// in a tick lets one more go, since acknowledgements may have been lost.
const INFLIGHT_MAX: u64 = 128;
const INFLIGHT_MIN: u64 = 16;
/// A larger probe is repeated without its entries, as it may still be on its way through a narrow link.
const REPEATED_PROBE_BYTES_MAX: usize = 16 << 10;
/// Bytes of entries that a leader has proposed and not committed; further proposals wait.
/// Credits bound the proposals of this member's clients, but not those of other members.
pub(super) const UNCOMMITTED_BYTES_MAX: u64 = 512 << 20;

/// Flow control between this member and its peers.
#[derive(Debug)]
pub(super) struct FlowControl {
    budgets: RaftBudgets,
    /// Followers that have responded to a heartbeat in this tick.
    pub(super) responded: BTreeSet<u64>,
    /// Number of append messages dropped because the backlog was full.
    pub(super) refused_appends: u64,
    /// Tick of the last one.
    last_refused: Option<u64>,
}

impl FlowControl {
    pub(super) fn new(budgets: RaftBudgets) -> Self {
        Self { budgets, responded: BTreeSet::new(), refused_appends: 0, last_refused: None }
    }

    pub(super) fn tick(&mut self) {
        self.responded.clear();
    }

    /// The number and the bytes of the `committed` entries for ApplyLoop's next batch, if there is room beside the
    /// batches in `applying`. There is always room for two, so that one is decoded while the other is applied.
    pub(super) fn next_batch(
        &self,
        committed: &VecDeque<Entry>,
        applying: &VecDeque<(u64, u64)>,
    ) -> Option<(usize, u64)> {
        let window_bytes = self.budgets.applying_bytes;
        let is_full = || applying.iter().map(|(_, bytes)| bytes).sum::<u64>() >= window_bytes;
        if committed.is_empty()
            || applying.len() >= COMMIT_WINDOW
            || applying.len() >= 2 && is_full()
        {
            return None;
        }
        let mut count = 0;
        let mut bytes = 0;
        while let Some(entry) = committed.get(count).filter(|_| bytes <= window_bytes / 4) {
            count = count + 1;
            bytes = bytes + entry.data.len() as u64;
        }
        Some((count, bytes))
    }

    /// The bytes of entries that may be proposed now. A leader's followers can commit without it, so nothing
    /// else would slow their clients while its own disk and store are behind.
    pub(super) fn room_to_propose(&self, raft: &Raft<LogStore>, applied: u64) -> usize {
        if raft.state != StateRole::Leader {
            return usize::MAX;
        }
        usize::try_from(self.budgets.log_bytes.saturating_sub(backlog_bytes(raft, applied)))
            .unwrap_or(usize::MAX)
    }

    /// Whether there is room for the entries of an append message. If it is dropped, the
    /// leader probes this member until there is.
    pub(super) fn accepts_append(
        &mut self,
        append: &Message,
        raft: &Raft<LogStore>,
        applied: u64,
        now: u64,
    ) -> bool {
        if append.entries.is_empty() || backlog_bytes(raft, applied) <= self.budgets.backlog_bytes {
            return true;
        }
        self.refused_appends += 1;
        let log_interval = raft.election_timeout() as u64;
        if self.last_refused.replace(now).is_none_or(|last| now - last > log_interval) {
            tracing::warn!("cannot keep up with the leader: dropping new entries");
        }
        false
    }

    /// Passes a heartbeat response to raft. raft resends the entries that a follower lacks with
    /// every response, also when they are on their way. Read index requests cause many responses
    /// in a tick, as does a follower that was paused: only the first one may resend entries.
    pub(super) fn step_heartbeat_response(
        &mut self,
        node: &mut RawNode<LogStore>,
        response: Message,
    ) {
        let from = response.from;
        let raft = &node.raft;
        let is_counted = raft.state == StateRole::Leader
            && raft.term == response.term
            && raft.prs().get(from).is_some();
        if is_counted && !self.responded.insert(from) {
            return internals::step_without_resending(node, response);
        }
        let is_probing = |it: &Progress| it.state == ProgressState::Probe && it.paused;
        let has_probe = node.raft.prs().get(from).is_some_and(is_probing);
        let earlier = node.raft.msgs.len();
        // Ignore step errors: raft retransmits.
        let _ = node.step(response);
        for message in
            internals::unsent_messages(node).iter_mut().skip(earlier).filter(|_| has_probe)
        {
            let is_append = message.msg_type() == MessageType::MsgAppend;
            if is_append && message.encoded_len() > REPEATED_PROBE_BYTES_MAX {
                message.entries.clear();
            }
        }
    }
}

/// Passes an append response to raft. A follower that acknowledges only an empty probe has lost the earlier
/// probe with entries, so the next probe has entries again.
pub(super) fn step_append_response(node: &mut RawNode<LogStore>, response: Message) {
    let is_current = node.raft.state == StateRole::Leader && node.raft.term == response.term;
    if let Some(progress) = node.raft.prs().get(response.from)
        && is_current
        && progress.state == ProgressState::Probe
        && (response.reject, response.index) == (false, progress.matched)
    {
        internals::resume_probing(node, response.from);
    }
    // Ignore step errors: raft retransmits.
    let _ = node.step(response);
}

/// Bytes of entries that wait for this member's disk or state machine. Entries that are durable
/// and not committed do not count: only further messages of the leader can commit them.
fn backlog_bytes(raft: &Raft<LogStore>, applied: u64) -> u64 {
    let log = &raft.raft_log;
    let unapplied = log.store.bytes_between(applied, log.committed);
    let durable = log.persisted.max(log.committed).max(applied);
    let unsaved = log.store.bytes_between(durable, log.store.last());
    unapplied + unsaved + log.unstable.entries_size as u64
}

/// The number of messages in flight to each follower. They stay in memory while the follower is paused, and a
/// follower with the same memory drops what exceeds its backlog.
pub(super) fn inflight_max(settings: &RaftSettings) -> usize {
    let backlog_messages = settings.budgets.backlog_bytes / MESSAGE_BYTES_MAX;
    (2 * backlog_messages).clamp(INFLIGHT_MIN, INFLIGHT_MAX) as usize
}

/// Applied entries that a member without followers holds, to drop many at a time.
const ENTRIES_WITHOUT_FOLLOWERS: u64 = 256;
const BYTES_WITHOUT_FOLLOWERS: u64 = 4 << 20;

/// Drops applied entries from memory, many at a time. `sent_snapshots` holds the last index of
/// the snapshot that was sent to each follower.
pub(super) fn compact_log(
    node: &mut RawNode<LogStore>,
    settings: &RaftSettings,
    sent_snapshots: &mut BTreeMap<u64, u64>,
) {
    let applied = node.raft.raft_log.applied;
    let store = node.store();
    let held = applied.saturating_sub(store.first());
    let is_alone = node.raft.prs().iter().all(|(id, _)| *id == node.raft.id);
    let has_many = held > ENTRIES_WITHOUT_FOLLOWERS || store.bytes() > BYTES_WITHOUT_FOLLOWERS;
    let index = if is_alone && has_many {
        applied
    } else if held > settings.snapshot_count + settings.catchup_entries {
        applied.saturating_sub(settings.catchup_entries)
    } else if store.bytes() > settings.budgets.applied_log_bytes {
        store.first() + held / 2
    } else {
        return;
    };
    let index = index.min(replicated_index(&node.raft, sent_snapshots, settings));
    node.mut_store().compact(index);
}

/// The last index that no follower needs any more, as long as there is memory for the rest.
fn replicated_index(
    raft: &Raft<LogStore>,
    sent_snapshots: &mut BTreeMap<u64, u64>,
    settings: &RaftSettings,
) -> u64 {
    if raft.state != StateRole::Leader {
        sent_snapshots.clear();
        return u64::MAX;
    }
    let prs = raft.prs();
    sent_snapshots.retain(|id, index| {
        prs.get(*id).is_some_and(|pr| pr.state != ProgressState::Replicate || pr.matched < *index)
    });
    let bytes = raft.store().bytes();
    let replicating = prs
        .iter()
        .filter(|(id, _)| **id != raft.id)
        .filter(|(_, pr)| {
            pr.state == ProgressState::Replicate && bytes <= settings.budgets.applied_log_bytes
        })
        .map(|(_, pr)| pr.matched);
    let catching_up =
        sent_snapshots.values().copied().filter(|_| bytes <= settings.budgets.log_bytes);
    replicating.chain(catching_up).min().unwrap_or(u64::MAX)
}
