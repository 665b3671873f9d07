//! What stands between a client and its server.

use std::time::Duration;

use castd_client::{Client, Error, KeyValue, Op, Result};
use futures_util::TryStreamExt;
use futures_util::future::try_join_all;

use crate::support::{builder, builder_of, count, eventually};

/// More than nginx's 128 streams for a connection.
const CACHES: usize = 200;
const WRITERS: i64 = 16;
const PUTS: i64 = 40;

/// `ENDPOINTS` is nginx, which closes each connection after 100 requests. `SLOW` is a relay that delays data.
/// `PEER` is the server's peer address, and `TLS` a server that expects TLS.
pub async fn run() -> Result<()> {
    let client = builder().connect().await?;
    writes_survive_closing_connections(&client).await?;
    many_caches_leave_room_for_calls(&client).await?;
    list_adapts_to_a_slow_link(&client).await?;
    wrong_endpoints_are_skipped_or_named().await
}

async fn writes_survive_closing_connections(client: &Client) -> Result<()> {
    let write = async |writer: i64| {
        for number in 0..PUTS {
            client.put(format!("puts/{writer}/{number}"), "").await?;
        }
        Ok::<_, Error>(())
    };
    try_join_all((0..WRITERS).map(write)).await?;
    assert_eq!(count(client, "puts/").await?, WRITERS * PUTS);
    Ok(())
}

async fn many_caches_leave_room_for_calls(client: &Client) -> Result<()> {
    let mut caches = Vec::new();
    for _ in 0..CACHES {
        caches.push(client.cache("cached/").await?);
    }
    client.put("cached/key", "v").await?;
    let are_current = async || caches.iter().all(|cache| cache.get("cached/key").is_some());
    eventually("all caches have the key", are_current).await;
    Ok(())
}

async fn list_adapts_to_a_slow_link(client: &Client) -> Result<()> {
    for batch in 0..10 {
        let put = |number| Op::put(format!("large/{batch}/{number}"), [0; 8000]);
        assert!(client.txn().then((0..100).map(put)).await?.succeeded());
    }
    let slow = builder_of("SLOW").connect().await?.with_timeout(Duration::from_secs(3));
    let pairs: Vec<KeyValue> = slow.list("large/").try_collect().await?;
    assert_eq!(pairs.len(), 1000);

    // The first page is too large already.
    for number in 0..16 {
        client.put(format!("huge/{number}"), vec![0; 300_000]).await?;
    }
    assert!(slow.list("huge/").next().await.expect("a first key").is_ok());
    Ok(())
}

async fn wrong_endpoints_are_skipped_or_named() -> Result<()> {
    let endpoint = |variable| std::env::var(variable).expect("the test names the endpoint");
    let wrong = [endpoint("PEER"), endpoint("TLS")];
    // One client begins at each endpoint.
    for _ in 0..3 {
        let builder = Client::builder([&wrong[0], &wrong[1], &endpoint("ENDPOINTS")]);
        builder.connect().await?.put("k", "v").await?;
    }
    for (endpoint, cause) in
        [(&*wrong[0], "peer URL"), (&wrong[1], "TLS"), ("localhost", "no port")]
    {
        let builder = Client::builder([endpoint]).timeout(Duration::from_secs(2));
        let error = builder.connect().await.expect_err("a wrong endpoint").to_string();
        assert!(error.contains(endpoint) && error.contains(cause), "{error}");
    }
    Ok(())
}
