//! castd: a distributed key-value store that is compatible with etcd.
//!
//! [`Member`] runs a member inside a program or a test, with the settings of a [`Config`].
//! [`castd_client`] is its client.

// These macros panic if their output is closed or full.
#![warn(clippy::print_stderr, clippy::print_stdout)]

// This crate is everything between the network and the actor system (`castd-actors`), which
// stores and replicates the data.
//
// A module may use only the modules in its own row of this table and in the rows below.
//
// | modules | contents |
// |---|---|
// | `program` | the commands of `castd` |
// | `tools`, `proxy` | `castutl`, and its commands in `castctl`; `castd check` and `castd health`; `castd gateway` and `castd grpc-proxy` |
// | `node` | start and shutdown of a member |
// | `bootstrap`, `vitals` | how a member without data founds or joins a cluster; the metrics of what runs out slowly |
// | `migration` | from etcd's files to castd's, and back |
// | `data_dir`, `resources`, `tls` | the lock and the files of the data directory; the plan for memory, cores and descriptors; the certificates |
// | `server` | listeners and connections |
// | `api` | the adapters for gRPC, JSON, the v2 API and plain HTTP |
// | `services` | the handlers of etcd's services |
// | `limits`, `audit_log` | the rules that limit clients; the file of `--audit-log` |
// | `diagnostics` | slow requests, traffic by client and prefix, traces, CPU profiles |
// | `metrics` | the metrics of the services and of the process, under etcd's names |
// | `config` | flags, environment variables, configuration file |
// | `auth` | passwords and tokens |
// | `methods`, `error`, `threads`, `memory`, `control_groups`, `allocator` | the table of methods, errors of requests, pools of threads, the limits and the allocator of the process |

mod allocator;
mod api;
mod audit_log;
mod auth;
mod bootstrap;
pub mod config;
mod control_groups;
mod data_dir;
mod diagnostics;
mod error;
mod limits;
mod memory;
mod methods;
mod metrics;
mod migration;
pub mod node;
mod program;
mod proxy;
mod resources;
mod server;
mod services;
mod threads;
mod tls;
mod tools;
mod vitals;

pub use castd_client;
pub use config::error::ConfigError;
pub use config::model::Config;
pub use node::error::RunError;
pub use node::member::Member;

/// For the programs and the tests of this package. Any release may change these items.
#[doc(hidden)]
pub mod internal {
    pub use crate::allocator::Allocator;
    pub use crate::config::gates::{GATES, Gate};
    pub use crate::config::help::SECTIONS;
    pub use crate::config::table::{FileKey, Flag, Section, Support, Versions, all as all_flags};
    pub use crate::program::run as run_castd;
    pub use crate::server::{Endpoint, Listeners, ServerHandle, ServerOptions, serve};
    pub use crate::services::ServiceOptions;
    pub use crate::tools::ctl::run as run_castctl;
    pub use crate::tools::utl::run as run_castutl;
}

/// Compiles the programs of the guide.
#[cfg(doctest)]
#[doc = include_str!("../docs/CLIENTS.md")]
struct ClientsGuide;

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    fn files(path: &Path) -> Vec<PathBuf> {
        match std::fs::read_dir(path) {
            Ok(entries) => entries.flat_map(|entry| files(&entry.unwrap().path())).collect(),
            Err(_) => vec![path.with_extension("rs")],
        }
    }

    #[test]
    fn module_uses_no_module_above_it_in_the_table() {
        let rows = include_str!("lib.rs").lines().filter_map(|line| line.strip_prefix("// | "));
        let mut above = Vec::new();
        for row in rows.skip(1) {
            let modules: Vec<&str> =
                row.split('|').next().unwrap().split('`').skip(1).step_by(2).collect();
            let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
            for file in modules.iter().flat_map(|module| files(&root.join(module))) {
                let text = std::fs::read_to_string(&file).unwrap();
                for line in text.lines().filter(|line| !line.trim_start().starts_with("//")) {
                    let used = above.iter().find(|it| line.contains(&format!("crate::{it}::")));
                    assert_eq!(used, None, "{}", file.display());
                }
            }
            above.extend(modules);
        }
        assert!(above.contains(&"threads"), "the whole table was read");
    }
}
