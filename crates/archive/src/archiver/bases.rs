//! Takes bases when they are due, and applies the retention after each base.

use std::fs::File;
use std::io::Write;
use std::time::Duration;

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use castd_proto::etcdserverpb::{
    AuthRoleListRequest, AuthStatusRequest, AuthUserListRequest, SnapshotRequest,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::{Archiver, RETRY_PAUSE, is_permanent};
use crate::bucket::Content;
use crate::format::{Encoder, Trailer};
use crate::name::{Kind, Name, Object};
use crate::{ChainId, Damage, Error, Point, Timestamp, run_blocking, snapshot};

/// How often the reasons for an early base are checked. etcd passes `AuthStatus` through its log.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// After a base, an early base waits this many times as long as the member took for the snapshot.
const REST_FACTOR: u32 = 10;
/// Smaller segments cause no early base, even if they have outgrown the last base.
const EARLY_BYTES_MIN: u64 = 64 << 20;
/// The least age of a base before the size of its segments causes an early base.
const OUTGROWN_AGE_MIN: Duration = Duration::from_secs(60);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(300);

struct Bases<'a> {
    archiver: &'a Archiver,
    chain: Option<ChainId>,
    /// The base that the new segments of `chain` build on.
    last: Option<Object>,
    next_check: Instant,
}

/// Returns only a permanent error.
pub(super) async fn run(archiver: &Archiver, mut confirmed: watch::Receiver<ChainId>) -> Error {
    let mut bases = Bases { archiver, chain: None, last: None, next_check: Instant::now() };
    let mut pause = RETRY_PAUSE;
    loop {
        confirmed.changed().await.expect("the follower outlives this loop");
        let chain = *confirmed.borrow();
        match bases.step(chain, &mut confirmed).await {
            Ok(()) => pause = RETRY_PAUSE,
            Err(error) if is_permanent(&error) => return error,
            Err(error) => {
                archiver.report("base", &error);
                sleep(pause).await;
                // Only an attempt that reaches the snapshot costs the member much.
                if !matches!(error, Error::Bucket(_)) {
                    pause = RETRY_PAUSE_MAX.min(2 * pause);
                }
            }
        }
        confirmed.mark_unchanged();
    }
}

impl Bases<'_> {
    async fn step(
        &mut self,
        chain: ChainId,
        confirmed: &mut watch::Receiver<ChainId>,
    ) -> Result<(), Error> {
        let archiver = self.archiver;
        if self.chain != Some(chain) {
            self.find_last(chain).await?;
            // A restart with a shorter retention makes room in a full bucket.
            archiver.apply_retention(chain).await;
        }
        if !self.is_due().await? {
            return Ok(());
        }
        let started = Instant::now();
        let (name, file) = archiver.take_base(chain).await?;
        self.next_check = Instant::now() + CHECK_INTERVAL.max(REST_FACTOR * started.elapsed());
        // The cluster may have been restored since the last confirmation.
        confirmed.mark_unchanged();
        if confirmed.changed().await.is_err() || *confirmed.borrow() != chain {
            return Ok(());
        }
        archiver.segment_bytes.set(0);
        archiver.upload(&name, &file).await;
        let size_bytes = file.size_bytes()?;
        drop(file);
        self.set_last(Some(Object { name, size_bytes }));
        tracing::info!(%chain, revision = name.to.revision, size_bytes, "saved a base");
        archiver.apply_retention(chain).await;
        Ok(())
    }

    async fn find_last(&mut self, id: ChainId) -> Result<(), Error> {
        let chain = self.archiver.bucket.chain(id).await?;
        let mut last = chain.as_ref().and_then(|chain| chain.base_for(chain.end));
        if let Some(base) = last
            && let Err(error) = self.archiver.bucket.check(base).await
        {
            self.archiver.report("base", &error);
            last = None;
        }
        self.chain = Some(id);
        self.set_last(last);
        if let Some((chain, base)) = chain.zip(self.last) {
            let segments = chain.segments_between(base.name.to.revision, i64::MAX);
            self.archiver.segment_bytes.set(segments.iter().map(|it| it.size_bytes).sum());
        }
        Ok(())
    }

    fn set_last(&mut self, base: Option<Object>) {
        self.last = base;
        self.archiver.restorable.set(base.map(|it| it.name.chain));
        if let Some(base) = base {
            self.archiver.metrics.set_base(base.name.to.time);
        }
    }

    async fn is_due(&mut self) -> Result<bool, Error> {
        let Some(last) = self.last else { return Ok(true) };
        let age = Timestamp::now().since(last.name.to.time);
        if age >= self.archiver.schedule.base_interval {
            return Ok(true);
        }
        if Instant::now() < self.next_check {
            return Ok(false);
        }
        self.next_check = Instant::now() + CHECK_INTERVAL;
        if !self.archiver.bucket.has(last).await? {
            self.set_last(None);
            return Err(Damage::Missing.of(&last.name));
        }
        let is_outgrown = self.archiver.segment_bytes.get() > last.size_bytes.max(EARLY_BYTES_MIN);
        Ok(is_outgrown && age >= OUTGROWN_AGE_MIN
            || self.archiver.base_kind().await? != last.name.kind)
    }
}

