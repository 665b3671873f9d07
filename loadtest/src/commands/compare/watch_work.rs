//! The workloads with watchers.

use std::path::Path;
use std::time::Duration;

use super::binary::Binary;
use super::fairness::with_bystander;
use super::metrics::{
    ANON, CAUGHT_UP, GENERATOR_CPU, Metrics, P50, P99, P99_AFTER, P99_BEFORE, P99_GROWTH, PENDING,
    PUT_CPU, PUTS, PUTS_ALONE, PUTS_RATIO, RATE, RECOVERY, RSS, RSS_AFTER, RSS_BEFORE, RSS_STOPPED,
    Row, SERVER_CPU, WATCHER_ANON, WATCHER_RSS,
};
use super::servers::Servers;
use super::settings::{DRAIN, Settings, VALUE_BYTES, parse_count};
use crate::error::LoadError;
use crate::load::driver::{Meter, Plan};
use crate::load::work::Values;
use crate::load::work::watch::{Scenario, WatchOptions, WatchReport, Watchers};
use crate::report::SingleReport;

const CLIENTS: usize = 64;
/// How long a watcher may take to receive the history.
const PAST_PATIENCE: Duration = Duration::from_secs(60);
/// Puts a second with watchers of one key.
const ONE_KEY_RATE: f64 = 50.0;
/// Events a second of `watch-paced-N`.
const PACED_EVENTS: f64 = 50_000.0;
/// Events that the writers of `watch-flat-N` may be ahead of the watchers.
const FLAT_LAG_EVENTS: u64 = 256_000;
const OWN_KEYS_CLIENTS: usize = 16;
/// Puts a second for watchers with a connection each, and the writers of `watch-crowd-N`.
const CROWD_RATE: f64 = 100.0;
pub(super) const SPARSE_RATE: f64 = 2.0;
const CROWD_CLIENTS: usize = 8;
/// Puts a second while watchers stop, and the size of their values.
const SLOW_RATE: f64 = 2000.0;
const SLOW_VALUE_BYTES: usize = 1024;
/// Watchers that do not stop then.
const SLOW_READERS: u64 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Watchers of one key, 50 puts a second.
    OneKey,
    /// Watchers of one key, as many puts as they receive.
    Flat,
    /// The same through a gRPC proxy, whose resources are measured.
    Proxy,
    /// Watchers of one key, 50,000 events a second.
    Paced,
    /// Watchers of their own keys, put as fast as possible, with and without watchers.
    OwnKeys,
    /// Creation and memory of watchers of their own keys.
    Idle,
    /// Watchers that stop reading for a while.
    Slow,
    /// One watcher from a number of puts ago.
    Past,
    /// Watchers of one key with a connection each, 100 puts a second, and a bystander.
    Crowd,
    /// The same watchers, 2 puts a second.
    Sparse,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WatchWork {
    kind: Kind,
    /// Number of watchers; for [`Kind::Past`], of earlier puts.
    count: u64,
    streams: u64,
}

impl WatchWork {
    /// Parses a name such as `watch-flat-1k`.
    pub(super) fn parse(name: &str) -> Result<Self, LoadError> {
        if let Some((streams, watchers)) =
            name.strip_prefix("watch-memory-").and_then(|size| size.split_once('x'))
        {
            let streams = parse_count(streams, "")?;
            let count = streams.saturating_mul(parse_count(watchers, "")?);
            return Ok(Self { kind: Kind::Idle, count, streams });
        }
        let (prefix, kind) = [
            ("watch-flat-", Kind::Flat),
            ("watch-proxy-", Kind::Proxy),
            ("watch-paced-", Kind::Paced),
            ("watch-own-", Kind::OwnKeys),
            ("watch-create-", Kind::Idle),
            ("watch-slow-", Kind::Slow),
            ("watch-past-", Kind::Past),
            ("watch-crowd-", Kind::Crowd),
            ("watch-sparse-", Kind::Sparse),
        ]
        .into_iter()
        .find(|(prefix, _)| name.starts_with(prefix))
        .unwrap_or(("watch-", Kind::OneKey));
        let count = parse_count(name, prefix)?;
        let streams = if matches!(kind, Kind::Crowd | Kind::Sparse) { count } else { 100 };
        Ok(Self { kind, count, streams })
    }

    /// The number of connections, if the work is compared with bare writes.
    pub(super) fn sparse_connections(self) -> Option<u64> {
        (self.kind == Kind::Sparse).then_some(self.count)
    }

    /// The number of connections, if each watcher has its own.
    pub(super) fn own_connections(self) -> Option<u64> {
        matches!(self.kind, Kind::Crowd | Kind::Sparse).then_some(self.count)
    }

