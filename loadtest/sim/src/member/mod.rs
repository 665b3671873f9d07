//! A member of the simulated cluster: its process, and what outlives it, the disk and the clock.

mod process;
mod turns;
mod wal_queue;

use castd_actors::actor_system::data_dir::InitialState;
use castd_actors::lease_manager::LeaseSettings;
use castd_proto::etcdserverpb::PutRequest;
use castd_storage::sim::SimDisk;
use castd_storage::wal::Identity;

use crate::time::{MS, Nanos};

pub(crate) use process::{
    ActorKind, ELECTION, ExitReason, HEARTBEAT, HashChecks, MemberConfig, Process,
};
pub(crate) use wal_queue::DiskWork;

pub(crate) struct Member {
    pub(crate) identity: Identity,
    /// How it starts when its disk is empty.
    pub(crate) initial_state: InitialState,
    pub(crate) disk: SimDisk,
    pub(crate) process: Option<Process>,
    /// Number of processes so far.
    pub(crate) incarnations: u16,
    pub(crate) clock: MemberClock,
    pub(crate) paused: bool,
    /// No disk operation completes before.
    pub(crate) stalled_until: Nanos,
    pub(crate) is_store_hung: bool,
    /// Factor by which disk operations take longer.
    pub(crate) disk_slowdown: u64,
    /// An actor, and the factor by which its turns take longer.
    pub(crate) slow_actor: (ActorKind, u64),
    /// The file of its checkpoint with a flipped bit, and the disk before that.
    pub(crate) corrupted: Option<(String, SimDisk)>,
    /// A write that is not in the log, but that each of its processes finds in the store.
    pub(crate) damage: Option<PutRequest>,
    /// Whether free disk space is limited.
    pub(crate) full: bool,
    /// Whether it was removed from the cluster, or lost its disk, and never starts again.
    pub(crate) removed: bool,
    /// The highest revision that the monitor has checked.
    pub(crate) checked_revision: i64,
}

impl Member {
    pub(crate) fn new(identity: Identity, initial_state: InitialState, clock: MemberClock) -> Self {
        Self {
            identity,
            initial_state,
            disk: SimDisk::new(),
            process: None,
            incarnations: 0,
            clock,
            paused: false,
            stalled_until: 0,
            is_store_hung: false,
            disk_slowdown: 1,
            slow_actor: (ActorKind::RaftNode, 1),
            corrupted: None,
            damage: None,
            full: false,
            removed: false,
            checked_revision: 0,
        }
    }

    /// Whether the disk may fail an operation, which ends the process.
    pub(crate) fn has_faulty_disk(&self) -> bool {
        self.full || self.disk.is_failing()
    }

    /// Whether its process runs and is not paused.
    pub(crate) fn is_up(&self) -> bool {
        self.process.is_some() && !self.paused
    }
}

/// A member's monotonic clock, which can drift and jump.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberClock {
    /// Deviation in parts per million; negative if the clock is slow.
    pub(crate) drift_ppm: i64,
    /// Sum of all jumps.
    pub(crate) jumped_ms: u64,
    /// Sum of those jumps that count towards the TTL of leases.
    pub(crate) lease_jump_ms: u64,
}

impl MemberClock {
    pub(crate) fn jump(&mut self, ms: u64) {
        self.jumped_ms += ms;
        // LeaseManager takes longer jumps for a pause of the process and ignores them.
        if ms <= LeaseSettings::default().stall_ms {
            self.lease_jump_ms += ms;
        }
    }

    /// The time that the clock shows.
    pub(crate) fn now_ms(&self, now: Nanos) -> u64 {
        let drift = i128::from(now) * i128::from(self.drift_ppm) / 1_000_000;
        let shown = (i128::from(now) + drift) / i128::from(MS);
        u64::try_from(shown).unwrap_or(0) + self.jumped_ms
    }

    /// Converts a duration on this clock to virtual time.
    pub(crate) fn virtual_duration(&self, local: Nanos) -> Nanos {
        let scaled = i128::from(local) * 1_000_000 / i128::from(1_000_000 + self.drift_ppm);
        u64::try_from(scaled).unwrap_or(local)
    }
}
