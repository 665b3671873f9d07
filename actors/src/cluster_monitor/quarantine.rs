//! The quarantine of a member whose data differs from that of a majority, and its file.
//!
//! A quarantined member serves no keys, sends no snapshot and avoids leading, but still counts in the
//! quorum. `divergence` begins and ends the quarantine.

use std::fs::{self, File};
use std::io;
use std::path::Path;

/// Whether a member is quarantined. An empty file beside its checkpoints keeps that across restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quarantine {
    /// The member serves.
    None,
    /// The member is quarantined.
    Active,
    /// The operator has ended the quarantine. No new one begins until the hashes have agreed once.
    Lifted,
}

impl Quarantine {
    /// The states that have a file, with its name.
    const FILES: [(Self, &str); 2] =
        [(Self::Active, "quarantine"), (Self::Lifted, "quarantine.lifted")];

    /// The state in a member's directory of checkpoints.
    pub fn read(snap_dir: &Path) -> Self {
        let found = Self::FILES.into_iter().find(|(_, name)| snap_dir.join(name).exists());
        found.map_or(Self::None, |(state, _)| state)
    }

    /// Replaces the state in that directory, durably.
    ///
    /// # Errors
    /// When a file cannot be created or removed.
    pub fn write(self, snap_dir: &Path) -> io::Result<()> {
        let (wanted, others): (Vec<_>, Vec<_>) =
            Self::FILES.into_iter().partition(|(state, _)| *state == self);
        for (_, name) in wanted {
            File::create(snap_dir.join(name))?;
        }
        for path in others.iter().map(|(_, name)| snap_dir.join(name)).filter(|path| path.exists())
        {
            fs::remove_file(path)?;
        }
        File::open(snap_dir)?.sync_all()
    }

    /// Writes the state unless the directory has it already. Logs a failure: the next check tries again.
    pub(super) fn store(self, snap_dir: &Path) {
        if Self::read(snap_dir) != self
            && let Err(error) = self.write(snap_dir)
        {
            tracing::error!(%error, dir = %snap_dir.display(), "failed to store the quarantine");
        }
    }
}
