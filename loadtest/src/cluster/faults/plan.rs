//! The kinds of faults, and the plan of a round: which faults, when, for how long.

use std::time::Duration;

use clap::ValueEnum;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{Rng, RngExt, SeedableRng};

use crate::error::LoadError;

/// Without faults at the beginning and at the end of a round.
const QUIET: Duration = Duration::from_secs(2);
/// Faults of shorter rounds end sooner, so that there are enough of them.
const FULL_ROUND: Duration = Duration::from_secs(60);
/// `auto` includes slow faults in rounds of this length.
const LONG_ROUND: Duration = Duration::from_secs(120);

/// The names on the command line are the same in kebab-case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum FaultKind {
    /// One member and the others cannot communicate.
    PartitionOne,
    /// The same with the leader.
    PartitionLeader,
    /// A minority and the majority cannot communicate.
    PartitionSplit,
    /// One member can communicate neither with others nor with clients.
    Isolate,
    /// One member does not receive packets of the others.
    CutIn,
    /// The others do not receive packets of one member.
    CutOut,
    /// Two halves can communicate with one member, but not with each other.
    Bridge,
    /// Packets are lost, on the links of one member or on all.
    Loss,
    /// Packets are delayed, on the links of one member or on all.
    Delay,
    /// SIGKILL.
    KillOne,
    KillLeader,
    KillMajority,
    KillAll,
    /// SIGSTOP for less than an election timeout.
    PauseShort,
    /// SIGSTOP for more than an election timeout.
    PauseLong,
    PauseLeader,
    /// SIGTERM.
    TermOne,
    TermLeader,
    /// SIGTERM and a new start of one member after the other.
    RollingRestart,
    /// The leader transfers its leadership.
    MoveLeader,
    DiskFull,
    /// Writes and fsyncs of one member hang.
    DiskStall,
    /// A member is removed, wiped, added as a learner and promoted.
    ReplaceMember,
    /// A member loses its disk, and returns with `castd join`.
    LoseDisk,
    /// Two members that run different programs trade them, one member after the other.
    SwapProgram,
    /// Writes wait seconds to be applied. A lease that is renewed meanwhile must not end.
    SlowWrites,
    /// All members get earlier copies of their data back. No cluster survives this: the run has
    /// to fail, or it could not detect lost data.
    Sabotage,
}

use FaultKind::*;

impl FaultKind {
    pub(crate) fn name(self) -> String {
        let value = self.to_possible_value().expect("no kind is hidden");
        value.get_name().to_owned()
    }

    /// Whether it needs network namespaces.
    pub(crate) fn needs_network(self) -> bool {
        self <= Delay
    }

    /// Whether it needs a file system for each member.
    pub(crate) fn needs_disk(self) -> bool {
        matches!(self, DiskFull | DiskStall)
    }

    fn is_slow(self) -> bool {
        self.needs_disk()
            || matches!(self, RollingRestart | ReplaceMember | LoseDisk | SwapProgram | SlowWrites)
    }

    fn group(self) -> &'static str {
        match self {
            kind if kind.needs_network() => "network",
            kind if kind.needs_disk() => "disk",
            MoveLeader | ReplaceMember | LoseDisk => "membership",
            Sabotage => "sabotage",
            _ => "process",
        }
    }

    /// The shortest and the longest duration.
    fn duration_ms(self, election_ms: u64) -> (u64, u64) {
        match self {
            PartitionOne | PartitionLeader | PartitionSplit | Isolate | CutIn | CutOut | Bridge => {
                (2 * election_ms, 7 * election_ms)
            }
            Loss | Delay | DiskFull => (3000, 8000),
            Sabotage => (2000, 4000),
            KillOne | KillLeader | KillMajority | KillAll => (200, 4000),
            PauseShort => (election_ms / 10, election_ms * 6 / 10),
            PauseLong | PauseLeader | DiskStall => (2 * election_ms, 6 * election_ms),
            TermOne | TermLeader => (100, 2000),
            // They end with their last step.
            MoveLeader | RollingRestart | ReplaceMember | LoseDisk | SwapProgram | SlowWrites => {
                (0, 1)
            }
        }
    }
}

