//! Mvcc after it has needed a damaged value, in an only voter whose data directory is gone.
//!
//! The process may have the last copy of the data, so it must not exit. The store may hold half of
//! a write, so it is never used again. The last published view still serves reads and backups.

use std::sync::Arc;

use super::{Applied, ApplyBatch, MvccMessage, Operation, OperationKind, StoreMeta, View};
use crate::framework::{Mailbox, Publisher};
use crate::raft_node::RaftCompletion;
use crate::snapshot::Export;

#[derive(Debug)]
pub(super) struct Frozen {
    /// Has the lease of each key in the view.
    pub(super) meta: StoreMeta,
    pub(super) raft: Mailbox<RaftCompletion>,
}

impl Frozen {
    /// Drops each message that needs the store. Its sender learns that the outcome is unknown.
    pub(super) fn handle(&self, message: MvccMessage, view: &Publisher<View>) {
        match message {
            MvccMessage::Apply(batch) => self.skip(batch, view),
            MvccMessage::Export { reply } => {
                let view = view.get();
                let meta = StoreMeta { cluster: view.cluster().clone(), ..self.meta.clone() };
                reply.send(Export::new(meta, view));
            }
            _ => {}
        }
    }

    /// Advances the applied index without changing a key. Answers the requests that ApplyLoop has
    /// decided, such as the login before a backup.
    pub(super) fn skip(&self, batch: ApplyBatch, view: &Publisher<View>) {
        let ApplyBatch { index, term, cluster, operations, .. } = batch;
        let last = view.get();
        view.set(Arc::new(last.with_same_keys(index, term, cluster)));
        let revision = last.revision();
        for Operation { kind, reply, .. } in operations {
            if let (OperationKind::Decided(result), Some(reply)) = (kind, reply) {
                reply.send(result.map(|outcome| Applied {
                    revision,
                    term,
                    outcome,
                    deferred: None,
                }));
            }
        }
        self.raft.send_blocking(RaftCompletion::Applied { index });
    }
}
