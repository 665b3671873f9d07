//! Committed operations, what they return, and how the store applies them.

use std::sync::Arc;

use castd_proto::etcdserverpb::{
    AlarmResponse, CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
    LeaseCheckpointRequest, LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest,
    LeaseRevokeResponse, PutRequest, PutResponse, TxnRequest, TxnResponse,
};

use super::allowance::{Allowance, DeferredRanges};
use super::reader::ReadError;
use super::store::Store;
use super::view::View;
use crate::auth::{Access, Secret};
use crate::block_file::BlockError;
use crate::damage::Damage;
use crate::log_entry::PackedTxn;
use crate::v2::{Event, V2Error};
use crate::{Error, Term};

macro_rules! operation_names {
    ($($name:ident,)*) => {
        /// The kind of request that was proposed, as metrics show it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        #[allow(missing_docs, reason = "the names are etcd's")]
        pub enum OperationName {
            $($name,)*
        }

        impl OperationName {
            /// All variants with their names as strings. A variant's discriminant is its index in
            /// this list.
            pub const ALL: &'static [(Self, &'static str)] =
                &[$((Self::$name, stringify!($name)),)*];
        }
    };
}

operation_names! {
    V2,
    Put,
    DeleteRange,
    Txn,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
    LeaseCheckpoint,
    Alarm,
    Range,
    Authenticate,
    AuthEnable,
    AuthDisable,
    AuthStatus,
    AuthUserAdd,
    AuthUserDelete,
    AuthUserGet,
    AuthUserChangePassword,
    AuthUserGrantRole,
    AuthUserRevokeRole,
    AuthUserList,
    AuthRoleList,
    AuthRoleAdd,
    AuthRoleDelete,
    AuthRoleGet,
    AuthRoleGrantPermission,
    AuthRoleRevokePermission,
    ClusterVersionSet,
    ClusterMemberAttrSet,
    DowngradeInfoSet,
    ClusterMemberAdd,
    ClusterMemberPromote,
    ClusterMemberRemove,
    ClusterMemberUpdate,
}

/// A committed operation.
#[derive(Debug)]
#[allow(missing_docs, reason = "the names are etcd's")]
pub enum OperationKind {
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    Txn(TxnRequest),
    /// A transaction with many operations, kept in a packed form that takes less memory.
    PackedTxn(PackedTxn),
    Compaction(CompactionRequest),
    LeaseGrant(LeaseGrantRequest),
    LeaseRevoke(LeaseRevokeRequest),
    LeaseCheckpoint(LeaseCheckpointRequest),
    /// The result of an operation that the ApplyLoop actor has already applied. The store returns
    /// the result unchanged. The result passes through the store only so that replies stay in log
    /// order.
    Decided(Result<Outcome, Error>),
}

impl OperationKind {
    /// Wraps a transaction as an operation. A long transaction is packed to save memory.
    pub fn of_txn(request: TxnRequest) -> Self {
        match PackedTxn::pack_if_long(&request) {
            Some(packed) => Self::PackedTxn(packed),
            None => Self::Txn(request),
        }
    }
}

/// The key-value pairs that were left out of the response to a write, because they exceeded its
/// memory limit. They are read from `view` while the response is sent.
#[derive(Clone, Debug)]
pub struct DeferredPairs {
    /// The key ranges from which the missing pairs are read.
    pub ranges: DeferredRanges,
    /// The first snapshot of the store that includes the write.
    pub view: Arc<View>,
}

impl PartialEq for DeferredPairs {
    fn eq(&self, other: &Self) -> bool {
        self.ranges == other.ranges && Arc::ptr_eq(&self.view, &other.view)
    }
}

/// The result of an applied operation.
#[derive(Clone, Debug, PartialEq)]
pub struct Applied {
    /// The store's revision after the operation.
    pub revision: i64,
    /// The raft term for the response header. It is the `applied_term` of the first [`View`] that
    /// includes the operation.
    pub term: Term,
    /// The response. Its top-level `header` field is not set yet.
    pub outcome: Outcome,
    /// The key-value pairs that were left out of `outcome`, because they exceeded its memory limit.
    pub deferred: Option<Box<DeferredPairs>>,
}

/// The response to an operation.
#[derive(Clone, Debug, PartialEq)]
#[allow(missing_docs, reason = "the names are etcd's")]
pub enum Outcome {
    Put(PutResponse),
    DeleteRange(DeleteRangeResponse),
    Txn(TxnResponse),
    Compaction(CompactionResponse),
    LeaseGrant(LeaseGrantResponse),
    LeaseRevoke(LeaseRevokeResponse),
    Alarm(AlarmResponse),
    /// The result of a v2 API request: either success or a v2 error.
    V2(Result<Option<Arc<Event>>, V2Error>),
    /// The new auth token. Its type is `simple`, in etcd's terms.
    Authenticate(Secret),
    /// Success without a response.
    Done,
}

