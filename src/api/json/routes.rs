//! Maps the URL paths of the JSON gateway to gRPC methods.

use std::borrow::Cow;
use std::sync::LazyLock;

use castd_proto::FILE_DESCRIPTORS;
use http::uri::PathAndQuery;
use percent_encoding::percent_decode_str;
use prost_reflect::{DescriptorPool, MethodDescriptor};

use crate::api::grpc::Method;

/// Each URL path of the gateway (without the prefix `/v3`), and the gRPC method that it calls.
const PATHS: [(&str, Method); 51] = [
    ("/kv/range", Method::Range),
    ("/kv/put", Method::Put),
    ("/kv/deleterange", Method::DeleteRange),
    ("/kv/txn", Method::Txn),
    ("/kv/compaction", Method::Compact),
    ("/kv/lease/revoke", Method::LeaseRevoke),
    ("/kv/lease/timetolive", Method::LeaseTimeToLive),
    ("/kv/lease/leases", Method::LeaseLeases),
    ("/watch", Method::Watch),
    ("/lease/grant", Method::LeaseGrant),
    ("/lease/revoke", Method::LeaseRevoke),
    ("/lease/keepalive", Method::LeaseKeepAlive),
    ("/lease/timetolive", Method::LeaseTimeToLive),
    ("/lease/leases", Method::LeaseLeases),
    ("/cluster/member/add", Method::MemberAdd),
    ("/cluster/member/remove", Method::MemberRemove),
    ("/cluster/member/update", Method::MemberUpdate),
    ("/cluster/member/list", Method::MemberList),
    ("/cluster/member/promote", Method::MemberPromote),
    ("/maintenance/alarm", Method::Alarm),
    ("/maintenance/status", Method::Status),
    ("/maintenance/defragment", Method::Defragment),
    ("/maintenance/hash", Method::Hash),
    ("/maintenance/hashkv", Method::HashKv),
    ("/maintenance/snapshot", Method::Snapshot),
    ("/maintenance/transfer-leadership", Method::MoveLeader),
    ("/maintenance/downgrade", Method::Downgrade),
    ("/auth/enable", Method::AuthEnable),
    ("/auth/disable", Method::AuthDisable),
    ("/auth/status", Method::AuthStatus),
    ("/auth/authenticate", Method::Authenticate),
    ("/auth/user/add", Method::UserAdd),
    ("/auth/user/get", Method::UserGet),
    ("/auth/user/list", Method::UserList),
    ("/auth/user/delete", Method::UserDelete),
    ("/auth/user/changepw", Method::UserChangePassword),
    ("/auth/user/grant", Method::UserGrantRole),
    ("/auth/user/revoke", Method::UserRevokeRole),
    ("/auth/role/add", Method::RoleAdd),
    ("/auth/role/get", Method::RoleGet),
    ("/auth/role/list", Method::RoleList),
    ("/auth/role/delete", Method::RoleDelete),
    ("/auth/role/grant", Method::RoleGrantPermission),
    ("/auth/role/revoke", Method::RoleRevokePermission),
    ("/lock/lock", Method::Lock),
    ("/lock/unlock", Method::Unlock),
    ("/election/campaign", Method::Campaign),
    ("/election/proclaim", Method::Proclaim),
    ("/election/leader", Method::Leader),
    ("/election/observe", Method::Observe),
    ("/election/resign", Method::Resign),
];

/// The accepted path prefixes: `/v3/` of etcd 3.4 and later, and the two older prefixes of etcd
/// 3.3.
const PREFIXES: [&str; 3] = ["/v3/", "/v3beta/", "/v3alpha/"];

/// A URL path of the JSON gateway, and the gRPC method that it calls.
pub(super) struct Route {
    /// The HTTP path, without the prefix `/v3`.
    pub(super) path: &'static str,
    /// The path of the gRPC request.
    pub(super) grpc_path: PathAndQuery,
    pub(super) method: MethodDescriptor,
    /// Whether a response can be so large that the service reads it from the store piece by piece
    /// while sending it.
    pub(super) may_send_pieces: bool,
    is_open_ended: bool,
}

