//! The lasting faults of a world.

use std::collections::{BTreeMap, BTreeSet};

use castd_storage::MemberId;
use castd_storage::cluster::MemberChange;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use crate::fault::Fault;
use crate::run::SMALL_LOG_BYTES;
use crate::time::{FOREVER, MS, Nanos, SECOND};
use crate::world::{World, joining_member};

const SYNC_TIMES: [Nanos; 5] = [MS, 300 * MS, 700 * MS, 1300 * MS, 2500 * MS];
/// At the shortest interval, a slow disk fills raft's windows. At the longest, it falls idle.
const WRITE_INTERVALS: [Nanos; 5] = [25 * MS, 200 * MS, 200 * MS, SECOND, 4 * SECOND];
/// All faults begin within this time, while the disks are slow already.
pub(super) const ONSET: Nanos = 8 * SECOND;
const TRANSFER_TIME_MAX: Nanos = 30 * SECOND;
/// The time in which writes fill the backlog of a leader with a hung store.
const FILL_TIME: Nanos = 8 * SECOND;

/// A member of the majority that returns far behind when the faults begin.
#[derive(Clone, Copy, Debug)]
pub(super) struct CatchUp {
    pub(super) member: u64,
    /// The time that its backlog or a snapshot takes.
    pub(super) transfer_time: Nanos,
}

#[derive(Debug)]
pub(super) struct Schedule {
    /// The members that run and reach each other. They are a majority of the voters, before and
    /// after `change`.
    pub(super) majority: BTreeSet<u64>,
    pub(super) sync_times: BTreeMap<u64, Nanos>,
    pub(super) checkpoint_sync_times: BTreeMap<u64, Nanos>,
    pub(super) catch_up: Option<CatchUp>,
    /// Each fault with the time until it begins.
    pub(super) faults: Vec<(Nanos, Fault)>,
    pub(super) change: Option<MemberChange>,
    pub(super) write_interval: Nanos,
    pub(super) padding_bytes: usize,
}

impl Schedule {
    /// `voters` must be the only configuration in use.
    pub(super) fn draw(world: &World, voters: &[u64], rng: &mut StdRng) -> Self {
        let mut members = world.active_members();
        let mut removed = None;
        let mut added = None;
        let mut change = None;
        match rng.random_range(0..10) {
            0..2 if voters.len() > 1 => {
                let id = choose(voters, rng);
                removed = Some(id);
                change = Some(MemberChange::Remove { id: MemberId::new(id) });
            }
            2 => {
                let id = world.members.keys().max().map_or(1, |last| last + 1);
                let member = joining_member(id, rng.random_bool(0.3));
                added = Some(id);
                change = Some(MemberChange::Add { member, max_learners: 2 });
            }
            _ => {}
        }
        let mut majority = draw_majority(voters, world.leader(), removed, rng);
        majority.extend(added);
        members.extend(added);

        let common_time = rng.random_bool(0.3).then(|| choose(&SYNC_TIMES, rng));
        let mut sync_times = BTreeMap::new();
        let mut faults = Vec::new();
        for &member in &members {
            sync_times.insert(member, common_time.unwrap_or_else(|| choose(&SYNC_TIMES, rng)));
            if !majority.contains(&member) {
                for fault in draw_faults(member, &members, rng) {
                    faults.push((rng.random_range(MS..ONSET), fault));
                }
            } else if world.leader() == Some(member) && rng.random_bool(0.3) {
                let delay = rng.random_range(MS..ONSET);
                faults.push((delay, Fault::Kill { member, downtime: ONSET - delay }));
            }
        }
        let write_interval = choose(&WRITE_INTERVALS, rng);
        let mut checkpoint_sync_times = sync_times.clone();
        let has_separate_disks = rng.random_bool(0.3);
        if has_separate_disks {
            for time in checkpoint_sync_times.values_mut() {
                *time = choose(&SYNC_TIMES, rng);
            }
        }
        let member = choose(voters, rng);
        let transfer_time = rng.random_range(SECOND..=TRANSFER_TIME_MAX);
        let is_behind = voters.len() >= 3 && majority.contains(&member) && rng.random_bool(0.4);
        let catch_up = is_behind.then_some(CatchUp { member, transfer_time });
        let is_needed_for_quorum = is_behind && rng.random_bool(0.5);
        if is_needed_for_quorum {
            for &member in voters.iter().filter(|id| !majority.contains(id)) {
                faults.push((MS, Fault::Kill { member, downtime: FOREVER }));
            }
        }
        let mut schedule = Self {
            majority,
            sync_times,
            checkpoint_sync_times,
            catch_up,
            faults,
            change,
            write_interval,
            padding_bytes: 0,
        };
        let is_plain = schedule.change.is_none() && schedule.catch_up.is_none();
        if let Some(leader) = world.leader()
            && is_plain
            && !schedule.majority.contains(&leader)
            && world.config.budgets.raft.log_bytes == SMALL_LOG_BYTES
        {
            schedule.hang_store(leader, rng);
        }
        schedule
    }

    /// Replaces the faults by a hung store of the leader, and makes the writes fill its backlog.
    fn hang_store(&mut self, leader: u64, rng: &mut StdRng) {
        self.faults = vec![(rng.random_range(MS..ONSET), Fault::HangStore(leader))];
        self.padding_bytes = (SMALL_LOG_BYTES * self.write_interval / FILL_TIME) as usize;
    }

    pub(super) fn slowest_sync(&self) -> Nanos {
        self.sync_times
            .values()
            .chain(self.checkpoint_sync_times.values())
            .copied()
            .max()
            .unwrap_or(0)
    }
}

fn choose<T: Copy>(values: &[T], rng: &mut StdRng) -> T {
    values[rng.random_range(0..values.len())]
}

/// Draws a majority of `voters` that stays a majority without `removed`. It often lacks the leader.
fn draw_majority(
    voters: &[u64],
    leader: Option<u64>,
    removed: Option<u64>,
    rng: &mut StdRng,
) -> BTreeSet<u64> {
    let mut order = voters.to_vec();
    order.shuffle(rng);
    if rng.random_bool(0.4) {
        order.sort_by_key(|id| Some(*id) == leader);
    }
    let voters_after = voters.len() - usize::from(removed.is_some());
    let mut majority = BTreeSet::new();
    for id in order {
        let remaining = majority.iter().filter(|id| Some(**id) != removed).count();
        let is_enough = 2 * majority.len() > voters.len() && 2 * remaining > voters_after;
        if is_enough && rng.random_bool(0.8) {
            break;
        }
        majority.insert(id);
    }
    majority
}

fn draw_faults(member: u64, members: &[u64], rng: &mut StdRng) -> Vec<Fault> {
    let hung_disk = Fault::StallDisk { member, duration: FOREVER };
    match rng.random_range(0..7) {
        0 => vec![Fault::Kill { member, downtime: FOREVER }],
        1 => vec![Fault::PowerCut { member, downtime: FOREVER }],
        2 | 3 => vec![hung_disk],
        4 => vec![hung_disk, draw_cut(member, members, rng)],
        _ => vec![draw_cut(member, members, rng)],
    }
}

/// Cuts some links of `member`, in one direction or in both.
fn draw_cut(member: u64, members: &[u64], rng: &mut StdRng) -> Fault {
    let mut directions = Vec::new();
    for &other in members.iter().filter(|other| **other != member) {
        match rng.random_range(0..8) {
            0 => directions.push((member, other)),
            1 => directions.push((other, member)),
            2 | 3 => directions.extend([(member, other), (other, member)]),
            _ => {}
        }
    }
    Fault::Cut(directions)
}