/// A change to the leases, for the lease manager.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseChange {
    /// A lease was granted.
    Granted {
        /// The lease's id.
        id: i64,
        /// Granted time to live in seconds.
        ttl_s: i64,
    },
    /// A lease was revoked.
    Revoked {
        /// The lease's id.
        id: i64,
        /// Number of keys that were deleted with the lease.
        keys: usize,
    },
    /// The leader checkpointed a lease's remaining time.
    Remaining {
        /// The lease's id.
        id: i64,
        /// Seconds left.
        remaining_s: i64,
    },
}

/// Why an operation was not applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// Every member refuses the operation, and nothing has changed.
    #[error(transparent)]
    Refused(#[from] Error),
    /// This member's disk has failed. The store may hold a part of the operation.
    #[error(transparent)]
    Failed(#[from] BlockError),
}

impl From<Damage> for ApplyError {
    fn from(damage: Damage) -> Self {
        Self::Failed(damage.into())
    }
}

impl From<ReadError> for ApplyError {
    fn from(error: ReadError) -> Self {
        match error {
            ReadError::Refused(error) => error.into(),
            ReadError::Value(damage) => damage.into(),
        }
    }
}

impl Store {
    /// Applies an operation, and appends the resulting lease changes to `lease_changes`.
    ///
    /// `allowance` limits the size of the key-value pairs in the outcome. With `None`, the outcome
    /// has no pairs. Pass `None` if no client of this member waits for the response, as for
    /// proposals of other members and for entries replayed after a restart.
    ///
    /// The inner result is the operation's result, which is the same on all members. A refused
    /// operation has changed nothing.
    ///
    /// # Errors
    /// When this member's disk fails. The operation then has no result, and the store must be
    /// dropped, because it may hold a part of the operation. Earlier views stay valid.
    pub fn apply(
        &mut self,
        operation: OperationKind,
        access: &Access,
        allowance: Option<&mut Allowance>,
        lease_changes: &mut Vec<LeaseChange>,
    ) -> Result<Result<Outcome, Error>, BlockError> {
        match self.dispatch(operation, access, allowance, lease_changes) {
            Ok(outcome) => Ok(Ok(outcome)),
            Err(ApplyError::Refused(error)) => Ok(Err(error)),
            Err(ApplyError::Failed(error)) => Err(error),
        }
    }

    fn dispatch(
        &mut self,
        operation: OperationKind,
        access: &Access,
        allowance: Option<&mut Allowance>,
        lease_changes: &mut Vec<LeaseChange>,
    ) -> Result<Outcome, ApplyError> {
        match operation {
            OperationKind::Put(request) => {
                self.apply_put(request, access, allowance).map(Outcome::Put)
            }
            OperationKind::DeleteRange(request) => {
                self.apply_delete(&request, access, allowance).map(Outcome::DeleteRange)
            }
            OperationKind::Txn(request) => {
                self.apply_txn(request, access, allowance).map(Outcome::Txn)
            }
            OperationKind::PackedTxn(packed) => {
                self.apply_packed_txn(&packed, access, allowance).map(Outcome::Txn)
            }
            OperationKind::Compaction(request) => Ok(Outcome::Compaction(self.compact(&request)?)),
            OperationKind::LeaseGrant(request) => {
                let response = self.lease_grant(&request)?;
                lease_changes.push(LeaseChange::Granted { id: response.id, ttl_s: response.ttl });
                Ok(Outcome::LeaseGrant(response))
            }
            OperationKind::LeaseRevoke(request) => {
                let keys = self.leases().keys().of(request.id).count();
                let response = self.lease_revoke(&request, access)?;
                lease_changes.push(LeaseChange::Revoked { id: request.id, keys });
                Ok(Outcome::LeaseRevoke(response))
            }
            OperationKind::LeaseCheckpoint(request) => {
                for lease in request.checkpoints {
                    let id = lease.id;
                    let remaining_s = lease.remaining_ttl;
                    self.lease_checkpoint(id, remaining_s);
                    lease_changes.push(LeaseChange::Remaining { id, remaining_s });
                }
                Ok(Outcome::Done)
            }
            OperationKind::Decided(outcome) => Ok(outcome?),
        }
    }
}
