//! Stops a member, and frees what it holds.

use std::time::Duration;

use actix_rt::SystemRunner;
use castd_actors::actor_system::CheckpointerThread;
use castd_actors::actor_system::{ActorSystem, LastCheckpoint, Running};
use castd_actors::framework::Arbiters;
use castd_storage::MemberId;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::config::Config;
use crate::data_dir::DataDir;

/// How long a stop waits for a checkpoint that was due. If the checkpoint does not finish in time,
/// the next start has to replay more of the log.
const DUE_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a stop waits for a checkpoint that only saves the last writes.
const OPTIONAL_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(2);

/// A leadership transfer may take one election timeout plus this much time.
const LEADER_TRANSFER_SLACK: Duration = Duration::from_millis(1500);

/// After transferring leadership, the former leader keeps serving for this many heartbeat
/// intervals, because some followers may not know the new leader yet.
const LEADER_TRANSFER_HEARTBEATS: u32 = 2;

/// How long a stop waits for clients that have no room for the progress of their watchers.
const INFORM_TIMEOUT: Duration = Duration::from_millis(900);

/// The threads and the lock that a member has acquired so far.
#[derive(Default)]
pub(super) struct Held {
    pub(super) data_dir: Option<DataDir>,
    pub(super) actors: Option<Running>,
    checkpoint: Option<JoinHandle<()>>,
    pub(super) network: Arbiters,
}

impl Held {
    /// Stops the actors, if they run. The last checkpoint is finished in the background.
    pub(super) fn stop_actors(&mut self) {
        if let Some(actors) = self.actors.take() {
            self.checkpoint = Some(finish(actors.stop()));
        }
    }

    /// Stops the actors, and waits a limited time for a checkpoint of the last writes.
    pub(super) async fn stop_actors_cleanly(&mut self) {
        let Some(actors) = self.actors.take() else { return };
        let LastCheckpoint { checkpointer, is_due } = actors.stop_cleanly();
        let timeout = if is_due { DUE_CHECKPOINT_TIMEOUT } else { OPTIONAL_CHECKPOINT_TIMEOUT };
        let finished = self.checkpoint.insert(finish(checkpointer));
        if tokio::time::timeout(timeout, finished).await.is_err() {
            tracing::warn!("last checkpoint timed out; stopping without it");
        }
    }

    /// Waits for all threads that may use the data directory, and then unlocks it.
    pub(super) fn release(self, system: SystemRunner) {
        drop(self.network);
        if let Some(checkpoint) = self.checkpoint
            && !checkpoint.is_finished()
        {
            let _ = system.block_on(checkpoint);
        }
        // Dropping the runtime waits for its blocking tasks, such as a migration.
        drop(system);
        // The import of a snapshot, for example, may still create and remove files.
        if let Some(data_dir) = self.data_dir {
            data_dir.unlock_when_unused();
        }
    }
}

/// Waits in the background until the requested checkpoints are written.
fn finish(checkpointer: CheckpointerThread) -> JoinHandle<()> {
    spawn_blocking(move || checkpointer.stop())
}

/// Transfers leadership to another voter, if this member is the leader. Called while clients are
/// still served, so that they do not have to wait for an election.
pub(super) async fn transfer_leadership(actors: &ActorSystem, config: &Config) {
    if !actors.raft_status().is_leader || actors.view().cluster().voters().count() < 2 {
        return;
    }
    tracing::info!("leadership transfer starting");
    let timeout = config.election_timeout() + LEADER_TRANSFER_SLACK;
    // With `MemberId::NONE`, raft chooses the new leader among the connected voters.
    match tokio::time::timeout(timeout, actors.raft().transfer_leader(MemberId::NONE)).await {
        Ok(Ok(())) => {
            tracing::info!("leadership transfer finished");
            // Followers learn of the new leader from its first heartbeat. Until then this member
            // forwards their requests.
            tokio::time::sleep(LEADER_TRANSFER_HEARTBEATS * config.heartbeat()).await;
        }
        Ok(Err(error)) => tracing::warn!(%error, "leadership transfer failed"),
        Err(_) => tracing::warn!("leadership transfer took too long"),
    }
}

/// Tells the watchers their progress, from which their clients resume at the next member.
pub(super) async fn inform_watchers(actors: &ActorSystem) {
    // A watcher that is not informed resumes after its last event, as with etcd.
    let _ = tokio::time::timeout(INFORM_TIMEOUT, actors.inform_watchers()).await;
}
