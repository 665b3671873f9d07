//! Keys, transactions, lists and streams on one server. The user may only use the keys below `/app/`.

use std::time::Duration;

use castd_client::proto::etcdserverpb::{RangeRequest, WatchCreateRequest};
use castd_client::{
    Change, Client, ClientOptions, Compare, CompareOp, Error, KeyValue, Namespace, Op, Result,
    SortOrder, SortTarget,
};
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;

use crate::support::{
    LONG_TTL, builder, count, despite_cancellation, in_time, number, wait_for_count,
};

pub async fn run() -> Result<()> {
    let client = builder().namespace("/app/").connect().await?;
    calls_take_options(&client).await?;
    txn_runs_one_branch(&client).await?;
    txn_refuses_parts_of_other_namespaces(&client).await?;
    put_with_ttl_expires(&client).await?;
    debug_output_has_no_token(&client).await?;
    list_stays_at_one_revision(&client).await?;
    concurrent_updates_lose_nothing(&client).await?;
    transaction_reads_one_revision(&client).await?;
    streams_survive_cancellation(&client).await?;
    errors_name_their_cause(&client).await
}

fn keys_of(pairs: &[KeyValue]) -> Vec<&str> {
    pairs.iter().map(|pair| pair.key_str().expect("text")).collect()
}

async fn calls_take_options(client: &Client) -> Result<()> {
    assert_eq!(client.get("a/1").await?, None);
    let first = client.put("a/1", "old").await?.header.unwrap_or_default().revision;
    let replaced = client.put("a/1", "new").prev_kv().await?.prev_kv.expect("a previous pair");
    assert_eq!((replaced.key_str(), replaced.value_str()), (Ok("a/1"), Ok("old")));
    client.put(String::from("a/2"), [0xff]).await?;
    assert_eq!(client.get("a/1").revision(first).serializable().await?, Some(replaced));

    let sorted = client.get("a/").prefix().sort(SortTarget::Mod, SortOrder::Descend);
    let newest = sorted.limit(1).keys_only().await?;
    assert_eq!((keys_of(&newest.kvs), newest.count), (vec!["a/2"], 2));
    assert!(newest.kvs[0].value.is_empty());
    assert_eq!(keys_of(&client.get("a/").range_end("a/2").await?.kvs), ["a/1"]);
    assert_eq!(keys_of(&client.get("").prefix().max_create_revision(first).await?.kvs), ["a/1"]);

    let raw = client.call(RangeRequest { key: "a/1".into(), ..RangeRequest::default() }).await?;
    assert_eq!(keys_of(&raw.kvs), ["a/1"]);
    let outside = client.with_namespace(Namespace::default());
    assert_eq!(keys_of(&outside.get("/app/").prefix().await?.kvs), ["/app/a/1", "/app/a/2"]);
    assert_eq!(keys_of(&client.delete("a/").prefix().prev_kv().await?.prev_kvs), ["a/1", "a/2"]);
    Ok(())
}

async fn txn_runs_one_branch(client: &Client) -> Result<()> {
    let create = client.txn().when([Compare::missing("t/").prefix()]);
    let create = create.then([Op::put("t/owner", "ann")]).otherwise([Op::get("t/owner")]);
    let created = create.clone().commit().await?;
    let refused = create.commit().await?;
    assert!(created.succeeded() && !refused.succeeded());
    assert_eq!(keys_of(refused.pairs(0)), ["t/owner"]);

    let holding = [
        Compare::exists("t/owner"),
        Compare::value("t/owner", CompareOp::Less, "bob"),
        Compare::version("t/owner", CompareOp::Equal, 1),
        Compare::mod_revision("t/owner", CompareOp::Equal, created.revision()),
        Compare::lease("t/owner", CompareOp::NotEqual, 7),
    ];
    let nested = client.txn().when(holding).then([Op::put("t/inner", "")]);
    assert!(
        client.txn().then([Op::from(nested), Op::delete("t/none")]).commit().await?.succeeded()
    );
    assert_eq!(count(client, "t/").await?, 2);
    Ok(())
}

