//! The quarantine of a member whose data differs from the majority's data, and the file that stores
//! the quarantine.
//!
//! A quarantined member serves no keys, sends no snapshot and avoids leading, but still counts in
//! the quorum. The module `divergence` decides when the quarantine begins and ends.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use castd_storage::MemberId;
use castd_storage::disk::{Disk, RealDisk, private_file};

use crate::messages::cluster_monitor::Quarantine;

impl Quarantine {
    /// The states that are stored as a file, and the name of each file.
    const FILES: [(Self, &str); 3] = [
        (Self::Active, "quarantine"),
        (Self::Lifted, "quarantine.lifted"),
        (Self::Undecided, "quarantine.undecided"),
    ];

    /// Reads the state from a member's checkpoint directory.
    ///
    /// # Errors
    /// When the directory cannot be read.
    pub fn read(snap_dir: &Path) -> io::Result<Self> {
        for (state, name) in Self::FILES {
            if snap_dir.join(name).try_exists()? {
                return Ok(state);
            }
        }
        Ok(Self::None)
    }

    /// Saves this state durably in a member's checkpoint directory, and removes the file of the
    /// previous state.
    ///
    /// # Errors
    /// When a file cannot be created or removed.
    pub fn write(self, disk: &RealDisk, snap_dir: &Path) -> io::Result<()> {
        // Fail if the directory was removed or replaced while the member was running.
        disk.check(snap_dir)?;
        // Create the new file before removing the old file, so that a crash leaves at least one.
        for (state, name) in Self::FILES {
            if state == self {
                private_file().create(true).open(snap_dir.join(name))?;
            }
        }
        for (state, name) in Self::FILES {
            let path = snap_dir.join(name);
            if state != self && path.try_exists()? {
                fs::remove_file(path)?;
            }
        }
        File::open(snap_dir)?.sync_all()
    }

    /// Logs that the member `id` has entered this state. The message also tells the operator what
    /// to do.
    pub(super) fn log(self, id: MemberId) {
        match self {
            Self::Active => tracing::error!(
                "quarantined: the data of this member differs from that of a majority, so it serves no \
                 keys. First save its data with 'castctl snapshot save': it may have the only copy of a key. \
                 Restart no member, and follow QUARANTINE.md: it shows which data is right, \
                 before you replace member {id} with 'castd join'"
            ),
            Self::Undecided => tracing::error!(
                "waiting for a majority: the data of this member differs from that of a peer, and it is \
                 unknown which is right. It serves no keys until a majority of the voters agree. Start the \
                 members that are down, and follow 'If no majority agrees' in QUARANTINE.md"
            ),
            Self::None | Self::Lifted => {
                tracing::info!("the quarantine has ended: the data equals that of a majority");
            }
        }
    }

    /// Writes the state to `snap_dir`, unless that state is already stored there. A failure is only
    /// logged, because the next check tries again.
    pub(super) fn store(self, disk: &RealDisk, snap_dir: &Path) {
        let is_already_stored = Self::read(snap_dir).ok() == Some(self);
        if is_already_stored {
            return;
        }
        if let Err(error) = self.write(disk, snap_dir) {
            tracing::error!(%error, dir = %snap_dir.display(), "failed to store the quarantine");
        }
    }
}
