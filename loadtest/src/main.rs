//! Puts load on any server that speaks etcd's v3 API, compares servers, and tests whole
//! clusters under faults.
//!
//! Each layer uses only those below it:
//!
//! | layer | content |
//! |---|---|
//! | [`cli`] | the command line |
//! | [`commands`] | `run`, `record`, `compare`, `chaos`, `sim`, `diff`, `merge`, `disk`: each plans and judges |
//! | [`report`] | one model; text, JSON and HTML from it |
//! | [`cluster`] | starts, stops and disturbs members |
//! | [`load`] | profiles, workloads, pacing, recording |
//! | [`client`] | connections, logins, failover, watchers that resume |
//!
//! All of them share [`error`], [`mod@format`], [`parse`], [`runtime`] and [`interrupt`].

// These macros panic if their output is closed or full.
#![warn(clippy::print_stderr, clippy::print_stdout)]

mod cli;
mod client;
mod cluster;
mod commands;
mod error;
mod format;
mod interrupt;
mod load;
mod parse;
mod report;
mod runtime;

use std::process::ExitCode;

use castd_common::errln;
use clap::Parser;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Exit statuses. clap also uses 2 for options that it cannot parse.
const FAILED: u8 = 1;
const NOT_RUN: u8 = 2;
const NO_PERMISSION: u8 = 3;

fn main() -> ExitCode {
    // SAFETY: no thread has been started yet.
    unsafe { castd_common::resolver::use_hosts_file_and_dns() };
    interrupt::end_process_one();
    load::usage::raise_file_limit();
    match cli::run(cli::Cli::parse().command) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(FAILED),
        Err(error) => {
            // It may quote a server.
            let lines: Vec<_> = error.to_string().lines().map(format::printable).collect();
            errln!("loadtest: {}", lines.join("\n"));
            match error {
                error::LoadError::Permission { .. } => ExitCode::from(NO_PERMISSION),
                _ => ExitCode::from(NOT_RUN),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::{Path, PathBuf};

    const LAYERS: [&str; 6] = ["cli", "commands", "report", "cluster", "load", "client"];

    fn files(dir: &Path) -> Vec<PathBuf> {
        let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        paths
            .flat_map(
                |path| if path.metadata().unwrap().is_dir() { files(&path) } else { vec![path] },
            )
            .collect()
    }

    #[test]
    fn layer_uses_no_layer_above_it() {
        for (depth, layer) in LAYERS.iter().enumerate() {
            for file in files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src").join(layer)) {
                let text = std::fs::read_to_string(&file).unwrap();
                let text = text.split("#[cfg(test)]").next().unwrap();
                let used =
                    LAYERS[..depth].iter().find(|it| text.contains(&format!("crate::{it}::")));
                assert_eq!(used, None, "{}", file.display());
            }
        }
    }
}