async fn list_stays_at_one_revision(client: &Client) -> Result<()> {
    let names: Vec<String> = (0..100).map(|number| format!("l/{number:03}")).collect();
    assert!(
        client.txn().then(names.iter().map(|name| Op::put(name, "v"))).commit().await?.succeeded()
    );
    for size in [1, 33, 99, 100, 101] {
        let pairs: Vec<KeyValue> = client.list("l/").page_size(size).try_collect().await?;
        assert_eq!(keys_of(&pairs), names, "pages of {size}");
    }
    let mut list = client.list("l/");
    let mut pairs = vec![list.next().await.expect("a first key")?];
    client.delete("l/").prefix().await?;
    while let Some(pair) = despite_cancellation(async || list.next().await).await {
        pairs.push(pair?);
    }
    assert_eq!(keys_of(&pairs), names);
    assert!(client.list("l/").next().await.is_none());
    Ok(())
}

async fn concurrent_updates_lose_nothing(client: &Client) -> Result<()> {
    let session = client.session(LONG_TTL).await?;
    session.put("counter", "0").await?;
    let add_one = |old: Option<&[u8]>| (number(old) + 1).to_string();
    try_join_all((0..30).map(|_| client.update("counter", add_one))).await?;
    let refuse = |_: Option<&[u8]>| Err::<&str, _>(Error::InvalidInput("no".into()));
    assert!(matches!(client.try_update("counter", refuse).await, Err(Error::InvalidInput(_))));
    let counter = client.get("counter").await?.expect("the counter");
    assert_eq!((counter.value_str(), counter.lease), (Ok("30"), session.id()));
    session.close().await?;
    assert_eq!(client.get("counter").await?, None);
    Ok(())
}

async fn transaction_reads_one_revision(client: &Client) -> Result<()> {
    let write_both = |value| client.txn().then([Op::put("x", value), Op::put("y", value)]).commit();
    assert!(write_both("1").await?.succeeded());
    let mut runs = 0;
    let sum = client.transaction(|tx| {
        runs += 1;
        let is_first_run = runs == 1;
        async move {
            let x = number(tx.get("x").await?.as_deref());
            if is_first_run {
                assert!(write_both("2").await?.succeeded());
            }
            assert_eq!(number(tx.get("y").await?.as_deref()), x);
            tx.put("sum", (2 * x).to_string());
            tx.delete("x");
            assert_eq!(tx.get("x").await?, None);
            Ok::<_, Error>(2 * x)
        }
    });
    assert_eq!((sum.await?, runs), (4, 2));
    assert_eq!(client.get("sum").await?.expect("the sum").value, "4");
    assert_eq!(client.get("x").await?, None);
    Ok(())
}

async fn streams_survive_cancellation(client: &Client) -> Result<()> {
    let mut changes = client.follow("s/");
    let mut cache = client.cache("s/").await?;
    let mut watcher = client.watch(WatchCreateRequest { key: "s/k".into(), ..Default::default() });
    let first = despite_cancellation(async || changes.next().await).await;
    assert!(matches!(&first, Some(Ok(Change::Listed { pairs, .. })) if pairs.is_empty()));
    assert!(despite_cancellation(async || watcher.next().await).await?.created);
    for value in ["1", "2", "3"] {
        assert!(
            client
                .txn()
                .then([Op::put("s/k", value), Op::put("s/l", value)])
                .commit()
                .await?
                .succeeded()
        );
        let change = despite_cancellation(async || changes.next().await).await;
        assert!(matches!(&change, Some(Ok(Change::Events { events, .. })) if events.len() == 2));
        let events = despite_cancellation(async || watcher.next().await).await?.events;
        assert_eq!(events[0].kv, client.get("s/k").await?);
        let snapshot = despite_cancellation(async || cache.changed().await).await?;
        assert!(snapshot.len() == 2 && snapshot.iter().all(|pair| pair.value == value));
    }
    let session = client.session(LONG_TTL).await?;
    let mut renewals = client.keep_alive(session.id());
    assert!(despite_cancellation(async || renewals.next().await).await?.is_some());
    Ok(())
}