    pub(super) fn is_proxied(self) -> bool {
        self.kind == Kind::Proxy
    }

    pub(super) fn run(
        self,
        name: &str,
        binary: &Binary,
        settings: &Settings<'_>,
        servers: &Servers,
        dir: &Path,
    ) -> Result<Row, LoadError> {
        let proxy = if self.is_proxied() { Some(servers.start_proxy(dir)?) } else { None };
        let plan = self.plan(match &proxy {
            Some(proxy) => {
                settings.plan(vec![proxy.endpoint.clone()], vec![proxy.process.pid()], CLIENTS)
            }
            None => settings.cluster_plan(servers, CLIENTS),
        });
        match self.kind {
            Kind::Crowd => with_bystander(&plan, |plan| self.measure(name, binary, plan)),
            _ => self.measure(name, binary, &plan),
        }
    }

    fn measure(self, name: &str, binary: &Binary, plan: &Plan) -> Result<Row, LoadError> {
        let value_bytes = if self.kind == Kind::Slow { SLOW_VALUE_BYTES } else { VALUE_BYTES };
        let options = self.options();
        let run = |options: &WatchOptions| {
            let plan = Plan { meter: Meter::default(), ..plan.clone() };
            Watchers::of_puts(options, &plan)?
                .run(Values::new(value_bytes), &plan)
                .map(SingleReport::from)
        };
        let mut alone = None;
        if self.kind == Kind::OwnKeys {
            let no_watchers = WatchOptions { watchers: 0, ..options.clone() };
            alone = Some(run(&no_watchers)?);
        }
        let report = run(&options)?;
        let mut row = Row::from_report(name, &binary.name, &report);
        row.failures += alone.as_ref().map_or(0, SingleReport::failures);
        if let Some(watch) = &report.watch {
            match self.kind {
                Kind::OneKey | Kind::Flat | Kind::Proxy | Kind::Paced => {}
                Kind::OwnKeys => {
                    let alone = alone.map_or(0.0, |alone| alone.calls_per_second);
                    row.metrics.insert(PUTS, report.calls_per_second);
                    row.metrics.insert(PUTS_ALONE, alone);
                    row.metrics.insert(PUTS_RATIO, report.calls_per_second / alone.max(1e-9));
                    let cpu = report.server.as_ref().map(|server| server.cpu_us_per_call);
                    row.metrics.extend(cpu.map(|cpu| (PUT_CPU, cpu)));
                }
                Kind::Crowd | Kind::Sparse => {
                    row.metrics.insert(PUTS, report.calls_per_second);
                    // With few watchers the growth can be negative, as the server also frees memory.
                    let memory = watch.memory.as_ref().filter(|it| it.rss_bytes_per_watcher > 0.0);
                    row.metrics.extend(memory.map(|it| (WATCHER_RSS, it.rss_bytes_per_watcher)));
                }
                Kind::Idle => row.metrics = idle_metrics(watch),
                Kind::Slow => row.metrics.extend(slow_metrics(watch)),
                Kind::Past => {
                    row.metrics.extend(past_metrics(watch));
                    // The events that a slow server has yet to send are a figure of this work.
                    row.broken_guarantees -= watch.history.as_ref().map_or(0, |it| it.pending);
                }
            }
        }
        Ok(row)
    }

    fn plan(self, plan: Plan) -> Plan {
        match self.kind {
            Kind::OneKey | Kind::Past => Plan { rate: Some(ONE_KEY_RATE), ..plan },
            Kind::Flat | Kind::Proxy => Plan { clients: self.flat_clients() as usize, ..plan },
            Kind::Paced => Plan { rate: Some(PACED_EVENTS / self.count as f64), ..plan },
            Kind::OwnKeys => Plan { clients: OWN_KEYS_CLIENTS, ..plan },
            // One put shows that the watchers work.
            Kind::Idle => Plan { clients: 1, total: Some(1), warmup: Duration::ZERO, ..plan },
            Kind::Slow => Plan { rate: Some(SLOW_RATE), ..plan },
            Kind::Crowd | Kind::Sparse => Plan {
                rate: Some(if self.kind == Kind::Crowd { CROWD_RATE } else { SPARSE_RATE }),
                clients: CROWD_CLIENTS,
                connections: self.streams as usize,
                ..plan
            },
        }
    }

