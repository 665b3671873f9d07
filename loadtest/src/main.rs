//! Puts load on any server that speaks etcd's v3 API, compares servers, and tests whole
//! clusters under faults.
//!
//! | module | content |
//! |---|---|
//! | [`cli`] | the command line |
//! | [`profile`], [`run`], [`results`] | `run`: its TOML files, its execution, its reports |
//! | [`disk`] | `disk`: the fdatasync check |
//! | [`compare`] | `compare`: benchmarks of castd beside etcd |
//! | [`chaos`] | `chaos`: a real cluster under faults, checked for its guarantees |
//! | [`sim`] | `sim`: simulated clusters, one for each seed |
//! | [`work`] | the workloads: what each call does |
//! | [`driver`] | runs a workload: threads, pacing, the measured window |
//! | [`grpc`] | a minimal gRPC client |
//! | [`program`], [`server`], [`server_security`] | castd and etcd: their binaries, processes, certificates and users |
//! | [`keys`], [`latency`], [`process`], [`report`] | keys and values; histograms; CPU and memory; results of one workload |
//! | [`mod@format`], [`html`], [`progress`] | output for people |

mod chaos;
mod cli;
mod compare;
mod disk;
mod driver;
mod error;
mod format;
mod free_port;
mod grpc;
mod html;
mod interrupt;
mod keys;
mod latency;
mod parse;
mod process;
mod profile;
mod program;
mod progress;
mod report;
mod results;
mod run;
mod runtime;
mod server;
mod server_security;
mod sim;
mod work;

use std::io::Write;
use std::process::ExitCode;

use clap::Parser;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Exit statuses. clap also uses 2 for options that it cannot parse.
const FAILED: u8 = 1;
const NOT_RUN: u8 = 2;
const NO_PERMISSION: u8 = 3;

fn main() -> ExitCode {
    process::raise_file_limit();
    match cli::run(cli::Cli::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(FAILED),
        Err(error) => {
            // It may quote a server.
            let lines: Vec<_> = error.to_string().lines().map(format::printable).collect();
            // `eprintln!` panics if the terminal or the pipe is closed.
            let _ = writeln!(std::io::stderr(), "loadtest: {}", lines.join("\n"));
            match error {
                error::LoadError::Permission { .. } => ExitCode::from(NO_PERMISSION),
                _ => ExitCode::from(NOT_RUN),
            }
        }
    }
}
