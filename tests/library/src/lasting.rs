//! States that last: keys that stay quiet, a member that stays behind, and a permission that stays lost.

use std::time::Duration;

use castd_client::proto::etcdserverpb::{CompactionRequest, WatchCreateRequest};
use castd_client::{Error, Result};
use futures_util::FutureExt;

use crate::support::{LONG_TTL, ask, builder, builder_of, eventually, in_time};

/// The members report progress only every ten minutes on their own.
pub async fn quiet_keys() -> Result<()> {
    let client = builder().connect().await?;
    let cache = client.cache("quiet").await?;
    let mut watcher =
        client.watch(WatchCreateRequest { key: "quiet".into(), ..Default::default() });
    assert!(watcher.next().await?.created);
    let direct = builder_of("DIRECT").connect().await?;
    let mut revision = 0;
    for _ in 0..5 {
        revision = direct.put("busy", "").await?.header.unwrap_or_default().revision;
    }
    let has_advanced = async || {
        assert!(watcher.next().now_or_never().is_none(), "nobody has asked for progress");
        watcher.next_revision() > revision
    };
    eventually("the watch advances", has_advanced).await;
    direct.call(CompactionRequest { revision, physical: true }).await?;

    ask("restart all").await;
    eventually("a write", async || direct.put("quiet", "").await.is_ok()).await;
    eventually("the cache has the key", async || cache.get("quiet").is_some()).await;
    assert_eq!(cache.snapshot().reset_count(), 0);
    loop {
        let response = in_time("an event", watcher.next()).await?;
        if !response.created {
            assert!(!response.events.is_empty(), "{response:?}");
            return Ok(());
        }
    }
}

/// `ENDPOINTS` is a member that the test cuts off from its peers. `DIRECT` names these peers.
pub async fn lagging_member() -> Result<()> {
    let direct = builder_of("DIRECT").connect().await?;
    let guard = direct.session(LONG_TTL).await?.lock("job").await?;
    let lagging = builder().connect().await?;
    assert!(lagging.get(guard.key()).await?.is_some());
    let stale_read = lagging.get(guard.key()).serializable();
    let fenced = lagging.with_timeout(Duration::from_secs(1)).txn().when([guard.fence()]);
    ask("cut off").await;
    guard.unlock().await?;
    assert!(stale_read.clone().await?.is_some());
    for txn in [fenced.clone(), fenced.then([stale_read])] {
        assert!(txn.await.is_err(), "a member has judged a fence alone");
    }
    Ok(())
}

pub async fn lost_permission() -> Result<()> {
    let mut cache = builder().connect().await?.cache("/app/").await?;
    assert!(!cache.snapshot().is_ended());
    ask("forbid and restart").await;
    while in_time("the end of the cache", cache.changed()).await.is_ok() {}
    let snapshot = cache.snapshot();
    assert!(snapshot.is_ended());
    assert!(matches!(snapshot.interruption(), Some(Error::PermissionDenied)), "{snapshot:?}");
    Ok(())
}
