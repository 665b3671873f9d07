//! castd: a distributed key-value store that is compatible with etcd.
//!
//! [`Member`] runs a member inside a program or a test, with the settings of a [`Config`].
//! [`castd_client`] is its client.

// These macros panic if their output is closed or full.
#![warn(clippy::print_stderr, clippy::print_stdout)]

// This crate is everything between the network and the actor system (`castd-actors`), which
// stores and replicates the data. Hidden items stay public, because releases have offered them.
// `--cfg all_docs` shows them.
//
// A module may use only the modules in its own row of this table and in the rows below.
//
// | modules | contents |
// |---|---|
// | `program` | the commands of `castd` |
// | `tools`, `proxy` | `castutl`, and its commands in `castctl`; `castd gateway` and `castd grpc-proxy` |
// | `node` | start and shutdown of a member |
// | `server` | listeners and connections |
// | `api` | the adapters for gRPC, JSON, the v2 API and plain HTTP |
// | `services` | the handlers of etcd's services |
// | `diagnostics` | slow requests, traffic by client and prefix, traces, CPU profiles |
// | `metrics` | the metrics of the services and of the process, under etcd's names |
// | `config` | flags, environment variables, configuration file |
// | `auth` | passwords and tokens |
// | `methods`, `error`, `threads`, `memory`, `control_groups`, `allocator` | the table of methods, errors of requests, pools of threads, the limits and the allocator of the process |

mod allocator;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod api;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod auth;
pub mod config;
mod control_groups;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod diagnostics;
mod error;
mod memory;
mod methods;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod metrics;
pub mod node;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod program;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod proxy;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod server;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod services;
mod threads;
#[cfg_attr(not(all_docs), doc(hidden))]
pub mod tools;

pub use castd_client;
#[doc(inline)]
pub use config::{Config, ConfigError};
#[doc(inline)]
pub use node::{Member, RunError};

// Re-exports that keep the module paths of castd 0.1 and 0.2 working.
#[cfg_attr(not(all_docs), doc(hidden))]
pub use api::{grpc, http, json as gateway};
#[cfg_attr(not(all_docs), doc(hidden))]
pub use castd_common::{logging, signals};
#[cfg_attr(not(all_docs), doc(hidden))]
pub use tools::{ctl, utl};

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
