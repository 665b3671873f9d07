//! Notices when this member's store differs from those of its peers, while one of them runs etcd.
//!
//! Unlike the checks in `corruption`, it is always on, runs on every member, and raises no alarm: a
//! member on trial must not stop the others. A member that differs from a majority quarantines itself.
//! One that differs from a voter, while no majority agrees with it, is in doubt: it serves, but sends no
//! snapshot, which could make wrong data the majority's.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use prometheus::{IntCounter, IntGauge, Registry};
use tokio::time::{Instant, sleep};

use super::corruption::difference;
use super::handle::ActorSystem;
use super::quarantine::Quarantine;
use crate::cluster::quorum;
use crate::raft_node::{RaftMessage, Trust};
use crate::shared::{Error, run_blocking};

/// The pause between comparisons is a second for this many bytes of the store. etcd delays writes while
/// it hashes, so a large store is compared less often.
const BYTES_PER_PAUSE_SECOND: u64 = 500_000;
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// Time for a peer's hash, in addition to a multiple of the time of this member's.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_FACTOR: u32 = 10;
/// Pause before a difference is checked again. Only a difference in both comparisons counts.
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
    snap_dir: PathBuf,
    quarantine: Quarantine,
    trust: Trust,
    /// Whether no majority has agreed since the data was taken over from etcd, or since the last new difference.
    is_unproven: bool,
    /// The peers whose store has equalled this member's since the last new difference.
    agreeing: BTreeSet<u64>,
    /// The peers whose store differed from this member's at their last comparison.
    differing: BTreeSet<u64>,
    comparisons: IntCounter,
    differing_gauge: IntGauge,
    quarantined_gauge: IntGauge,
}

impl DivergenceMonitor {
    /// Registers the metrics, and continues the quarantine that `snap_dir` has. Data that `is_taken_over`
    /// from etcd is compared even if no peer runs etcd.
    ///
    /// # Errors
    /// When a name is already registered.
    pub async fn new(
        actors: ActorSystem,
        snap_dir: PathBuf,
        is_taken_over: bool,
        registry: &Registry,
    ) -> Result<Self, prometheus::Error> {
        let comparisons = IntCounter::new(
            "castd_peer_hash_comparisons_total",
            "Hashes that were compared with a peer while a member ran etcd.",
        )?;
        let differing_gauge = IntGauge::new(
            "castd_peers_diverged",
            "Peers whose store differed from this member's at the last comparison.",
        )?;
        let quarantined_gauge = IntGauge::new(
            "castd_quarantined",
            "1 if this member serves no keys, because its store differs from that of a majority.",
        )?;
        registry.register(Box::new(comparisons.clone()))?;
        registry.register(Box::new(differing_gauge.clone()))?;
        registry.register(Box::new(quarantined_gauge.clone()))?;
        let (stored, differing) = (Quarantine::read(&snap_dir), BTreeSet::new());
        let quarantine = Quarantine::None;
        let mut monitor = Self {
            actors,
            snap_dir,
            quarantine,
            trust: Trust::Full,
            is_unproven: is_taken_over,
            agreeing: BTreeSet::new(),
            differing,
            comparisons,
            differing_gauge,
            quarantined_gauge,
        };
        monitor.enter(stored).await;
        Ok(monitor)
    }

    /// Whether this member's store is known to have differed from that of a majority.
    pub fn has_differed(&self) -> bool {
        self.quarantine != Quarantine::None
    }

    /// Repeats [`Self::check`].
    pub async fn run(mut self) -> Infallible {
        loop {
            let pause = Duration::from_secs(self.actors.view().db_size() / BYTES_PER_PAUSE_SECOND);
            sleep(pause.clamp(PAUSE_MIN, PAUSE_MAX)).await;
            self.check().await;
        }
    }

