//! The faults of a world, drawn from the seed before the world starts.

use std::fmt;
use std::str::FromStr;

use castd_storage::sim::DirLoss;
use rand::RngExt;
use rand::rngs::StdRng;

use crate::fault::{Fault, FaultProfile};
use crate::member::ActorKind;
use crate::time::{MS, Nanos, SECOND, seconds};

/// Faults are drawn anew for each interval of this length.
const STEP: Nanos = 100 * MS;

/// Which kinds of faults a world has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Profile {
    /// None.
    Quiet,
    /// All: of network, processes, machines, clocks and disks.
    #[default]
    Wild,
    /// Slow, stalled, failing, full and corrupted disks; lost directories; power cuts.
    Disk,
    /// Membership changes, with some faults of network and processes.
    Membership,
}

impl Profile {
    /// Every profile.
    pub const ALL: [Self; 4] = [Self::Quiet, Self::Wild, Self::Disk, Self::Membership];

    fn name(self) -> &'static str {
        match self {
            Self::Quiet => "quiet",
            Self::Wild => "wild",
            Self::Disk => "disk",
            Self::Membership => "membership",
        }
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(self.name())
    }
}

impl FromStr for Profile {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|profile| profile.name() == text);
        found.ok_or_else(|| {
            format!("unknown profile {text:?}; known: quiet, wild, disk, membership")
        })
    }
}

/// A fault and when it begins.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlannedFault {
    pub(crate) at: Nanos,
    pub(crate) fault: Fault,
    /// The fault that ends it, and when; `None` if it ends without one.
    pub(crate) end: Option<(Nanos, Fault)>,
}

impl fmt::Display for PlannedFault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} {:?}", seconds(self.at), self.fault)?;
        match &self.end {
            Some((at, _)) => write!(out, " until {}", seconds(*at)),
            None => Ok(()),
        }
    }
}

/// All faults of a world.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) fault_profile: FaultProfile,
    pub(crate) faults: Vec<PlannedFault>,
}

impl Plan {
    /// Draws a plan for `members` members and a world that runs for `span`. A shorter span gives
    /// the beginning of the same plan.
    pub(crate) fn draw(profile: Profile, rng: &mut StdRng, span: Nanos, members: u64) -> Self {
        let fault_profile = draw_fault_profile(profile, rng);
        let rates = draw_rates(profile, rng);
        let mut faults = Vec::new();
        let mut at = SECOND;
        while at + SECOND < span {
            for (kind, rate) in &rates {
                if *rate > 0 && rng.random_ratio(*rate, 10_000) {
                    faults.push(draw_fault(*kind, rng, at, span, members));
                }
            }
            at += STEP;
        }
        Self { fault_profile, faults }
    }
}

fn draw_fault_profile(profile: Profile, rng: &mut StdRng) -> FaultProfile {
    let severity = match profile {
        Profile::Quiet => 0.0,
        Profile::Wild => rng.random_range(0.0..1.0),
        Profile::Disk | Profile::Membership => rng.random_range(0.0..0.3),
    };
    let mut draw = |max: f64| severity * max * rng.random_range(0.0..1.0);
    let loss_rate = draw(0.1);
    let duplicate_rate = draw(0.1);
    let reorder_rate = draw(0.2);
    let long_delay_rate = draw(0.1);
    let delay_ms = draw(100.0);
    FaultProfile {
        loss_rate,
        duplicate_rate,
        reorder_rate,
        delay_max: MS + (delay_ms * MS as f64) as Nanos,
        long_delay_rate,
        drift_ppm: rng.random_range(0..5_000),
    }
}

#[derive(Clone, Copy, Debug)]
enum FaultKind {
    Cut,
    IsolateClients,
    Kill,
    PowerCut,
    Pause,
    StallDisk,
    SlowDisk,
    FillDisk,
    JumpClock,
    FailDisk,
    CorruptDisk,
    LoseDirectory,
    SlowActor,
    SlowApply,
    CrashVoter,
    IsolateLeader,
    RefuseLeader,
    FakeLeaderGone,
}

/// The highest rate of each kind of fault, in faults per 1000 seconds.
fn rates_max(profile: Profile) -> &'static [(FaultKind, u32)] {
    match profile {
        Profile::Quiet => &[],
        Profile::Wild => &[
            (FaultKind::Cut, 300),
            (FaultKind::IsolateClients, 50),
            (FaultKind::Kill, 150),
            (FaultKind::PowerCut, 100),
            (FaultKind::Pause, 100),
            (FaultKind::StallDisk, 100),
            (FaultKind::SlowDisk, 50),
            (FaultKind::FillDisk, 30),
            (FaultKind::JumpClock, 50),
            (FaultKind::FailDisk, 30),
            (FaultKind::CorruptDisk, 20),
            (FaultKind::LoseDirectory, 50),
            (FaultKind::SlowActor, 50),
            (FaultKind::SlowApply, 100),
            (FaultKind::CrashVoter, 100),
            (FaultKind::IsolateLeader, 200),
            (FaultKind::RefuseLeader, 200),
            (FaultKind::FakeLeaderGone, 1000),
        ],
        Profile::Disk => &[
            (FaultKind::Kill, 100),
            (FaultKind::PowerCut, 400),
            (FaultKind::StallDisk, 300),
            (FaultKind::SlowDisk, 200),
            (FaultKind::FillDisk, 200),
            (FaultKind::FailDisk, 100),
            (FaultKind::CorruptDisk, 100),
            (FaultKind::LoseDirectory, 200),
        ],
        Profile::Membership => &[
            (FaultKind::Cut, 100),
            (FaultKind::Kill, 150),
            (FaultKind::PowerCut, 50),
            (FaultKind::Pause, 50),
            (FaultKind::SlowActor, 50),
            (FaultKind::RefuseLeader, 100),
        ],
    }
}

