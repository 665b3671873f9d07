//! The paths of all service methods in the generated clients and servers.

use std::collections::BTreeSet;

const GENERATED: [&str; 3] = [
    include_str!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs")),
    include_str!(concat!(env!("OUT_DIR"), "/v3lockpb.rs")),
    include_str!(concat!(env!("OUT_DIR"), "/v3electionpb.rs")),
];

const SERVICES: [(&str, &[&str]); 8] = [
    ("etcdserverpb.KV", &["Range", "RangeStream", "Put", "DeleteRange", "Txn", "Compact"]),
    ("etcdserverpb.Watch", &["Watch"]),
    (
        "etcdserverpb.Lease",
        &["LeaseGrant", "LeaseRevoke", "LeaseKeepAlive", "LeaseTimeToLive", "LeaseLeases"],
    ),
    (
        "etcdserverpb.Cluster",
        &["MemberAdd", "MemberRemove", "MemberUpdate", "MemberList", "MemberPromote"],
    ),
    (
        "etcdserverpb.Maintenance",
        &["Alarm", "Status", "Defragment", "Hash", "HashKV", "Snapshot", "MoveLeader", "Downgrade"],
    ),
    (
        "etcdserverpb.Auth",
        &[
            "AuthEnable",
            "AuthDisable",
            "AuthStatus",
            "Authenticate",
            "UserAdd",
            "UserGet",
            "UserList",
            "UserDelete",
            "UserChangePassword",
            "UserGrantRole",
            "UserRevokeRole",
            "RoleAdd",
            "RoleGet",
            "RoleList",
            "RoleDelete",
            "RoleGrantPermission",
            "RoleRevokePermission",
        ],
    ),
    ("v3lockpb.Lock", &["Lock", "Unlock"]),
    ("v3electionpb.Election", &["Campaign", "Proclaim", "Leader", "Observe", "Resign"]),
];

/// The method paths in generated code: those of clients, and those of servers.
fn client_and_server_paths() -> (BTreeSet<String>, BTreeSet<String>) {
    let mut called = BTreeSet::new();
    let mut served = BTreeSet::new();
    for code in GENERATED {
        let pieces: Vec<&str> = code.split('"').skip(1).collect();
        // Names of types have one slash.
        let is_path =
            |pair: &&[&str]| pair[0].starts_with('/') && pair[0].matches('/').count() == 2;
        for pair in pieces.windows(2).filter(is_path) {
            let arm = pair[1].trim_start().starts_with("=>");
            let paths = if arm { &mut served } else { &mut called };
            assert!(paths.insert(pair[0].to_owned()), "{} appears twice", pair[0]);
        }
    }
    (called, served)
}

#[test]
fn generated_paths_equal_those_of_etcd() {
    let expected: BTreeSet<String> = SERVICES
        .iter()
        .flat_map(|(service, methods)| methods.iter().map(move |m| format!("/{service}/{m}")))
        .collect();
    assert_eq!(expected.len(), 49);
    let (called, served) = client_and_server_paths();
    assert_eq!(called, expected);
    assert_eq!(served, expected);
}

#[test]
fn service_names_equal_those_of_etcd() {
    use castd_proto::{etcdserverpb as api, v3electionpb, v3lockpb};
    let names = [
        api::kv_server::SERVICE_NAME,
        api::watch_server::SERVICE_NAME,
        api::lease_server::SERVICE_NAME,
        api::cluster_server::SERVICE_NAME,
        api::maintenance_server::SERVICE_NAME,
        api::auth_server::SERVICE_NAME,
        v3lockpb::lock_server::SERVICE_NAME,
        v3electionpb::election_server::SERVICE_NAME,
    ];
    assert_eq!(names, SERVICES.map(|(name, _)| name));
}
