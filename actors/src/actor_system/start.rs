//! Starts and stops the actors.

use std::thread::JoinHandle;

use actix::{Arbiter, ArbiterHandle};

use super::assemble::{Assembled, HubParts, Incarnation, StartError, assemble};
use super::config::{ActorSystemConfig, WatchThreads};
use super::handle::ActorSystem;
use crate::checkpointer::Checkpointer;
use crate::data_dir::Opened;
use crate::framework::{FatalReport, Runtime, named_arbiter};
use crate::mvcc::MvccHandle;
use crate::peer_transport::PeerTransport;
use crate::wal_writer::{WalHandle, WalMessage};
use crate::watch_hub::WatchHub;

/// The threads of the running actors. Call [`Running::stop`] to stop them; dropping this value
/// leaves them running.
#[derive(Debug)]
pub struct Running {
    consensus: Arbiter,
    /// The dedicated threads of WatchHub and PeerTransport. Empty if both run on RaftNode's thread.
    other_arbiters: Vec<Arbiter>,
    wal: WalHandle,
    wal_thread: JoinHandle<()>,
    mvcc: MvccHandle,
    mvcc_thread: JoinHandle<()>,
    checkpointer: Checkpointer,
}

impl Running {
    /// The actix arbiter (thread) on which RaftNode runs. Services can use it to run on the same
    /// thread.
    pub fn consensus_arbiter(&self) -> ArbiterHandle {
        self.consensus.handle()
    }

    /// Stops the actors after writing everything in the WAL's mailbox to disk.
    ///
    /// The returned checkpointer may still be writing a checkpoint. The process may end without
    /// waiting for it, but must call [`Checkpointer::stop`] before opening the same data directory
    /// again.
    pub fn stop(self) -> Checkpointer {
        // Stop the arbiters first, because their actors send messages to the threads of Mvcc and
        // WalWriter.
        self.consensus.stop();
        for arbiter in &self.other_arbiters {
            arbiter.stop();
        }
        let _ = self.consensus.join();
        for arbiter in self.other_arbiters {
            let _ = arbiter.join();
        }
        self.mvcc.stop();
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
) -> Result<(ActorSystem, Running), StartError> {
    let incarnation = Incarnation::now();
    let assembled = assemble(opened, config, &incarnation)?;
    let Assembled {
        actors,
        raft_node,
        apply_loop,
        lease_manager,
        compactor,
        cluster_monitor,
        mvcc,
        wal,
        checkpoint_writer,
        peers,
        hub,
        wal_handle,
        checkpointer,
    } = assembled;

    let runtime = Runtime { clock: incarnation.clock, fatal: FatalReport::clone(&config.fatal) };
    // These three actors each get an OS thread.
    let wal_thread = runtime.spawn_on_thread("wal-writer", wal)?;
    let checkpointer = Checkpointer::run(checkpointer, checkpoint_writer, &runtime)?;
    let mvcc_thread = runtime.spawn_on_thread("mvcc", mvcc)?;

    // The other actors run on actix arbiters, most of them on the consensus arbiter.
    let consensus = named_arbiter(c"consensus");
    let consensus_handle = consensus.handle();
    let transport = PeerTransport::new(peers.settings, peers.edges, peers.messages, peers.metrics)
        .with_service(actors.peer_service.clone());
    let mut other_arbiters = Vec::new();
    if config.peers.has_own_thread {
        let arbiter = named_arbiter(c"peer-transport");
        runtime.spawn_on_arbiter(&arbiter.handle(), move || transport);
        other_arbiters.push(arbiter);
    } else {
        runtime.spawn_on_arbiter(&consensus_handle, move || transport);
    }
    other_arbiters.extend(start_hub(hub, config, &runtime, &consensus_handle));
    runtime.spawn_on_arbiter(&consensus_handle, move || lease_manager);
    runtime.spawn_on_arbiter(&consensus_handle, move || compactor);
    runtime.spawn_on_arbiter(&consensus_handle, move || cluster_monitor);
    runtime.spawn_on_arbiter(&consensus_handle, move || apply_loop);
    runtime.spawn_on_arbiter(&consensus_handle, move || raft_node);

    let mvcc = actors.shared.mvcc.clone();
    let running = Running {
        consensus,
        other_arbiters,
        wal: wal_handle,
        wal_thread,
        mvcc,
        mvcc_thread,
        checkpointer,
    };
    Ok((actors, running))
}

/// Starts WatchHub's shards; returns the arbiters that were created for them.
fn start_hub(
    parts: HubParts,
    config: &ActorSystemConfig,
    runtime: &Runtime,
    consensus: &ArbiterHandle,
) -> Vec<Arbiter> {
    let HubParts { settings, edges, metrics, shards } = parts;
    let progress = config.watch_progress;
    let mut own_arbiters = Vec::new();
    for (shard, inboxes) in shards.into_iter().enumerate() {
        let edges = edges.clone();
        let metrics = metrics.clone();
        let arbiter = match config.watch_threads {
            WatchThreads::Consensus => consensus.clone(),
            WatchThreads::Own(_) => {
                let own_arbiter = named_arbiter(c"watch-hub");
                let handle = own_arbiter.handle();
                own_arbiters.push(own_arbiter);
                handle
            }
        };
        runtime.spawn_on_arbiter(&arbiter, move || {
            WatchHub::new(shard, settings, edges, progress, inboxes, metrics)
        });
    }
    own_arbiters
}