    /// Compares this member's store with those of the connected peers.
    pub async fn check(&mut self) {
        let peers = self.actors.peers();
        let may_differ = !self.differing.is_empty()
            || self.is_unproven
            || self.trust != Trust::Full
            || self.has_differed();
        if peers.oldest_etcd().is_none() && !may_differ {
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
                if self.differing.insert(peer) {
                    self.agreeing.clear();
                    self.is_unproven = true;
                }
                tracing::error!({ "remote-peer-id" = id, revision }, "data differs from that of remote peer");
            } else if self.differing.remove(&peer) || self.comparisons.get() == 0 {
                tracing::info!({ "remote-peer-id" = id, revision }, "data equals that of remote peer");
            }
        }
        self.agreeing.extend(verdicts.iter().filter(|it| !it.differs).map(|it| it.peer));
        self.differing.retain(|peer| peers.programs.contains_key(peer));
        self.is_unproven &= !self.is_with_majority();
        self.enter(self.next_quarantine(&verdicts)).await;
        self.store_quarantine().await;
        self.differing_gauge.set(self.differing.len() as i64);
        self.comparisons.inc_by(verdicts.len() as u64);
    }

    fn voters(&self) -> BTreeSet<u64> {
        BTreeSet::from_iter(self.actors.view().cluster().conf_state().voters)
    }

    /// Whether a majority of the voters is known to have this member's data.
    fn is_with_majority(&self) -> bool {
        let (voters, own) = (self.voters(), self.actors.identity.member_id);
        let agreeing = voters.iter().filter(|id| **id == own || self.agreeing.contains(id));
        agreeing.count() >= quorum(voters.len())
    }

    fn next_quarantine(&self, verdicts: &[Verdict]) -> Quarantine {
        let voters = self.voters();
        let of_voters = verdicts.iter().filter(|verdict| voters.contains(&verdict.peer));
        let (differing, equal): (Vec<&Verdict>, _) = of_voters.partition(|verdict| verdict.differs);
        let own_vote = usize::from(voters.contains(&self.actors.identity.member_id));
        let majority = quorum(voters.len());
        match self.quarantine {
            Quarantine::None if differing.len() >= majority => Quarantine::Active,
            _ if !equal.is_empty() && equal.len() + own_vote >= majority => Quarantine::None,
            unchanged => unchanged,
        }
    }

    /// A member in doubt leaves the leadership to a differing etcd, which can send snapshots.
    fn next_trust(&self) -> Trust {
        let (peers, voters) = (self.actors.peers(), self.voters());
        let mut differing = self.differing.intersection(&voters).peekable();
        let is_in_doubt = differing.peek().is_some() && self.is_unproven;
        let is_active_etcd = |peer| {
            peers.active_since.contains_key(peer)
                && peers.programs.get(peer).is_some_and(|it| it.etcd_version().is_some())
        };
        match self.quarantine {
            Quarantine::Active => Trust::None,
            Quarantine::None if is_in_doubt && differing.any(is_active_etcd) => Trust::None,
            Quarantine::None if is_in_doubt => Trust::NoSnapshots,
            _ => Trust::Full,
        }
    }

    async fn enter(&mut self, next: Quarantine) {
        let was_active = std::mem::replace(&mut self.quarantine, next) == Quarantine::Active;
        let (is_active, trust) = (next == Quarantine::Active, self.next_trust());
        if std::mem::replace(&mut self.trust, trust) != trust {
            // Fails only when the member stops.
            let _ = self.actors.raft_requests.send(RaftMessage::SetTrust(trust)).await;
        }
        if is_active == was_active {
            return;
        }
        if is_active {
            let id = self.actors.identity.member_id;
            tracing::error!(
                "quarantined: the data of this member differs from that of a majority, so it serves no keys. \
                 To replace it: stop it, run 'castctl member remove {id:x}' and 'castctl member add' at \
                 another member, move its data and WAL directories away, and start it with \
                 --initial-cluster-state=existing. To keep its data instead: stop it, and run \
                 'castutl lift-quarantine'"
            );
        } else {
            tracing::info!("the quarantine has ended: the data equals that of a majority");
        }
        self.actors.is_quarantined.set(Arc::new(is_active));
        self.quarantined_gauge.set(i64::from(is_active));
    }

    /// After a failure, the next check tries again.
    async fn store_quarantine(&self) {
        let (state, dir) = (self.quarantine, self.snap_dir.clone());
        let storing =
            move |_| if Quarantine::read(&dir) == state { Ok(()) } else { state.write(&dir) };
        if let Ok(Err(error)) = run_blocking(storing).await {
            tracing::error!(%error, dir = %self.snap_dir.display(), "failed to store the quarantine");
        }
    }

    /// Leaves out peers that do not answer, or were compacted at another revision.
    async fn compare(&self, peers: Vec<u64>) -> Vec<Verdict> {
        if peers.is_empty() {
            return Vec::new();
        }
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
                Ok(answer)
                    if (answer.hash, answer.compact_revision)
                        == (own.hash, own.compact_revision) =>
                {
                    false
                }
                Err(Error::FutureRevision) => true,
                _ => return None,
            };
            Some(Verdict { peer, revision, differs })
        });
        verdicts.collect()
    }
}
