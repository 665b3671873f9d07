//! The messages to the thread that writes the audit log.
//!
//! | message | sent by | when the queue or its memory is full |
//! |---|---|---|
//! | `Changes` | Mvcc, for each batch | the changes are dropped, and noted in [`Gaps`] |
//! | `Stop` | the member's shutdown | it waits for a second at most |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::thread::Thread;
use std::time::SystemTime;

use castd_storage::mvcc::{ChangedKeys, OperationName};
use castd_storage::{LogIndex, MemberId};
use crossbeam_channel::Sender;
use parking_lot::Mutex;
use prometheus::IntCounter;

use crate::framework::{Held, Pool};

/// A message to the writer of the audit log.
#[derive(Debug)]
pub enum AuditMessage {
    /// The changes of one batch. A message without changes makes the writer look for gaps.
    Changes {
        /// When this member applied the batch.
        time: SystemTime,
        /// In log order.
        changes: Vec<Change>,
        /// The memory of the changes.
        memory: Held,
    },
    /// Write the earlier messages, and then drop the sender.
    Stop(Sender<()>),
}

/// The connection on which a request arrived. Only the member that received the request knows it.
#[derive(Debug)]
pub struct Origin {
    /// The client's host and port, or `unix`.
    pub address: String,
    /// The common name in the client's certificate.
    pub certificate: Option<String>,
}

/// What ApplyLoop knows of an operation. It is built from listed fields, and never has a value, a
/// password or a token.
#[derive(Debug)]
pub struct Description {
    /// The operation's log entry.
    pub index: LogIndex,
    /// Empty without authentication, and if the entry names no client.
    pub user: Arc<str>,
    /// The member that proposed the entry. [`MemberId::NONE`] if unknown, as for etcd's entries.
    pub proposer: MemberId,
    /// Whether a lease or a key of the v2 API has ended because its time had passed.
    pub is_expiry: bool,
    /// The lease, revision, user, role, member or alarm that the operation changes, by kind.
    pub targets: BTreeMap<&'static str, String>,
    /// The changed keys. Mvcc sets them, except for those of the v2 API.
    pub keys: ChangedKeys,
}

/// An applied operation that has changed something.
#[derive(Debug)]
pub struct Change {
    /// The kind of the operation.
    pub name: OperationName,
    /// Who changed what.
    pub description: Box<Description>,
    /// The store's revision after the operation.
    pub revision: i64,
    /// `None` unless a client of this member waited for the operation's commit.
    pub origin: Option<Arc<Origin>>,
    /// Whether the entry was in the log at the member's start. It may have a line already.
    pub is_replayed: bool,
}

/// Why lines are missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum GapCause {
    /// The writer did not keep up.
    QueueFull,
    /// The file took no more lines.
    WriteFailed,
    /// This member got the result of the entries in a snapshot.
    Snapshot,
}

/// Entries of which some or all have no line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    /// The first such entry.
    pub first: LogIndex,
    /// The last such entry.
    pub last: LogIndex,
}

/// The gaps that the file does not name yet. They bypass the queue, which may be full.
#[derive(Clone, Debug)]
pub struct Gaps {
    /// The gaps, at most one for each cause.
    pub unreported: Arc<Mutex<BTreeMap<GapCause, Gap>>>,
    /// The metric of all lost lines.
    pub dropped_lines: IntCounter,
}

impl Gaps {
    /// Notes a gap, and merges it with an unreported gap of the same cause.
    pub fn add(&self, cause: GapCause, gap: Gap) {
        let mut unreported = self.unreported.lock();
        let merged = unreported.entry(cause).or_insert(gap);
        merged.first = merged.first.min(gap.first);
        merged.last = merged.last.max(gap.last);
    }

    /// Notes that the line of an entry is lost.
    pub fn add_line(&self, cause: GapCause, index: LogIndex) {
        self.dropped_lines.inc();
        self.add(cause, Gap { first: index, last: index });
    }
}

/// Mvcc's edge to the writer.
#[derive(Clone, Debug)]
pub struct AuditEdge {
    /// The writer's queue.
    pub messages: Sender<AuditMessage>,
    /// The writer parks between two writes, so that a message need not wake it.
    pub writer: Thread,
    /// Limits the memory of all changes that are not written yet.
    pub memory: Pool,
    /// Receives what was dropped.
    pub gaps: Gaps,
}
