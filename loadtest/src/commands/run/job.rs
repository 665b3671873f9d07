//! One workload of a profile at one scale, as the driver runs it.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use super::Settings;
use super::resources::Demand;
use super::sandbox::Sandbox;
use crate::client::Violation;
use crate::error::LoadError;
use crate::load::driver::{Measured, Meter, Plan, measure};
use crate::load::keys::KeySpace;
use crate::load::profile::{Amount, Kind, Profile, ThresholdSpec, Time, WorkloadSpec};
use crate::load::work::kv::{CONFLICT, KEYS_PER_LEASE, KvOptions, KvWorkload, Operation, prefill};
use crate::load::work::leases::Leases;
use crate::load::work::lock::LockWorkload;
use crate::load::work::renewals::RenewalWorkload;
use crate::load::work::watch::{COMPACTED, LATE, Scenario, WatchOptions, WatchReport, Watchers};
use crate::load::work::{Outcome, ValueCheck, Values};
use crate::parse::RATE_MAX;
use crate::report::{Thresholds, WorkloadReport};

const DEFAULT_CLIENTS: u64 = 64;
const DEFAULT_CONNECTIONS: usize = 4;
const DEFAULT_KEYS: u64 = 1000;
const DEFAULT_VALUE_BYTES: RangeInclusive<usize> = 256..=256;
const DEFAULT_TTL: Duration = Duration::from_secs(60);
const DEFAULT_HISTORY: u64 = 10_000;
const OFFSET_SECONDS_MAX: f64 = 0.5;
/// The most clients, and the most watchers, of a workload.
const CLIENTS_MAX: u64 = 1_000_000;

#[derive(Debug, Clone)]
pub(super) struct Job {
    spec: WorkloadSpec,
    plan: Plan,
    keys: KeySpace,
    value_bytes: RangeInclusive<usize>,
    value_check: ValueCheck,
    /// Whether this job puts its keys before the start.
    prefills: bool,
    leases: Option<Leases>,
    watch: Option<WatchOptions>,
    watch_connections: usize,
    thresholds: Thresholds,
    watch_thresholds: Thresholds,
    /// Records the watchers' events. `plan.meter` records the calls.
    events: Meter,
}

