//! Compiles the .proto files without a system protoc.

use std::error::Error;
use std::path::Path;

use prost::Message;
use prost_types::DescriptorProto;

const FILES: [&str; 10] = [
    "castd/diagnostics.proto",
    "etcd/auth.proto",
    "etcd/cluster.proto",
    "etcd/kv.proto",
    "etcd/lease.proto",
    "etcd/maintenance.proto",
    "etcd/raft_internal.proto",
    "etcd/v3electionpb.proto",
    "etcd/v3lockpb.proto",
    "etcd/watch.proto",
];

/// Messages with passwords or tokens. `src/secrets.rs` implements `Debug` for them.
const SECRETS: [&str; 6] = [
    ".authpb.User",
    ".etcdserverpb.AuthUserAddRequest",
    ".etcdserverpb.AuthUserChangePasswordRequest",
    ".etcdserverpb.AuthenticateRequest",
    ".etcdserverpb.AuthenticateResponse",
    ".etcdserverpb.InternalAuthenticateRequest",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=castd");
    println!("cargo:rerun-if-changed=etcd");
    let mut files = FILES.to_vec();
    let mut includes = vec![".".to_owned()];
    // Set with the feature `peer`.
    if let Ok(raft) = std::env::var("DEP_CASTD_RAFT_PROTO_INCLUDE") {
        files.push("castd/peer.proto");
        files.sort_unstable();
        includes.push(raft);
    }
    let mut descriptors = protox::compile(files, includes)?;
    let file = Path::new(&std::env::var("OUT_DIR")?).join("descriptors.bin");
    std::fs::write(file, descriptors.encode_to_vec())?;
    descriptors.file.iter_mut().flat_map(|f| &mut f.message_type).for_each(rename_urls);
    // Peers exchange the messages of the raft crate itself. Sending copies an entry's data once,
    // from the log into the frame; receiving does not copy it.
    let mut config = prost_build::Config::new();
    config.enable_type_names();
    tonic_prost_build::configure()
        .bytes(".")
        .skip_debug(SECRETS)
        .extern_path(".eraftpb", "::castd_raft_proto::eraftpb")
        .compile_fds_with_config(descriptors, config)?;
    Ok(())
}

/// Renames fields such as `peerURLs`, which prost would call `peer_ur_ls`.
fn rename_urls(message: &mut DescriptorProto) {
    for field in &mut message.field {
        if let Some(stem) = field.name().strip_suffix("URLs") {
            field.name = Some(format!("{stem}_urls"));
        }
    }
}