    fn options(self) -> WatchOptions {
        let usual = WatchOptions {
            watchers: self.count,
            streams: self.streams as usize,
            key_prefix: String::new(),
            grace: DRAIN,
            patience: PAST_PATIENCE,
            ..WatchOptions::default()
        };
        match self.kind {
            Kind::OneKey | Kind::Paced | Kind::Crowd | Kind::Sparse => usual,
            Kind::Flat | Kind::Proxy => {
                // Everything that is put has to be delivered in the end.
                let lag_max = (FLAT_LAG_EVENTS / self.count).clamp(self.flat_clients(), 256);
                WatchOptions { lag_max: Some(lag_max), ..usual }
            }
            Kind::OwnKeys | Kind::Idle => {
                WatchOptions { scenario: Scenario::OwnKeys, keys: Some(self.count), ..usual }
            }
            Kind::Slow => {
                let scenario = Scenario::Slow;
                let stopped = self.count;
                WatchOptions { scenario, watchers: SLOW_READERS, stopped, ..usual }
            }
            Kind::Past => {
                let scenario = Scenario::Past;
                let history = self.count;
                WatchOptions { scenario, watchers: 1, history, ..usual }
            }
        }
    }

    /// Writers that keep the watchers busy: the fewer watchers, the more puts that takes.
    fn flat_clients(self) -> u64 {
        (16_000 / self.count).clamp(4, 64)
    }
}

fn idle_metrics(watch: &WatchReport) -> Metrics {
    let mut metrics = Metrics::from([
        (RATE, watch.created.per_second),
        (GENERATOR_CPU, watch.created.generator_cpu_us_per_watcher),
    ]);
    metrics.extend(watch.created.server_cpu_us_per_watcher.map(|cpu| (SERVER_CPU, cpu)));
    if let Some(memory) = &watch.memory {
        metrics.extend([
            (ANON, memory.anon_bytes as f64),
            (RSS, memory.rss_bytes as f64),
            (WATCHER_RSS, memory.rss_bytes_per_watcher),
            (WATCHER_ANON, memory.anon_bytes_per_watcher),
        ]);
    }
    metrics
}

fn slow_metrics(watch: &WatchReport) -> Metrics {
    let Some(slow) = &watch.slow else { return Metrics::new() };
    let mut metrics = Metrics::from([
        (P50, slow.during.p50_ms),
        (P99, slow.during.p99_ms),
        (P99_BEFORE, slow.before.p99_ms),
        (P99_GROWTH, slow.during.p99_ms / slow.before.p99_ms.max(1e-3)),
        (P99_AFTER, slow.after.p99_ms),
        (RECOVERY, slow.recovery.max_ms / 1e3),
    ]);
    if let Some(rss) = &slow.rss {
        metrics.extend([
            (RSS_BEFORE, rss.before_bytes as f64),
            (RSS_STOPPED, rss.peak_bytes as f64),
            (RSS_AFTER, rss.after_bytes as f64),
        ]);
    }
    metrics
}

fn past_metrics(watch: &WatchReport) -> Metrics {
    let Some(history) = &watch.history else { return Metrics::new() };
    let mut metrics = Metrics::from([
        (RATE, history.events_per_second),
        (CAUGHT_UP, history.seconds),
        (PENDING, history.pending as f64),
    ]);
    metrics.extend(history.server_cpu_us_per_event.map(|cpu| (SERVER_CPU, cpu)));
    metrics
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_parsed() {
        let parse = |name| WatchWork::parse(name).map(|work| (work.kind, work.count, work.streams));
        assert_eq!(parse("watch-9").unwrap(), (Kind::OneKey, 9, 100));
        assert_eq!(parse("watch-past-1m").unwrap(), (Kind::Past, 1_000_000, 100));
        assert_eq!(parse("watch-crowd-5k").unwrap(), (Kind::Crowd, 5000, 5000));
        assert_eq!(parse("watch-memory-100x1k").unwrap(), (Kind::Idle, 100_000, 100));
        for name in ["watch-", "watch-0", "watch-x", "watch-flat", "watch-flat-0", "watch-some-3"] {
            assert!(parse(name).is_err(), "{name}");
        }
        assert!(parse("watch-memory-100").is_err() && parse("watch-memory-0x5").is_err());
    }

    #[test]
    fn flat_writers_stay_near_the_watchers() {
        let flat = |name| {
            let work = WatchWork::parse(name).unwrap();
            (work.flat_clients(), work.options().lag_max)
        };
        assert_eq!(flat("watch-flat-10"), (64, Some(256)));
        assert_eq!(flat("watch-flat-1000"), (16, Some(256)));
        assert_eq!(flat("watch-flat-10k"), (4, Some(25)));
        assert_eq!(flat("watch-flat-100k"), (4, Some(4)));
    }
}