impl Job {
    /// Workload number `index` of the profile. `common` has what the plans of all jobs share.
    pub(super) fn new(
        profile: &Profile,
        index: usize,
        scale: u64,
        settings: &Settings,
        common: &Plan,
        sandbox: &mut Sandbox,
    ) -> Result<Self, LoadError> {
        let spec = profile.workloads[index].clone();
        validate(&spec, scale, common)?;
        let owner_index = profile.key_owner(index);
        let owner = &profile.workloads[owner_index];
        let value_bytes = owner.value_size.clone().map_or(DEFAULT_VALUE_BYTES, |sizes| sizes.0);
        let value_check = ValueCheck::new(&value_bytes, owner.has_watchers());
        let mut watch = watch_options(&spec, scale, common, &value_check);
        let usual_keys = match &watch {
            Some(options) if spec.kind == Kind::Watch => options.key_count(),
            _ => DEFAULT_KEYS,
        };
        let mean_bytes = value_bytes.start().midpoint(*value_bytes.end()).max(1) as u64;
        let keys_max = settings.data_bytes_max.unwrap_or(u64::MAX) / mean_bytes;
        let key_count = count(owner.keys, scale, usual_keys).min(keys_max.max(1));
        let mut keys = KeySpace::new(&format!("{}{owner_index}/", sandbox.prefix), key_count)?;
        if let Some(size) = owner.key_size {
            let key_bytes = size.0.max(keys.key_bytes_min());
            keys = keys.with_key_bytes(Some(key_bytes))?;
        }
        let is_read = profile.workloads.iter().any(|it| it.keys_of.as_ref() == Some(&spec.name));

        let threads = spec.threads.map_or(1, |it| it.get().into());
        let connections = (DEFAULT_CONNECTIONS * threads).next_multiple_of(common.endpoints.len());
        let clients = spec.raised_clients.unwrap_or(DEFAULT_CLIENTS);
        let rate = spec.rate.map(|rate| rate.at(scale));
        // Otherwise the calls of all workloads with round rates would be due at the same moments.
        let interval = rate.map_or(0.0, f64::recip);
        let place = index as f64 / profile.workloads.len() as f64;
        let mut offset = Duration::from_secs_f64(interval.min(OFFSET_SECONDS_MAX) * place);
        // The only call of a rare workload must not fall into the warm-up.
        let [begin, end] = [common.warmup, common.warmup + common.duration]
            .map(|time| common.shape.area(time.as_secs_f64()));
        if interval > end - begin {
            offset += common.warmup;
        }
        let own_connections = count(spec.connections, scale, connections as u64) as usize;
        // The connections of a `watch` workload are those of its watchers.
        let (call_connections, watch_connections) = match spec.kind {
            Kind::Watch => (own_connections.min(connections), own_connections),
            _ => (own_connections, common.endpoints.len()),
        };
        let meter = || Meter::with_phases(profile.phases().map(|(_, time)| time.start).collect());
        let plan = Plan {
            clients: count(spec.clients, scale, clients) as usize,
            connections: call_connections,
            threads,
            rate,
            offset,
            meter: meter(),
            ..common.clone()
        };
        if let Some(options) = &mut watch
            && spec.kind == Kind::Watch
        {
            options.streams =
                count(spec.streams, scale, options.streams.max(watch_connections) as u64) as usize;
        }
        let of_calls = spec.thresholds.or(profile.thresholds);
        let of_events = spec.watch_thresholds.or(ThresholdSpec { min_rate: None, ..of_calls });
        let [thresholds, watch_thresholds] = [of_calls, of_events].map(|it| {
            if spec.is_held() { Thresholds::default() } else { thresholds(it, scale, settings) }
        });
        let needs_keys = match spec.kind {
            Kind::Put => is_read || spec.is_held(),
            Kind::Watch => spec.is_held(),
            Kind::Locks => false,
            _ => true,
        };
        Ok(Self {
            prefills: owner_index == index && needs_keys,
            leases: reserve_leases(&spec, key_count, &plan, sandbox),
            thresholds,
            watch_thresholds,
            events: meter(),
            spec,
            plan,
            keys,
            value_bytes,
            value_check,
            watch,
            watch_connections,
        })
    }

    /// The rows that this job has in the report: its calls, and the events of its watchers.
    pub(super) fn meters(&self) -> impl Iterator<Item = (String, Meter)> {
        let events = self.watch.as_ref().map(|_| (self.events_name(), self.events.clone()));
        std::iter::once((self.spec.name.clone(), self.plan.meter.clone())).chain(events)
    }

    fn events_name(&self) -> String {
        format!("{} (watch)", self.spec.name)
    }

    /// A sentence for the report, if the keys are longer than the profile asks for.
    pub(super) fn key_size_note(&self) -> Option<String> {
        let key_bytes = self.keys.key_bytes();
        (self.spec.key_size?.0 < key_bytes).then(|| {
            format!(
                "{}: the prefix makes the keys {key_bytes} bytes long, above `key_size`.",
                self.spec.name
            )
        })
    }

    /// A sentence for the report, if the job reads or watches values that are too short for a checksum.
    pub(super) fn short_values_note(&self) -> Option<String> {
        let WorkloadSpec { name, kind, keys_only, .. } = &self.spec;
        let reads = matches!(kind, Kind::Get | Kind::Pages | Kind::Txn) && !keys_only;
        let gets_values = (reads || self.watch.is_some()) && !self.spec.is_held();
        if !gets_values {
            return None;
        }
        let bytes = self.value_check.unchecked_below_bytes()?;
        Some(format!("{name}: values below {bytes} bytes are too short to be checked."))
    }

