//! Replaces the `raft-proto` crate that `raft` depends on, by the workspace's `[patch.crates-io]`.
//!
//! The messages are in [`castd_raft_proto`]. They need a package name of their own, because a patch
//! does not reach the programs that depend on `castd-client`.

#![forbid(unsafe_code)]

pub use castd_raft_proto::*;
