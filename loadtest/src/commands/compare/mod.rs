//! Starts servers in turn on new directories, runs the same workloads on them, and prints
//! medians and ratios.
//!
//! In each round every server runs every workload, one server at a time. Another server begins
//! in each round, so that the machine's other work affects all of them.

mod bare_writes;
mod binary;
mod calls;
mod catch_up;
mod ctl;
mod environment;
mod failover;
mod fairness;
mod metrics;
mod profile_work;
mod replicas;
mod report;
mod restore;
mod servers;
mod settings;
mod summary;
mod watch_failover;
mod watch_work;
mod works;

use std::net::Ipv4Addr;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Duration;

use castd_common::errln;
use clap::Args;
use rustix::process::Signal;

use crate::cluster::security::ServerSecurity;
use crate::error::LoadError;
use crate::parse::{default_threads, duration, rate};
use crate::report::{Output, Report, print, write_file};
pub(crate) use bare_writes::write_bare;
use binary::Binary;
use environment::Facts;
use metrics::Row;
use report::Comparison;
use settings::{Settings, new_dir};

#[derive(Debug, Clone, Args)]
pub(crate) struct CompareArgs {
    /// The castd binary. Ratios are its results divided by the others'.
    #[arg(long, value_name = "PATH")]
    castd: Option<PathBuf>,
    /// An etcd binary; may be given several times.
    #[arg(long, value_name = "PATH", required_unless_present = "castd")]
    etcd: Vec<PathBuf>,
    /// Members of each server, all on this machine.
    #[arg(long, default_value = "1")]
    members: usize,
    /// Delay the connections between members by this round-trip time, such as 50ms.
    #[arg(long, value_parser = duration, value_name = "TIME")]
    round_trip: Option<Duration>,
    /// Instead of castd alone, measure clusters in which N members run castd and the others the
    /// first etcd. The program of the majority leads.
    #[arg(long, value_name = "N", value_delimiter = ',', requires_all = ["castd", "etcd"])]
    mixed: Vec<usize>,
    /// Rounds. The results are medians.
    #[arg(long, default_value = "5")]
    rounds: usize,
    /// Length of the measured window of each workload.
    #[arg(long, value_parser = duration, default_value = "10")]
    seconds: Duration,
    /// Load before each measured window.
    #[arg(long, value_parser = duration, default_value = "1")]
    warmup: Duration,
    /// Workloads: put-N, get-ser-N, get-lin-N, txn-N, mixed-N (N clients), pages, fill-N (keys),
    /// json-put-N, json-get-N (through the JSON gateway), count, restart, restore-N, watch-N,
    /// watch-flat-N, watch-own-N, watch-crowd-N, watch-sparse-N, flood-N;
    /// with --members 3 also failover-kill, failover-stop, catch-up-N, watch-failover-N,
    /// swap, resets; ctl-put-N (N commands of castctl or etcdctl).
    /// Only for castd, with two replicas: replica-watch-N, replica-paused, replica-far.
    /// Any profile of `loadtest run`, such as kubernetes or my.toml: PROFILE, PROFILE-at-N (at scale N),
    /// PROFILE-N (the limit, searched from scale N).
    /// put-N to pages take the options value, key, keys, filled, compact, page, rate, calls and busy, as in
    /// put-4:value=1MB:calls=800. With @leader or @follower at the end, all clients call that member.
    /// docs/internals/TESTING.md explains them.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "put-1,put-64,put-256,put-1000,get-ser-64,get-ser-256,get-lin-64,\
                         get-lin-256,txn-64,txn-256,mixed-256,pages"
    )]
    work: Vec<String>,
    /// Use TLS with client certificates, between members too.
    #[arg(long)]
    tls: bool,
    /// Also measure each etcd with --listen-client-http-urls, which makes its gRPC over TLS faster.
    #[arg(long, requires = "etcd")]
    etcd_http_port: bool,
    /// Enable authentication, and log in with a password.
    #[arg(long)]
    auth: bool,
    /// Where data directories are created and removed. Choose the disk to be measured
    /// [default: the system's temporary directory].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Do not measure empty calls and bare writes.
    #[arg(long)]
    no_empty: bool,
    /// Write all results of all rounds to this file.
    #[arg(long, value_name = "FILE")]
    json_file: Option<PathBuf>,
    /// Write medians, ratios and verdicts to this file.
    #[arg(long, value_name = "FILE")]
    markdown: Option<PathBuf>,
    /// Write a page with the verdicts, the main figures and charts to this file.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Connections of each workload. A profile sets its own connections and threads.
    #[arg(long, default_value = "8")]
    connections: NonZeroUsize,
    /// Threads of the generator [default: 1, or 2 on more than 2 cores].
    #[arg(long)]
    threads: Option<NonZeroUsize>,
    /// Calls a second while members fail, restart or catch up.
    #[arg(long, value_parser = rate, default_value = "500")]
    rate: f64,
    /// A further flag for castd; may be given several times.
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    castd_arg: Vec<String>,
    /// A further flag for every etcd; may be given several times.
    #[arg(long, value_name = "FLAG", allow_hyphen_values = true)]
    etcd_arg: Vec<String>,
    /// End the servers with SIGTERM instead of SIGKILL, so that instrumented ones write their profiles.
    #[arg(long)]
    sigterm: bool,
    /// More failures than this make the exit status 1. So does any broken guarantee or failed profile.
    #[arg(long, default_value = "0")]
    max_errors: u64,
}

