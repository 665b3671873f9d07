//! Range reads.

use super::*;

/// Revisions 2 to 5, with a read of all keys after each.
fn store() -> Store {
    let mut store = Store::new();
    store.put(1, 10).range(0).put(2, 20).range(0).delete(1).range(0).put_both([(2, 21), (3, 30)]);
    store.range(0).range(3);
    store
}

/// Changes a read, and returns the broken promises.
fn broken_after(change: impl FnOnce(&mut RangeRead)) -> Vec<&'static str> {
    let mut recording = store().recording();
    change(&mut recording.records.range_reads[3]);
    broken_promises(&recording)
}

#[test]
fn correct_range_reads_have_no_problems() {
    let recording = store().recording();
    let keys = |nth: usize| {
        let pairs = &recording.records.range_reads[nth].pairs;
        pairs.iter().map(|(key, _)| *key).collect::<Vec<Key>>()
    };
    assert_eq!([keys(0), keys(1), keys(2), keys(3)], [vec![1], vec![1, 2], vec![2], vec![2, 3]]);
    assert_eq!(keys(4), [1, 2], "an older revision");
    assert_eq!(broken_promises(&recording), NONE);
    assert_eq!(check_recording(&recording).range_reads, 5);
    let limited = broken_after(|read| {
        read.limit = 1;
        read.pairs.truncate(1);
    });
    assert_eq!(limited, NONE);
}

#[test]
fn wrong_responses_to_range_reads_are_reported() {
    let wrong = ["a read returns the state at its revision"];
    assert_eq!(broken_after(|read| read.pairs.truncate(1)), wrong);
    assert_eq!(broken_after(|read| drop(read.pairs.drain(0..=0))), wrong);
    assert_eq!(broken_after(|read| read.pairs.push((9, read.pairs[0].1))), wrong);
    assert_eq!(broken_after(|read| read.pairs.swap(0, 1)), wrong);
    assert_eq!(broken_after(|read| read.pairs[0].1.value = 20), wrong);
    assert_eq!(broken_after(|read| read.pairs[0].1.create += 1), wrong);
    assert_eq!(broken_after(|read| read.pairs[0].1.modified -= 1), wrong);
    assert_eq!(broken_after(|read| read.pairs[0].1.version += 1), wrong);
    assert_eq!(broken_after(|read| read.count = 3), wrong);
    assert_eq!(broken_after(|read| read.limit = 1), wrong);
}

#[test]
fn stale_range_read_is_reported() {
    let stale = |serializable: bool, incarnation: u16| {
        let mut recording = store().recording();
        let earlier = recording.records.range_reads[1].clone();
        let read = &mut recording.records.range_reads[3];
        read.revision = earlier.revision;
        read.pairs = earlier.pairs;
        read.count = earlier.count;
        read.serializable = serializable;
        read.incarnation = incarnation;
        broken_promises(&recording)
    };
    let goes_back = "a member's state never goes back";
    assert_eq!(stale(false, 2), ["revisions follow real time"]);
    assert_eq!(stale(true, 1), [goes_back]);
    assert_eq!(stale(true, 2), NONE);
}

#[test]
fn write_with_revision_of_earlier_read_is_reported() {
    let mut recording = store().recording();
    // Revision 5 was read before the write that created it was requested.
    let read = recording.records.range_reads[3].clone();
    recording.records.range_reads[2] = RangeRead { called: 0, returned: 1, incarnation: 2, ..read };
    assert_eq!(broken_promises(&recording), ["revisions follow real time"]);
}
