//! The table of gRPC methods.
//!
//! # Adding an RPC
//!
//! 1. **Messages.** Add the messages and the `rpc` to `proto/etcd/`, unless etcd 3.7 already has
//!    them. Add the method to `SERVICES` in `proto/tests/methods.rs`.
//! 2. **Method table.** Add a line to `methods!` below, with the rule that says who may call the
//!    method. This line also creates the method's metrics. Check `is_for_learners` and `uses_keys`
//!    in this file: they decide whether learners and quarantined members serve the method.
//! 3. **Handler.** Write `async fn name(call: Call, request: Request) -> ServiceResult<Response>`
//!    in `src/services/`. Put the checks of the request into `src/services/validate.rs`.
//! 4. **Routes.** Call the handler from a new arm of `serve_other` in `src/api/grpc/mod.rs`. If a
//!    call can last long, add the method to `needs_deadline` there. Add its path in the JSON
//!    gateway to `src/api/json/routes.rs`.
//! 5. **Replicated state.** Only if the method changes replicated state:
//!    - add a field to `InternalRaftRequest` in `proto/etcd/raft_internal.proto`, with the field
//!      number that etcd uses;
//!    - extend `apply_operation`, `operation_name` and `touches_keys` in
//!      `actors/src/apply_loop/core.rs`;
//!    - extend `OperationName` in `actors/storage/src/mvcc/operation.rs`. If the method changes the
//!      store, also extend `OperationKind`, `Outcome` and `Store::apply` there;
//!    - extend `RequestKind` in `src/metrics/services.rs`;
//!    - extend `introduced_in` in `actors/storage/src/log_entry/mod.rs`. It names the version that
//!      all members must have before the operation is proposed, because a member exits when it has
//!      to apply an operation that it does not know;
//!    - if the operation writes keys, extend `check_alarms` in `actors/src/apply_loop/core.rs` and
//!      `cost_and_summary` in `actors/src/mvcc/actor.rs`;
//!    - if the operation changes users or roles, extend `needs_admin` and `apply` in
//!      `actors/src/apply_loop/auth.rs`.
//! 6. **Client.** Add the method to `castd-client` in `crates/client/src/rpc.rs`. A method with one
//!    response gets a line in `rpcs!`, marked `read` or `write`: the client repeats a `read` after
//!    a lost connection. If it has keys, it also gets `add_namespace` and `strip_namespace`. A
//!    method with a stream of responses gets an implementation of `StreamRpc`.
//! 7. **gRPC proxy.** Decide how the method behaves with `--namespace`, in `forward_in_namespace`
//!    (`src/proxy/grpc/namespace.rs`). A method that would show keys outside the namespace must be
//!    refused. If the proxy must serve the method itself, or the method changes keys that the proxy
//!    may have cached, also add an arm to `src/proxy/grpc/serve.rs`.
//! 8. **Tests.** Test errors and status codes in `tests/services/`. Add a test to `tests/go/`,
//!    where the same test also runs against etcd.
//! 9. **Docs.** Write down in `docs/DIFFERENCES.md` what differs from etcd.

/// The permission that a caller needs while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Any caller, even without a login.
    Anyone,
    /// Users with permissions for the keys that the request reads or writes. The store checks these
    /// permissions.
    Keys,
    /// Any authenticated user. The method's handler may check further permissions.
    User,
    /// Users with the role `root`.
    Admin,
}

/// Whether requests and responses are single messages or streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One request, one response.
    Unary,
    /// One request, many responses.
    ServerStream,
    /// Many requests, many responses.
    BidiStream,
}

impl Kind {
    /// The value of the label `grpc_type` in metrics.
    pub fn label(self) -> &'static str {
        match self {
            Self::Unary => "unary",
            Self::ServerStream => "server_stream",
            Self::BidiStream => "bidi_stream",
        }
    }
}

