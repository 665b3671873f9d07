//! One `[[workload]]` of a profile. docs/LOADTEST-REFERENCE.md describes the keys.

use std::collections::BTreeMap;
use std::num::{NonZeroU8, NonZeroU32};
use std::time::Duration;

use serde::Deserialize;

use super::values::{self, Amount, Share, Size, Sizes, Time};
use crate::load::keys::Distribution;
use crate::load::work::watch::Scenario;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Kind {
    Put,
    Get,
    Pages,
    Count,
    Txn,
    Delete,
    Leases,
    Locks,
    Watch,
}

/// The keys of all kinds are in one struct: with a tagged enum, errors would lose their line.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct WorkloadSpec {
    pub(crate) name: String,
    pub(crate) kind: Kind,
    #[serde(default, deserialize_with = "values::rate")]
    pub(crate) rate: Option<Amount>,
    pub(crate) clients: Option<Amount>,
    /// Replaces the default of `clients` in a search for the limit.
    #[serde(skip)]
    pub(crate) raised_clients: Option<u64>,
    pub(crate) connections: Option<Amount>,
    pub(crate) threads: Option<NonZeroU8>,
    pub(crate) keys: Option<Amount>,
    pub(crate) keys_of: Option<String>,
    pub(crate) key_size: Option<Size>,
    pub(crate) value_size: Option<Sizes>,
    #[serde(default)]
    pub(crate) distribution: Distribution,
    #[serde(default)]
    pub(crate) serializable: bool,
    #[serde(default)]
    pub(crate) keys_only: bool,
    pub(crate) page_size: Option<NonZeroU32>,
    pub(crate) ttl: Option<Time>,
    pub(crate) churn: Option<Share>,
    #[serde(default, deserialize_with = "values::duration")]
    pub(crate) hold: Duration,
    pub(crate) watchers: Option<Amount>,
    #[serde(default)]
    pub(crate) prev_kv: bool,
    pub(crate) scenario: Option<Scenario>,
    pub(crate) streams: Option<Amount>,
    pub(crate) txn_keys: Option<NonZeroU8>,
    pub(crate) cut_every: Option<Time>,
    pub(crate) stopped: Option<Amount>,
    pub(crate) stop_for: Option<Time>,
    pub(crate) history: Option<Amount>,
    #[serde(default)]
    pub(crate) thresholds: ThresholdSpec,
    /// Those of its events, where they differ.
    #[serde(default)]
    pub(crate) watch_thresholds: ThresholdSpec,
    /// The settings as the file has them, for the report. Without the thresholds.
    #[serde(skip)]
    pub(crate) written: BTreeMap<String, String>,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ThresholdSpec {
    pub(crate) min_rate: Option<Amount>,
    #[serde(default, deserialize_with = "values::latency")]
    pub(crate) p50: Option<Time>,
    #[serde(default, deserialize_with = "values::latency")]
    pub(crate) p90: Option<Time>,
    #[serde(default, deserialize_with = "values::latency")]
    pub(crate) p95: Option<Time>,
    #[serde(default, deserialize_with = "values::latency")]
    pub(crate) p99: Option<Time>,
    #[serde(default, deserialize_with = "values::latency")]
    pub(crate) p999: Option<Time>,
    #[serde(default, deserialize_with = "values::latency")]
    pub(crate) max: Option<Time>,
    pub(crate) errors: Option<Share>,
}

impl ThresholdSpec {
    /// `other` applies where this has no threshold.
    pub(crate) fn or(self, other: Self) -> Self {
        Self {
            min_rate: self.min_rate.or(other.min_rate),
            p50: self.p50.or(other.p50),
            p90: self.p90.or(other.p90),
            p95: self.p95.or(other.p95),
            p99: self.p99.or(other.p99),
            p999: self.p999.or(other.p999),
            max: self.max.or(other.max),
            errors: self.errors.or(other.errors),
        }
    }
}

impl WorkloadSpec {
    /// Whether a key has an effect on this workload.
    pub(super) fn uses(&self, key: &str) -> bool {
        use Kind::{Count, Delete, Get, Leases, Locks, Pages, Put, Txn, Watch};
        let kind = self.kind;
        match key {
            "keys" | "key_size" => self.keys_of.is_none(),
            "value_size" => self.keys_of.is_none() && kind != Locks,
            "threads" => !matches!(kind, Leases | Locks),
            "keys_of" | "serializable" => matches!(kind, Get | Pages | Count),
            "distribution" => matches!(kind, Put | Get | Txn | Delete | Locks),
            "keys_only" => matches!(kind, Get | Pages),
            "page_size" => kind == Pages,
            "ttl" => matches!(kind, Put | Leases),
            "churn" => kind == Leases,
            "hold" => kind == Locks,
            "watchers" => matches!(kind, Put | Txn | Delete | Leases | Watch),
            "prev_kv" | "watch_thresholds" => self.has_watchers(),
            "scenario" | "streams" => kind == Watch,
            "txn_keys" => matches!(self.scenario, Some(Scenario::Mixed | Scenario::Resume)),
            "cut_every" => self.scenario == Some(Scenario::Resume),
            "stopped" | "stop_for" => self.scenario == Some(Scenario::Slow),
            "history" => self.scenario == Some(Scenario::Past),
            _ => true,
        }
    }

    pub(crate) fn has_watchers(&self) -> bool {
        self.watchers.is_some() || self.kind == Kind::Watch
    }

    /// Whether it makes no calls, and only keeps its keys, leases, watchers and connections.
    pub(crate) fn is_held(&self) -> bool {
        self.rate.is_some_and(|rate| rate.factor == 0.0)
    }

    /// Whether all its keys exist throughout the run, so that other workloads can read them.
    pub(super) fn keeps_keys(&self) -> bool {
        let is_own = self.keys_of.is_none() && self.ttl.is_none();
        is_own && matches!(self.kind, Kind::Put | Kind::Get | Kind::Pages | Kind::Count | Kind::Txn)
    }

    pub(super) fn is_scaled(&self) -> bool {
        let Self { rate, clients, connections, keys, watchers, streams, stopped, history, .. } =
            *self;
        let amounts = [rate, clients, connections, keys, watchers, streams, stopped, history];
        amounts.iter().flatten().any(|amount| amount.is_scaled)
    }
}
