//! Faults: those of every message and clock, and those that begin and end.

use castd_storage::sim::DirLoss;
use rand::RngExt;

use crate::member::ActorKind;
use crate::time::{MS, Nanos, US};

/// Faults that are active all the time. Rates are shares of all packets.
#[derive(Clone, Debug)]
pub(crate) struct FaultProfile {
    pub(crate) loss_rate: f64,
    pub(crate) duplicate_rate: f64,
    /// Share of packets that may overtake others.
    pub(crate) reorder_rate: f64,
    pub(crate) delay_max: Nanos,
    /// Share of packets that take ten times as long.
    pub(crate) long_delay_rate: f64,
    /// Largest deviation of a clock, in parts per million.
    pub(crate) drift_ppm: i64,
}

impl FaultProfile {
    /// No losses, short delays, and exact clocks.
    pub(crate) fn none() -> Self {
        Self {
            loss_rate: 0.0,
            duplicate_rate: 0.0,
            reorder_rate: 0.0,
            delay_max: MS,
            long_delay_rate: 0.0,
            drift_ppm: 0,
        }
    }

    /// The same clocks on a healthy network.
    pub(crate) fn healed(&self) -> Self {
        Self { drift_ppm: self.drift_ppm, ..Self::none() }
    }

    /// Draws the latency of a packet.
    pub(crate) fn delay(&self, rng: &mut impl RngExt) -> Nanos {
        let delay = rng.random_range(50 * US..self.delay_max.max(100 * US));
        let is_long = self.long_delay_rate > 0.0 && rng.random_bool(self.long_delay_rate);
        if is_long { 10 * delay } else { delay }
    }
}

/// The beginning or the end of a fault. Members are given by their ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// Packets in these directions (from, to) are dropped.
    Cut(Vec<(u64, u64)>),
    /// Ends one [`Fault::Cut`] of these directions.
    Heal(Vec<(u64, u64)>),
    /// Clients cannot reach the member.
    IsolateClients(u64),
    /// Ends [`Fault::IsolateClients`].
    ReconnectClients(u64),
    /// The process is killed, and restarted after the downtime.
    Kill { member: u64, downtime: Nanos },
    /// The machine loses power and what its disk had not synced.
    PowerCut { member: u64, downtime: Nanos },
    /// The process stops running, as after SIGSTOP.
    Pause(u64),
    /// Ends [`Fault::Pause`].
    Resume(u64),
    /// Disk operations do not complete.
    StallDisk { member: u64, duration: Nanos },
    /// The store waits for its disk until all faults end. The log has another disk, which works.
    HangStore(u64),
    /// The disk is slower by a factor; 1 ends the fault.
    SlowDisk { member: u64, factor: u64 },
    /// Writes fail when the free space is used up.
    FillDisk { member: u64, free_bytes: u64 },
    /// Ends [`Fault::FillDisk`].
    FreeDisk(u64),
    /// A disk operation fails, after some that succeed.
    FailDisk { member: u64, after_operations: u64 },
    /// The member's directories are moved or forbidden; `None` ends the fault.
    LoseDirectory { member: u64, loss: Option<DirLoss> },
    /// The process is killed, and a bit on its disk flips before it restarts.
    CorruptDisk { member: u64, downtime: Nanos },
    /// The turns of an actor take longer by a factor; 1 ends the fault.
    SlowActor { member: u64, actor: ActorKind, factor: u64 },
    /// The leader and the next member that votes are killed: see `world/voter_crash.rs`.
    CrashVoter { downtime: Nanos },
    /// Ends [`Fault::CrashVoter`].
    EndVoterCrash,
    /// The leader is cut off from the other members, but not from clients. The companion stays on
    /// the leader's side.
    IsolateLeader { companion: Option<u64>, duration: Nanos },
    /// The connections between the leader and this many followers are reset, and new ones refused.
    RefuseLeader { followers: usize, duration: Nanos },
    /// Ends [`Fault::RefuseLeader`] in these directions.
    EndRefusal(Vec<(u64, u64)>),
    /// The member is told that the leader is gone, although their connections work.
    FakeLeaderGone(u64),
    /// The member's clock jumps ahead.
    JumpClock { member: u64, by_ms: u64 },
}