/// Parses names and groups of faults for rounds of this length.
pub(crate) fn parse(names: &[String], round: Duration) -> Result<Vec<FaultKind>, LoadError> {
    let mut kinds = Vec::new();
    for name in names {
        let is_selected = |kind: &FaultKind| match name.as_str() {
            "all" => *kind != Sabotage,
            "auto" => *kind != Sabotage && (round >= LONG_ROUND || !kind.is_slow()),
            name => name == kind.name() || name == kind.group(),
        };
        let selected: Vec<FaultKind> =
            FaultKind::value_variants().iter().copied().filter(is_selected).collect();
        if selected.is_empty() && name != "none" {
            let known: Vec<String> =
                FaultKind::value_variants().iter().map(|kind| kind.name()).collect();
            let text = format!(
                "unknown fault {name:?}: use auto, all, none, network, process, disk, membership, {}",
                known.join(", ")
            );
            return Err(LoadError::Usage(text));
        }
        kinds.extend(selected);
    }
    kinds.sort_unstable();
    kinds.dedup();
    Ok(kinds)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PlannedFault {
    /// Time without faults before it.
    pub(crate) pause: Duration,
    pub(crate) kind: FaultKind,
    pub(crate) duration: Duration,
    /// Selects the affected members and the intensity.
    pub(crate) seed: u64,
}

/// Plans the faults of a round. All kinds occur in a random order, then all again in another.
/// Some faults take longer than planned: then the round ends before the plan does.
pub(crate) fn plan(
    seed: u64,
    kinds: &[FaultKind],
    round: Duration,
    election_ms: u64,
) -> Vec<PlannedFault> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut plan = Vec::new();
    let mut remaining = Vec::new();
    let mut time = QUIET;
    loop {
        if remaining.is_empty() {
            remaining = kinds.to_vec();
            remaining.shuffle(&mut random);
        }
        let Some(kind) = remaining.pop() else { return plan };
        let (shortest, mut longest) = kind.duration_ms(election_ms);
        if round < FULL_ROUND {
            longest = shortest + (longest - shortest) / 3;
        }
        let duration = Duration::from_millis(random.random_range(shortest..=longest));
        let pause = Duration::from_millis(random.random_range(1000..3000));
        let seed = random.next_u64();
        time += pause + duration;
        if time + QUIET > round {
            return plan;
        }
        plan.push(PlannedFault { pause, kind, duration, seed });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(names: &[&str], seconds: u64) -> Result<Vec<FaultKind>, LoadError> {
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        parse(&names, Duration::from_secs(seconds))
    }

    #[test]
    fn names_and_groups_are_parsed() {
        let kinds = FaultKind::value_variants();
        assert_eq!(parsed(&["all"], 10).unwrap().len(), kinds.len() - 1, "without sabotage");
        for kind in kinds {
            assert_eq!(parsed(&[&kind.name()], 10).unwrap(), [*kind]);
        }
        assert_eq!(parsed(&["kill-one", "disk"], 10).unwrap(), [KillOne, DiskFull, DiskStall]);
        assert!(parsed(&["network"], 10).unwrap().iter().all(|kind| kind.needs_network()));
        assert!(!parsed(&["auto"], 60).unwrap().contains(&ReplaceMember));
        assert!(parsed(&["auto"], 600).unwrap().contains(&ReplaceMember));
        assert_eq!(parsed(&["none"], 10).unwrap(), []);
        assert!(parsed(&["earthquake"], 10).is_err());
    }

    #[test]
    fn plan_depends_on_the_seed_only_and_fits_the_round() {
        let kinds = parsed(&["all"], 600).unwrap();
        let round = Duration::from_secs(600);
        let faults = plan(7, &kinds, round, 1000);
        assert_eq!(faults, plan(7, &kinds, round, 1000));
        assert_ne!(faults, plan(8, &kinds, round, 1000));
        assert!(faults.iter().map(|fault| fault.pause + fault.duration).sum::<Duration>() < round);
        assert!(kinds.iter().all(|kind| faults.iter().any(|fault| fault.kind == *kind)));
        assert_eq!(plan(1, &[], round, 1000), []);
    }
}