/// Draws the rates of a world, so that worlds differ in which faults are frequent.
fn draw_rates(profile: Profile, rng: &mut StdRng) -> Vec<(FaultKind, u32)> {
    let rates = rates_max(profile).iter().map(|(kind, max)| {
        let rate = if rng.random_bool(0.6) { rng.random_range(0..=*max) } else { 0 };
        (*kind, rate)
    });
    rates.collect()
}

fn draw_fault(
    kind: FaultKind,
    rng: &mut StdRng,
    at: Nanos,
    span: Nanos,
    members: u64,
) -> PlannedFault {
    let member = rng.random_range(1..=members);
    let duration = match rng.random_range(0..10) {
        0..4 => rng.random_range(50 * MS..SECOND),
        4..8 => rng.random_range(SECOND..5 * SECOND),
        _ => rng.random_range(5 * SECOND..15 * SECOND),
    };
    let ends_at = (at + duration).min(span);
    let until = |fault| Some((ends_at, fault));
    let (fault, end) = match kind {
        FaultKind::Cut => {
            let mut directions = draw_directions(rng, member, members);
            // In a world of one member there is no link to cut.
            directions.retain(|(from, to)| from != to);
            (Fault::Cut(directions.clone()), until(Fault::Heal(directions)))
        }
        FaultKind::IsolateClients => {
            (Fault::IsolateClients(member), until(Fault::ReconnectClients(member)))
        }
        FaultKind::Kill => (Fault::Kill { member, downtime: duration }, None),
        FaultKind::PowerCut => (Fault::PowerCut { member, downtime: duration }, None),
        FaultKind::Pause => (Fault::Pause(member), until(Fault::Resume(member))),
        FaultKind::StallDisk => (Fault::StallDisk { member, duration }, None),
        FaultKind::SlowDisk => {
            let factor = rng.random_range(2..200);
            (Fault::SlowDisk { member, factor }, until(Fault::SlowDisk { member, factor: 1 }))
        }
        FaultKind::FillDisk => {
            let free_bytes = rng.random_range(0..64 << 10);
            (Fault::FillDisk { member, free_bytes }, until(Fault::FreeDisk(member)))
        }
        FaultKind::JumpClock => {
            (Fault::JumpClock { member, by_ms: rng.random_range(1..5_000) }, None)
        }
        FaultKind::FailDisk => {
            (Fault::FailDisk { member, after_operations: rng.random_range(0..20) }, None)
        }
        FaultKind::CorruptDisk => (Fault::CorruptDisk { member, downtime: duration }, None),
        FaultKind::LoseDirectory => {
            let loss = if rng.random_bool(0.5) { DirLoss::Moved } else { DirLoss::Forbidden };
            let end = Fault::LoseDirectory { member, loss: None };
            (Fault::LoseDirectory { member, loss: Some(loss) }, until(end))
        }
        FaultKind::SlowActor | FaultKind::SlowApply => {
            let (actors, factors) = match kind {
                FaultKind::SlowApply => (&[ActorKind::Mvcc][..], 5_000..30_000),
                _ => (&ActorKind::ALL[..], 10..10_000),
            };
            let actor = actors[rng.random_range(0..actors.len())];
            let factor = rng.random_range(factors);
            let end = Fault::SlowActor { member, actor, factor: 1 };
            (Fault::SlowActor { member, actor, factor }, until(end))
        }
        FaultKind::CrashVoter => {
            let downtime = rng.random_range(SECOND..4 * SECOND);
            (Fault::CrashVoter { downtime }, until(Fault::EndVoterCrash))
        }
        FaultKind::IsolateLeader => {
            let companion = (members >= 5 && rng.random_bool(0.7)).then_some(member);
            (Fault::IsolateLeader { companion, duration }, None)
        }
        FaultKind::RefuseLeader => {
            let followers = rng.random_range(1..=members) as usize;
            (Fault::RefuseLeader { followers, duration }, None)
        }
        FaultKind::FakeLeaderGone => (Fault::FakeLeaderGone(member), None),
    };
    PlannedFault { at, fault, end }
}

/// Draws what is cut: all links of a member in both directions or in one, or a single link.
fn draw_directions(rng: &mut StdRng, member: u64, members: u64) -> Vec<(u64, u64)> {
    let others = || (1..=members).filter(move |other| *other != member);
    let next = member % members + 1;
    match rng.random_range(0..5) {
        0 | 1 => others().flat_map(|other| [(member, other), (other, member)]).collect(),
        2 => others().map(|other| (member, other)).collect(),
        3 => others().map(|other| (other, member)).collect(),
        _ => vec![(member, next), (next, member)],
    }
}
