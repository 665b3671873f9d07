//! The command line.
//!
//! | module | content |
//! |---|---|
//! | [`profiles`] | `run`, `record`, `clean`, `profile`, `merge` and `diff` |
//! | [`single`], [`load`] | the commands with one workload, and the flags that they share |
//! | [`connection`] | endpoints, TLS and the user |
//!
//! `compare`, `chaos`, `sim` and `disk` share no options with other commands, and declare their own.

mod connection;
mod load;
mod profiles;
mod single;

use std::net::SocketAddr;

use clap::{Parser, Subcommand};

use crate::commands::chaos::{self, ChaosArgs};
use crate::commands::compare::{self, CompareArgs};
use crate::commands::disk::{self, DiskArgs};
use crate::commands::sim::{self, SimArgs};
use crate::error::LoadError;
use crate::load::work::empty;
use profiles::{CleanArgs, DiffArgs, MergeArgs, RecordArgs, RunArgs};
use single::SingleCommand;

/// Puts load on castd, etcd, or any other server that speaks etcd's v3 API.
#[derive(Debug, Parser)]
#[command(name = "loadtest", version, propagate_version = true, help_template = help_template())]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a profile against a cluster, and give a verdict. Safe beside other data.
    Run(RunArgs),
    /// Observe the load of a cluster, and write a profile for `run`. Changes nothing.
    Record(RecordArgs),
    /// Print a built-in profile as a starting point, or list them.
    Profile {
        /// kubernetes, service-discovery, config-push or leader-election.
        name: Option<String>,
    },
    /// Remove the keys and leases that killed runs have left.
    Clean(CleanArgs),
    /// Say what changed between two reports, and whether their spread supports it.
    Diff(DiffArgs),
    /// Make one report from those of runs with the same --start-at.
    Merge(MergeArgs),
    /// Check whether fdatasync in a directory is fast enough for a WAL.
    Disk(DiskArgs),
    #[command(flatten)]
    Single(SingleCommand),
    /// Serve the method that does nothing.
    EmptyServer {
        /// Port 0 takes a free port, which is printed.
        #[arg(long, default_value = "127.0.0.1:2379")]
        listen: SocketAddr,
    },
    /// Write to connections in a loop, for `compare`.
    #[command(hide = true)]
    BareWrites { address: SocketAddr, connections: u64 },
    /// Start castd and etcd in turn, run the same workloads on both, and print ratios.
    Compare(CompareArgs),
    /// Start a cluster, inject faults, and check its guarantees.
    Chaos(ChaosArgs),
    /// Run simulated clusters under faults, one for each seed, and check their guarantees.
    Sim(SimArgs),
}

/// clap lists all commands under one heading, so this template has its own lists.
fn help_template() -> String {
    let all = Command::augment_subcommands(clap::Command::new("loadtest"));
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for command in all.get_subcommands().filter(|command| !command.is_hide_set()) {
        let name = command.get_name();
        template += match name {
            "run" => "\nCommands to test your cluster:\n",
            "put" => "\nSingle workloads, for test servers:\n",
            "compare" => "\nCommands that start their own servers:\n",
            _ => "",
        };
        template += &format!("  {name:<13} {}\n", command.get_about().unwrap_or_default());
    }
    template + "\nOptions:\n{options}"
}

/// Runs a command. Returns whether it found no failure.
pub(crate) fn run(command: Command) -> Result<bool, LoadError> {
    match command {
        Command::Run(args) => args.run(),
        Command::Record(args) => args.run(),
        Command::Profile { name } => profiles::print(name.as_deref()),
        Command::Clean(args) => args.run(),
        Command::Diff(args) => args.run(),
        Command::Merge(args) => args.run(),
        Command::Disk(args) => args.output().publish(|| disk::run(&args)),
        Command::Single(command) => command.run(),
        Command::EmptyServer { listen } => empty::serve(listen).map(|()| true),
        Command::BareWrites { address, connections } => compare::write_bare(address, connections),
        Command::Compare(args) => args.output().publish(|| compare::run(&args)),
        Command::Chaos(args) => args.output().publish(|| chaos::run(&args)),
        Command::Sim(args) => args.output().publish(|| sim::run(&args)),
    }
}
