//! The workloads of a comparison, by their names on the command line.

use std::path::Path;
use std::process::Command;

use rustix::process::{Resource, Signal, getrlimit};

use super::binary::Binary;
use super::calls::{Calls, Role, SCAN_CLIENTS};
use super::metrics::{ANON, DISK, Metrics, PEAK_RSS, READY, Row, WRITTEN};
use super::profile_work::ProfileWork;
use super::replicas::ReplicaWork;
use super::servers::Servers;
use super::settings::{
    FILL_CLIENTS, KEYS, Settings, count_once, new_dir, parse_count, report, values,
};
use super::summary::EMPTY_CALL;
use super::watch_work::WatchWork;
use super::{catch_up, ctl, failover, fairness, restore, watch_failover};
use crate::cluster::busy_core::BusyCore;
use crate::cluster::helper::Helper;
use crate::cluster::program::Program;
use crate::error::LoadError;
use crate::load::keys::KeySpace;
use crate::load::work::Outcome;
use crate::load::work::empty::EmptyWorkload;
use crate::load::work::json::{JsonOperation, JsonWorkload};
use crate::load::work::kv::{KvWorkload, Operation, fill, prefill};
use crate::runtime::block_on;

/// Keys of `count` and `restart` without `fill`.
const MANY_KEYS: u64 = 1_000_000;
/// File descriptors that a server needs besides the watchers' connections.
const OTHER_DESCRIPTORS: u64 = 256;

/// What runs between the start and the end of a server.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Work {
    /// One kind of call.
    Calls(Calls),
    /// This number of commands of the server's command-line client.
    CtlPut {
        commands: u64,
    },
    /// Calls through the JSON gateway.
    Json {
        operation: JsonOperation,
        clients: usize,
    },
    /// One connection keeps this many puts in flight, beside a bystander.
    Flood {
        puts: usize,
    },
    Watch(WatchWork),
    Profile(ProfileWork),
    Replicas(ReplicaWork),
    /// `fill`, `count` and `restart`, which share the keys.
    ManyKeys {
        keys: u64,
        fill: bool,
        count: bool,
        restart: bool,
    },
    /// The leader gets a signal while clients write.
    Failover(Signal),
    /// The connections of a follower to its peers are reset again and again while clients write.
    Resets,
    /// Each member of a cluster of etcd restarts with the measured program, while clients write.
    Swap,
    /// A follower restarts after it missed this many entries.
    CatchUp {
        entries: u64,
    },
    /// A follower with this many watchers is killed.
    WatchFailover {
        watchers: u64,
    },
    /// A snapshot with this many keys is restored.
    Restore {
        keys: u64,
    },
}

/// Parses the names of works. Those with many keys become one work, because filling takes long.
pub(super) fn parse(
    names: &[String],
    members: usize,
    is_secured: bool,
) -> Result<Vec<(String, Work)>, LoadError> {
    let mut works = Vec::new();
    let mut keys = MANY_KEYS;
    let mut fill = false;
    let mut count = false;
    let mut restart = false;
    for name in names {
        if let Some(work) = ProfileWork::parse(name)? {
            works.push((name.clone(), Work::Profile(work)));
            continue;
        }
        match name.as_str() {
            "count" => count = true,
            "restart" => restart = true,
            name if name.starts_with("fill-") => {
                fill = true;
                keys = parse_count(name, "fill-")?;
            }
            _ => works.push((name.clone(), parse_one(name)?)),
        }
    }
    if fill || count || restart {
        works.push((String::new(), Work::ManyKeys { keys, fill, count, restart }));
    }
    for (name, work) in &works {
        let needs_cluster = matches!(
            work,
            Work::Failover(_)
                | Work::Calls(Calls { at: Some(Role::Follower), .. })
                | Work::Resets
                | Work::Swap
                | Work::CatchUp { .. }
                | Work::WatchFailover { .. }
        );
        if needs_cluster && members < 3 {
            return Err(LoadError::Usage(format!("{name} needs --members 3 or more")));
        }
        if work.needs_plain_servers() && is_secured {
            return Err(LoadError::Usage(format!("{name} supports neither --tls nor --auth")));
        }
    }
    Ok(works)
}

