//! The errors that a member returns.

use std::io;

use castd_actors::actor_system::StartError;
use castd_actors::actor_system::data_dir::OpenError;
use castd_actors::messages::exit::Inconsistency;
use castd_storage::damage::Damage;
use castd_storage::failure::is_disk_full;
use castd_storage::pinned::{DirLost, DirReplaced};
use castd_storage::wal::WalError;

use crate::bootstrap::join::{self, JoinError};
use crate::bootstrap::peers::PeerError;
use crate::config::ConfigError;
use crate::data_dir::DataDirError;
use crate::data_dir::files::FileError;
use crate::migration::MigrationError;
use crate::migration::restored_log::MoveError;
use crate::resources::descriptors::TooFewDescriptors;
use crate::server::ServeError;
use crate::tls::TlsError;

/// Why a member cannot run.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RunError {
    /// A setting is refused.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A client of the member has failed.
    #[error(transparent)]
    Client(#[from] castd_client::Error),
    /// The member has stopped, and an earlier call has returned the cause.
    #[error("the member has stopped")]
    Stopped,
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// A directory with the member's data was replaced, for example because a volume was mounted
    /// over it.
    #[error(transparent)]
    DirReplaced(#[from] DirReplaced),
    /// A directory with the member's data was deleted, moved or forbidden.
    #[error("{0}; {advice}", advice = advice_for(.0))]
    DirLost(#[from] DirLost),
    /// A stored value is damaged.
    #[error(transparent)]
    Damaged(#[from] Damage),
    /// etcd's data cannot be migrated to castd's format.
    #[error(transparent)]
    Migration(#[from] MigrationError),
    /// A file operation failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// The disk is full.
    #[error("{advice} ({source})")]
    DiskFull {
        /// A message that tells the operator how much space is needed.
        advice: String,
        /// The underlying error, which the full disk caused.
        source: Box<RunError>,
    },
    /// A peer runs a version of etcd that castd cannot work with.
    #[error(transparent)]
    Peer(#[from] PeerError),
    /// The data on disk cannot be used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The actor system cannot start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A new member can neither bootstrap nor join its cluster.
    #[error("{0}")]
    Bootstrap(String),
    /// `castd join` refuses to register this member.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The member was removed from the cluster.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// This member's store differs from its peers' stores.
    #[error(transparent)]
    Corrupt(#[from] Inconsistency),
    /// A certificate or key cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A listener cannot be opened.
    #[error("{0}")]
    Listen(String),
    /// The file descriptor limit is too low.
    #[error(transparent)]
    Descriptors(#[from] TooFewDescriptors),
    /// A metric is registered twice.
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
    /// The server cannot start.
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// A system call failed, and no other variant describes the failure.
    #[error("{action}: {source}")]
    System {
        /// The operation.
        action: &'static str,
        /// The error of the operating system.
        source: io::Error,
    },
}

fn advice_for(lost: &DirLost) -> &'static str {
    match lost {
        DirLost::Missing(_) => "put it back, or replace this member with 'castd join'",
        DirLost::Forbidden(_) => "correct the owner or the mode, also of all files in it",
    }
}

impl From<join::Error> for RunError {
    fn from(error: join::Error) -> Self {
        match error {
            join::Error::Refused(refusal) => Self::Join(refusal),
            join::Error::File(error) => Self::File(error),
            join::Error::Open(error) => Self::Open(error),
        }
    }
}

impl From<MoveError> for RunError {
    fn from(error: MoveError) -> Self {
        match error {
            MoveError::File(error) => Self::File(error),
            MoveError::Migration(error) => Self::Migration(error),
        }
    }
}

impl RunError {
    /// For `map_err`: reports an error of the operating system as a failure of `action`.
    pub(super) fn system(action: &'static str) -> impl Fn(io::Error) -> Self {
        move |source| Self::System { action, source }
    }

    /// Whether the disk is too full for a normal start. A migration needs more space, and explains
    /// that in its own error.
    pub(super) fn is_disk_full(&self) -> bool {
        match self {
            Self::DataDir(DataDirError::Io { source, .. })
            | Self::File(FileError { source, .. })
            | Self::Tls(TlsError::Generate { source, .. }) => is_disk_full(source),
            Self::Open(OpenError::Checkpoint(error)) => error.is_disk_full(),
            Self::Open(OpenError::Wal(WalError::NoSpace { .. })) => true,
            _ => false,
        }
    }
}
