//! Protobuf types: the v3 API and the log entries of etcd 3.7, and castd's peer protocol.
//!
//! One module per protobuf package, side by side, as generated code refers to them by relative
//! paths. Every `bytes` field is a [`bytes::Bytes`]: a decoded request shares the receive buffer
//! instead of copying keys and values.
//!
//! | module | contents |
//! |---|---|
//! | [`etcdserverpb`] | the services KV, Watch, Lease, Cluster, Maintenance, Auth; the payload of raft log entries |
//! | [`mvccpb`] | key-value pairs and their events |
//! | [`authpb`] | users, roles, permissions |
//! | [`v3lockpb`], [`v3electionpb`] | the services Lock and Election |
//! | [`castdpb`] | the service Diagnostics, and with the default feature `peer` the protocol between members |
//!
//! For a service `X`, `x_server` contains the trait to implement and its server, `x_client` the
//! client. A `oneof f` of message `M` is the enum `m::F`.
//!
//! Owns: the wire format, and the texts and codes of [errors](Error). Never: validates messages or sets defaults.

#![forbid(unsafe_code)]

mod error;
mod key_value;
mod secrets;

#[cfg(feature = "peer")]
pub use castd_raft_proto::eraftpb;
pub use error::{Code, Error};

/// The key with the rules that limit clients.
pub const LIMITS_KEY: &[u8] = b"castd/limits";

/// The descriptors of all messages and services, with their comments, as an encoded
/// `FileDescriptorSet`.
pub const FILE_DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// etcd's client API: the services KV, Watch, Lease, Cluster, Maintenance, Auth. And the payload of
/// raft log entries, `InternalRaftRequest`.
#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]
#[allow(clippy::needless_pass_by_value, clippy::redundant_clone)]
pub mod etcdserverpb {
    tonic::include_proto!("etcdserverpb");
}

/// Key-value pairs and the events that change them.
#[allow(missing_docs, unused_qualifications, clippy::all)]
pub mod mvccpb {
    tonic::include_proto!("mvccpb");
}

/// Users, roles, and permissions.
#[allow(missing_docs, unused_qualifications, clippy::all)]
pub mod authpb {
    tonic::include_proto!("authpb");
}

/// The lock service.
#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]
pub mod v3lockpb {
    tonic::include_proto!("v3lockpb");
}

/// The election service.
#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]
pub mod v3electionpb {
    tonic::include_proto!("v3electionpb");
}

/// The peer protocol, and the service Diagnostics.
#[allow(missing_docs, unreachable_pub, unused_qualifications, clippy::all)]
#[allow(clippy::needless_pass_by_value, clippy::redundant_clone)]
pub mod castdpb {
    tonic::include_proto!("castdpb");
}

/// The key of castd's response metadata for a watch stream on which a watcher has no event up to the
/// revision in its `created` response.
pub const RESUMABLE_CREATED_KEY: &str = "castd-resumable-created";

/// Whether this version of etcd answers a progress request even while the watch is behind.
pub fn answers_progress_early(version: &str) -> bool {
    let numbers: Vec<u32> = version.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
    matches!(numbers[..], [3, ..4, _] | [3, 4, ..31] | [3, 5, ..13])
}

/// The action in the `DowngradeRequest` of `castctl upgrade`, which etcd does not know.
pub const UPGRADE_ACTION: i32 = 100;
