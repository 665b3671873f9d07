//! The methods with one request, by the types of their requests.

use bytes::Bytes;
use castd_proto::castdpb::{ActivityRequest, ActivityResponse, LimitsRequest, LimitsResponse};
use castd_proto::etcdserverpb::*;
use castd_proto::v3electionpb::*;
use castd_proto::v3lockpb::*;
use prost::Message;

use crate::Namespace;

/// Decides which member gets a request, and whether the request may be repeated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// Never repeated once it may have been applied.
    Write,
    /// A linearizable read, or a write that has the same effect when it is repeated.
    Repeatable,
    /// Repeatable, and exempt from round-robin. A serializable read is such a request.
    Sticky,
    /// Waits for other clients, so a late response is no sign of a failure. Needs a leader.
    Wait,
    /// Opens a stream, also at a member without a leader.
    Stream,
}

impl CallKind {
    pub(crate) fn is_repeatable(self) -> bool {
        matches!(self, Self::Repeatable | Self::Sticky)
    }
}

/// A request of a method with one response.
pub trait Rpc: Message + Clone + 'static {
    /// The response.
    type Response: Message + Default + 'static;
    /// The method's path, such as `/etcdserverpb.KV/Range`.
    const PATH: &'static str;
    /// Whether it changes nothing, so that it may be repeated after a connection was lost.
    const IS_READ: bool;

    #[doc(hidden)]
    fn kind(&self) -> CallKind {
        if Self::IS_READ { CallKind::Repeatable } else { CallKind::Write }
    }

    #[doc(hidden)]
    fn add_namespace(&mut self, _namespace: &Namespace) {}

    #[doc(hidden)]
    fn strip_namespace(_response: &mut Self::Response, _namespace: &Namespace) {}
}

/// A request of a method with a stream of responses.
pub trait StreamRpc: Message + Clone + 'static {
    /// A response.
    type Response: Message + Default + 'static;
    /// The method's path.
    const PATH: &'static str;

    #[doc(hidden)]
    const HAS_KEYS: bool = false;
}

/// Implements [`Rpc`]. A request with keys has its further methods in braces.
macro_rules! rpcs {
    ($($service:literal {
        $($name:literal $kind:ident $request:ty => $response:ty $({ $($method:item)* })?;)*
    })*) => {
        $($(
            impl Rpc for $request {
                type Response = $response;
                const PATH: &'static str = concat!("/", $service, "/", $name);
                const IS_READ: bool = rpcs!(@is_read $kind);
                $($($method)*)?
            }
        )*)*
    };
    (@is_read read) => { true };
    (@is_read write) => { false };
}

