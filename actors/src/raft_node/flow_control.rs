//! Limits the memory that log entries use. One set of limits applies to entries that wait for a
//! disk, a state machine or a slow follower. Another decides how long applied entries stay in
//! memory for followers that still need them.

use std::collections::{BTreeMap, BTreeSet};

use castd_storage::{LogIndex, MemberId};
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use raft::{Progress, ProgressState, Raft, RawNode, StateRole};

use super::internals;
use super::log_store::LogStore;
use super::settings::RaftSettings;
use super::tick::Tick;
use super::typed::TypedRaft;
use crate::messages::budgets::RaftBudgets;

/// Maximum bytes of committed entries in one raft `Ready`.
pub(super) const COMMITTED_BYTES_MAX: u64 = 16 << 20;
/// Maximum bytes of entries in one message. A larger entry is sent in a message of its own.
pub(super) const MESSAGE_BYTES_MAX: u64 = 1 << 20;
/// Upper bound for [`inflight_max`], the limit on unacknowledged append messages per follower.
///
/// Acknowledgements can be lost. So a leader that has reached the limit may still send one more
/// message per tick, when the follower responds to a heartbeat.
const INFLIGHT_MAX: u64 = 128;
/// Lower bound for [`inflight_max`].
const INFLIGHT_MIN: u64 = 16;
/// Maximum size of a probe that is resent with its entries. (A leader sends an append message as a
/// probe, to find out where a follower's log ends.) A larger probe is resent without entries,
/// because the first copy may still be in transit on a slow link.
const REPEATED_PROBE_BYTES_MAX: usize = 16 << 10;
/// Maximum bytes of entries that a leader has proposed but not committed. Further proposals wait.
/// The pool of pending writes is not sufficient here, because it does not
/// cover the proposals that other members forward.
pub(super) const UNCOMMITTED_BYTES_MAX: u64 = 512 << 20;

/// Flow control between this member and its peers.
#[derive(Debug)]
pub(super) struct FlowControl {
    pub(super) budgets: RaftBudgets,
    /// Followers that have responded to a heartbeat in this tick.
    pub(super) responded: BTreeSet<MemberId>,
    /// Number of append messages that were dropped because too many entries waited for this
    /// member's disk or state machine.
    pub(super) refused_appends: u64,
    /// The tick at which an append message was last dropped.
    last_refused: Option<Tick>,
}

impl FlowControl {
    pub(super) fn new(budgets: RaftBudgets) -> Self {
        Self { budgets, responded: BTreeSet::new(), refused_appends: 0, last_refused: None }
    }

    pub(super) fn tick(&mut self) {
        self.responded.clear();
    }

    /// How many bytes of entries this member may propose now.
    ///
    /// Only a leader has a limit. The followers can commit entries while the leader's own disk or
    /// state machine falls behind, so nothing else would slow the clients down.
    pub(super) fn room_to_propose(&self, raft: &Raft<LogStore>, applied: LogIndex) -> usize {
        if raft.state != StateRole::Leader {
            return usize::MAX;
        }
        let room = self.budgets.log_bytes.saturating_sub(backlog_bytes(raft, applied));
        usize::try_from(room).unwrap_or(usize::MAX)
    }

    /// Returns the part of an append message that this follower has room for, and counts a
    /// refusal. The leader keeps probing this follower until there is room.
    ///
    /// A new leader's empty entry needs no room, although the entries before it do. Until that
    /// entry commits, the leader can neither confirm reads nor renew leases.
    pub(super) fn admit_append(
        &mut self,
        mut append: Message,
        raft: &Raft<LogStore>,
        applied: LogIndex,
        now: Tick,
    ) -> Option<Message> {
        let empty_entries = append.entries.iter().take_while(|entry| entry.data.is_empty()).count();
        if empty_entries == append.entries.len()
            || backlog_bytes(raft, applied) <= self.budgets.backlog_bytes
        {
            return Some(append);
        }
        self.refused_appends += 1;
        // Warn only if no other message was refused during the last election timeout.
        let previous_refusal = self.last_refused.replace(now);
        let should_warn = previous_refusal.is_none_or(|at| now - at > raft.timeout_ticks());
        if should_warn {
            tracing::warn!("cannot keep up with the leader: dropping new entries");
        }
        append.entries.truncate(empty_entries);
        (empty_entries > 0).then_some(append)
    }

    /// Passes a heartbeat response to raft, but lets raft resend entries at most once per tick to
    /// each follower.
    ///
    /// On every heartbeat response, raft resends the entries that the follower lacks, even if they
    /// are still in flight. A follower can send many responses in one tick: each read index request
    /// causes one, and a process that was paused answers many heartbeats at once.
    pub(super) fn step_heartbeat_response(
        &mut self,
        node: &mut RawNode<LogStore>,
        response: Message,
    ) {
        let from = MemberId::new(response.from);
        let raft = &node.raft;
        let is_from_own_follower = raft.state == StateRole::Leader
            && raft.term == response.term
            && raft.progress(from).is_some();
        if is_from_own_follower {
            let is_first_in_tick = self.responded.insert(from);
            if !is_first_in_tick {
                internals::step_without_resending(node, response);
                return;
            }
        }
        let is_probing =
            |progress: &Progress| progress.state == ProgressState::Probe && progress.paused;
        let has_unanswered_probe = node.raft.progress(from).is_some_and(is_probing);
        let earlier_message_count = node.raft.msgs.len();
        // Ignore step errors: raft retransmits.
        let _ = node.step(response);
        if !has_unanswered_probe {
            return;
        }
        // raft has repeated the probe. Remove the entries from a large probe, because the first
        // copy may still be in transit.
        for message in internals::unsent_messages(node).iter_mut().skip(earlier_message_count) {
            let is_append = message.msg_type() == MessageType::MsgAppend;
            if is_append && message.encoded_len() > REPEATED_PROBE_BYTES_MAX {
                message.entries.clear();
            }
        }
    }
}

