//! One workload of a profile at one scale, as the driver runs it.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Settings;
use super::resources::Demand;
use super::sandbox::Sandbox;
use crate::error::LoadError;
use crate::load::driver::{Measured, Meter, Plan, measure};
use crate::load::keys::{KeySpace, Values};
use crate::load::profile::{Amount, Kind, Profile, ThresholdSpec, Time, WorkloadSpec};
use crate::load::work::kv::{KEYS_PER_LEASE, KvOptions, KvWorkload, Operation, prefill};
use crate::load::work::lease::{LeaseWorkload, Leases};
use crate::load::work::lock::LockWorkload;
use crate::load::work::observers::{Observed, Observers};
use crate::load::work::watch::{self, Scenario, WatchOptions, Watched};
use crate::parse::RATE_MAX;
use crate::report::{Evidence, Thresholds, WorkloadReport};
use crate::runtime::block_on;

const DEFAULT_CLIENTS: u64 = 64;
const DEFAULT_CONNECTIONS: usize = 4;
const DEFAULT_KEYS: u64 = 1000;
const DEFAULT_VALUE_BYTES: usize = 256;
const DEFAULT_TTL: Duration = Duration::from_secs(60);
const DEFAULT_HISTORY: u64 = 10_000;
const OFFSET_SECONDS_MAX: f64 = 0.5;
/// The most clients, and the most watchers, of a workload.
const CLIENTS_MAX: u64 = 1_000_000;

#[derive(Debug, Clone)]
pub(super) struct Job {
    spec: WorkloadSpec,
    scale: u64,
    plan: Plan,
    keys: KeySpace,
    value_bytes: usize,
    /// Whether this job puts its keys before the start.
    prefills: bool,
    leases: Leases,
    thresholds: Thresholds,
    calls: Meter,
    events: Meter,
}

