//! What the programs `castd`, `castctl` and `castutl` share. It knows nothing of a member's actors or data.
//!
//! | modules | contents |
//! |---|---|
//! | [`cli`] | command lines as in etcd's tools, exit codes, tables, progress bars |
//! | [`diagnose`] | hints for a wrong port or certificate, also for `loadtest` |
//! | [`logging`] | logs in etcd's format |
//! | [`metrics`] | a server's `/metrics`, also for `loadtest` |
//! | [`restore`] | the revision at which a restored cluster starts |
//! | [`go`] | Go's formats and error texts |
//! | [`expiry`], [`clients`] | warnings that both a member and `castctl top` give, and the names of clients |
//! | [`limits`] | the rules that `castctl limit` writes, and members enforce |
//! | [`resolver`] | where a statically linked program looks up host names |
//! | [`fetch`], [`os`], [`signals`] | an HTTP client, calls of the operating system, signals for process 1 |

// These macros panic if their output is closed or full.
#![warn(clippy::print_stderr, clippy::print_stdout)]

pub mod cli;
pub mod clients;
pub mod diagnose;
pub mod expiry;
pub mod fetch;
pub mod go;
pub mod limits;
pub mod logging;
pub mod metrics;
pub mod os;
pub mod resolver;
pub mod restore;
pub mod signals;

/// The release of etcd that castd is compatible with.
pub const ETCD_VERSION: &str = "3.7.1";