macro_rules! methods {
    ($($variant:ident: $service:literal / $name:literal $kind:ident $rule:ident;)*) => {
        /// A gRPC method. `method as usize` is its index in the tables of per-method metrics.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        pub enum Method {
            $(#[doc = concat!("`", $service, "/", $name, "`")] $variant,)*
        }

        impl Method {
            /// All methods, each at the index `method as usize`.
            pub const ALL: &'static [Method] = &[$(Method::$variant,)*];

            /// Finds the method for a request path, such as `/etcdserverpb.KV/Put`.
            pub fn find(path: &str) -> Option<Self> {
                match path {
                    $(concat!("/", $service, "/", $name) => Some(Self::$variant),)*
                    _ => None,
                }
            }

            /// The full name of the method's service, such as `etcdserverpb.KV`.
            pub fn service(self) -> &'static str {
                match self { $(Self::$variant => $service,)* }
            }

            /// The method name without the service, such as `Put`.
            pub fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            /// The service and the method name, such as `etcdserverpb.KV/Put`.
            pub fn full_name(self) -> &'static str {
                match self { $(Self::$variant => concat!($service, "/", $name),)* }
            }

            /// The permission needed to call the method.
            pub(crate) fn rule(self) -> Rule {
                match self { $(Self::$variant => Rule::$rule,)* }
            }

            /// Whether a learner serves this method, at least for some requests.
            pub fn is_for_learners(self) -> bool {
                matches!(self, Self::Range | Self::Status | Self::Snapshot | Self::Activity | Self::Limits)
            }

            /// Whether the method reads or changes keys. A quarantined member, whose data may be
            /// corrupt, refuses these methods.
            pub(crate) fn uses_keys(self) -> bool {
                match self {
                    // A keep-alive is handled by the leader, and does not use this member's data.
                    Self::LeaseKeepAlive => false,
                    Self::Compact | Self::LeaseGrant | Self::LeaseRevoke | Self::LeaseLeases => true,
                    method => method.rule() == Rule::Keys,
                }
            }

            /// Whether the method is unary or streaming.
            pub fn kind(self) -> Kind {
                match self { $(Self::$variant => Kind::$kind,)* }
            }
        }
    };
}