async fn errors_name_their_cause(client: &Client) -> Result<()> {
    let outside = client.with_namespace(Namespace::new("/other/"));
    let denied = outside.put("k", "v").await.expect_err("no permission");
    assert!(matches!(denied, Error::PermissionDenied) && !denied.may_have_been_applied());
    assert!(matches!(outside.cache("").await, Err(Error::PermissionDenied)));
    for mut changes in [outside.follow(""), outside.follow("").after_revision(1)] {
        let refusal = in_time("the refusal", changes.next()).await;
        assert!(matches!(refusal, Some(Err(Error::PermissionDenied))), "{refusal:?}");
        assert!(changes.next().await.is_none());
    }
    assert!(matches!(client.put("k", "v").lease(1).await, Err(Error::LeaseNotFound)));
    assert!(matches!(client.get("k").revision(i64::MAX).await, Err(Error::FutureRevision)));
    for size_bytes in [1_600_000, 3_000_000] {
        let refusal = client.put("k", vec![0; size_bytes]).await;
        assert!(matches!(refusal, Err(Error::RequestTooLarge)), "{refusal:?}");
    }
    assert!(matches!(builder().user("ann", "wrong").connect().await, Err(Error::AuthFailed)));
    assert!(matches!(Client::builder(["ftp://a"]).connect().await, Err(Error::InvalidInput(_))));
    Ok(())
}

async fn txn_refuses_parts_of_other_namespaces(client: &Client) -> Result<()> {
    let tenant = client.with_namespace("/app/tenant/");
    let guard = tenant.session(LONG_TTL).await?.lock("job").await?;
    let foreign: [Op; 6] = [
        tenant.get("k").into(),
        tenant.put("k", "v").into(),
        tenant.delete("").prefix().into(),
        tenant.txn().then([Op::delete("k")]).into(),
        client.txn().then([tenant.delete("k")]).into(),
        client.txn().when([guard.fence()]).into(),
    ];
    for op in foreign {
        for txn in [client.txn().then([op.clone()]), client.txn().otherwise([op])] {
            assert!(matches!(txn.await, Err(Error::InvalidInput(_))));
        }
    }
    let fenced = client.transaction(async |tx| {
        tx.when([guard.fence()]);
        Ok(())
    });
    assert!(matches!(fenced.await, Err(Error::InvalidInput(_))));

    let check = tenant.txn().when([guard.fence()]);
    assert!(check.clone().await?.succeeded());
    guard.unlock().await?;
    let response = check.await?.into_response();
    assert!(!response.succeeded && response.responses.is_empty());
    Ok(())
}

async fn put_with_ttl_expires(client: &Client) -> Result<()> {
    let put = client.put("ttl/long", "v");
    assert!(matches!(put.clone().lease(1).ttl(LONG_TTL).await, Err(Error::InvalidInput(_))));
    put.ttl(LONG_TTL).await?;
    client.put("ttl/short", "v").ttl(Duration::from_secs(8)).await?;
    wait_for_count(client, "ttl/", 1).await;
    assert!(client.get("ttl/long").await?.is_some());
    Ok(())
}

async fn debug_output_has_no_token(client: &Client) -> Result<()> {
    let request = client.authenticated(()).await?;
    let token = request.metadata().get("token").expect("a token").to_str().expect("text");
    let options = ClientOptions { token: Some(token.to_owned()), ..ClientOptions::default() };
    let mut watcher = client.watch(WatchCreateRequest { key: "k".into(), ..Default::default() });
    watcher.next().await?;
    let all = (&request, watcher, client.with_token(token.parse().ok()), Client::new(options));
    assert!(!format!("{all:?}").contains(token));
    Ok(())
}
