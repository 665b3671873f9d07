//! Deletes the objects that the retention no longer needs. It writes nothing, not even a temporary file, so it
//! makes room in a full bucket.

use std::time::Duration;

use tokio::time::sleep;

use super::Archiver;
use crate::name::{Kind, Object};
use crate::{ChainId, Error, Observer, Timestamp};

/// Ended chains are checked once in each retention period, within these limits.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
const CHECK_INTERVAL_MAX: Duration = Duration::from_hours(1);

struct Unobserved;

impl Observer for Unobserved {
    fn progress(&self, _: &'static str, _: u64, _: u64) {}
    fn note(&self, _: &str) {}
}

impl Archiver {
    pub(super) async fn apply_retention(&self, chain: ChainId) {
        if let Err(error) = self.delete_expired(chain).await {
            self.report("retention", &error);
        }
    }

    /// Deletes only in this chain, and only behind a base that can be read.
    async fn delete_expired(&self, id: ChainId) -> Result<(), Error> {
        // A clock that was behind for a while has given old times to the objects of a young chain.
        if let Some((begun, at)) = self.begun.get()
            && begun == id
            && at.elapsed() < self.schedule.retention
        {
            return Ok(());
        }
        let Some((kept, expired)) =
            self.bucket.chain(id).await?.and_then(|chain| chain.expired(self.cutoff()))
        else {
            return Ok(());
        };
        self.bucket.check(kept).await?;
        self.delete(&expired, kept).await
    }

    pub(super) async fn expire_ended_chains(&self) -> ! {
        loop {
            let ids =
                self.bucket.chain_ids().await.inspect_err(|error| self.report("retention", error));
            for id in ids.into_iter().flatten().filter(|id| *id != self.followed.get()) {
                if let Err(error) = self.keep_last_state(id).await {
                    self.report("retention", &error);
                }
            }
            sleep(self.schedule.retention.clamp(CHECK_INTERVAL_MIN, CHECK_INTERVAL_MAX)).await;
        }
    }

    /// The last state stays for good: after a cluster was emptied, it may be the only good data.
    async fn keep_last_state(&self, id: ChainId) -> Result<(), Error> {
        let chain = self.bucket.chain(id).await?.filter(|chain| chain.end.time < self.cutoff());
        let Some(chain) = chain else { return Ok(()) };
        let Some(kept) = chain.base_for(chain.end) else { return Ok(()) };
        let expired = chain.objects_before(kept);
        if expired.is_empty() {
            return Ok(());
        }
        self.bucket.check(kept).await?;
        let after = kept.name.to.revision;
        let last = chain.end.revision;
        self.bucket.visit_changes(&chain, after, last, &Unobserved, |_, _| Ok(())).await?;
        self.delete(&expired, kept).await
    }

    /// A clock that has jumped ahead since the start lets nothing expire early.
    fn cutoff(&self) -> Timestamp {
        let now = Timestamp::now();
        let jump = now.since(self.started_at).saturating_sub(self.started.elapsed());
        now.minus(jump).minus(self.schedule.retention)
    }

    /// The bases go first, from the oldest. A reader can then tell an expired object from a lost one.
    async fn delete(&self, expired: &[Object], kept: Object) -> Result<(), Error> {
        for objects in expired.split_inclusive(|it| matches!(it.name.kind, Kind::Base { .. })) {
            self.bucket.delete(objects).await?;
        }
        tracing::info!(chain = %kept.name.chain, objects = expired.len(), before = kept.name.to.revision, "deleted expired objects");
        Ok(())
    }
}
