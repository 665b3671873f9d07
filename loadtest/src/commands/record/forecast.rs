//! What a recorded profile will do. It is computed from the profile's text, so that it also shows
//! the mistakes of the code that has written that text.

use std::collections::BTreeMap;

use crate::error::LoadError;
use crate::load::profile::{Amount, Kind, Profile, WorkloadSpec};

/// The size of a key without `key_size`, under the default prefix.
pub(super) const USUAL_KEY_BYTES: f64 = 41.0;
/// A key of the Lock service also has the id of its lease.
pub(super) const LOCK_KEY_BYTES: f64 = 58.0;
/// The encoded size of a response without keys.
pub(super) const RESPONSE_BYTES: f64 = 30.0;
/// The encoded size of a key's revisions and version.
pub(super) const PAIR_FIELDS_BYTES: f64 = 16.0;
/// Keys that are not put in advance count as stored if a run writes them within this time.
pub(super) const FILL_SECONDS: f64 = 60.0;

/// All figures but `stored_bytes` are rates a second.
#[derive(Debug, Default)]
pub(super) struct Forecast {
    /// The calls a second of each gRPC method.
    pub(super) calls: BTreeMap<&'static str, f64>,
    pub(super) put_keys: f64,
    pub(super) deletions: f64,
    pub(super) events: f64,
    pub(super) stored_bytes: f64,
    pub(super) written_bytes: f64,
    pub(super) sent_bytes: f64,
}

impl Forecast {
    pub(super) fn of(text: &str) -> Result<Self, LoadError> {
        let profile = Profile::parse("the recorded profile", text)?;
        let mut forecast = Self::default();
        for (index, spec) in profile.workloads.iter().enumerate() {
            forecast.add(spec, &profile.workloads[profile.key_owner(index)], profile.scale());
        }
        Ok(forecast)
    }

    /// `owner` is the workload that defines the keys of `spec`.
    fn add(&mut self, spec: &WorkloadSpec, owner: &WorkloadSpec, scale: u64) {
        let amount = |amount: Option<Amount>| amount.map_or(0.0, |amount| amount.at(scale));
        let rate = amount(spec.rate);
        let keys = amount(owner.keys);
        let pair_bytes = pair_bytes(owner);
        let mut puts = 0.0;
        let mut deletions = 0.0;
        for (method, share) in methods(spec) {
            *self.calls.entry(method).or_default() += share * rate;
            self.sent_bytes += share * rate * RESPONSE_BYTES;
            match method {
                "Put" | "Txn" | "Lock" => puts += share * rate,
                "DeleteRange" | "LeaseRevoke" | "Unlock" => deletions += share * rate,
                _ => {}
            }
        }
        self.put_keys += puts;
        self.deletions += deletions;
        self.written_bytes += puts * pair_bytes;
        self.stored_bytes += pair_bytes
            * match spec.kind {
                Kind::Put | Kind::Watch if !spec.is_held() => keys.min(rate * FILL_SECONDS),
                _ => amount(spec.keys),
            };

        let read_keys = match (spec.kind, spec.page_size) {
            (Kind::Pages, Some(page_size)) => keys / (keys / f64::from(page_size.get())).ceil(),
            (Kind::Get | Kind::Locks, _) => 1.0,
            _ => 0.0,
        };
        self.sent_bytes += rate * read_keys * (pair_bytes + PAIR_FIELDS_BYTES);

        let watchers = amount(spec.watchers);
        let watchers_per_key = if spec.kind == Kind::Watch { watchers / keys } else { watchers };
        let events = watchers_per_key * (puts + deletions);
        self.events += events;
        self.sent_bytes += events * (RESPONSE_BYTES + PAIR_FIELDS_BYTES);
        self.sent_bytes += watchers_per_key * (puts * pair_bytes + deletions * key_bytes(owner));
    }
}

/// The gRPC methods of a workload, each with its calls for one call of the workload.
fn methods(spec: &WorkloadSpec) -> Vec<(&'static str, f64)> {
    let churn = spec.churn.map_or(0.0, |share| share.0);
    match spec.kind {
        Kind::Put | Kind::Watch => vec![("Put", 1.0)],
        Kind::Get | Kind::Pages | Kind::Count => vec![("Range", 1.0)],
        Kind::Txn => vec![("Txn", 1.0)],
        Kind::Delete => vec![("DeleteRange", 1.0), ("Put", 1.0)],
        Kind::Locks => vec![("Lock", 1.0), ("Unlock", 1.0)],
        Kind::Leases => vec![
            ("LeaseKeepAlive", 1.0 - churn),
            ("LeaseRevoke", churn),
            ("LeaseGrant", churn),
            ("Put", churn),
        ],
    }
}

fn key_bytes(spec: &WorkloadSpec) -> f64 {
    let usual = if spec.kind == Kind::Locks { LOCK_KEY_BYTES } else { USUAL_KEY_BYTES };
    spec.key_size.map_or(usual, |size| size.0 as f64)
}

/// The mean size of a key with its value.
fn pair_bytes(spec: &WorkloadSpec) -> f64 {
    let value_bytes =
        spec.value_size.as_ref().map_or(0, |sizes| sizes.0.start().midpoint(*sizes.0.end()));
    key_bytes(spec) + value_bytes as f64
}
