//! Streams and caches after interruptions, compactions and restores.
//!
//! `ENDPOINTS` is a relay that the test can stall and block. `DIRECT` is the server.

use castd_client::proto::etcdserverpb::CompactionRequest;
use castd_client::{Cache, Change, Client, Error, Follow, Reset, Result};

use crate::support::{ask, builder, builder_of, eventually, in_time};

struct Followers {
    direct: Client,
    changes: Follow,
    cache: Cache,
}

pub async fn run() -> Result<()> {
    let direct = builder_of("DIRECT").connect().await?;
    let client = builder().connect().await?;
    direct.put("k/a", "first").await?;
    let cache = client.cache("k/").await?;
    let mut followers = Followers { direct: direct.clone(), changes: client.follow("k/"), cache };
    assert!(matches!(followers.next().await?, Change::Listed { .. }));

    // Nothing but the silence tells the client of this fault.
    followers.interrupt("stall").await?;
    direct.put("k/b", "first").await?;
    ask("resume").await;
    assert!(matches!(followers.next().await?, Change::Resumed));
    assert!(matches!(followers.next().await?, Change::Events { .. }));
    followers.wait_for_cache().await?;
    assert_eq!(followers.cache.snapshot().reset_count(), 0);

    // The deletion has the revision of the compaction.
    followers.interrupt("block").await?;
    let mut overtaken = direct.list("k/").page_size(1);
    overtaken.next().await.expect("a first key")?;
    let revision = direct.delete("k/a").await?.header.unwrap_or_default().revision;
    direct.call(CompactionRequest { revision, physical: true }).await?;
    assert!(matches!(overtaken.next().await, Some(Err(Error::Compacted))));
    followers.expect_reset(Reset::Compacted).await?;

    // The new histories end before the revision of the followers, at it, and after it.
    for values in [&["a"][..], &["b"], &["c", "d", "e"]] {
        followers.interrupt("block").await?;
        ask("replace").await;
        for value in values {
            direct.update("k/b", |_| value).await?;
        }
        followers.expect_reset(Reset::Restored).await?;
    }
    Ok(())
}

impl Followers {
    async fn next(&mut self) -> Result<Change> {
        in_time("the next change", self.changes.next()).await.expect("the stream goes on")
    }

    async fn interrupt(&mut self, fault: &str) -> Result<()> {
        ask(fault).await;
        assert!(matches!(self.next().await?, Change::Interrupted(_)));
        let knows = async || self.cache.snapshot().interruption().is_some();
        eventually("the cache notices the fault", knows).await;
        Ok(())
    }

    async fn expect_reset(&mut self, cause: Reset) -> Result<()> {
        let resets = self.cache.snapshot().reset_count();
        ask("resume").await;
        let change = self.next().await?;
        assert!(matches!(change, Change::Reset(found) if found == cause), "{change:?}");
        let stored = self.direct.get("k/").prefix().await?.kvs;
        assert!(matches!(self.next().await?, Change::Listed { pairs, .. } if pairs == stored));
        self.wait_for_cache().await?;
        let snapshot = self.cache.snapshot();
        assert_eq!((snapshot.last_reset(), snapshot.reset_count()), (Some(cause), resets + 1));
        Ok(())
    }

    async fn wait_for_cache(&self) -> Result<()> {
        let stored = self.direct.get("k/").prefix().await?.kvs;
        let is_current = async || {
            let snapshot = self.cache.snapshot();
            snapshot.interruption().is_none() && snapshot.iter().eq(&stored)
        };
        eventually("the cache equals the store", is_current).await;
        Ok(())
    }
}