/// All routes. They are built on first use, because many members never get a JSON request.
pub(super) static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| {
    let pool = DescriptorPool::decode(FILE_DESCRIPTORS).expect("the build has encoded them");
    PATHS.iter().map(|(path, method)| Route::new(&pool, path, *method)).collect()
});

impl Route {
    /// Creates the route from `path` to `method`, and looks up the method's descriptor in `pool`.
    fn new(pool: &DescriptorPool, path: &'static str, method: Method) -> Self {
        use Method::{Campaign, DeleteRange, Lock, Observe, Put, Range, Txn, Watch};
        let service = pool.get_service_by_name(method.service());
        let descriptor = service.and_then(|service| {
            service.methods().find(|candidate| candidate.name() == method.name())
        });
        let grpc_path = format!("/{}/{}", method.service(), method.name());
        Self {
            path,
            grpc_path: grpc_path.parse().expect("the names are identifiers"),
            method: descriptor.expect("a test finds the method of every path"),
            may_send_pieces: matches!(method, Range | Put | DeleteRange | Txn | Watch),
            is_open_ended: matches!(method, Watch | Observe | Lock | Campaign),
        }
    }

    /// Finds the route for a request's path.
    pub(super) fn find(path: &str) -> Option<&'static Self> {
        let path = normalized(path);
        let prefix = PREFIXES.iter().find(|prefix| path.starts_with(**prefix))?;
        // Keep the prefix's trailing slash, because the paths of the routes begin with a slash.
        let rest = &path[prefix.len() - 1..];
        ROUTES.iter().find(|route| route.path == rest)
    }

    /// Whether the response is a stream of messages.
    pub(super) fn is_stream(&self) -> bool {
        self.method.is_server_streaming()
    }
}

/// Whether this path has one of the gateway's prefixes. The gateway answers all such paths, and
/// returns an error if a path has no route.
pub(crate) fn is_gateway_path(path: &str) -> bool {
    let path = normalized(path);
    PREFIXES.iter().any(|prefix| path.starts_with(prefix))
}

/// Whether a call on this path may last for as long as its client is connected.
pub(crate) fn is_open_ended(path: &str) -> bool {
    is_gateway_path(path) && Route::find(path).is_some_and(|route| route.is_open_ended)
}

/// Decodes percent escapes, and collapses repeated slashes. Repeated slashes occur because some
/// clients append `/v3` to a URL that already ends in a slash.
fn normalized(path: &str) -> Cow<'_, str> {
    let path = percent_decode_str(path).decode_utf8_lossy();
    if !path.contains("//") {
        return path;
    }
    let mut characters: Vec<char> = path.chars().collect();
    characters.dedup_by(|current, previous| *current == '/' && *previous == '/');
    characters.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_method_with_a_http_rule_has_a_path() {
        let missing = |method: &&Method| !PATHS.iter().any(|(_, known)| known == *method);
        let missing: Vec<&str> = Method::ALL.iter().filter(missing).map(|m| m.name()).collect();
        assert_eq!(missing, ["RangeStream", "Check", "Watch", "Activity", "Limits", "List"]);
        assert_eq!(ROUTES.len(), PATHS.len());
    }

    #[test]
    fn route_is_found_under_every_prefix() {
        let unusual = ["//v3/kv/range", "/v3//kv/range", "/v3/kv%2frange", "/%763/kv/%72ange"];
        for path in
            ["/v3/kv/range", "/v3beta/kv/range", "/v3alpha/kv/range"].into_iter().chain(unusual)
        {
            assert_eq!(Route::find(path).unwrap().grpc_path.as_str(), "/etcdserverpb.KV/Range");
        }
        for path in ["/v3/kv/steal", "/v3/kv/range/", "/v2/kv/range", "/v3", "/v3/kv/%2572ange"] {
            assert!(Route::find(path).is_none(), "{path}");
        }
    }
}
