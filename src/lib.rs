//! castd: a distributed key-value store that is compatible with etcd.
//!
//! This crate is everything between the network and the actor system (`castd-actors`), which
//! stores and replicates the data.
//!
//! Each line uses only the lines below it.
//!
//! | modules | contents |
//! |---|---|
//! | [`tools`], [`proxy`] | `castctl` and `castutl`; `castd gateway` and `castd grpc-proxy` |
//! | [`node`] | start and shutdown of a member |
//! | [`server`] | listeners and connections |
//! | [`api`] | the adapters for gRPC, JSON, the v2 API and plain HTTP |
//! | [`services`] | the handlers of etcd's services |
//! | [`diagnostics`] | slow requests, traffic by client and prefix, traces, CPU profiles |
//! | `cli`, [`config`] | shared code of command lines; flags, environment variables, configuration file |
//! | [`auth`], [`metrics`], [`logging`] | passwords and tokens; metrics and logs as in etcd |
//! | `methods`, `error`, `fetch`, `threads`, `os` | the table of methods, errors of requests, an HTTP client, helpers |

pub mod api;
pub mod auth;
mod cli;
pub mod config;
pub mod diagnostics;
mod error;
mod fetch;
pub mod logging;
mod methods;
pub mod metrics;
pub mod node;
mod os;
pub mod proxy;
pub mod server;
pub mod services;
mod threads;
pub mod tools;

// The paths of version 0.1.
pub use api::{grpc, http, json as gateway};
pub use tools::{ctl, utl};