methods! {
    Put: "etcdserverpb.KV" / "Put" Unary Keys;
    Range: "etcdserverpb.KV" / "Range" Unary Keys;
    Txn: "etcdserverpb.KV" / "Txn" Unary Keys;
    DeleteRange: "etcdserverpb.KV" / "DeleteRange" Unary Keys;
    Compact: "etcdserverpb.KV" / "Compact" Unary Admin;
    RangeStream: "etcdserverpb.KV" / "RangeStream" ServerStream Keys;
    Watch: "etcdserverpb.Watch" / "Watch" BidiStream Keys;
    LeaseGrant: "etcdserverpb.Lease" / "LeaseGrant" Unary User;
    LeaseRevoke: "etcdserverpb.Lease" / "LeaseRevoke" Unary User;
    LeaseKeepAlive: "etcdserverpb.Lease" / "LeaseKeepAlive" BidiStream Keys;
    LeaseTimeToLive: "etcdserverpb.Lease" / "LeaseTimeToLive" Unary User;
    LeaseLeases: "etcdserverpb.Lease" / "LeaseLeases" Unary User;
    MemberAdd: "etcdserverpb.Cluster" / "MemberAdd" Unary Admin;
    MemberRemove: "etcdserverpb.Cluster" / "MemberRemove" Unary Admin;
    MemberUpdate: "etcdserverpb.Cluster" / "MemberUpdate" Unary Admin;
    MemberList: "etcdserverpb.Cluster" / "MemberList" Unary User;
    MemberPromote: "etcdserverpb.Cluster" / "MemberPromote" Unary Admin;
    Alarm: "etcdserverpb.Maintenance" / "Alarm" Unary User;
    Status: "etcdserverpb.Maintenance" / "Status" Unary User;
    Defragment: "etcdserverpb.Maintenance" / "Defragment" Unary Admin;
    Hash: "etcdserverpb.Maintenance" / "Hash" Unary Admin;
    HashKv: "etcdserverpb.Maintenance" / "HashKV" Unary Admin;
    Snapshot: "etcdserverpb.Maintenance" / "Snapshot" ServerStream Admin;
    MoveLeader: "etcdserverpb.Maintenance" / "MoveLeader" Unary Admin;
    Downgrade: "etcdserverpb.Maintenance" / "Downgrade" Unary Admin;
    AuthEnable: "etcdserverpb.Auth" / "AuthEnable" Unary Admin;
    AuthDisable: "etcdserverpb.Auth" / "AuthDisable" Unary Admin;
    AuthStatus: "etcdserverpb.Auth" / "AuthStatus" Unary Anyone;
    Authenticate: "etcdserverpb.Auth" / "Authenticate" Unary Anyone;
    UserAdd: "etcdserverpb.Auth" / "UserAdd" Unary Admin;
    UserGet: "etcdserverpb.Auth" / "UserGet" Unary User;
    UserList: "etcdserverpb.Auth" / "UserList" Unary Admin;
    UserDelete: "etcdserverpb.Auth" / "UserDelete" Unary Admin;
    UserChangePassword: "etcdserverpb.Auth" / "UserChangePassword" Unary Admin;
    UserGrantRole: "etcdserverpb.Auth" / "UserGrantRole" Unary Admin;
    UserRevokeRole: "etcdserverpb.Auth" / "UserRevokeRole" Unary Admin;
    RoleAdd: "etcdserverpb.Auth" / "RoleAdd" Unary Admin;
    RoleGet: "etcdserverpb.Auth" / "RoleGet" Unary User;
    RoleList: "etcdserverpb.Auth" / "RoleList" Unary Admin;
    RoleDelete: "etcdserverpb.Auth" / "RoleDelete" Unary Admin;
    RoleGrantPermission: "etcdserverpb.Auth" / "RoleGrantPermission" Unary Admin;
    RoleRevokePermission: "etcdserverpb.Auth" / "RoleRevokePermission" Unary Admin;
    Lock: "v3lockpb.Lock" / "Lock" Unary Keys;
    Unlock: "v3lockpb.Lock" / "Unlock" Unary Keys;
    Campaign: "v3electionpb.Election" / "Campaign" Unary Keys;
    Proclaim: "v3electionpb.Election" / "Proclaim" Unary Keys;
    Leader: "v3electionpb.Election" / "Leader" Unary Keys;
    Observe: "v3electionpb.Election" / "Observe" ServerStream Keys;
    Resign: "v3electionpb.Election" / "Resign" Unary Keys;
    HealthCheck: "grpc.health.v1.Health" / "Check" Unary Anyone;
    HealthWatch: "grpc.health.v1.Health" / "Watch" ServerStream Anyone;
    Activity: "castdpb.Diagnostics" / "Activity" Unary Admin;
    Limits: "castdpb.Diagnostics" / "Limits" Unary Anyone;
    HealthList: "grpc.health.v1.Health" / "List" Unary Anyone;
}

/// The error message that grpc-go returns for a request to an unknown path.
pub(crate) fn unknown(path: &str) -> String {
    let trimmed = path.strip_prefix('/').unwrap_or(path);
    let Some((service, method)) = trimmed.rsplit_once('/') else {
        return format!("malformed method name: {path:?}");
    };
    if Method::ALL.iter().any(|known| known.service() == service) {
        format!("unknown method {method} for service {service}")
    } else {
        format!("unknown service {service}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn method_is_found_by_its_path() {
        for (number, method) in Method::ALL.iter().enumerate() {
            assert_eq!(*method as usize, number);
            let path = format!("/{}/{}", method.service(), method.name());
            assert_eq!(Method::find(&path), Some(*method));
        }
        assert_eq!(Method::find("/etcdserverpb.KV/Steal"), None);
    }

    #[test]
    fn learners_serve_only_reads_of_their_own_state() {
        let names: Vec<&str> = Method::ALL
            .iter()
            .filter(|method| method.is_for_learners())
            .map(|m| m.name())
            .collect();
        assert_eq!(names, ["Range", "Status", "Snapshot", "Activity", "Limits"]);
    }

    #[test]
    fn unknown_path_has_error_text_of_grpc_go() {
        assert_eq!(unknown("/a.B/C"), "unknown service a.B");
        assert_eq!(
            unknown("/etcdserverpb.KV/Steal"),
            "unknown method Steal for service etcdserverpb.KV"
        );
        assert_eq!(unknown("/x"), "malformed method name: \"/x\"");
    }
}