rpcs! {
    "etcdserverpb.KV" {
        "Range" read RangeRequest => RangeResponse {
            fn kind(&self) -> CallKind {
                if self.serializable { CallKind::Sticky } else { CallKind::Repeatable }
            }
            fn add_namespace(&mut self, namespace: &Namespace) {
                namespace.add_to_get(self);
            }
            fn strip_namespace(response: &mut RangeResponse, namespace: &Namespace) {
                namespace.strip_range(response);
            }
        };
        "Put" write PutRequest => PutResponse {
            fn add_namespace(&mut self, namespace: &Namespace) {
                namespace.add(&mut self.key);
            }
            fn strip_namespace(response: &mut PutResponse, namespace: &Namespace) {
                namespace.strip_pairs(&mut response.prev_kv);
            }
        };
        "DeleteRange" write DeleteRangeRequest => DeleteRangeResponse {
            fn add_namespace(&mut self, namespace: &Namespace) {
                namespace.add_to_range(&mut self.key, &mut self.range_end);
            }
            fn strip_namespace(response: &mut DeleteRangeResponse, namespace: &Namespace) {
                namespace.strip_pairs(&mut response.prev_kvs);
            }
        };
        "Txn" write TxnRequest => TxnResponse {
            fn kind(&self) -> CallKind {
                txn_kind(self)
            }
            fn add_namespace(&mut self, namespace: &Namespace) {
                namespace.add_to_txn(self);
            }
            fn strip_namespace(response: &mut TxnResponse, namespace: &Namespace) {
                namespace.strip_txn(response);
            }
        };
        "Compact" write CompactionRequest => CompactionResponse;
    }
    "etcdserverpb.Lease" {
        "LeaseGrant" write LeaseGrantRequest => LeaseGrantResponse;
        "LeaseRevoke" write LeaseRevokeRequest => LeaseRevokeResponse;
        "LeaseTimeToLive" read LeaseTimeToLiveRequest => LeaseTimeToLiveResponse {
            fn strip_namespace(response: &mut LeaseTimeToLiveResponse, namespace: &Namespace) {
                response.keys.retain(|key| namespace.contains(key));
                response.keys.iter_mut().for_each(|key| namespace.strip(key));
            }
        };
        "LeaseLeases" read LeaseLeasesRequest => LeaseLeasesResponse;
    }
    "etcdserverpb.Cluster" {
        "MemberAdd" write MemberAddRequest => MemberAddResponse;
        "MemberRemove" write MemberRemoveRequest => MemberRemoveResponse;
        "MemberUpdate" write MemberUpdateRequest => MemberUpdateResponse;
        "MemberList" read MemberListRequest => MemberListResponse;
        "MemberPromote" write MemberPromoteRequest => MemberPromoteResponse;
    }
    "etcdserverpb.Maintenance" {
        "Alarm" write AlarmRequest => AlarmResponse;
        "Status" read StatusRequest => StatusResponse;
        "Defragment" write DefragmentRequest => DefragmentResponse;
        "Hash" read HashRequest => HashResponse;
        "HashKV" read HashKvRequest => HashKvResponse;
        "MoveLeader" write MoveLeaderRequest => MoveLeaderResponse;
        "Downgrade" write DowngradeRequest => DowngradeResponse;
    }
    "etcdserverpb.Auth" {
        "AuthEnable" write AuthEnableRequest => AuthEnableResponse;
        "AuthDisable" write AuthDisableRequest => AuthDisableResponse;
        "AuthStatus" read AuthStatusRequest => AuthStatusResponse;
        "UserAdd" write AuthUserAddRequest => AuthUserAddResponse;
        "UserGet" read AuthUserGetRequest => AuthUserGetResponse;
        "UserList" read AuthUserListRequest => AuthUserListResponse;
        "UserDelete" write AuthUserDeleteRequest => AuthUserDeleteResponse;
        "UserChangePassword" write AuthUserChangePasswordRequest => AuthUserChangePasswordResponse;
        "UserGrantRole" write AuthUserGrantRoleRequest => AuthUserGrantRoleResponse;
        "UserRevokeRole" write AuthUserRevokeRoleRequest => AuthUserRevokeRoleResponse;
        "RoleAdd" write AuthRoleAddRequest => AuthRoleAddResponse;
        "RoleGet" read AuthRoleGetRequest => AuthRoleGetResponse;
        "RoleList" read AuthRoleListRequest => AuthRoleListResponse;
        "RoleDelete" write AuthRoleDeleteRequest => AuthRoleDeleteResponse;
        "RoleGrantPermission" write AuthRoleGrantPermissionRequest => AuthRoleGrantPermissionResponse;
        "RoleRevokePermission" write AuthRoleRevokePermissionRequest => AuthRoleRevokePermissionResponse;
    }
    "castdpb.Diagnostics" {
        "Activity" read ActivityRequest => ActivityResponse;
        "Limits" read LimitsRequest => LimitsResponse;
    }
    "v3lockpb.Lock" {
        "Lock" write LockRequest => LockResponse {
            fn kind(&self) -> CallKind {
                CallKind::Wait
            }
            fn add_namespace(&mut self, namespace: &Namespace) {
                namespace.add(&mut self.name);
            }
            fn strip_namespace(response: &mut LockResponse, namespace: &Namespace) {
                namespace.strip(&mut response.key);
            }
        };
        "Unlock" write UnlockRequest => UnlockResponse {
            fn add_namespace(&mut self, namespace: &Namespace) {
                namespace.add(&mut self.key);
            }
        };
    }
    "v3electionpb.Election" {
        "Campaign" write CampaignRequest => CampaignResponse {
            fn kind(&self) -> CallKind {
                CallKind::Wait
            }
            fn add_namespace(&mut self, namespace: &Namespace) {
                namespace.add(&mut self.name);
            }
            fn strip_namespace(response: &mut CampaignResponse, namespace: &Namespace) {
                keys_of(&mut response.leader).for_each(|key| namespace.strip(key));
            }
        };
        "Proclaim" write ProclaimRequest => ProclaimResponse {
            fn add_namespace(&mut self, namespace: &Namespace) {
                keys_of(&mut self.leader).for_each(|key| namespace.add(key));
            }
        };
        "Resign" write ResignRequest => ResignResponse {
            fn add_namespace(&mut self, namespace: &Namespace) {
                keys_of(&mut self.leader).for_each(|key| namespace.add(key));
            }
        };
        "Leader" read LeaderRequest => LeaderResponse {
            fn add_namespace(&mut self, namespace: &Namespace) {
                namespace.add(&mut self.name);
            }
            fn strip_namespace(response: &mut LeaderResponse, namespace: &Namespace) {
                namespace.strip_pairs(&mut response.kv);
            }
        };
    }
}

impl StreamRpc for RangeRequest {
    type Response = RangeStreamResponse;
    const PATH: &'static str = "/etcdserverpb.KV/RangeStream";
    const HAS_KEYS: bool = true;
}

impl StreamRpc for SnapshotRequest {
    type Response = SnapshotResponse;
    const PATH: &'static str = "/etcdserverpb.Maintenance/Snapshot";
}

impl StreamRpc for LeaderRequest {
    type Response = LeaderResponse;
    const PATH: &'static str = "/v3electionpb.Election/Observe";
    const HAS_KEYS: bool = true;
}

/// A transaction that only reads is treated as a read. It is serializable if it has ranges, and
/// all of them are.
fn txn_kind(txn: &TxnRequest) -> CallKind {
    let mut is_serializable = !txn.success.is_empty() || !txn.failure.is_empty();
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(request_op::Request::RequestRange(range)) => is_serializable &= range.serializable,
            _ => return CallKind::Write,
        }
    }
    if is_serializable { CallKind::Sticky } else { CallKind::Repeatable }
}

fn keys_of(leader: &mut Option<LeaderKey>) -> impl Iterator<Item = &mut Bytes> {
    leader.iter_mut().flat_map(|leader| [&mut leader.name, &mut leader.key])
}
