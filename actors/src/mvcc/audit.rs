//! Collects the changes of a batch for the audit log. Never waits for the log's writer.

use std::time::SystemTime;

use castd_storage::Error;
use castd_storage::LogIndex;
use castd_storage::mvcc::{ChangedKeys, OperationName, Outcome};
use crossbeam_channel::TrySendError;

use crate::framework::Held;
use crate::messages::audit_log::{AuditEdge, AuditMessage, Change, Description, Gap, GapCause};

/// Mvcc wakes the writer once 1/`WAKE_DIVISOR` of the queue or of its memory is used.
const WAKE_DIVISOR: u64 = 4;

/// An upper bound of the memory of one entry in `Description::targets`, without its text.
const TARGET_BYTES: usize = 512;

#[derive(Debug)]
pub(super) struct Auditor {
    edge: AuditEdge,
    changes: Vec<Change>,
    memory: Held,
}

impl Auditor {
    pub(super) fn new(edge: AuditEdge) -> Self {
        Self { memory: edge.memory.hold(0), changes: Vec::new(), edge }
    }

    /// Adds an applied operation, unless it has changed nothing. `keys` are its changes in the store.
    pub(super) fn add(
        &mut self,
        mut change: Change,
        keys: ChangedKeys,
        outcome: &Result<Outcome, Error>,
    ) {
        let only_changes_keys = matches!(
            change.name,
            OperationName::Put | OperationName::DeleteRange | OperationName::Txn
        );
        if !keys.first.is_empty() {
            change.description.keys = keys;
        } else if only_changes_keys || outcome.is_err() {
            return;
        }
        if self.memory.try_grow(memory_bytes(&change.description)) {
            self.changes.push(change);
        } else {
            self.edge.gaps.add_line(GapCause::QueueFull, change.description.index);
        }
    }

    /// Offers the collected changes to the writer.
    pub(super) fn end_batch(&mut self) {
        if !self.changes.is_empty() {
            self.send();
        }
    }

    /// Reports that a snapshot has replaced the entries after `applied`, up to `installed`.
    pub(super) fn skip(&mut self, applied: LogIndex, installed: LogIndex) {
        if installed > applied {
            self.edge
                .gaps
                .add(GapCause::Snapshot, Gap { first: applied.saturating_add(1), last: installed });
            self.send();
        }
    }

    fn send(&mut self) {
        let AuditEdge { messages, writer, memory, gaps } = &self.edge;
        let sent = messages.try_send(AuditMessage::Changes {
            time: SystemTime::now(),
            changes: std::mem::take(&mut self.changes),
            memory: std::mem::replace(&mut self.memory, memory.hold(0)),
        });
        if let Err(AuditMessage::Changes { changes, .. }) = sent.map_err(TrySendError::into_inner) {
            for change in changes {
                gaps.add_line(GapCause::QueueFull, change.description.index);
            }
        }
        let is_long =
            messages.capacity().is_some_and(|all| messages.len() > all / WAKE_DIVISOR as usize);
        if is_long || memory.used() > memory.size() / WAKE_DIVISOR {
            writer.unpark();
        }
    }
}

fn memory_bytes(description: &Description) -> u64 {
    let Description { user, targets, keys, .. } = description;
    let target_bytes: usize = targets.values().map(|name| TARGET_BYTES + name.len()).sum();
    // The vector of changes may be half empty.
    let fixed_bytes = 2 * size_of::<Change>() + size_of::<Description>();
    (fixed_bytes + user.len() + target_bytes + keys.heap_bytes()) as u64
}
