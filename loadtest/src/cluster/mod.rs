//! Starts, stops and disturbs members of castd and etcd on this machine.
//!
//! | module | content |
//! |---|---|
//! | [`members`], [`requests`] | a [`Cluster`]: its processes, and calls to them that are not measured |
//! | [`host`], [`process`], [`helper`] | a member's thread and namespaces; its process; servers beside the members |
//! | [`program`], [`security`], [`free_port`] | binaries; certificates and users; ports |
//! | [`faults`] | the faults of `chaos`: their plan, and how each begins and ends |
//! | [`network`], [`disk`], [`relay`], [`resets`], [`busy_core`] | links, disks and cores that can be made worse |

pub(crate) mod busy_core;
mod disk;
pub(crate) mod faults;
mod free_port;
pub(crate) mod helper;
mod host;
mod members;
mod network;
pub(crate) mod process;
pub(crate) mod program;
mod relay;
mod requests;
pub(crate) mod resets;
pub(crate) mod security;

pub(crate) use members::{Cluster, ClusterConfig};
pub(crate) use network::addresses;
