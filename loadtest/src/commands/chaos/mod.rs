//! Tests a real cluster: processes under faults, clients whose history is recorded, and a
//! checker that finds violated guarantees.
//!
//! Each round has a new cluster. The run touches no cluster that it has not started.
//!
//! | module | content |
//! |---|---|
//! | [`round`] | the steps of a round |
//! | [`tuning`] | flags of the members |
//! | [`report`], [`page`] | the results; their tables and charts |
//!
//! The faults are in [`faults`], and the clients in [`recorded`](crate::load::recorded). [`castd_check`] judges
//! their records.

mod etcd_race;
mod page;
mod report;
mod round;
mod tuning;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use castd_client::Namespace;
use castd_common::errln;
use clap::{Args, ValueEnum};
use tokio::signal::unix::{SignalKind, signal};

use crate::cluster::faults::{self, FaultKind};
use crate::cluster::program::Program;
use crate::error::LoadError;
use crate::load::recorded::ClientSettings;
use crate::parse::{duration, rate};
use crate::report::{Output, Report};
use crate::runtime::block_on;
use report::{ChaosReport, RoundReport};
use tuning::Tuning;

const SHORT_SEEDS: [u64; 2] = [1, 2];
const SHORT_DURATION: Duration = Duration::from_secs(28);
const MEMBERS_DEFAULT: usize = 3;
const MEMBERS_MAX: u8 = 7;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum NetworkKind {
    /// A network namespace for each member. Needs root.
    Namespaces,
    /// The loopback interface, without faults of networks and disks.
    Plain,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct ChaosArgs {
    /// The castd or etcd binary of all members; repeat it to name one for each member. etcd
    /// founds a mixed cluster, and castd needs castutl beside it there.
    #[arg(long, value_name = "PATH", required = true)]
    server: Vec<PathBuf>,
    /// Members of the cluster [default: 3, or one for each --server].
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=i64::from(MEMBERS_MAX)))]
    members: Option<u8>,
    /// Read replicas besides these members, which also get clients and faults. Needs one --server, a castd.
    #[arg(long, default_value = "0", value_parser = clap::value_parser!(u8).range(..=8), conflicts_with = "tour")]
    replicas: u8,
    /// Instead of faults, swap one member after the other to this binary, and then back.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["faults", "duration", "short"])]
    tour: Option<PathBuf>,
    /// Use TLS with verified certificates for members and clients, instead of --peer-auto-tls.
    #[arg(long)]
    tls: bool,
    /// Enable authentication. Clients log in, and use their tokens at all members.
    #[arg(long)]
    auth: bool,
    /// Repeat a round once if its only violations are crashes of etcd in `isOpPermitted`, a known race of etcd.
    #[arg(long)]
    repeat_etcd_race: bool,
    /// How long faults are injected in each round.
    #[arg(long, value_parser = duration, default_value = "60s")]
    duration: Duration,
    /// Seeds, one for each round [default: a random one]. A seed determines the faults and their
    /// order.
    #[arg(long, value_delimiter = ',')]
    seed: Vec<u64>,
    /// Two short rounds with fixed seeds, for CI: 90 s.
    #[arg(long, conflicts_with_all = ["seed", "duration"])]
    short: bool,
    /// Faults by name or group: network, process, disk, membership, all, none. auto is all
    /// without the slow ones in rounds below 2 minutes. sabotage destroys data, to see that this
    /// is found.
    #[arg(long, value_delimiter = ',', default_value = "auto")]
    faults: Vec<String>,
    /// The network between the members.
    #[arg(long, value_enum, default_value = "namespaces")]
    network: NetworkKind,
    /// The most calls a second of all clients.
    #[arg(long, value_parser = rate, default_value = "400")]
    rate: f64,
    /// Where the directories of rounds are created. Those of failed rounds are kept [default:
    /// the system's temporary directory].
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Print one line of JSON to standard output. The table goes to standard error.
    #[arg(long)]
    json: bool,
    /// Write the line of JSON to this file.
    #[arg(long, value_name = "FILE")]
    json_file: Option<PathBuf>,
    /// Write a report with charts to this file.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Keep data and logs also if all guarantees held.
    #[arg(long)]
    keep: bool,
    /// Clients that read and write, each with its own connection.
    #[arg(long, default_value = "10", value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// How long they wait for a response.
    #[arg(long, value_parser = duration, default_value = "3s")]
    call_timeout: Duration,
    #[command(flatten)]
    tuning: Tuning,
}

impl ChaosArgs {
    pub(crate) fn output(&self) -> Output {
        let html_file = self.html.clone();
        let json_file = self.json_file.clone();
        Output {
            html_file,
            json_file,
            prints_json: self.json,
            is_text_on_stderr: true,
            ..Output::default()
        }
    }

    /// A program with the flags of its members.
    fn program(&self, path: &Path) -> Result<Program, LoadError> {
        let mut program = Program::new(path)?;
        // At the default cost, logins would take most of the CPU time.
        program.flags.extend(self.auth.then(|| "--bcrypt-cost=4".to_owned()));
        program.flags.extend(self.tuning.flags(&program));
        Ok(program)
    }
}

