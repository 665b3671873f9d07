//! Locks.

use crate::{LockHold, Recording, check_recording};

fn hold(holder: u16, from: u64, released: u64) -> LockHold {
    let lock = 1;
    let lease = i64::from(holder);
    LockHold { lock, holder, lease, from, promised: 100, released }
}

fn broken_promises(lock_holds: Vec<LockHold>, clock_tolerance: u64) -> Vec<&'static str> {
    let recording =
        Recording { lock_holds, stored: vec![vec![]], clock_tolerance, ..Recording::default() };
    check_recording(&recording).problems.iter().map(|problem| problem.promise).collect()
}

#[test]
fn lock_can_be_acquired_after_release() {
    assert!(
        broken_promises(vec![hold(1, 10, 20), hold(2, 20, 30), hold(1, 31, 300)], 0).is_empty()
    );
}

#[test]
fn lock_with_two_holders_is_reported() {
    let one_holder = vec!["a lock has one holder"];
    assert_eq!(broken_promises(vec![hold(1, 10, 20), hold(2, 19, 30)], 0), one_holder);
    let long = vec![hold(1, 10, 90), hold(1, 20, 30), hold(2, 40, 50)];
    assert_eq!(broken_promises(long, 0), vec!["a lock has one holder"; 2]);
}

#[test]
fn hold_ends_when_lease_may_expire() {
    let holds = || vec![hold(1, 10, 200), hold(2, 99, 300)];
    assert_eq!(broken_promises(holds(), 0), vec!["a lock has one holder"]);
    assert!(broken_promises(holds(), 1).is_empty());
}
