//! The messages of the raft crate, compiled with the prost version of castd.
//!
//! In castd's workspace, `raft` gets these messages instead of those of the `raft-proto` crate,
//! which needs an older prost and a system `protoc`. In this crate,
//! every `bytes` field is a [`bytes::Bytes`], so that log, network, and application share an
//! entry's data without copying it.
//!
//! Owns: the wire format of raft's entries, snapshots, and messages, and the methods that `raft`
//! calls on them. Never: implements raft logic, except for classifying membership changes.

#![forbid(unsafe_code)]

mod confchange;
mod confstate;
mod wire;

pub use crate::confchange::{ConfChangeI, new_conf_change_single};
pub use crate::confstate::conf_state_eq;

/// The messages, with the `get_`/`set_`/`mut_`/`take_`/`has_`/`clear_` accessors that `raft` uses.
///
/// Fields are public, too. Enum fields are `i32`; their accessors convert to the enum.
#[allow(missing_docs, unused_qualifications, clippy::all)]
pub mod eraftpb {
    use crate::wire::wire_message;
    use bytes::Bytes;

    include!(concat!(env!("OUT_DIR"), "/eraftpb.rs"));
    include!(concat!(env!("OUT_DIR"), "/eraftpb_glue.rs"));
}

/// Every message and enum, for a glob import.
pub mod prelude {
    pub use crate::eraftpb::{
        ConfChange, ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2,
        ConfState, Entry, EntryType, HardState, Message, MessageType, Snapshot, SnapshotMetadata,
    };
}
