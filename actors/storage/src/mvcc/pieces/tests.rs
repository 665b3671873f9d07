//! Tests that a response encoded piece by piece equals the same response encoded at once.

use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::response_op::Response;
use castd_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use proptest::prelude::*;

use super::*;
use crate::auth::Access;
use crate::mvcc::{Allowance, OperationKind, Outcome, Store};
use crate::{LogIndex, Term};

const WAIT: MayWait = MayWait::writer();

fn txn(requests: Vec<Request>) -> TxnRequest {
    let success =
        requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
    TxnRequest { success, ..Default::default() }
}

fn request() -> impl Strategy<Value = Request> {
    let key = || "[a-f]".prop_map(Bytes::from);
    let end = || "[\0d]?".prop_map(Bytes::from);
    let size = prop::sample::select(vec![0, 1, 127, 128, 100_000]);
    let put = (key(), any::<u8>(), size, any::<bool>()).prop_map(|(key, byte, size, prev_kv)| {
        Request::RequestPut(PutRequest {
            key,
            value: vec![byte; size].into(),
            prev_kv,
            ..Default::default()
        })
    });
    let delete = (key(), end(), any::<bool>()).prop_map(|(key, range_end, prev_kv)| {
        Request::RequestDeleteRange(DeleteRangeRequest { key, range_end, prev_kv })
    });
    let range = (key(), end(), 0..4i64, 0..3i64, (0..3, 0..5), any::<bool>(), 0..3i64).prop_map(
        |(key, range_end, limit, revision, (sort_order, sort_target), keys_only, min)| {
            Request::RequestRange(RangeRequest {
                key,
                range_end,
                limit,
                revision,
                sort_order,
                sort_target,
                keys_only,
                min_mod_revision: 2 * min,
                ..Default::default()
            })
        },
    );
    prop_oneof![5 => put, 1 => delete, 3 => range].prop_recursive(2, 8, 4, |inner| {
        prop::collection::vec(inner, 0..4).prop_map(|ops| Request::RequestTxn(txn(ops)))
    })
}

/// Applies the transactions to two stores. The first store returns complete responses. The second
/// store leaves out the key-value pairs that exceed `allowance_bytes`, and encodes them piece by
/// piece after the last transaction. Checks that both stores produce the same responses.
fn assert_same_responses(txns: Vec<Vec<Request>>, allowance_bytes: usize) {
    let mut whole = Store::default();
    let mut store = Store::default();
    let access = Access::unrestricted();
    let mut plans = Vec::new();
    for request in txns.into_iter().map(txn) {
        let Ok(expected) = whole.txn(request.clone(), &access, true) else { continue };
        let mut allowance = Allowance::new(allowance_bytes);
        let outcome =
            store.apply(OperationKind::of_txn(request), &access, Some(&mut allowance), &mut vec![]);
        let Ok(Ok(Outcome::Txn(response))) = outcome else { panic!("{outcome:?}") };
        store.finish_batch();
        let view = store.view(LogIndex::ZERO, Term::ZERO, Arc::default());
        let response = Response::ResponseTxn(response);
        plans.push((
            view.plan_response(response, &mut allowance.into_deferred(), WAIT).unwrap(),
            expected,
        ));
    }
    let view = store.view(LogIndex::ZERO, Term::ZERO, Arc::default());
    for (plan, expected) in plans {
        let mut bytes = Vec::new();
        let mut next = Some(Position::default());
        while let Some(at) = next {
            let piece = plan.read_piece(&view, at, WAIT).unwrap();
            bytes.extend_from_slice(&piece.bytes);
            next = piece.next;
        }
        assert_eq!(plan.size_bytes(), bytes.len() as u64);
        assert!(bytes == expected.encode_to_vec());
    }
}

proptest! {
    #[test]
    fn pieces_equal_the_whole_response(
        txns in prop::collection::vec(prop::collection::vec(request(), 1..12), 1..6),
        allowance_bytes in prop::sample::select(vec![0, 300, 150_000]),
    ) {
        assert_same_responses(txns, allowance_bytes);
    }
}

#[test]
fn range_that_is_sorted_several_times_keeps_its_order() {
    let put = |n: u32| {
        let key = n.to_string().into();
        let value = (n % 7).to_string().into();
        Request::RequestPut(PutRequest { key, value, ..Default::default() })
    };
    let all = RangeRequest { key: "0".into(), range_end: "\0".into(), ..Default::default() };
    let by_value = Request::RequestRange(RangeRequest { sort_order: 2, sort_target: 4, ..all });
    assert_same_responses(vec![(0..20_000).map(put).collect(), vec![by_value]], 0);
}
