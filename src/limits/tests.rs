use std::time::Duration;

use castd_actors::messages::watch_hub::WatcherLimit;
use castd_common::limits::Rules;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use prometheus::{IntCounterVec, opts};

use super::table::Policy;
use super::*;

const WRITE: Demand = Demand::Write { bytes: 10 };

fn table(rules: &str) -> Table {
    let Rules { rules } = Rules::parse(format!(r#"{{"rules": [{rules}]}}"#).as_bytes()).unwrap();
    let refusals = IntCounterVec::new(opts!("refusals", "help"), &["rule", "limit"]).unwrap();
    Table::new(Policy { rules, exempt_users: ["root".to_owned()].into() }, &refusals)
}

fn client(user: &str, host: &str) -> Identity {
    Identity { user: user.into(), host: host.parse().ok() }
}

/// The number of admitted calls among 10,000 at the same time.
fn admitted(table: &Table, client: &Identity, demand: Demand, now: Instant) -> usize {
    (0..10_000).filter(|_| table.admit(client, demand, now).is_ok()).count()
}

#[test]
fn rate_admits_a_burst_of_one_second_and_then_its_share_of_the_time() {
    for rate in [0, 1, 3, 7, 200, 9999] {
        let table = table(&format!(r#"{{"user": "a", "writes": {rate}}}"#));
        let start = Instant::now();
        let at =
            |ms| admitted(&table, &client("a", "::1"), WRITE, start + Duration::from_millis(ms));
        assert_eq!([at(0), at(500), at(60_000)], [rate, rate / 2, rate]);
    }
}

#[test]
fn request_above_the_burst_passes_and_later_requests_pay_for_it() {
    let table = table(r#"{"user": "a", "write_bytes": 1000}"#);
    let start = Instant::now();
    let large = Demand::Write { bytes: 5000 };
    let at = |s, demand| admitted(&table, &client("a", ""), demand, start + Duration::from_secs(s));
    assert_eq!([at(0, large), at(4, WRITE), at(5, WRITE)], [1, 0, 100]);
    assert_eq!(at(5, Demand::Write { bytes: 0 }), 10_000, "a lease has no bytes");
}

#[test]
fn small_writes_pass_beside_refused_large_writes() {
    let table = table(r#"{"user": "a", "write_bytes": 1000}"#);
    let now = Instant::now();
    assert_eq!(admitted(&table, &client("a", ""), Demand::Write { bytes: 300 }, now), 3);
    assert_eq!(admitted(&table, &client("a", ""), WRITE, now), 10);
}

#[test]
fn refused_calls_take_nothing_from_the_other_clients_of_a_rule() {
    let table = table(r#"{"user": "a", "writes": 5}, {"host": "10.0.0.7", "writes": 0}"#);
    let now = Instant::now();
    assert_eq!(admitted(&table, &client("a", "10.0.0.7"), WRITE, now), 0);
    assert_eq!(admitted(&table, &client("a", "10.0.0.8"), WRITE, now), 5);
    assert_eq!(admitted(&table, &client("a", "10.0.0.7"), Demand::Read, now), 10_000);
    assert_eq!(admitted(&table, &client("root", "10.0.0.7"), WRITE, now), 10_000);
}

#[test]
fn new_rule_counts_the_open_watchers_of_all_its_streams() {
    let limits = Arc::new(Limits::default());
    let open = |user| StreamWatchers::new(Arc::clone(&limits), client(user, "::1"), None);
    let request = WatchCreateRequest::default();
    let create = |stream: &mut StreamWatchers| (0..10).filter(|_| stream.try_add(&request)).count();
    let [mut first, mut second, mut root] = ["a", "b", "root"].map(open);
    assert_eq!([create(&mut first), create(&mut root)], [10, 10]);
    limits.install(table(r#"{"host": "::1", "watchers": 13}"#));
    assert_eq!([create(&mut second), create(&mut root)], [3, 10]);
    first.remove();
    assert_eq!(create(&mut second), 1);
    drop(first);
    assert_eq!(create(&mut second), 9);
}

#[test]
fn transaction_counts_as_its_most_expensive_possible_effect() {
    let op = |request| RequestOp { request: Some(request) };
    let put = |key: &'static str| {
        op(Request::RequestPut(PutRequest {
            key: key.into(),
            value: "vv".into(),
            ..Default::default()
        }))
    };
    let get = || op(Request::RequestRange(RangeRequest::default()));
    let delete = || op(Request::RequestDeleteRange(DeleteRangeRequest::default()));
    let txn = |success, failure| TxnRequest { compare: Vec::new(), success, failure };
    let nested = op(Request::RequestTxn(txn(vec![put("a")], vec![put("a"), put("b")])));
    for (request, demand) in [
        (txn(vec![get()], vec![]), Demand::Read),
        (txn(vec![delete()], vec![get()]), Demand::Deletion),
        (txn(vec![delete()], vec![nested]), Demand::Write { bytes: 6 }),
        (txn(vec![put("castd/limits")], vec![]), Demand::Rules),
        (txn(vec![put("castd/limits")], vec![get()]), Demand::Write { bytes: 14 }),
    ] {
        assert_eq!(Demand::of_txn(&request), demand, "{request:?}");
    }
}