    fn prefill_puts(&self) -> u64 {
        match (self.spec.kind, &self.watch) {
            (Kind::Watch, Some(watch)) if watch.scenario == Scenario::Past => watch.history,
            _ if self.prefills => self.keys.count(),
            _ => 0,
        }
    }

    pub(super) fn demand(&self) -> Demand {
        let Plan { connections, clients, endpoints, .. } = &self.plan;
        let watchers = self.watch.as_ref().map_or(0, |it| it.watchers);
        let streams = self.watch.as_ref().map_or(0, |it| it.streams as u64);
        let slow = self.watch.as_ref().filter(|it| it.scenario == Scenario::Slow);
        Demand {
            connections: (self.watch_connections + (*connections).min(clients * endpoints.len()))
                as u64,
            clients: *clients as u64,
            watch_streams: streams.min(watchers) + slow.map_or(0, |it| it.stopped),
            event_rate: if slow.is_none() { self.plan.rate } else { None },
            value_bytes: *self.value_bytes.end() as u64,
            watchers,
            prefill_puts: self.prefill_puts(),
            put_bytes: self
                .keys
                .put_bytes(self.value_bytes.start().midpoint(*self.value_bytes.end())),
            keys: if self.spec.keys_of.is_none() { self.keys.count() } else { 0 },
            // The budget assumes half-empty pages, but tombstones fill their pages.
            tombstone_bytes: self.keys.put_bytes(0) / 2,
        }
    }

    /// Prepares the keys, waits at the plan's gate, and makes the calls.
    pub(super) fn run(&self) -> Result<Outcome, LoadError> {
        match &self.leases {
            Some(leases) => leases.kept_alive(&self.plan, || self.run_workload()),
            None => self.run_workload(),
        }
    }

    fn run_workload(&self) -> Result<Outcome, LoadError> {
        let Self { spec, plan, .. } = self;
        let keys = self.keys.clone();
        let values =
            Values::with_sizes(self.value_bytes.clone()).with_check(self.value_check.clone());
        let watchers = self.watch.as_ref().map(|options| self.watchers(options));
        let leases = || self.leases.clone().expect("this kind has leases");
        let operation = match spec.kind {
            Kind::Put => Operation::Put,
            Kind::Get => Operation::Get { serializable: spec.serializable },
            Kind::Pages => Operation::Pages,
            Kind::Count => Operation::Count,
            Kind::Txn => Operation::Update,
            Kind::Delete => Operation::Delete,
            Kind::Leases => {
                let churn = spec.churn.map_or(0.0, |share| share.0);
                return RenewalWorkload { keys, values, leases: leases(), churn }
                    .run(plan, watchers.as_ref());
            }
            Kind::Locks => {
                let WorkloadSpec { distribution, hold, .. } = *spec;
                let locks = LockWorkload { names: keys, distribution, leases: leases(), hold };
                return measure(&locks, plan).map(Outcome::from);
            }
            Kind::Watch => {
                if self.prefills {
                    prefill(&keys, &values, plan)?;
                }
                return watchers.expect("this kind has watchers").run(values, plan);
            }
        };
        let options = KvOptions {
            prefills: self.prefills,
            distribution: spec.distribution,
            serializable: spec.serializable,
            keys_only: spec.keys_only,
            page_keys: spec.page_size.map(u32::from),
            leases: self.leases.clone(),
        };
        KvWorkload::new(operation, keys, values).with_options(options).run(plan, watchers.as_ref())
    }

    fn watchers(&self, options: &WatchOptions) -> Watchers {
        let connections = self.watch_connections;
        let mut plan = Plan { connections, meter: self.events.clone(), ..self.plan.clone() };
        if options.scenario == Scenario::Slow {
            plan.duration = (plan.duration - options.stop_for) / 2;
        }
        Watchers::new(options, self.keys.clone(), plan).with_leases(self.leases.clone())
    }

