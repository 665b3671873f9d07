//! Starts and stops the actors.

use std::mem::ManuallyDrop;
use std::sync::Arc;
use std::thread::JoinHandle;

use actix::ArbiterHandle;

use super::ActorSystem;
use super::assemble::{HubParts, StartError, assemble};
use super::config::ActorSystemConfig;
use super::data_dir::Opened;
use crate::framework::{Arbiters, ThreadMailbox};
use crate::messages::checkpointer::CheckpointMessage;
use crate::messages::exit::ExitReceiver;
use crate::messages::mvcc::{MvccHandle, MvccMessage};
use crate::messages::reply::QueryReply;
use crate::messages::wal_writer::WalMessage;
use crate::peer_transport::PeerTransport;
use crate::watch_hub::WatchHub;

/// The threads of the running actors. Call [`Running::stop`] to stop them; dropping this value
/// leaves them running.
#[derive(Debug)]
pub struct Running {
    consensus: ArbiterHandle,
    arbiters: ManuallyDrop<Arbiters>,
    wal: ThreadMailbox<WalMessage>,
    wal_thread: JoinHandle<()>,
    mvcc: MvccHandle,
    mvcc_thread: JoinHandle<()>,
    checkpointer: CheckpointerThread,
}

/// Checkpointer's thread. The process may end without waiting for it, because an unfinished
/// checkpoint only leaves files behind, which a restart removes.
#[derive(Debug)]
pub struct CheckpointerThread {
    mailbox: ThreadMailbox<CheckpointMessage>,
    thread: JoinHandle<()>,
}

impl CheckpointerThread {
    /// Stops the thread, and waits until it has written the checkpoints that were requested.
    pub fn stop(self) {
        self.mailbox.send_blocking(CheckpointMessage::Stop);
        // A panic of the actor has ended the process.
        let _ = self.thread.join();
    }
}

/// What still runs after [`Running::stop_cleanly`].
#[derive(Debug)]
pub struct LastCheckpoint {
    /// May still be writing; see [`Running::stop`].
    pub checkpointer: CheckpointerThread,
    /// Whether the checkpoint was due. If not, it only saves the last writes.
    pub is_due: bool,
}

impl Running {
    /// The actix arbiter (thread) on which RaftNode runs. Services can use it to run on the same
    /// thread.
    pub fn consensus_arbiter(&self) -> ArbiterHandle {
        self.consensus.clone()
    }

    /// Stops the actors after writing everything in the WAL's mailbox to disk.
    ///
    /// The returned checkpointer may still be writing a checkpoint. The process may end without
    /// waiting for it, but must call [`CheckpointerThread::stop`] before opening the same data directory
    /// again.
    pub fn stop(self) -> CheckpointerThread {
        self.stop_with(MvccMessage::Stop)
    }

    /// As [`Self::stop`], and has the checkpointer save the last writes.
    pub fn stop_cleanly(self) -> LastCheckpoint {
        let (is_due, mut answer) = QueryReply::new(None);
        let checkpointer = self.stop_with(MvccMessage::StopCleanly { is_due });
        LastCheckpoint { checkpointer, is_due: answer.try_recv() == Ok(true) }
    }

    fn stop_with(self, stop: MvccMessage) -> CheckpointerThread {
        // Stop the arbiters first, because their actors send messages to the threads of Mvcc and
        // WalWriter.
        drop(ManuallyDrop::into_inner(self.arbiters));
        self.mvcc.stop(stop);
        self.wal.send_blocking(WalMessage::Stop);
        let _ = self.wal_thread.join();
        let _ = self.mvcc_thread.join();
        self.checkpointer
    }
}

/// Creates and starts all actors. They take ownership of the store and the log in `opened`.
///
/// # Errors
/// When a thread cannot be started, raft rejects its settings, or a metric's name is already
/// registered.
pub fn start(
    opened: Opened,
    config: &ActorSystemConfig,
) -> Result<(ActorSystem, Running, ExitReceiver), StartError> {
    let mut arbiters = Arbiters::default();
    let consensus = arbiters.start(c"consensus", 1)?.remove(0);
    let peer_arbiter = arbiters.start(c"peer-transport", config.has_peer_thread.into())?.pop();
    let hub_arbiters = arbiters.start(c"watch-hub", config.watch_threads.own())?;

    let parts = assemble(opened, config)?;

    let runtime = &config.runtime;
    // These three actors each get an OS thread.
    let wal_thread = runtime.spawn_on_thread("wal-writer", parts.wal)?;
    let started = runtime
        .spawn_on_thread("checkpointer", parts.checkpointer)
        .map(|thread| CheckpointerThread {
            mailbox: parts.actors.shared.to.checkpointer.clone(),
            thread,
        })
        .and_then(|checkpointer| match runtime.spawn_on_thread("mvcc", parts.mvcc) {
            Ok(mvcc_thread) => Ok((checkpointer, mvcc_thread)),
            Err(error) => {
                checkpointer.stop();
                Err(error)
            }
        });
    let (checkpointer, mvcc_thread) = match started {
        Ok(threads) => threads,
        Err(error) => {
            parts.actors.shared.to.wal_writer.send_blocking(WalMessage::Stop);
            let _ = wal_thread.join();
            return Err(error.into());
        }
    };

    // The other actors run on actix arbiters, most of them on the consensus arbiter.
    let mut transport = PeerTransport::new(parts.peers, &parts.actors.shared.mailbox_registry);
    let peer_service = Some(transport.serve(Arc::new(parts.actors.clone())));
    let actors = ActorSystem { peer_service, ..parts.actors };
    runtime.spawn_on_arbiter(peer_arbiter.as_ref().unwrap_or(&consensus), move || transport);
    let HubParts { settings, edges, metrics, shards } = parts.hub;
    for (shard, inboxes) in shards.into_iter().enumerate() {
        let edges = edges.clone();
        let metrics = metrics.clone();
        runtime.spawn_on_arbiter(hub_arbiters.get(shard).unwrap_or(&consensus), move || {
            WatchHub::new(shard, settings, edges, inboxes, metrics)
        });
    }
    runtime.spawn_on_arbiter(&consensus, move || parts.lease_manager);
    runtime.spawn_on_arbiter(&consensus, move || parts.compactor);
    runtime.spawn_on_arbiter(&consensus, move || parts.cluster_monitor);
    runtime.spawn_on_arbiter(&consensus, move || parts.apply_loop);
    runtime.spawn_on_arbiter(&consensus, move || parts.raft_node);
    // Its inspections need not share the thread of raft.
    runtime.spawn_on_arbiter(actix::System::current().arbiter(), move || parts.storage_monitor);

    let mvcc = actors.shared.mvcc.clone();
    let running = Running {
        consensus,
        arbiters: ManuallyDrop::new(arbiters),
        wal: actors.shared.to.wal_writer.clone(),
        wal_thread,
        mvcc,
        mvcc_thread,
        checkpointer,
    };
    Ok((actors, running, parts.exits))
}
