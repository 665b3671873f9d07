//! The workloads with watchers.

use super::binary::Binary;
use super::fairness::with_bystander;
use super::metrics::{PUT_CPU, PUTS, PUTS_ALONE, PUTS_RATIO, Row, WATCHER_RSS};
use super::servers::Servers;
use super::settings::{DRAIN, Settings, parse_count, values};
use crate::error::LoadError;
use crate::load::driver::{Meter, Plan};
use crate::load::work::watch::{Scenario, WatchOptions, Watchers};
use crate::report::SingleReport;

const CLIENTS: usize = 64;
/// Puts a second with watchers of one key.
const ONE_KEY_RATE: f64 = 50.0;
/// Events that the writers of `watch-flat-N` may be ahead of the watchers.
const FLAT_LAG_EVENTS: u64 = 256_000;
const OWN_KEYS_CLIENTS: usize = 16;
/// Puts a second for watchers with a connection each, and the writers of `watch-crowd-N`.
const CROWD_RATE: f64 = 100.0;
pub(super) const SPARSE_RATE: f64 = 2.0;
const CROWD_CLIENTS: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    /// Watchers of one key, 50 puts a second.
    OneKey,
    /// Watchers of one key, as many puts as they receive.
    Flat,
    /// Watchers of their own keys, put as fast as possible, with and without watchers.
    OwnKeys,
    /// Watchers of one key with a connection each, 100 puts a second, and a bystander.
    Crowd,
    /// The same watchers, 2 puts a second.
    Sparse,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct WatchWork {
    kind: Kind,
    /// Number of watchers.
    count: u64,
    streams: u64,
}

impl WatchWork {
    /// Parses a name such as `watch-flat-1k`.
    pub(super) fn parse(name: &str) -> Result<Self, LoadError> {
        let (prefix, kind) = [
            ("watch-flat-", Kind::Flat),
            ("watch-own-", Kind::OwnKeys),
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

    pub(super) fn run(
        self,
        name: &str,
        binary: &Binary,
        settings: &Settings<'_>,
        servers: &Servers,
    ) -> Result<Row, LoadError> {
        let plan = self.plan(settings.cluster_plan(servers, CLIENTS));
        match self.kind {
            Kind::Crowd => with_bystander(&plan, |plan| self.measure(name, binary, plan)),
            _ => self.measure(name, binary, &plan),
        }
    }

    fn measure(self, name: &str, binary: &Binary, plan: &Plan) -> Result<Row, LoadError> {
        let options = self.options();
        let run = |options: &WatchOptions| {
            let plan = Plan { meter: Meter::default(), ..plan.clone() };
            Watchers::of_puts(options, &plan)?.run(values(), &plan).map(SingleReport::from)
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
                Kind::OneKey | Kind::Flat => {}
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
            }
        }
        Ok(row)
    }

    fn plan(self, plan: Plan) -> Plan {
        match self.kind {
            Kind::OneKey => Plan { rate: Some(ONE_KEY_RATE), ..plan },
            Kind::Flat => Plan { clients: self.flat_clients() as usize, ..plan },
            Kind::OwnKeys => Plan { clients: OWN_KEYS_CLIENTS, ..plan },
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
            ..WatchOptions::default()
        };
        match self.kind {
            Kind::OneKey | Kind::Crowd | Kind::Sparse => usual,
            Kind::Flat => {
                // Everything that is put has to be delivered in the end.
                let lag_max = (FLAT_LAG_EVENTS / self.count).clamp(self.flat_clients(), 256);
                WatchOptions { lag_max: Some(lag_max), ..usual }
            }
            Kind::OwnKeys => {
                WatchOptions { scenario: Scenario::OwnKeys, keys: Some(self.count), ..usual }
            }
        }
    }

    /// Writers that keep the watchers busy: the fewer watchers, the more puts that takes.
    fn flat_clients(self) -> u64 {
        (16_000 / self.count).clamp(4, 64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_parsed() {
        let parse = |name| WatchWork::parse(name).map(|work| (work.kind, work.count, work.streams));
        assert_eq!(parse("watch-9").unwrap(), (Kind::OneKey, 9, 100));
        assert_eq!(parse("watch-crowd-5k").unwrap(), (Kind::Crowd, 5000, 5000));
        for name in ["watch-", "watch-0", "watch-x", "watch-flat", "watch-flat-0", "watch-some-3"] {
            assert!(parse(name).is_err(), "{name}");
        }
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