fn parse_one(name: &str) -> Result<Work, LoadError> {
    if let Some(calls) = Calls::parse(name)? {
        return Ok(Work::Calls(calls));
    }
    if let Some(work) = ReplicaWork::parse(name)? {
        return Ok(Work::Replicas(work));
    }
    match name {
        "resets" => return Ok(Work::Resets),
        "failover-kill" => return Ok(Work::Failover(Signal::KILL)),
        "failover-stop" => return Ok(Work::Failover(Signal::TERM)),
        "swap" => return Ok(Work::Swap),
        _ => {}
    }
    if name.starts_with("catch-up-") {
        return Ok(Work::CatchUp { entries: parse_count(name, "catch-up-")? });
    }
    if name.starts_with("watch-failover-") {
        return Ok(Work::WatchFailover { watchers: parse_count(name, "watch-failover-")? });
    }
    if name.starts_with("restore-") {
        return Ok(Work::Restore { keys: parse_count(name, "restore-")? });
    }
    if name.starts_with("ctl-put-") {
        return Ok(Work::CtlPut { commands: parse_count(name, "ctl-put-")? });
    }
    if name.starts_with("flood-") {
        return Ok(Work::Flood { puts: parse_count(name, "flood-")? as usize });
    }
    if name.starts_with("watch-") {
        return WatchWork::parse(name).map(Work::Watch);
    }
    for (prefix, operation) in
        [("json-put-", JsonOperation::Put), ("json-get-", JsonOperation::Get)]
    {
        if name.starts_with(prefix) {
            return Ok(Work::Json { operation, clients: parse_count(name, prefix)? as usize });
        }
    }
    Err(LoadError::Usage(format!(
        "unknown work {name:?}; see --help. A profile's path ends in .toml"
    )))
}

impl Work {
    /// Number of clients, if the work is compared with empty calls.
    pub(super) fn clients(&self) -> Option<usize> {
        match self {
            Self::Calls(calls) => calls.clients_of_empty_calls(),
            _ => None,
        }
    }

    /// Checks that the workload has its tools and enough file descriptors, before any workload runs.
    pub(super) fn check(&self, name: &str, binary: &Binary) -> Result<(), LoadError> {
        let connections = match self {
            Self::Restore { .. } => return binary.programs().try_for_each(Program::check_utl),
            Self::CtlPut { .. } => return binary.program.check_ctl(),
            Self::Watch(work) => work.own_connections(),
            Self::WatchFailover { watchers } | Self::Replicas(ReplicaWork::Watch(watchers)) => {
                Some(*watchers)
            }
            _ => None,
        };
        let needed = connections.map_or(0, |count| count.saturating_add(OTHER_DESCRIPTORS));
        match getrlimit(Resource::Nofile).maximum {
            Some(limit) if limit < needed => Err(LoadError::Usage(format!(
                "{name} needs {needed} file descriptors, but `ulimit -Hn` is {limit}"
            ))),
            _ => Ok(()),
        }
    }

    fn needs_plain_servers(&self) -> bool {
        matches!(self, Self::Json { .. } | Self::Swap)
    }