impl Archiver {
    /// The kind of a base with the cluster's current users and roles, which make no events.
    async fn base_kind(&self) -> Result<Kind, Error> {
        let auth = match self.cluster.call(AuthStatusRequest {}).await {
            Ok(status) => status.auth_revision << 1 | u64::from(status.enabled),
            Err(status) if status.code() == Code::Unimplemented => self.hash_auth_names().await?,
            Err(status) => return Err(status.into()),
        };
        Ok(Kind::Base { auth })
    }

    /// etcd 3.4 has no auth revision. Hashes the names of users and roles, and whether a login is needed.
    async fn hash_auth_names(&self) -> Result<u64, Error> {
        let users = self.cluster.call(AuthUserListRequest {}).await?.users;
        let roles = self.cluster.call(AuthRoleListRequest {}).await?.roles;
        let request = self.cluster.in_time(self.cluster.client.authenticated(())).await?;
        let has_login = request.metadata().contains_key("token");
        Ok(crc32c::crc32c(format!("{users:?}{roles:?}{has_login}").as_bytes()).into())
    }

    /// Writes a base to a temporary file, so that a slow bucket does not hold the member.
    async fn take_base(&self, chain: ChainId) -> Result<(Name, File), Error> {
        let kind = self.base_kind().await?;
        let (_, before) = self.mark(Some(chain.cluster)).await?;
        let (snapshot, time) = self.download().await?;
        let key = self.bucket.key.clone();
        let writer = self.writer;
        run_blocking(move || {
            let mut encoder = tempfile::tempfile()
                .and_then(|file| Encoder::new(file, key.as_ref()))
                .map_err(Error::temporary)?;
            let at = Point { revision: snapshot::read(snapshot, &mut encoder)?, time };
            if at.revision < before.revision {
                return Err(Error::InvalidSnapshot("is older than the cluster's state"));
            }
            let name = Name { chain, from: at, to: at, writer, kind };
            let file = encoder.finish(Trailer { name: name.to_string(), ..Trailer::default() });
            Ok((name, file.map_err(Error::temporary)?))
        })
        .await
    }

    /// Returns a snapshot, and the time of its first bytes.
    async fn download(&self) -> Result<(File, Timestamp), Error> {
        let mut file = tempfile::tempfile().map_err(Error::temporary)?;
        let mut pieces =
            self.cluster.in_time(self.cluster.client.stream(SnapshotRequest {})).await?;
        // `tail` keeps the last bytes, which are the hash of all others.
        let mut digest = Context::new(&SHA256);
        let mut tail = Vec::new();
        let mut time = None;
        while let Some(piece) = self.cluster.in_time(pieces.message()).await? {
            time.get_or_insert_with(Timestamp::now);
            tail.extend_from_slice(&piece.blob);
            let content = tail.drain(..tail.len().saturating_sub(SHA256_OUTPUT_LEN));
            digest.update(content.as_slice());
            file.write_all(content.as_slice()).map_err(Error::temporary)?;
        }
        let time = time.filter(|_| digest.finish().as_ref() == tail);
        Ok((file, time.ok_or(Error::InvalidSnapshot("has a wrong hash"))?))
    }
}