    /// The rows of [`Job::meters`] after a window of `seconds`. `has_outage` tells whether a member
    /// does not answer.
    pub(super) fn reports(
        &self,
        outcome: Option<Outcome>,
        seconds: f64,
        has_outage: bool,
    ) -> Vec<WorkloadReport> {
        let (calls, watch) = outcome.map(|it| (it.calls, it.watch)).unzip();
        let mut rows = vec![self.calls_report(calls, seconds)];
        if self.watch.is_some() {
            rows.push(self.events_report(watch.flatten(), seconds, has_outage));
        }
        for row in &mut rows {
            row.is_held = self.spec.is_held();
        }
        rows
    }

    fn calls_report(&self, calls: Option<Measured<()>>, seconds: f64) -> WorkloadReport {
        let Plan { shape, warmup, rate, meter, .. } = &self.plan;
        let errors = calls.as_ref().map(|it| it.recorder.errors.clone()).unwrap_or_default();
        let mut row = WorkloadReport::new(&self.spec.name, meter, errors, seconds);
        row.is_read = matches!(self.spec.kind, Kind::Get | Kind::Pages | Kind::Count);
        row.thresholds = self.thresholds;
        row.settings = self.settings();
        if let Some(rate) = rate {
            let due_until = |second: f64| rate * shape.area(warmup.as_secs_f64() + second);
            let due_in = |second: u64| due_until(second as f64 + 1.0) - due_until(second as f64);
            row.target_rate = Some((due_until(seconds) - due_until(0.0)) / seconds.max(1e-9));
            row.due_series = (0..seconds as u64).map(due_in).collect();
        }
        if let Some(Measured { plan, recorder, .. }) = calls {
            let evidence = &mut row.evidence;
            evidence.clients = plan.clients as u64;
            evidence.call_min_ms = recorder.call_times.quantile_ms(0.0);
            evidence.call_p50_ms = recorder.call_times.quantile_ms(0.5);
            evidence.clients_needed =
                rate.unwrap_or(0.0) * shape.peak() * evidence.call_p50_ms / 1e3;
            row.conflicts = recorder.kinds.iter().find(|it| it.name == CONFLICT).map(|it| it.calls);
            row.unsent = recorder.unsent;
            row.violations = recorder.violations;
        }
        row
    }

    fn events_report(
        &self,
        watch: Option<WatchReport>,
        seconds: f64,
        has_outage: bool,
    ) -> WorkloadReport {
        let mut errors = watch.as_ref().map(|it| it.errors.clone()).unwrap_or_default();
        errors.remove(LATE);
        errors.remove(COMPACTED);
        let mut row = WorkloadReport::new(&self.events_name(), &self.events, errors, seconds);
        row.is_watch = true;
        row.thresholds = self.watch_thresholds;
        let Some(watch) = watch else { return row };
        row.compacted = watch.compacted;
        row.compacted_events = watch.compacted_events;
        row.undelivered = watch.compacted_events;
        row.violations = watch.violations();
        // Watchers that still receive events are only slow.
        if watch.overdue() > 0 && watch.is_silent && !has_outage {
            *row.violations.entry(Violation::EventMissing.to_string()).or_default() +=
                watch.overdue();
        } else {
            row.undelivered += watch.overdue();
        }
        row
    }

    /// The settings of the file, with the numbers and sizes that apply at this scale.
    fn settings(&self) -> BTreeMap<String, String> {
        let mut settings = self.spec.written.clone();
        settings.remove("name");
        let mut set = |key: &str, value: u64| settings.insert(key.to_owned(), value.to_string());
        set("clients", self.plan.clients as u64);
        let is_watch = self.spec.kind == Kind::Watch;
        set(
            "connections",
            if is_watch { self.watch_connections } else { self.plan.connections } as u64,
        );
        set("keys", self.keys.count());
        set("key_size", self.keys.key_bytes() as u64);
        if let Some(options) = &self.watch {
            set("watchers", options.watchers);
            set("streams", options.watchers.min(options.streams as u64));
        }
        settings
    }
}

