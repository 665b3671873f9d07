//! Puts load on any server that speaks etcd's v3 API, compares servers, and tests whole
//! clusters under faults.
//!
//! | module | content |
//! |---|---|
//! | [`cli`] | the command line; `put`, `watch` and `empty` |
//! | [`compare`] | `compare`: benchmarks of castd beside etcd |
//! | [`chaos`] | `chaos`: a real cluster under faults, checked for its guarantees |
//! | [`sim`] | `sim`: simulated clusters, one for each seed |
//! | [`work`] | the workloads: what each call does |
//! | [`driver`] | runs a workload: threads, pacing, the measured window |
//! | [`grpc`] | a minimal gRPC client |
//! | [`keys`], [`latency`], [`process`], [`report`] | keys and values; histograms; CPU and memory; results |
//! | [`program`], [`server`], [`server_security`] | castd and etcd: their binaries, processes, certificates and users |

mod chaos;
mod cli;
mod compare;
mod driver;
mod error;
mod free_port;
mod grpc;
mod keys;
mod latency;
mod parse;
mod process;
mod program;
mod report;
mod runtime;
mod server;
mod server_security;
mod sim;
mod work;

use std::process::ExitCode;

use clap::Parser;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Exit statuses. clap also uses 2 for options that it cannot parse.
const FAILED: u8 = 1;
const NOT_RUN: u8 = 2;
const NO_PERMISSION: u8 = 3;

fn main() -> ExitCode {
    match cli::run(cli::Cli::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(FAILED),
        Err(error) => {
            eprintln!("loadtest: {error}");
            match error {
                error::LoadError::Permission { .. } => ExitCode::from(NO_PERMISSION),
                _ => ExitCode::from(NOT_RUN),
            }
        }
    }
}
