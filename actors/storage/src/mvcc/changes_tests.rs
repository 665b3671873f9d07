//! Compares [`View::changes`] with a scan of the whole log.

use bytes::Bytes;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
};
use proptest::prelude::*;

use super::tests::{WAIT, defragment, restart, save, view};
use super::{Changes, PieceLimits, Record, Store, View};
use crate::auth::Access;
use crate::block_file::NoWait;
use crate::sim::SimDisk;
use crate::{KeyRange, Revision};

#[derive(Clone, Debug)]
enum Write {
    Put(u8, u8),
    Delete(u8, u8),
}

#[derive(Clone, Debug)]
enum Step {
    /// One transaction; it may write the same key many times.
    Write(Vec<Write>),
    /// Repeats the same put many times, so that the changes of other keys are far apart in the
    /// history.
    Puts(u8, u8),
    Finish,
    /// Compacts at a fraction of the history: 0 stands for its start, and 255 for its end.
    Compact(u8),
    Scrub(usize),
    Defragment,
    Save,
    Restart,
}

fn write() -> impl Strategy<Value = Write> {
    prop_oneof![
        5 => (0u8..8, any::<u8>()).prop_map(|(key, value)| Write::Put(key, value % 60)),
        2 => (0u8..8, 0u8..9).prop_map(|(from, to)| Write::Delete(from, to)),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        10 => prop::collection::vec(write(), 1..2).prop_map(Step::Write),
        3 => prop::collection::vec(write(), 2..8).prop_map(Step::Write),
        4 => (0u8..8, 1u8..60).prop_map(|(key, times)| Step::Puts(key, times)),
        5 => Just(Step::Finish),
        2 => any::<u8>().prop_map(Step::Compact),
        4 => (1usize..40).prop_map(Step::Scrub),
        1 => Just(Step::Defragment),
        1 => Just(Step::Save),
        1 => Just(Step::Restart),
    ]
}

fn key(number: u8) -> Bytes {
    Bytes::from(format!("key/{number}"))
}

fn put(key: Bytes, len: u8) -> PutRequest {
    PutRequest { key, value: Bytes::from(vec![b'v'; usize::from(len)]), ..PutRequest::default() }
}

fn request(write: &Write) -> RequestOp {
    let request = match write {
        Write::Put(number, len) => Request::RequestPut(put(key(*number), *len)),
        Write::Delete(from, to) => Request::RequestDeleteRange(DeleteRangeRequest {
            key: key(*from),
            range_end: key(*to),
            prev_kv: false,
        }),
    };
    RequestOp { request: Some(request) }
}

fn apply(store: &mut Store, disk: &SimDisk, step: &Step) {
    if !matches!(step, Step::Write(_) | Step::Puts(..)) {
        store.finish_batch();
    }
    match step {
        Step::Write(writes) => {
            let success = writes.iter().map(request).collect();
            let txn = TxnRequest { success, ..TxnRequest::default() };
            store.txn(txn, &Access::unrestricted(), true).unwrap();
        }
        Step::Puts(number, times) => {
            for _ in 0..*times {
                store.put(put(key(*number), 10), &Access::unrestricted()).unwrap();
            }
        }
        Step::Finish => {}
        Step::Compact(share) => {
            let revision = store.revision() * i64::from(*share) / 255;
            // Ignore the error for a revision that is already compacted.
            let _ = store.compact(&CompactionRequest { revision, physical: false });
        }
        Step::Scrub(records) => drop(store.scrub(*records)),
        Step::Defragment => defragment(store),
        Step::Save => save(store, disk),
        Step::Restart => *store = restart(store, disk),
    }
}

fn store_of(steps: &[Step]) -> Store {
    let mut store = Store::default();
    let disk = SimDisk::new();
    for step in steps {
        apply(&mut store, &disk, step);
    }
    store.finish_batch();
    store
}

fn range() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        4 => (0u8..9).prop_map(|number| KeyRange::Single(key(number))),
        4 => (0u8..9, 0u8..9).prop_map(|(from, to)| KeyRange::Between(key(from), key(to))),
        1 => (0u8..9).prop_map(|from| KeyRange::From(key(from))),
        1 => Just(KeyRange::From(Bytes::from_static(b"\0"))),
    ]
}

fn limits() -> impl Strategy<Value = PieceLimits> {
    prop_oneof![
        (0usize..30, 0usize..300).prop_map(|(records, bytes)| PieceLimits {
            records,
            bytes,
            revision_bytes: usize::MAX
        }),
        (0usize..1000).prop_map(|bytes| PieceLimits {
            records: 4096,
            bytes,
            revision_bytes: usize::MAX
        }),
        Just(PieceLimits { records: 4096, bytes: usize::MAX, revision_bytes: usize::MAX }),
    ]
}