/// What all rounds have in common.
#[derive(Debug)]
struct Settings {
    /// The program of each member.
    programs: Vec<Program>,
    replicas: usize,
    /// The program that a tour visits.
    tour: Option<Program>,
    has_tls: bool,
    has_users: bool,
    duration: Duration,
    faults: Vec<FaultKind>,
    has_network: bool,
    clients: ClientSettings,
    election_ms: u64,
    dir: PathBuf,
    /// Whether the directories of successful rounds are kept too.
    keeps: bool,
}

impl Settings {
    fn new(args: &ChaosArgs) -> Result<Self, LoadError> {
        let mut programs = member_programs(args)?;
        let tour = args.tour.as_deref().map(|path| args.program(path)).transpose()?;
        let duration = if args.short { SHORT_DURATION } else { args.duration };
        let has_network = args.network == NetworkKind::Namespaces;
        let mut faults = faults::parse(&args.faults, duration)?;
        faults.retain(|kind| has_network || !(kind.needs_network() || kind.needs_disk()));
        // An impossible fault is an error only if the user has named it.
        let mut exclude = |fault: FaultKind, reason: &str| {
            if args.faults.contains(&fault.name()) {
                return Err(LoadError::Usage(reason.into()));
            }
            faults.retain(|kind| *kind != fault);
            Ok(())
        };
        if programs.iter().all(|program| *program == programs[0]) {
            exclude(FaultKind::SwapProgram, "swap-program needs different --server paths")?;
        }
        let can_join = programs.iter().any(Program::can_join);
        if !can_join || programs.len() < 3 {
            exclude(FaultKind::LoseDisk, "lose-disk needs three members, and 'castd join'")?;
        }
        let replicas = usize::from(args.replicas);
        if replicas > 0 && (!can_join || args.server.len() > 1) {
            return Err(LoadError::Usage(
                "--replicas needs one --server, with 'castd join'".into(),
            ));
        }
        programs.extend(vec![programs[0].clone(); replicas]);
        let all = || programs.iter().chain(&tour);
        if all().any(Program::is_etcd) {
            all().filter(|program| !program.is_etcd()).try_for_each(Program::check_utl)?;
        }
        Ok(Self {
            programs,
            replicas,
            tour,
            has_tls: args.tls,
            has_users: args.auth,
            duration,
            faults,
            has_network,
            clients: ClientSettings {
                count: args.clients.into(),
                rate: args.rate,
                call_timeout: args.call_timeout,
                namespace: Namespace::default(),
            },
            election_ms: args.tuning.election_timeout.into(),
            keeps: args.keep,
            dir: args.dir.clone().unwrap_or_else(std::env::temp_dir),
        })
    }

    /// The versions of all programs, each once.
    fn versions(&self) -> String {
        let programs = self.programs.iter().chain(&self.tour);
        let versions: BTreeSet<&str> = programs.map(|program| program.version.as_str()).collect();
        Vec::from_iter(versions).join(", ")
    }
}

fn member_programs(args: &ChaosArgs) -> Result<Vec<Program>, LoadError> {
    let members = args.members.map(usize::from);
    if let [path] = args.server.as_slice() {
        return Ok(vec![args.program(path)?; members.unwrap_or(MEMBERS_DEFAULT)]);
    }
    let count = args.server.len();
    if count > usize::from(MEMBERS_MAX) || members.is_some_and(|members| members != count) {
        return Err(LoadError::Usage(format!(
            "--server is given {count} times: give it once, or once for each of at most \
             {MEMBERS_MAX} members"
        )));
    }
    args.server.iter().map(|path| args.program(path)).collect()
}

/// Runs all rounds. The report has passed if every guarantee held.
pub(crate) fn run(args: &ChaosArgs) -> Result<Report, LoadError> {
    let settings = Settings::new(args)?;
    let version = settings.versions();
    let seeds = match (args.short, args.seed.is_empty()) {
        (true, _) => SHORT_SEEDS.to_vec(),
        (false, true) => vec![u64::from(rand::random::<u32>())],
        (false, false) => args.seed.clone(),
    };
    let mut rounds = Vec::new();
    for seed in seeds {
        errln!("seed {seed}: {} members, {version}", settings.programs.len());
        // The round moves its thread into a network namespace.
        let run = || {
            std::thread::scope(|scope| {
                scope.spawn(|| run_round(&settings, seed)).join().map_err(|_| LoadError::Thread)?
            })
        };
        let mut round = run()?;
        if args.repeat_etcd_race
            && round.etcd_races > 0
            && round.etcd_races == round.problems.len()
            && round.check_report.undecided == 0
        {
            let kept = round.kept.unwrap_or_default();
            errln!(
                "seed {seed}: etcd crashed by its own race, see {}; the round is repeated",
                kept.display()
            );
            round = run()?;
        }
        errln!("seed {seed}: {}", round.outcome());
        rounds.push(round);
    }
    Ok(page::report(&ChaosReport::new(version, rounds)))
}

fn run_round(settings: &Settings, seed: u64) -> Result<RoundReport, LoadError> {
    block_on(async {
        let mut interrupt = signal(SignalKind::interrupt()).map_err(LoadError::Runtime)?;
        let mut terminate = signal(SignalKind::terminate()).map_err(LoadError::Runtime)?;
        crate::interrupt::mark_handled();
        tokio::select! {
            round = round::run(settings, seed) => round,
            _ = interrupt.recv() => Err(LoadError::Interrupted),
            _ = terminate.recv() => Err(LoadError::Interrupted),
        }
    })
}