/// `None` if the workload has no watchers.
fn watch_options(
    spec: &WorkloadSpec,
    scale: u64,
    plan: &Plan,
    value_check: &ValueCheck,
) -> Option<WatchOptions> {
    let usual = WatchOptions {
        prev_kv: spec.prev_kv,
        value_check: Some(value_check.clone()),
        ..WatchOptions::default()
    };
    let watchers = count(spec.watchers, scale, usual.watchers);
    if spec.kind != Kind::Watch {
        let options =
            WatchOptions { scenario: Scenario::All, watchers, streams: watchers as usize, ..usual };
        return spec.watchers.is_some().then_some(options);
    }
    Some(WatchOptions {
        scenario: spec.scenario.unwrap_or(usual.scenario),
        watchers,
        txn_keys: spec.txn_keys.map_or(usual.txn_keys, |keys| keys.get().into()),
        cut_every: spec.cut_every.map_or(usual.cut_every, |time| time.0),
        stopped: count(spec.stopped, scale, usual.stopped),
        stop_for: spec.stop_for.map_or(plan.duration / 3, |time| time.0),
        history: count(spec.history, scale, DEFAULT_HISTORY),
        ..usual
    })
}

fn count(amount: Option<Amount>, scale: u64, default: u64) -> u64 {
    amount.map_or(default, |amount| amount.count_at(scale))
}

/// Checks what depends on the scale and the duration, which the command line can change.
fn validate(spec: &WorkloadSpec, scale: u64, plan: &Plan) -> Result<(), LoadError> {
    let clients = [spec.clients, spec.watchers, spec.stopped].map(|it| count(it, scale, 0));
    let problem = if clients.iter().any(|clients| *clients > CLIENTS_MAX) {
        format!("more than {CLIENTS_MAX} clients or watchers")
    } else if spec.rate.is_some_and(|rate| rate.at(scale) > RATE_MAX) {
        format!("a rate above {RATE_MAX}")
    } else if spec.stop_for.is_some_and(|time| time.0 >= plan.duration) {
        "`stop_for` is not shorter than the run".into()
    } else {
        return Ok(());
    };
    Err(LoadError::Usage(format!("workload {:?}: {problem}", spec.name)))
}

fn reserve_leases(
    spec: &WorkloadSpec,
    keys: u64,
    plan: &Plan,
    sandbox: &mut Sandbox,
) -> Option<Leases> {
    let mut ttl = spec.ttl.map_or(DEFAULT_TTL, |time| time.0);
    // These leases are not renewed during the run, and may have used part of their TTL before it.
    if spec.kind == Kind::Locks || spec.is_held() {
        ttl += 2 * (plan.warmup + plan.duration);
    }
    let (count, ttl, keys_per_lease) = match spec.kind {
        Kind::Put if spec.ttl.is_some() => (keys.div_ceil(KEYS_PER_LEASE), ttl, KEYS_PER_LEASE),
        Kind::Leases => (keys, ttl, 1),
        Kind::Locks => (plan.clients as u64, ttl, 1),
        _ => return None,
    };
    Some(Leases::new(sandbox.reserve_leases(count), count, ttl, keys_per_lease))
}

/// The command line overrides the profile.
fn thresholds(spec: ThresholdSpec, scale: u64, settings: &Settings) -> Thresholds {
    let ms = |time: Time| time.0.as_secs_f64() * 1e3;
    Thresholds {
        min_rate: spec.min_rate.map(|rate| rate.at(scale)),
        p50_ms: spec.p50.map(ms),
        p90_ms: spec.p90.map(ms),
        p95_ms: spec.p95.map(ms),
        p99_ms: settings.p99_max.map(Time).or(spec.p99).map(ms),
        p999_ms: spec.p999.map(ms),
        max_ms: spec.max.map(ms),
        error_share: spec.errors.map_or(0.0, |share| share.0),
    }
}