fn scan(view: &View, range: &KeyRange, from: i64) -> Vec<Record> {
    let records = view.records_from(Revision::start_of(from), WAIT);
    records.map(Result::unwrap).filter(|record| range.contains(&record.key)).collect()
}

/// Calls `read` repeatedly to get all changes from revision `from` on, and checks each result.
fn read_all(
    view: &View,
    from: i64,
    limits: PieceLimits,
    read: impl Fn(i64) -> Changes,
) -> Vec<Record> {
    let mut all = Vec::new();
    let mut from = from;
    while from <= view.revision() {
        let Changes { records, next } = read(from);
        assert!(next > from && next <= view.revision() + 1);
        assert!(records.iter().all(|record| (from..next).contains(&record.revision.main)));
        let bytes: usize = records.iter().map(|record| record.key.len() + record.value.len()).sum();
        let has_one_revision = records.first().map(|record| record.revision.main)
            == records.last().map(|record| record.revision.main);
        assert!(bytes <= limits.bytes || has_one_revision);
        all.extend(records);
        from = next;
    }
    assert_eq!(read(from), Changes { records: vec![], next: from });
    all
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]
    #[test]
    fn pieces_contain_all_changes(
        steps in prop::collection::vec(step(), 1..60),
        cases in prop::collection::vec((range(), any::<prop::sample::Index>(), limits()), 10),
    ) {
        let view = view(&store_of(&steps));
        let first = view.compact_revision().max(1);
        let mut froms = vec![first, first + 1];
        for (range, at, limits) in cases {
            froms.push(first + at.index((view.revision() - first + 2) as usize) as i64);
            for &from in &froms {
                let expected = scan(&view, &range, from);
                let found =
                    read_all(&view, from, limits, |from| {
                        view.changes(&range, from, limits, WAIT).unwrap()
                    });
                prop_assert_eq!(&found, &expected, "{:?} from {} by {:?}", range, from, limits);
                let found =
                    read_all(&view, from, limits, |from| {
                        view.forward(&range, from, limits, WAIT).unwrap()
                    });
                prop_assert_eq!(&found, &expected, "forward {:?} from {}", range, from);
                let found = view.backward(&range, from, 10_000);
                let without_value = |record| Record { value: Bytes::new(), ..record };
                let expected = expected.into_iter().map(without_value).collect();
                prop_assert_eq!(found, Some(expected), "backward {:?} from {}", range, from);
            }
        }
    }
}

/// Returns the view after `total` puts. One in every `interval` puts writes a key in the range
/// `watched()`.
fn filled(total: i64, interval: i64) -> View {
    let mut store = Store::default();
    for number in 0..total {
        let key = match number % interval {
            0 => Bytes::from(format!("watched/{}", number / interval % 10)),
            _ => Bytes::from(format!("other/{}", number % 1000)),
        };
        store.put(put(key, 20), &Access::unrestricted()).unwrap();
        if number % 100 == 0 {
            store.finish_batch();
        }
    }
    store.finish_batch();
    view(&store)
}

fn watched() -> KeyRange {
    KeyRange::Between(Bytes::from_static(b"watched/"), Bytes::from_static(b"watched0"))
}

fn changes(view: &View, range: &KeyRange, from: i64) -> Changes {
    let limits = PieceLimits { records: 4096, bytes: 1 << 20, revision_bytes: usize::MAX };
    view.changes(range, from, limits, NoWait).unwrap()
}

#[test]
fn rare_changes_are_returned_in_one_piece() {
    let view = filled(20_000, 100);
    for range in [KeyRange::Single(Bytes::from_static(b"watched/3")), watched()] {
        let Changes { records, next } = changes(&view, &range, 1);
        assert_eq!(next, view.revision() + 1);
        assert_eq!(records, scan(&view, &range, 1));
    }
}

#[test]
fn frequent_changes_are_read_forward_in_pieces() {
    let view = filled(20_000, 4);
    let Changes { records, next } = changes(&view, &watched(), 2);
    assert_eq!((records.len(), next), (1024, 2 + 4096));
    assert!(view.backward(&watched(), 2, 1024).is_none());
    assert!(view.backward(&watched(), next, 4000).is_some_and(|all| all.len() == 3976));
}

#[test]
fn range_of_many_keys_is_read_backward_if_few_have_changed() {
    let view = filled(20_000, 1000);
    let all = KeyRange::From(Bytes::from_static(b"\0"));
    assert_eq!(view.backward(&all, 19_990, 1000).map(|all| all.len()), Some(12));
    assert!(view.backward(&all, 10_000, 1000).is_none());
    assert_eq!(changes(&view, &all, 19_990).records.len(), 12);
    assert_eq!(changes(&view, &all, 30_000).next, 30_000);
}
