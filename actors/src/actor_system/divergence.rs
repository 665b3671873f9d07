//! Notices when this member's store differs from those of its peers, while one of them runs etcd.
//!
//! Unlike the checks in `corruption`, it is always on, runs on every member, and raises no alarm: a
//! member on trial must not stop the others.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use prometheus::{IntCounter, IntGauge, Registry};
use tokio::time::{Instant, sleep};

use super::corruption::difference;
use super::handle::ActorSystem;
use crate::cluster::quorum;
use crate::shared::Error;

/// The pause between comparisons is a second for this many bytes of the store. etcd delays writes while
/// it hashes, so a large store is compared less often.
const BYTES_PER_PAUSE_SECOND: u64 = 500_000;
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// Time for a peer's hash, in addition to a multiple of the time of this member's.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_FACTOR: u32 = 10;
/// Pause before a difference is checked again: etcd's hash can differ in the middle of a compaction.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(500);

/// The comparison with one peer.
struct Verdict {
    peer: u64,
    revision: i64,
    differs: bool,
}

/// Compares hashes, and reports the results.
#[derive(Debug)]
pub struct DivergenceMonitor {
    actors: ActorSystem,
    comparisons: IntCounter,
    differing: IntGauge,
}

impl DivergenceMonitor {
    /// Registers the metrics.
    ///
    /// # Errors
    /// When a name is already registered.
    pub fn new(actors: ActorSystem, registry: &Registry) -> Result<Self, prometheus::Error> {
        let comparisons = IntCounter::new(
            "castd_peer_hash_comparisons_total",
            "Hashes that were compared with a peer while a member ran etcd.",
        )?;
        let differing = IntGauge::new(
            "castd_peers_diverged",
            "Peers whose store differed from this member's at the last comparison.",
        )?;
        registry.register(Box::new(comparisons.clone()))?;
        registry.register(Box::new(differing.clone()))?;
        Ok(Self { actors, comparisons, differing })
    }

    /// Repeats [`Self::check`].
    pub async fn run(self) -> Infallible {
        loop {
            let pause = Duration::from_secs(self.actors.view().db_size() / BYTES_PER_PAUSE_SECOND);
            sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX)).await;
            self.check().await;
        }
    }

    /// Compares this member's store with those of the connected peers.
    pub async fn check(&self) {
        let peers = self.actors.peers();
        let mut differing = BTreeSet::clone(&self.actors.differing_peers.get());
        if peers.oldest_etcd().is_none() && differing.is_empty() {
            return;
        }
        let mut verdicts = self.compare(peers.active_since.keys().copied().collect()).await;
        let suspects = verdicts.extract_if(.., |verdict| verdict.differs);
        let suspects: Vec<u64> = suspects.map(|verdict| verdict.peer).collect();
        if !suspects.is_empty() {
            sleep(CONFIRMATION_DELAY).await;
            verdicts.extend(self.compare(suspects).await);
        }
        for &Verdict { peer, revision, differs } in &verdicts {
            let id = format!("{peer:x}");
            if differs {
                differing.insert(peer);
                tracing::error!({ "remote-peer-id" = id, revision }, "data differs from that of remote peer");
            } else if differing.remove(&peer) || self.comparisons.get() == 0 {
                tracing::info!({ "remote-peer-id" = id, revision }, "data equals that of remote peer");
            }
        }
        differing.retain(|peer| peers.programs.contains_key(peer));
        self.differing.set(differing.len() as i64);
        self.actors.differing_peers.set(Arc::new(differing));
        self.comparisons.inc_by(verdicts.len() as u64);
    }

    /// Leaves out peers that do not answer, or were compacted at another revision.
    async fn compare(&self, peers: Vec<u64>) -> Vec<Verdict> {
        let (actors, start) = (&self.actors, Instant::now());
        let Ok(own) = actors.hash_kv(0).await else { return Vec::new() };
        let deadline = Instant::now() + ANSWER_TIMEOUT + ANSWER_FACTOR * start.elapsed();
        let revision = own.hash_revision;
        // Asked for its compact revision, a member answers with the hash from before the compaction.
        let asked = if revision == own.compact_revision { 0 } else { revision };
        let answers = join_all(peers.iter().map(|id| actors.ask_hash(*id, asked, deadline))).await;
        // What the peers had applied is applied here, too.
        let Ok(view) = actors.read_index().await.map(|()| actors.view()) else { return Vec::new() };
        let newest = (view.revision(), view.compact_revision());
        let verdicts = peers.into_iter().zip(answers).filter_map(|(peer, answer)| {
            let differs = match answer {
                Ok(answer) if answer.revision > newest.0 => true,
                Ok(answer) if asked == 0 && answer.revision != revision => return None,
                Ok(answer) if difference(&own, newest, &answer).is_some() => true,
                Ok(answer) if answer.compact_revision == own.compact_revision => false,
                Err(Error::FutureRevision) => true,
                _ => return None,
            };
            Some(Verdict { peer, revision, differs })
        });
        verdicts.collect()
    }
}

impl ActorSystem {
    /// Whether this member's store differs from those of a majority of the voters.
    pub fn differs_from_majority(&self) -> bool {
        let (view, differing) = (self.view(), self.differing_peers.get());
        let voters = || view.cluster().voters();
        voters().filter(|voter| differing.contains(&voter.id)).count() >= quorum(voters().count())
    }
}