/// What a job knows at its end, besides its meters.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    unsent: u64,
    call_errors: BTreeMap<String, u64>,
    evidence: Evidence,
    observed: Observed,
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
        let value_bytes = owner.value_size.map_or(DEFAULT_VALUE_BYTES, |size| size.0);
        let keys_max = settings.data_bytes_max.unwrap_or(u64::MAX) / value_bytes.max(1) as u64;
        let key_count = count(owner.keys, scale, DEFAULT_KEYS).min(keys_max.max(1));
        let keys = KeySpace::new(&format!("{}{owner_index}/", sandbox.prefix), key_count)?;
        let is_read = profile.workloads.iter().any(|it| it.keys_of.as_ref() == Some(&spec.name));

        let (calls, threads) = (Meter::default(), spec.threads.map_or(1, |it| it.get().into()));
        let connections = (DEFAULT_CONNECTIONS * threads).next_multiple_of(common.endpoints.len());
        let clients = spec.raised_clients.unwrap_or(DEFAULT_CLIENTS);
        let rate = spec.rate.map(|rate| rate.at(scale));
        // Otherwise the calls of all workloads with round rates would be due at the same moments.
        let interval = rate.map_or(0.0, f64::recip).min(OFFSET_SECONDS_MAX);
        let offset =
            Duration::from_secs_f64(interval * index as f64 / profile.workloads.len() as f64);
        let plan = Plan {
            clients: count(spec.clients, scale, clients) as usize,
            connections: count(spec.connections, scale, connections as u64) as usize,
            threads,
            rate,
            offset,
            meter: calls.clone(),
            ..common.clone()
        };
        Ok(Self {
            prefills: owner_index == index && (spec.kind != Kind::Put || is_read),
            leases: reserve_leases(&spec, key_count, &plan, sandbox),
            thresholds: thresholds(&spec.thresholds, &profile.thresholds, scale, settings),
            events: Meter::default(),
            spec,
            scale,
            plan,
            keys,
            value_bytes,
            calls,
        })
    }

    /// The rows that this job has in the report: its calls, and the events of its watchers.
    pub(super) fn meters(&self) -> impl Iterator<Item = (String, Meter)> {
        let events = self.events_name().map(|name| (name, self.events.clone()));
        std::iter::once((self.spec.name.clone(), self.calls.clone())).chain(events)
    }

    pub(super) fn demand(&self) -> Demand {
        let Plan { connections, clients, endpoints, .. } = &self.plan;
        let (spec, usual) = (&self.spec, WatchOptions::default());
        let is_watch = spec.kind == Kind::Watch;
        let watchers = count(spec.watchers, self.scale, if is_watch { usual.watchers } else { 0 });
        let (of_watchers, streams) = match is_watch {
            true => (
                *connections,
                count(spec.streams, self.scale, usual.streams.max(*connections) as u64),
            ),
            false => (endpoints.len(), watchers),
        };
        let is_slow = spec.scenario == Some(Scenario::Slow);
        let stopped = count(spec.stopped, self.scale, if is_slow { usual.stopped } else { 0 });
        Demand {
            connections: (of_watchers + (*connections).min(clients * endpoints.len())) as u64,
            clients: *clients as u64,
            watch_streams: streams.min(watchers) + stopped,
            event_rate: self.plan.rate.filter(|_| stopped == 0),
            value_bytes: self.value_bytes as u64,
            watchers,
            keys: if self.spec.keys_of.is_none() { self.keys.count().max(watchers) } else { 0 },
            // The budget assumes half-empty pages, but tombstones fill their pages.
            tombstone_bytes: self.keys.put_bytes(0) / 2,
        }
    }

    fn events_name(&self) -> Option<String> {
        let is_watched = self.spec.kind == Kind::Watch || self.spec.watchers.is_some();
        is_watched.then(|| format!("{} (watch)", self.spec.name))
    }

    /// Prepares the keys, waits at the plan's gate, and makes the calls.
    pub(super) fn run(&self) -> Result<Outcome, LoadError> {
        match self.spec.kind {
            Kind::Put => self.run_kv(Operation::Put),
            Kind::Get => self.run_kv(Operation::Get { serializable: self.spec.serializable }),
            Kind::Pages => self.run_kv(Operation::Pages),
            Kind::Count => self.run_kv(Operation::Count),
            Kind::Txn => self.run_kv(Operation::Update),
            Kind::Delete => self.run_kv(Operation::Delete),
            Kind::Leases => self.run_leases(),
            Kind::Locks => self.run_locks(),
            Kind::Watch => self.run_watch(),
        }
    }

    fn run_kv(&self, operation: Operation) -> Result<Outcome, LoadError> {
        let Self { spec, keys, plan, .. } = self;
        if self.prefills {
            prefill(keys, self.value_bytes, plan)?;
        }
        let options = KvOptions {
            distribution: spec.distribution,
            serializable: spec.serializable,
            keys_only: spec.keys_only,
            page_keys: spec.page_size.map(u32::from),
            leases: spec.ttl.map(|_| self.leases),
            has_timestamps: spec.watchers.is_some(),
        };
        let mut workload =
            KvWorkload::new(operation, keys.clone(), self.value_bytes).with_options(options);
        if operation == Operation::Update {
            block_on(workload.read_revisions(&plan.endpoints[0]))?;
        }
        self.observed(workload.values(), || measure(&workload, plan))
    }

    fn run_leases(&self) -> Result<Outcome, LoadError> {
        let mut values = Values::new(self.value_bytes);
        values.has_timestamps = self.spec.watchers.is_some();
        let churn = self.spec.churn.map_or(0.0, |share| share.0);
        let workload =
            LeaseWorkload { keys: self.keys.clone(), values, leases: self.leases, churn };
        workload.prefill(&self.plan)?;
        self.observed(&workload.values, || workload.measure(&self.plan))
    }

    fn run_locks(&self) -> Result<Outcome, LoadError> {
        let WorkloadSpec { distribution, hold, .. } = self.spec;
        let workload =
            LockWorkload { names: self.keys.clone(), distribution, leases: self.leases, hold };
        Ok(Outcome::new(measure(&workload, &self.plan)?, Observed::default()))
    }

    fn observed(
        &self,
        values: &Values,
        work: impl FnOnce() -> Result<Measured<()>, LoadError>,
    ) -> Result<Outcome, LoadError> {
        let observers = Observers {
            count: count(self.spec.watchers, self.scale, 0) as usize,
            prefix: self.keys.prefix(),
            prev_kv: self.spec.prev_kv,
            values,
            plan: &self.plan,
            meter: &self.events,
        };
        observers.beside(work).map(|(measured, observed)| Outcome::new(measured, observed))
    }

    fn run_watch(&self) -> Result<Outcome, LoadError> {
        let (spec, usual, mut plan) = (&self.spec, WatchOptions::default(), self.plan.clone());
        let options = WatchOptions {
            scenario: spec.scenario.unwrap_or(usual.scenario),
            watchers: count(spec.watchers, self.scale, usual.watchers),
            streams: count(spec.streams, self.scale, usual.streams.max(plan.connections) as u64)
                as usize,
            keys: spec.keys.map(|_| self.keys.count()),
            txn_keys: spec.txn_keys.map_or(usual.txn_keys, |keys| keys.get().into()),
            cut_every: spec.cut_every.map_or(usual.cut_every, |time| time.0),
            stopped: count(spec.stopped, self.scale, usual.stopped),
            stop_for: spec.stop_for.map_or(plan.duration / 3, |time| time.0),
            history: count(spec.history, self.scale, DEFAULT_HISTORY),
            key_prefix: self.keys.prefix().to_owned(),
            is_confined: true,
            ..usual
        };
        if options.scenario == Scenario::Slow {
            // The scenario runs for the plan's duration before the stop, and again after it.
            plan.duration = (plan.duration - options.stop_for) / 2;
        }
        let Watched { puts, watch } = watch::run(&options, self.value_bytes, &plan, &self.events)?;
        Ok(Outcome::new(puts, Observed { violations: watch.violations(), errors: watch.errors }))
    }

    /// The rows of [`Job::meters`] after a window of `seconds`.
    pub(super) fn reports(&self, outcome: Outcome, seconds: f64) -> Vec<WorkloadReport> {
        let (shape, warmup) = (&self.plan.shape, self.plan.warmup.as_secs_f64());
        let mean_load = (shape.area(warmup + seconds) - shape.area(warmup)) / seconds.max(1e-9);
        let row = WorkloadReport::new(&self.spec.name, &self.calls, outcome.call_errors, seconds);
        let Evidence { clients, clients_needed, call_min_ms, call_p50_ms, .. } = outcome.evidence;
        let calls = WorkloadReport {
            target_rate: self.plan.rate.map(|rate| rate * mean_load),
            due_series: self.plan.rate.map_or_else(Vec::new, |rate| {
                let due_until = |second: u64| rate * shape.area(warmup + second as f64);
                (0..seconds as u64).map(|it| due_until(it + 1) - due_until(it)).collect()
            }),
            is_read: matches!(self.spec.kind, Kind::Get | Kind::Pages | Kind::Count),
            unsent: outcome.unsent,
            thresholds: self.thresholds,
            evidence: Evidence {
                clients,
                clients_needed,
                call_min_ms,
                call_p50_ms,
                ..row.evidence.clone()
            },
            ..row
        };
        let Observed { errors, violations } = outcome.observed;
        let events = self.events_name().map(|name| WorkloadReport {
            is_watch: true,
            violations,
            thresholds: Thresholds { min_rate: None, ..self.thresholds },
            ..WorkloadReport::new(&name, &self.events, errors, seconds)
        });
        std::iter::once(calls).chain(events).collect()
    }
}

