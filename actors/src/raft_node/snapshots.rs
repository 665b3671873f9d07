//! Snapshots that this member installs as a follower, or sends as the leader.

use std::collections::BTreeMap;

use castd_storage::wal::{Append, SnapshotMarker};
use castd_storage::{LogIndex, MemberId, Term};
use prost::Message as _;
use raft::eraftpb::{Message, MessageType, SnapshotMetadata};
use raft::{RawNode, SnapshotStatus, StateRole};

use super::log_store::LogStore;
use super::tick::{Tick, Ticks};
use super::typed::TypedRaft;
use crate::messages::raft_node::SnapshotHold;

/// The snapshots that this member is receiving or sending. A received snapshot moves through three
/// fields, in this order: `accepted`, `installing` and `unsaved`. `S` is the type of the state
/// machine's data in a snapshot.
#[derive(Debug)]
pub(super) struct Snapshots<S> {
    /// A received snapshot that raft has accepted. It stays here until raft's next `Ready` asks for
    /// its installation.
    accepted: Option<(S, SnapshotHold)>,
    /// The snapshot that Mvcc is installing.
    installing: Option<SnapshotMarker>,
    /// WAL appends that are held back while a snapshot is being installed. The WAL must first
    /// receive the record that marks the snapshot.
    held_appends: Vec<Append>,
    /// The index of a snapshot that is installed, but whose marker record is not durable in the WAL
    /// yet. Until then, the log on disk ends before this index.
    unsaved: Option<LogIndex>,
    /// Keeps the leader's snapshot RPC open. Dropped once the installed snapshot is durable.
    hold: Option<SnapshotHold>,
    /// For each follower that was sent a snapshot, the last index that the snapshot covers.
    pub(super) sent: BTreeMap<MemberId, LogIndex>,
    failed: BTreeMap<MemberId, FailedSnapshot>,
}

/// A follower to which a snapshot could not be sent.
#[derive(Clone, Copy, Debug, Default)]
struct FailedSnapshot {
    /// The time between a failure and the next attempt. It doubles with each failure, up to the
    /// election timeout.
    backoff: Ticks,
    /// The tick at which the failure will be reported to raft. `None` once it has been reported.
    report_at: Option<Tick>,
}

impl<S> Default for Snapshots<S> {
    fn default() -> Self {
        Self {
            accepted: None,
            installing: None,
            held_appends: Vec::new(),
            unsaved: None,
            hold: None,
            sent: BTreeMap::new(),
            failed: BTreeMap::new(),
        }
    }
}

impl<S> Snapshots<S> {
    /// Whether a received snapshot is in progress. This lasts from the moment raft accepts the
    /// snapshot until the snapshot is installed and durable.
    pub(super) fn is_busy(&self) -> bool {
        self.accepted.is_some() || self.installing.is_some() || self.unsaved.is_some()
    }

    /// Returns `append` if it may be sent to the WAL now. While a snapshot is being installed,
    /// keeps `append` for [`Self::finish_install`] and returns `None`.
    pub(super) fn pass_or_hold_append(&mut self, append: Append) -> Option<Append> {
        if self.installing.is_none() {
            return Some(append);
        }
        self.held_appends.push(append);
        None
    }

    /// Stores the data of a snapshot that raft has accepted, until its installation begins.
    pub(super) fn accept(&mut self, state: S, hold: SnapshotHold) {
        self.accepted = Some((state, hold));
    }

    /// Marks the accepted snapshot as being installed, and returns its data. `None` if no snapshot
    /// was accepted.
    pub(super) fn begin_install(&mut self, metadata: &SnapshotMetadata) -> Option<S> {
        let (state, hold) = self.accepted.take()?;
        self.installing = Some(SnapshotMarker {
            index: LogIndex::new(metadata.index),
            term: Term::new(metadata.term),
            conf_state: metadata.get_conf_state().encode_to_vec().into(),
        });
        self.hold = Some(hold);
        Some(state)
    }

    /// Records that the snapshot at `index` is installed. Returns what the caller must now send to
    /// the WAL: the record that marks the snapshot, and the appends that were held back. Returns
    /// `None` if no snapshot at `index` was being installed.
    pub(super) fn finish_install(
        &mut self,
        index: LogIndex,
    ) -> Option<(SnapshotMarker, Vec<Append>)> {
        let marker = self.installing.take_if(|marker| marker.index == index)?;
        self.unsaved = Some(index);
        Some((marker, std::mem::take(&mut self.held_appends)))
    }

    /// Records that the log is durable up to `persisted`. If an installed snapshot has thereby
    /// become durable, lets the leader's snapshot RPC finish.
    pub(super) fn log_persisted(&mut self, persisted: LogIndex) {
        if self.unsaved.is_some_and(|index| index <= persisted) {
            self.unsaved = None;
            self.hold = None;
        }
    }

    /// Records the receiver and the index of each snapshot in `messages`, which are about to be
    /// sent.
    pub(super) fn record_sent(&mut self, messages: &[Message]) {
        for message in messages.iter().filter(|m| m.msg_type() == MessageType::MsgSnapshot) {
            let index = LogIndex::new(message.get_snapshot().get_metadata().index);
            self.sent.insert(MemberId::new(message.to), index);
        }
    }

    /// Handles the outcome of sending a snapshot. A failure is reported to raft only after a
    /// backoff, because raft sends a new snapshot as soon as it learns of the failure.
    pub(super) fn finish_send(
        &mut self,
        node: &mut RawNode<LogStore>,
        to: MemberId,
        arrived: bool,
        now: Tick,
    ) {
        if arrived {
            self.failed.remove(&to);
            node.report_snapshot(to.get(), SnapshotStatus::Finish);
            return;
        }
        self.sent.remove(&to);
        let failed = self.failed.entry(to).or_default();
        failed.backoff = (2 * failed.backoff).clamp(Ticks::ONE, node.raft.timeout_ticks());
        failed.report_at = Some(now + failed.backoff);
    }

    /// Tells raft about each failed snapshot whose backoff has ended.
    pub(super) fn report_failures(&mut self, node: &mut RawNode<LogStore>, now: Tick) {
        if node.raft.state != StateRole::Leader {
            self.failed.clear();
            return;
        }
        self.failed.retain(|id, _| node.raft.progress(*id).is_some());
        for (id, failed) in &mut self.failed {
            if failed.report_at.is_some_and(|at| at <= now) {
                failed.report_at = None;
                node.report_snapshot(id.get(), SnapshotStatus::Failure);
            }
        }
    }
}