    /// Runs the work on a new server.
    pub(super) fn run(
        &self,
        name: &str,
        binary: &Binary,
        settings: &Settings<'_>,
    ) -> Result<Vec<Row>, LoadError> {
        if let Self::Profile(work) = self
            && work.finds_limit
        {
            return Ok(vec![work.find_limit(name, binary, settings)?]);
        }
        let replicas = if let Self::Replicas(work) = self { Some(*work) } else { None };
        if replicas.is_some() && !binary.has_replicas() {
            return Ok(Vec::new());
        }
        let dir = new_dir(settings.dir)?;
        let is_before_swap = *self == Self::Swap;
        let start = || Servers::start(binary, is_before_swap, replicas, dir.path(), settings);
        let (mut servers, _busy_core) = match self {
            Self::Calls(calls) if calls.busy_loops > 0 => BusyCore::share(calls.busy_loops, start)?,
            _ => (start()?, BusyCore::default()),
        };
        let rows = match self {
            Self::Calls(calls) => vec![calls.run(name, binary, settings, &servers)?],
            Self::CtlPut { commands } => {
                vec![ctl::put(name, *commands, binary, settings, &servers)?]
            }
            Self::Json { operation, clients } => {
                let plan = settings.cluster_plan(&servers, *clients);
                let keys = KeySpace::new("", KEYS)?;
                let values = values();
                prefill(&keys, &values, &plan)?;
                let called = report(&JsonWorkload { operation: *operation, keys, values }, &plan)?;
                vec![Row::from_report(name, &binary.name, &called)]
            }
            Self::Flood { puts } => {
                vec![fairness::flood(name, &binary.name, settings.cluster_plan(&servers, *puts))?]
            }
            Self::Watch(work) => vec![work.run(name, binary, settings, &servers)?],
            Self::ManyKeys { keys, fill, count, restart } => {
                let keys = KeySpace::new("", *keys)?;
                let filled = fill_row(&keys, binary, settings, &servers, dir.path())?;
                let mut rows = if *fill { vec![filled] } else { Vec::new() };
                if *count {
                    rows.push(count_row(&keys, binary, settings, &servers)?);
                }
                if *restart {
                    for (name, signal) in
                        [("restart-kill", Signal::KILL), ("restart-clean", Signal::TERM)]
                    {
                        rows.push(restart_row(
                            name,
                            signal,
                            &keys,
                            binary,
                            settings,
                            &mut servers,
                        )?);
                    }
                }
                rows
            }
            Self::Failover(signal) => {
                vec![failover::run(name, *signal, settings.restart_rate, binary, &mut servers)?]
            }
            Self::Resets => vec![failover::reset_follower(name, settings, binary, &mut servers)?],
            Self::Swap => {
                vec![failover::restart_all(name, settings.restart_rate, binary, &mut servers)?]
            }
            Self::Replicas(work) => vec![work.run(name, &binary.name, settings, &servers)?],
            Self::Profile(work) => work.run(name, binary, settings, &servers)?,
            Self::CatchUp { entries } => {
                vec![catch_up::run(name, *entries, binary, settings, &mut servers)?]
            }
            Self::WatchFailover { watchers } => {
                vec![watch_failover::run(name, &binary.name, *watchers, &mut servers)?]
            }
            Self::Restore { keys } => {
                vec![restore::run(name, &binary.name, *keys, settings, &mut servers)?]
            }
        };
        servers.stop(settings.stop_signal)?;
        Ok(rows)
    }
}

fn fill_row(
    keys: &KeySpace,
    binary: &Binary,
    settings: &Settings<'_>,
    servers: &Servers,
    dir: &Path,
) -> Result<Row, LoadError> {
    let plan = settings.cluster_plan(servers, FILL_CLIENTS);
    let filled = Outcome::from(fill(keys, &values(), &plan)?).into();
    let mut row = Row::from_report("fill", &binary.name, &filled);
    row.metrics.insert(DISK, disk_bytes(dir)? as f64);
    Ok(row)
}

fn count_row(
    keys: &KeySpace,
    binary: &Binary,
    settings: &Settings<'_>,
    servers: &Servers,
) -> Result<Row, LoadError> {
    let workload = KvWorkload::new(Operation::Count, keys.clone(), values());
    let counted = report(&workload, &settings.cluster_plan(servers, SCAN_CLIENTS))?;
    Ok(Row::from_report("count", &binary.name, &counted))
}