impl Outcome {
    fn new(measured: Measured<()>, observed: Observed) -> Self {
        let Measured { plan, recorder, .. } = measured;
        let [call_min_ms, call_p50_ms] = [0.0, 0.5].map(|it| recorder.call_times.quantile_ms(it));
        let clients_needed = plan.rate.unwrap_or(0.0) * plan.shape.peak() * call_p50_ms / 1e3;
        let clients = plan.clients as u64;
        let evidence =
            Evidence { clients, clients_needed, call_min_ms, call_p50_ms, ..Evidence::default() };
        Self { unsent: recorder.unsent, call_errors: recorder.errors, evidence, observed }
    }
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

fn reserve_leases(spec: &WorkloadSpec, keys: u64, plan: &Plan, sandbox: &mut Sandbox) -> Leases {
    let ttl = spec.ttl.map_or(DEFAULT_TTL, |time| time.0);
    let (count, ttl) = match spec.kind {
        Kind::Put if spec.ttl.is_some() => (keys.div_ceil(KEYS_PER_LEASE), ttl),
        Kind::Leases => (keys, ttl),
        Kind::Locks => (plan.clients as u64, plan.warmup + plan.duration + ttl),
        _ => (0, ttl),
    };
    Leases { first_id: sandbox.reserve_leases(count), ttl_seconds: ttl.as_secs_f64().ceil() as i64 }
}

/// The command line overrides the workload, which overrides the profile.
fn thresholds(
    own: &ThresholdSpec,
    common: &ThresholdSpec,
    scale: u64,
    settings: &Settings,
) -> Thresholds {
    let ms = |time: Time| time.0.as_secs_f64() * 1e3;
    Thresholds {
        min_rate: own.min_rate.or(common.min_rate).map(|rate| rate.at(scale)),
        p50_ms: own.p50.or(common.p50).map(ms),
        p99_ms: settings.p99_max.map(Time).or(own.p99).or(common.p99).map(ms),
        p999_ms: own.p999.or(common.p999).map(ms),
        max_ms: own.max.or(common.max).map(ms),
        error_share: own.errors.or(common.errors).map_or(0.0, |share| share.0),
    }
}
