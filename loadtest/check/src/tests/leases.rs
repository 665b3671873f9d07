//! Leases.

use std::time::Duration;

use super::*;

const SECOND: Nanos = 1_000_000_000;
const ONE: Key = FIRST_LEASE_KEY + 1;
const TWO: Key = FIRST_LEASE_KEY + 2;

/// A lease with a TTL of 5 s, renewed at 10 s and abandoned at 11 s.
fn lease() -> LeaseRecord {
    LeaseRecord {
        id: 7,
        keys: vec![ONE],
        ttl: Duration::from_secs(5),
        renewed: vec![(0, 1), (10 * SECOND, 10 * SECOND + 1)],
        abandoned: Some(11 * SECOND),
        revoked: None,
        denied: None,
    }
}

/// A lease whose key was observed to be deleted at a time.
fn ended_at(time: Nanos) -> Recording {
    let mut store = Store::new();
    store.write(ONE, Some(1));
    store.write(ONE, None);
    let mut recording = store.recording();
    recording.leases = vec![lease()];
    recording.watch_history.lease_ends = [(ONE, time)].into();
    recording
}

#[test]
fn early_end_is_put_down_to_etcd_only_near_a_fault_under_it() {
    for (begin, end, is_near) in [(8, 9, false), (8, 10, true), (13, 20, true), (15, 20, false)] {
        let mut recording = ended_at(14 * SECOND);
        recording.faults_under_etcd.push(begin * SECOND..end * SECOND);
        let report = check_recording(&recording);
        assert_eq!(report.ended_by_etcd.len(), usize::from(is_near), "{begin}..{end}");
        assert_eq!(report.problems.len(), usize::from(!is_near), "{begin}..{end}");
    }
}

#[test]
fn lease_that_expires_early_is_reported() {
    assert_eq!(broken_promises(&ended_at(15 * SECOND)), NONE);
    let mut recording = ended_at(14 * SECOND);
    assert_eq!(broken_promises(&recording), ["a lease lives at least its TTL"]);
    recording.clock_tolerance = SECOND;
    assert_eq!(broken_promises(&recording), NONE);
    recording.clock_tolerance = SECOND - 1;
    assert_eq!(broken_promises(&recording), ["a lease lives at least its TTL"]);
    let mut recording = ended_at(12 * SECOND);
    recording.leases[0].revoked = Some(11 * SECOND);
    assert_eq!(broken_promises(&recording), NONE);
    let mut recording = ended_at(15 * SECOND);
    recording.leases[0].denied = Some(13 * SECOND);
    assert_eq!(broken_promises(&recording), ["a lease lives at least its TTL"]);
}

#[test]
fn lease_that_does_not_expire_is_reported() {
    let mut recording = ended_at(15 * SECOND);
    for events in &mut recording.stored {
        events.pop();
    }
    recording.watch_history.lease_ends.clear();
    assert_eq!(broken_promises(&recording), ["an abandoned lease expires"]);
    recording.leases_over = None;
    assert_eq!(broken_promises(&recording), NONE);
}

#[test]
fn lease_that_expires_late_is_reported() {
    // Abandoned at 11 s, it may live until 16 s, and 1 s longer.
    let bounded = |time| Recording { expiry_delay_max: Some(SECOND), ..ended_at(time) };
    assert_eq!(broken_promises(&bounded(17 * SECOND)), NONE);
    let mut recording = bounded(17 * SECOND + 1);
    assert_eq!(broken_promises(&recording), ["an abandoned lease expires"]);
    recording.faults_ended_at = 12 * SECOND;
    assert_eq!(broken_promises(&recording), NONE);
    recording.leases[0].abandoned = None;
    recording.faults_ended_at = 0;
    assert_eq!(broken_promises(&recording), NONE);

    // It still exists when the history ends, which may be before its TTL is over.
    let mut recording = bounded(NEVER);
    for events in &mut recording.stored {
        events.pop();
    }
    recording.watch_history.lease_ends.clear();
    recording.leases_over = Some(17 * SECOND);
    assert_eq!(broken_promises(&recording), NONE);
    recording.leases_over = Some(18 * SECOND);
    assert_eq!(broken_promises(&recording), ["an abandoned lease expires"]);
}

#[test]
fn lease_keys_deleted_separately_are_reported() {
    let whole = "the keys of a lease are deleted together";
    let end = |apart: bool, both: bool| {
        let mut store = Store::new();
        store.write(ONE, Some(1));
        store.write(TWO, Some(2));
        store.write(ONE, None);
        if both {
            store.revision -= i64::from(!apart);
            store.write(TWO, None);
        }
        let mut recording = store.recording();
        recording.leases = vec![LeaseRecord { keys: vec![ONE, TWO], ..lease() }];
        recording.leases_over = None;
        broken_promises(&recording)
    };
    assert_eq!(end(false, true), NONE);
    assert_eq!(end(true, true), [whole]);
    assert_eq!(end(false, false), [whole]);
}

#[test]
fn lease_that_ends_despite_a_keep_alive_at_the_leader_is_reported() {
    for (arrived, end, is_broken) in [(12, 16, true), (12, 17, false), (15, 16, false)] {
        let mut recording = ended_at(end * SECOND);
        recording.keep_alives_at_leader = [(7, vec![arrived * SECOND])].into();
        assert_eq!(broken_promises(&recording).len(), usize::from(is_broken), "{arrived} {end}");
    }
}