/// Restarts all members and checks that they have all keys.
fn restart_row(
    name: &str,
    signal: Signal,
    keys: &KeySpace,
    binary: &Binary,
    settings: &Settings<'_>,
    servers: &mut Servers,
) -> Result<Row, LoadError> {
    servers.stop(signal)?;
    servers.start_all()?;
    let memory = servers.memory()?;
    let counted = count_once(keys, settings, servers)?;
    let metrics = Metrics::from([
        (READY, servers.ready_time().as_secs_f64()),
        (PEAK_RSS, memory.rss_peak_bytes as f64),
        (ANON, memory.anon_bytes as f64),
    ]);
    Ok(Row { metrics, ..Row::from_report(name, &binary.name, &counted) })
}

/// Measures empty calls with this number of clients.
pub(super) fn run_empty(clients: usize, settings: &Settings<'_>) -> Result<Row, LoadError> {
    let dir = new_dir(settings.dir)?;
    let mut command = Command::new(std::env::current_exe().map_err(LoadError::Runtime)?);
    command.args(["empty-server", "--listen"]);
    let server = block_on(Helper::start(EMPTY_CALL, command, dir.path()))?;
    let plan = settings.plan(vec![server.endpoint.clone()], vec![server.process.pid()], clients);
    let measured = report(&EmptyWorkload, &plan)?;
    let mut row = Row::from_report(&format!("empty-{clients}"), EMPTY_CALL, &measured);
    row.metrics.remove(&WRITTEN);
    Ok(Row { clients: Some(clients), ..row })
}

/// Bytes that a directory takes on disk.
fn disk_bytes(dir: &Path) -> Result<u64, LoadError> {
    use std::os::unix::fs::MetadataExt;
    let failed = |error| LoadError::file("cannot read", dir, error);
    let mut sum = 0;
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let entry = entry.map_err(failed)?;
        let metadata = match entry.metadata() {
            Ok(metadata) => metadata,
            // The running server has removed the file.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => continue,
            Err(error) => return Err(failed(error)),
        };
        sum += metadata.blocks() * 512;
        if metadata.is_dir() {
            sum += disk_bytes(&entry.path())?;
        }
    }
    Ok(sum)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_works(names: &str, members: usize) -> Result<Vec<Work>, LoadError> {
        let names: Vec<String> = names.split(',').map(str::to_owned).collect();
        Ok(parse(&names, members, false)?.into_iter().map(|(_, work)| work).collect())
    }

    #[test]
    fn names_are_parsed_and_those_with_many_keys_are_one_work() {
        let works = parse_works("put-64,restart,get-lin-1k@leader,fill-100k,count", 1).unwrap();
        let get = Operation::Get { serializable: false };
        let mut gets = Calls::new(get, 1000);
        gets.at = Some(Role::Leader);
        let expected = [
            Work::Calls(Calls::new(Operation::Put, 64)),
            Work::Calls(gets),
            Work::ManyKeys { keys: 100_000, fill: true, count: true, restart: true },
        ];
        assert_eq!(works, expected);
    }

    #[test]
    fn failover_and_catch_up_need_three_members() {
        let names = "failover-stop,catch-up-20k";
        let expected = [Work::Failover(Signal::TERM), Work::CatchUp { entries: 20_000 }];
        assert_eq!(parse_works(names, 3).unwrap(), expected);
        assert!(parse_works(names, 1).is_err());
    }

    #[test]
    fn json_needs_plain_servers() {
        assert!(parse(&["json-put-4".to_owned()], 1, false).is_ok());
        assert!(parse(&["json-put-4".to_owned()], 1, true).is_err());
    }

    #[test]
    fn unknown_names_are_refused() {
        for names in
            ["put", "put-0", "get-64", "watch-x", "fill", "fill-x", "", "put-1@x", "swap@leader"]
        {
            assert!(parse_works(names, 3).is_err(), "{names:?}");
        }
    }

    #[test]
    fn directory_size_includes_subdirectories() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("sub")).unwrap();
        std::fs::write(dir.path().join("sub/file"), vec![1; 100_000]).unwrap();
        let bytes = disk_bytes(dir.path()).unwrap();
        assert!((100_000..300_000).contains(&bytes), "{bytes}");
    }
}
