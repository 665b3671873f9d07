//! The errors inside `RunError`, as 0.5.0 released them. A program may match them like this, so
//! this file must compile unchanged. A new cause of failure has to use an existing variant.

use castd::RunError;
use castd::node::{DataDirError, ExportError, JoinError, MigrationError, PeerError, TlsError};
use castd::server::ServeError;
use castd_actors::actor_system::StartError;
use castd_actors::checkpointer::StoreError;
use castd_actors::cluster_monitor::InitialCheckError;
use castd_actors::data_dir::{BlockFileFailure, OpenError};
use castd_actors::etcd::EtcdError;
use castd_actors::pinned::DirLost;
use castd_actors::wal_writer::WalError;
use castd_bbolt::Error as BboltError;

/// Like each function below, this counts the nested errors.
fn run_error(error: &RunError) -> usize {
    match error {
        RunError::DataDir(error) => 1 + data_dir_error(error),
        RunError::DirLost(error) => 1 + dir_lost(error),
        RunError::Migration(error) => 1 + migration_error(error),
        RunError::Peer(error) => 1 + peer_error(error),
        RunError::Open(error) => 1 + open_error(error),
        RunError::Start(error) => 1 + start_error(error),
        RunError::Join(error) => 1 + join_error(error),
        RunError::Corrupt(error) => 1 + initial_check_error(error),
        RunError::Tls(error) => 1 + tls_error(error),
        RunError::Serve(error) => 1 + serve_error(error),
        RunError::Config(_)
        | RunError::Client(_)
        | RunError::Stopped
        | RunError::DirReplaced(_)
        | RunError::Damaged(BlockFileFailure(_))
        | RunError::File(_)
        | RunError::DiskFull { advice: _, source: _ }
        | RunError::Bootstrap(_)
        | RunError::Removed
        | RunError::Listen(_)
        | RunError::Descriptors(_)
        | RunError::Metrics(_)
        | RunError::System { action: _, source: _ } => 1,
    }
}

fn data_dir_error(error: &DataDirError) -> usize {
    match error {
        DataDirError::Io { action: _, path: _, source: _ }
        | DataDirError::InUse(_)
        | DataDirError::NotRestored(_) => 1,
    }
}

fn dir_lost(error: &DirLost) -> usize {
    match error {
        DirLost::Missing(_) | DirLost::Forbidden(_) => 1,
    }
}

fn migration_error(error: &MigrationError) -> usize {
    match error {
        MigrationError::Read(error) => 1 + etcd_error(error),
        MigrationError::Write(error) => 1 + open_error(error),
        MigrationError::Export(error) => 1 + export_error(error),
        MigrationError::InUse(_)
        | MigrationError::Exists(_)
        | MigrationError::Missing(_)
        | MigrationError::Both(_)
        | MigrationError::Interrupted(_)
        | MigrationError::Io { action: _, path: _, source: _ } => 1,
    }
}

fn etcd_error(error: &EtcdError) -> usize {
    match error {
        EtcdError::Database(error) => 1 + bbolt_error(error),
        EtcdError::Invalid { path: _, reason: _ }
        | EtcdError::Io { action: _, path: _, source: _ } => 1,
    }
}

fn export_error(error: &ExportError) -> usize {
    match error {
        ExportError::Interrupted(_) | ExportError::File(_) => 1,
    }
}

fn peer_error(error: &PeerError) -> usize {
    match error {
        PeerError::Unreachable { id: _, reason: _ }
        | PeerError::Unsupported { id: _, version: _, url: _ } => 1,
    }
}

fn open_error(error: &OpenError) -> usize {
    match error {
        OpenError::Checkpoint(error) => 1 + store_error(error),
        OpenError::Wal(error) => 1 + wal_error(error),
        OpenError::State { dir: _, reason: _ } | OpenError::Mismatch(_) => 1,
    }
}

fn store_error(error: &StoreError) -> usize {
    match error {
        StoreError::Io { action: _, path: _, source: _ }
        | StoreError::ManifestDamaged { path: _, reason: _ }
        | StoreError::OtherFormat { path: _, found: _, supported: _ }
        | StoreError::VolumeDamaged { volume: _, block: _, reason: _ }
        | StoreError::Engine { volume: _, reason: _ }
        | StoreError::Caller(_) => 1,
    }
}

fn wal_error(error: &WalError) -> usize {
    match error {
        WalError::NoSpace { action: _, path: _ }
        | WalError::Io { action: _, path: _, source: _ }
        | WalError::Damaged { path: _, offset: _, detail: _ }
        | WalError::OtherFormat { path: _, found: _, supported: _ }
        | WalError::MissingSegment { dir: _, sequence: _ }
        | WalError::EndsTooEarly { path: _, offset: _, last: _, needed: _, needed_by: _ }
        | WalError::StartsTooLate { dir: _, first: _, after: _ }
        | WalError::TwoHistories(_)
        | WalError::Exists(_)
        | WalError::NotFound(_)
        | WalError::OutOfOrder(_)
        | WalError::Encode(_)
        | WalError::PoolStopped => 1,
    }
}

fn start_error(error: &StartError) -> usize {
    match error {
        StartError::Thread(_) | StartError::Raft(_) | StartError::Metrics(_) => 1,
    }
}

fn join_error(error: &JoinError) -> usize {
    match error {
        JoinError::NoEndpoints
        | JoinError::Client(_)
        | JoinError::Founding(_)
        | JoinError::NoPeers
        | JoinError::OtherCluster(_)
        | JoinError::TwoClusters { endpoints: _, peers: _ }
        | JoinError::OwnUrls(_)
        | JoinError::DefaultPeerUrl
        | JoinError::PartialMatch { id: _, name: _, urls: _ }
        | JoinError::Voter(_)
        | JoinError::DataNearby(_)
        | JoinError::DataAppeared(_)
        | JoinError::DirReplaced(_) => 1,
    }
}

fn initial_check_error(error: &InitialCheckError) -> usize {
    match error {
        InitialCheckError::Inconsistent { member_id: _ } | InitialCheckError::Failed(_) => 1,
    }
}

fn tls_error(error: &TlsError) -> usize {
    match error {
        TlsError::Load(_)
        | TlsError::Generate { dir: _, source: _ }
        | TlsError::Thread(_)
        | TlsError::RejectedByPeers { url: _, source: _ } => 1,
    }
}

fn serve_error(error: &ServeError) -> usize {
    match error {
        ServeError::Metrics(_) | ServeError::Thread(_) => 1,
    }
}

fn bbolt_error(error: &BboltError) -> usize {
    match error {
        BboltError::Io { path: _, source: _ }
        | BboltError::NotADatabase(_)
        | BboltError::Damaged { path: _, offset: _, reason: _ } => 1,
    }
}

#[test]
fn nested_errors_match_without_a_wildcard() {
    let error = OpenError::from(WalError::PoolStopped);
    assert_eq!(run_error(&MigrationError::from(error).into()), 4);
}
