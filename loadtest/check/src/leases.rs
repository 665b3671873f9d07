//! Leases live at least their TTL, expire soon after if they are abandoned, and all keys of a
//! lease are deleted together.

use std::time::Duration;

use serde::Serialize;

use super::stored_events::StoredEvents;
use super::{Problems, Recording};
use crate::history::{Key, NEVER, Nanos, seconds};

/// The time from the arrival of a keep-alive at the leader until it is in the leader's queue.
const QUEUE_TIME: Nanos = 10_000_000;
/// A leader that no majority confirms gives a keep-alive up after this time.
const KEEP_ALIVE_TIMEOUT: Nanos = 7_000_000_000;

/// A lease and its renewals.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LeaseRecord {
    /// The id.
    pub id: i64,
    /// The attached keys, from [`FIRST_LEASE_KEY`](crate::FIRST_LEASE_KEY) on. They are deleted only when
    /// the lease ends.
    pub keys: Vec<Key>,
    /// The granted TTL.
    pub ttl: Duration,
    /// When the grant and each successful renewal was sent, and when its response was received.
    /// The lease lives at least its TTL from the former.
    pub renewed: Vec<(Nanos, Nanos)>,
    /// When the holder stopped renewing it. Requests sent before cannot renew it later.
    pub abandoned: Option<Nanos>,
    /// When a revocation was sent.
    pub revoked: Option<Nanos>,
    /// When a renewal failed because there was no such lease.
    pub denied: Option<Nanos>,
}

impl LeaseRecord {
    fn ttl(&self) -> Nanos {
        Nanos::try_from(self.ttl.as_nanos()).unwrap_or(NEVER)
    }

    /// When it must have expired at the latest, if nothing delays its revocation. A new leader
    /// restarts the TTL, so it counts from the end of all faults.
    fn expected_end(&self, faults_ended_at: Nanos) -> Option<Nanos> {
        let confirmed = self.renewed.last().map_or(0, |(_, confirmed)| *confirmed);
        let start = self.abandoned?.max(confirmed).max(faults_ended_at);
        Some(start.saturating_add(self.ttl()))
    }
}

pub(super) fn check(recording: &Recording, stored: &StoredEvents<'_>, problems: &mut Problems) {
    for lease in &recording.leases {
        check_expiry(recording, lease, stored, problems);
        check_deletions(lease, stored, problems);
    }
}

fn check_expiry(
    recording: &Recording,
    lease: &LeaseRecord,
    stored: &StoredEvents<'_>,
    problems: &mut Problems,
) {
    let ends = &recording.watch_history.lease_ends;
    let first_deleted = lease.keys.iter().filter_map(|key| ends.get(key).copied()).min();
    let ended = first_deleted.unwrap_or(NEVER).min(lease.denied.unwrap_or(NEVER));
    if let Some(text) = describe_early_end(lease, ended, recording.clock_tolerance) {
        let mut faults = recording.faults_under_etcd.iter();
        if faults.any(|fault| (fault.start..fault.end + lease.ttl()).contains(&ended)) {
            problems.ended_by_etcd.push(text);
        } else {
            problems.add("a lease lives at least its TTL", text);
        }
    }
    if let Some(text) = describe_ignored_keep_alive(recording, lease, ended) {
        problems.add("a keep-alive that reaches the leader in time saves its lease", text);
    }
    let Some(over) = recording.leases_over else { return };
    let has_key = lease.keys.iter().any(|key| stored.last(*key).is_some());
    let expected = lease.expected_end(recording.faults_ended_at);
    match (recording.expiry_delay_max, expected) {
        (Some(delay_max), Some(expected)) => {
            let ended = if has_key { over } else { first_deleted.unwrap_or(0) };
            if ended > expected.saturating_add(delay_max) {
                let state = if has_key { "exists" } else { "was deleted" };
                let text = format!(
                    "{}: its TTL was over at {:.3} s, it {state} at {:.3}",
                    name(lease),
                    seconds(expected),
                    seconds(ended)
                );
                problems.add("an abandoned lease expires", text);
            }
        }
        (None, _) if has_key => {
            let text = format!("{} still exists", name(lease));
            problems.add("an abandoned lease expires", text);
        }
        _ => {}
    }
}

/// All keys are deleted at the same revision.
fn check_deletions(lease: &LeaseRecord, stored: &StoredEvents<'_>, problems: &mut Problems) {
    let deletions = lease.keys.iter().flat_map(|key| stored.deletions(*key));
    let mut deletions = deletions.map(|event| (event.revision, event.key));
    let Some((revision, first)) = deletions.next() else { return };
    if let Some((other, key)) = deletions.find(|(other, _)| *other != revision) {
        let text = format!(
            "{}: key {first} was deleted at revision {revision}, key {key} at {other}",
            name(lease)
        );
        problems.add("the keys of a lease are deleted together", text);
    } else if let Some(key) = lease.keys.iter().find(|key| stored.last(**key).is_some()) {
        let text = format!(
            "{}: key {first} was deleted at revision {revision}, key {key} still exists",
            name(lease)
        );
        problems.add("the keys of a lease are deleted together", text);
    }
}

/// Describes a keep-alive that has reached the leader before the expiry, and has not kept the lease.
fn describe_ignored_keep_alive(
    recording: &Recording,
    lease: &LeaseRecord,
    ended: Nanos,
) -> Option<String> {
    let tolerance = recording.clock_tolerance;
    let is_in_time = |arrived: &&Nanos| {
        let mut renewals = lease.renewed.iter().filter(|(_, confirmed)| confirmed < *arrived);
        renewals.any(|(sent, _)| **arrived + tolerance + QUEUE_TIME < sent + lease.ttl())
    };
    let arrivals = recording.keep_alives_at_leader.get(&lease.id)?.iter();
    let arrived = arrivals.filter(|arrived| **arrived < ended).rfind(is_in_time)?;
    let promised = arrived + lease.ttl().min(KEEP_ALIVE_TIMEOUT);
    let is_revoked = lease.revoked.is_some_and(|revoked| revoked <= ended);
    (!is_revoked && ended.saturating_add(tolerance) < promised).then(|| {
        let arrived = seconds(*arrived);
        let ended = seconds(ended);
        format!(
            "{}: a keep-alive arrived at {arrived:.3} s, but it ended at {ended:.3}",
            name(lease)
        )
    })
}

/// Describes why a lease that ended at a time has ended too early, if it has.
fn describe_early_end(lease: &LeaseRecord, ended: Nanos, tolerance: Nanos) -> Option<String> {
    if lease.revoked.is_some_and(|revoked| revoked <= ended) {
        return None;
    }
    let (sent, confirmed) = lease.renewed.iter().rfind(|(_, confirmed)| *confirmed < ended)?;
    let promised = sent.saturating_add(lease.ttl());
    (ended.saturating_add(tolerance) < promised).then(|| {
        format!(
            "{}: renewed for {:?} at {:.3} s (confirmed at {:.3}), but ended at {:.3}",
            name(lease),
            lease.ttl,
            seconds(*sent),
            seconds(*confirmed),
            seconds(ended)
        )
    })
}

fn name(lease: &LeaseRecord) -> String {
    format!("lease {:x} (keys {:?})", lease.id, lease.keys)
}
