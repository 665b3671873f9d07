//! The v2 API on three members.

use std::time::Duration;

use castd_client::v2::{ApiError, Client, Response, Watcher};
use castd_client::{Error, Result};

use crate::support::{LONG_TTL, ask, builder, despite_cancellation, eventually};

pub async fn run() -> Result<()> {
    let client = builder().namespace("/app/").build_v2()?;
    keys_are_compared_and_swapped(&client).await?;
    directories_and_ttls_work(&client).await?;
    clients_and_watches_fail_over().await
}

fn code(result: Result<Response>) -> u32 {
    match result {
        Err(Error::V2(refusal)) => refusal.code,
        other => panic!("no refusal: {other:?}"),
    }
}

async fn next(changes: &mut Watcher) -> Result<Response> {
    despite_cancellation(async || changes.next().await).await.expect("the watch goes on")
}

async fn keys_are_compared_and_swapped(client: &Client) -> Result<()> {
    let key = "/a b?c=%2F&ü";
    assert_eq!(code(client.get(key).await), ApiError::KEY_NOT_FOUND);
    let created = client.set(key, "1+1=2&x").if_exists(false).await?.node;
    assert_eq!((created.key.as_str(), created.value.as_deref()), (key, Some("1+1=2&x")));
    assert_eq!(client.get(key).await?.node, created);
    assert_eq!(code(client.set(key, "").if_exists(false).await), ApiError::KEY_EXISTS);
    assert_eq!(code(client.compare_and_swap(key, "no", "2").await), ApiError::COMPARE_FAILED);
    let swapped = client.compare_and_swap(key, "1+1=2&x", "2").await?;
    assert_eq!(code(client.delete(key).if_index(created.modified_index).await), 101);
    assert_eq!(swapped.prev_node, Some(created));
    assert_eq!(client.delete(key).if_value("2").await?.action, "compareAndDelete");
    assert!(matches!(client.get("../outside").await, Err(Error::InvalidInput(_))));
    Ok(())
}

async fn directories_and_ttls_work(client: &Client) -> Result<()> {
    assert!(client.create_dir("queue").await?.node.dir);
    client.append("queue", "first").await?;
    client.append("queue", "second").await?;
    let queue = client.get("queue").recursive().await?;
    let values: Vec<_> = queue.node.nodes.iter().map(|node| node.value.as_deref()).collect();
    assert_eq!(values, [Some("first"), Some("second")]);
    assert_eq!(code(client.delete_dir("queue").await), ApiError::DIRECTORY_NOT_EMPTY);

    let mut changes = client.watch("queue", queue.index);
    client.set("queue/short", "v").ttl(LONG_TTL).await?;
    client.refresh("queue/short", Duration::from_millis(1)).await?;
    assert_eq!(next(&mut changes).await?.action, "set");
    let expired = next(&mut changes).await?;
    assert_eq!((expired.action.as_str(), expired.node.key.as_str()), ("expire", "/queue/short"));
    client.delete_dir("queue").recursive().await?;
    Ok(())
}

async fn clients_and_watches_fail_over() -> Result<()> {
    let index = builder().build_v2()?.get("/").await?.index;
    // One writer and one watcher begin at each member.
    let mut clients = Vec::new();
    for _ in 0..3 {
        let client = builder().timeout(Duration::from_secs(3)).build_v2()?;
        clients.push((builder().build_v2()?.watch("rounds", index), client));
    }
    let mut round = 0;
    while ask("next").await != "done" {
        round += 1;
        let key = format!("/rounds/{round}");
        // The writers do not share the watchers' clients, which have to notice a fault by themselves.
        for (_, client) in &clients {
            let is_written = async || match client.set(&key, "v").if_exists(false).await {
                Ok(_) | Err(Error::V2(ApiError { code: ApiError::KEY_EXISTS, .. })) => true,
                Err(_) => false,
            };
            eventually("a write succeeds", is_written).await;
        }
        for (changes, _) in &mut clients {
            assert_eq!(next(changes).await?.node.key, key);
        }
    }
    Ok(())
}
