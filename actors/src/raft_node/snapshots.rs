//! Snapshots that this member installs as a follower, or sends as the leader.

use std::collections::BTreeMap;

use prost::Message as _;
use raft::eraftpb::{Message, MessageType, SnapshotMetadata};
use raft::{RawNode, SnapshotStatus, StateRole};

use super::log_store::LogStore;
use super::messages::SnapshotHold;
use super::tick::{Tick, Ticks};
use super::typed::TypedRaft;
use crate::wal_writer::{Append, SnapshotMarker};
use crate::{LogIndex, MemberId, Term};

#[derive(Debug)]
pub(super) struct Snapshots<S> {
    /// A received snapshot that raft has accepted, until raft's ready with it is handled.
    accepted: Option<(S, SnapshotHold)>,
    /// The snapshot that Mvcc is installing.
    installing: Option<SnapshotMarker>,
    /// Appends that the WAL must receive after the marker.
    held_appends: Vec<Append>,
    /// Index of an installed snapshot until the WAL has durably stored its marker. Until then,
    /// there is a gap between raft's log and the snapshot.
    unsaved: Option<LogIndex>,
    /// Dropped when the installed snapshot is durable.
    hold: Option<SnapshotHold>,
    /// The last index of the snapshot that was sent to each follower.
    pub(super) sent: BTreeMap<MemberId, LogIndex>,
    failed: BTreeMap<MemberId, FailedSnapshot>,
}

/// A follower to which a snapshot could not be sent.
#[derive(Clone, Copy, Debug, Default)]
struct FailedSnapshot {
    /// The time between a failure and the next attempt. It doubles with each failure, up to the
    /// election timeout.
    backoff: Ticks,
    /// Tick at which raft is told of the failure.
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
    /// Whether a snapshot is accepted and not yet installed and durable.
    pub(super) fn is_busy(&self) -> bool {
        self.accepted.is_some() || self.installing.is_some() || self.unsaved.is_some()
    }

    /// Whether appends are held until a snapshot is installed.
    pub(super) fn holds_appends(&self) -> bool {
        self.installing.is_some()
    }

    /// Returns the append if it may be sent to the WAL now.
    pub(super) fn hold_append(&mut self, append: Append) -> Option<Append> {
        if !self.holds_appends() {
            return Some(append);
        }
        self.held_appends.push(append);
        None
    }

    /// Keeps the state of a snapshot message that raft has accepted.
    pub(super) fn accept(&mut self, state: S, hold: SnapshotHold) {
        self.accepted = Some((state, hold));
    }

    /// Begins to install the accepted snapshot; returns its state.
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

    /// Returns the marker and the appends for the WAL; `None` unless the snapshot at `index` is
    /// being installed.
    pub(super) fn finish_install(
        &mut self,
        index: LogIndex,
    ) -> Option<(SnapshotMarker, Vec<Append>)> {
        let marker = self.installing.take_if(|marker| marker.index == index)?;
        self.unsaved = Some(index);
        Some((marker, std::mem::take(&mut self.held_appends)))
    }

    /// Records that the log is durable up to `persisted`.
    pub(super) fn log_persisted(&mut self, persisted: LogIndex) {
        if self.unsaved.is_some_and(|index| index <= persisted) {
            self.unsaved = None;
            self.hold = None;
        }
    }

    /// Remembers the snapshots among messages that are sent.
    pub(super) fn record_sent(&mut self, messages: &[Message]) {
        for message in messages.iter().filter(|m| m.msg_type() == MessageType::MsgSnapshot) {
            let index = LogIndex::new(message.get_snapshot().get_metadata().index);
            self.sent.insert(MemberId::new(message.to), index);
        }
    }

    /// Handles the outcome of sending a snapshot. A failure is reported to raft only after a
    /// backoff, because raft then sends the next snapshot at once.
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

    /// Reports failures whose backoff is over to raft.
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