impl CompareArgs {
    /// Such as `3 members, TLS and users`.
    fn setup(&self) -> String {
        let members = match self.members {
            0 | 1 => "one member".to_owned(),
            members => format!("{members} members"),
        };
        let security = match (self.tls, self.auth) {
            (true, true) => ", TLS and users",
            (true, false) => " and TLS",
            (false, true) => " and users",
            (false, false) => "",
        };
        members + security
    }

    pub(crate) fn output(&self) -> Output {
        Output {
            html_file: self.html.clone(),
            json_file: self.json_file.clone(),
            ..Output::default()
        }
    }
}

/// The report has passed if there are few enough failures.
pub(crate) fn run(args: &CompareArgs) -> Result<Report, LoadError> {
    let mut binaries =
        Binary::all(args.castd.as_deref(), &args.castd_arg, &args.etcd, &args.etcd_arg)?;
    if args.etcd_http_port {
        let etcds = &binaries[usize::from(args.castd.is_some())..];
        binaries.extend(Vec::from_iter(etcds.iter().map(Binary::with_http_port)));
    }
    if !args.mixed.is_empty() {
        let castd = binaries.remove(0);
        for castds in args.mixed.iter().rev() {
            binaries.insert(0, castd.mixed(*castds, args.members)?);
        }
    }
    let works = works::parse(&args.work, args.members, args.tls || args.auth)?;
    if args.etcd.is_empty() && works.iter().any(|(_, work)| *work == works::Work::Swap) {
        return Err(LoadError::Usage("swap needs --etcd".into()));
    }
    if works.iter().any(|(_, work)| matches!(work, works::Work::Replicas(_)))
        && !binaries[0].has_replicas()
    {
        return Err(LoadError::Usage(
            "the works with replicas need a --castd that has them, and no --mixed".into(),
        ));
    }
    if args.round_trip.is_some() && works.iter().any(|(_, work)| *work == works::Work::Resets) {
        return Err(LoadError::Usage("resets does not support --round-trip".into()));
    }
    for (name, work) in &works {
        binaries.iter().try_for_each(|binary| work.check(name, binary))?;
    }
    let dir = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let dir = std::fs::create_dir_all(&dir)
        .and_then(|()| dir.canonicalize())
        .map_err(|error| LoadError::file("cannot use the directory", &dir, error))?;
    let certificates = new_dir(&dir)?;
    let security =
        ServerSecurity::new(args.tls, args.auth, &[Ipv4Addr::LOCALHOST], certificates.path())?;
    let settings = Settings {
        members: args.members.max(1),
        round_trip: args.round_trip,
        seconds: args.seconds,
        warmup: args.warmup,
        connections: args.connections.get(),
        threads: args.threads.map_or_else(default_threads, NonZeroUsize::get),
        restart_rate: args.rate,
        stop_signal: if args.sigterm { Signal::TERM } else { Signal::KILL },
        dir: &dir,
        security,
    };
    let load_before = environment::load_average();
    let mut rounds = Vec::new();
    for round in 0..args.rounds {
        let mut rows = Vec::new();
        for (name, work) in &works {
            for turn in 0..binaries.len() {
                let binary = &binaries[(turn + round) % binaries.len()];
                add_rows(&mut rows, round, work.run(name, binary, &settings)?);
            }
        }
        if !args.no_empty {
            let mut clients: Vec<usize> =
                works.iter().filter_map(|(_, work)| work.clients()).collect();
            clients.sort_unstable();
            clients.dedup();
            for clients in clients {
                add_rows(&mut rows, round, vec![works::run_empty(clients, &settings)?]);
            }
            for (name, work) in &works {
                if let works::Work::Watch(work) = work
                    && let Some(connections) = work.sparse_connections()
                {
                    add_rows(
                        &mut rows,
                        round,
                        vec![bare_writes::run(name, connections, &settings)?],
                    );
                }
            }
        }
        rounds.push(rows);
    }
    let facts = Facts::new(&binaries, &dir, load_before);
    let medians = summary::medians(&rounds);
    let ratios = summary::ratios(&medians, &binaries[0].name);
    let servers = binaries.into_iter().map(|binary| binary.name).collect();
    let comparison = Comparison { facts, medians, ratios, rounds, servers, setup: args.setup() };
    let report = comparison.report(args.max_errors, args.seconds.as_secs_f64());
    // The results are printed even if the file cannot be written.
    if let Some(path) = &args.markdown
        && let Err(error) = write_file(path, &report.to_string())
    {
        print(&report.to_string())?;
        return Err(error);
    }
    Ok(report)
}

fn add_rows(rows: &mut Vec<Row>, round: usize, mut new: Vec<Row>) {
    // A failed call can be fast and cheap, so its figures would flatter the server.
    new.iter_mut().filter(|row| row.has_only_failures).for_each(|row| row.metrics.clear());
    for row in new.iter() {
        errln!("round {}  {row}", round + 1);
    }
    rows.extend(new);
}
