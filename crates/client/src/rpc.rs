//! The methods with one request, by the types of their requests.

use castd_proto::castdpb::{ActivityRequest, ActivityResponse};
use castd_proto::etcdserverpb::*;
use castd_proto::v3electionpb::*;
use castd_proto::v3lockpb::*;
use prost::Message;

/// A request of a method with one response.
pub trait Rpc: Message + Clone + 'static {
    /// The response.
    type Response: Message + Default + 'static;
    /// The method's path, such as `/etcdserverpb.KV/Range`.
    const PATH: &'static str;
    /// Whether it changes nothing, so that it may be repeated after a connection was lost.
    const IS_READ: bool;
}

/// A request of a method with a stream of responses.
pub trait StreamRpc: Message + Clone + 'static {
    /// A response.
    type Response: Message + Default + 'static;
    /// The method's path.
    const PATH: &'static str;
}

macro_rules! rpcs {
    ($($service:literal { $($name:literal $kind:ident $request:ty => $response:ty;)* })*) => {
        $($(
            impl Rpc for $request {
                type Response = $response;
                const PATH: &'static str = concat!("/", $service, "/", $name);
                const IS_READ: bool = rpcs!(@is_read $kind);
            }
        )*)*
    };
    (@is_read read) => { true };
    (@is_read write) => { false };
}

rpcs! {
    "etcdserverpb.KV" {
        "Range" read RangeRequest => RangeResponse;
        "Put" write PutRequest => PutResponse;
        "DeleteRange" write DeleteRangeRequest => DeleteRangeResponse;
        "Txn" write TxnRequest => TxnResponse;
        "Compact" write CompactionRequest => CompactionResponse;
    }
    "etcdserverpb.Lease" {
        "LeaseGrant" write LeaseGrantRequest => LeaseGrantResponse;
        "LeaseRevoke" write LeaseRevokeRequest => LeaseRevokeResponse;
        "LeaseTimeToLive" read LeaseTimeToLiveRequest => LeaseTimeToLiveResponse;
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
    }
    "v3lockpb.Lock" {
        "Lock" write LockRequest => LockResponse;
        "Unlock" write UnlockRequest => UnlockResponse;
    }
    "v3electionpb.Election" {
        "Campaign" write CampaignRequest => CampaignResponse;
        "Proclaim" write ProclaimRequest => ProclaimResponse;
        "Resign" write ResignRequest => ResignResponse;
        "Leader" read LeaderRequest => LeaderResponse;
    }
}

impl StreamRpc for RangeRequest {
    type Response = RangeStreamResponse;
    const PATH: &'static str = "/etcdserverpb.KV/RangeStream";
}

impl StreamRpc for SnapshotRequest {
    type Response = SnapshotResponse;
    const PATH: &'static str = "/etcdserverpb.Maintenance/Snapshot";
}

impl StreamRpc for LeaderRequest {
    type Response = LeaderResponse;
    const PATH: &'static str = "/v3electionpb.Election/Observe";
}