/// Passes an append response to raft.
///
/// A large probe is resent without its entries; see [`REPEATED_PROBE_BYTES_MAX`]. If the follower
/// acknowledges only the empty copy, the original probe was lost. This function then lets the
/// leader send a probe with entries again.
pub(super) fn step_append_response(node: &mut RawNode<LogStore>, response: Message) {
    let from = MemberId::new(response.from);
    let leads_this_term = node.raft.state == StateRole::Leader && node.raft.term == response.term;
    if let Some(progress) = node.raft.progress(from)
        && leads_this_term
        && progress.state == ProgressState::Probe
        && !response.reject
        && response.index == progress.matched
    {
        internals::resume_probing(node, from);
    }
    // Ignore step errors: raft retransmits.
    let _ = node.step(response);
}

/// Bytes of entries that wait for this member's disk or state machine.
///
/// Entries that are durable but not committed are not counted. If they were, a follower with a full
/// backlog would drop the very messages from the leader that commit those entries.
fn backlog_bytes(raft: &Raft<LogStore>, applied: LogIndex) -> u64 {
    let log = &raft.raft_log;
    let unapplied = log.store.bytes_between(applied, raft.committed_index());
    // Skip the committed entries here, so that no entry is counted twice.
    let unsaved_after = raft.persisted_index().max(raft.committed_index()).max(applied);
    let unsaved = log.store.bytes_between(unsaved_after, log.store.last());
    let not_yet_in_store = log.unstable.entries_size as u64;
    unapplied + unsaved + not_yet_in_store
}

/// The maximum number of append messages in flight to each follower, derived from this member's
/// `backlog_bytes` budget.
///
/// A much higher limit would waste memory, because the messages pile up while a follower is paused.
/// It would also be useless, because a follower with the same budget drops the entries that exceed
/// `backlog_bytes`.
pub(super) fn inflight_max(settings: &RaftSettings) -> usize {
    let backlog_messages = settings.budgets.backlog_bytes / MESSAGE_BYTES_MAX;
    (2 * backlog_messages).clamp(INFLIGHT_MIN, INFLIGHT_MAX) as usize
}

/// A member without followers drops its applied entries from memory once there are more than this
/// many.
const ENTRIES_WITHOUT_FOLLOWERS: u64 = 256;
/// A member without followers also drops its applied entries once its log in memory exceeds this
/// size.
const BYTES_WITHOUT_FOLLOWERS: u64 = 4 << 20;

/// Drops applied entries from memory once enough of them have accumulated. `sent_snapshots` holds,
/// for each follower that was sent a snapshot, the last index that the snapshot covers.
pub(super) fn compact_log(
    node: &mut RawNode<LogStore>,
    settings: &RaftSettings,
    sent_snapshots: &mut BTreeMap<MemberId, LogIndex>,
) {
    let applied = node.raft.applied_index();
    let store = node.store();
    let applied_in_memory = applied.entries_since(store.first());
    let is_alone = node.raft.prs().iter().all(|(id, _)| *id == node.raft.id);
    let is_log_large =
        applied_in_memory > ENTRIES_WITHOUT_FOLLOWERS || store.bytes() > BYTES_WITHOUT_FOLLOWERS;
    let index = if is_alone && is_log_large {
        applied
    } else if applied_in_memory > settings.snapshot_count.saturating_add(settings.catchup_entries) {
        applied.saturating_sub(settings.catchup_entries)
    } else if store.bytes() > settings.budgets.applied_log_bytes {
        // The log is over its memory budget, so drop the older half of the applied entries.
        store.first() + applied_in_memory / 2
    } else {
        return;
    };
    let index = index.min(compaction_limit(&node.raft, sent_snapshots, settings));
    node.mut_store().compact(index);
}

/// The highest index up to which the log can be compacted without dropping entries that a follower
/// still needs. As a side effect, a follower that has caught up is removed from `sent_snapshots`.
///
/// Entries are kept for followers only while the log in memory is within a budget:
/// `applied_log_bytes` for followers that replicate normally, and `log_bytes` for followers that
/// were sent a snapshot.
fn compaction_limit(
    raft: &Raft<LogStore>,
    sent_snapshots: &mut BTreeMap<MemberId, LogIndex>,
    settings: &RaftSettings,
) -> LogIndex {
    if raft.state != StateRole::Leader {
        sent_snapshots.clear();
        return LogIndex::MAX;
    }
    sent_snapshots.retain(|id, index| {
        let Some(progress) = raft.progress(*id) else { return false };
        let has_caught_up =
            progress.state == ProgressState::Replicate && progress.matched >= index.get();
        !has_caught_up
    });
    let bytes = raft.store().bytes();
    let mut limit = LogIndex::MAX;
    if bytes <= settings.budgets.applied_log_bytes {
        for (id, progress) in raft.prs().iter() {
            if *id != raft.id && progress.state == ProgressState::Replicate {
                limit = limit.min(LogIndex::new(progress.matched));
            }
        }
    }
    if bytes <= settings.budgets.log_bytes {
        for snapshot_index in sent_snapshots.values() {
            limit = limit.min(*snapshot_index);
        }
    }
    limit
}
