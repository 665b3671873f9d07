//! Starts castd or etcd as a process, for the tests in Rust. A failure panics with the server's
//! log.

#[path = "../../../loadtest/src/cluster/free_port.rs"]
mod free_port;
mod member;
mod process;

pub use free_port::FreePort;
pub use member::{MemberConfig, initial_cluster};
pub use process::ServerProcess;
