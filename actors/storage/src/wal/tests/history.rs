//! Runs random sequences of log operations and power failures. Checks that all acknowledged entries
//! survive, in order, and that the log contains only entries that were written.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Debug)]
enum Step {
    /// Appends several requests, and writes them together. Each request is given as (number of
    /// entries, size of each entry). The new entries replace up to `back` uncommitted entries at
    /// the end of the log.
    Group { requests: Vec<(u64, usize)>, back: u64, commit: bool, sync: bool },
    /// Tells the log that the oldest committed entries are no longer needed. `percent` is their
    /// share of all committed entries.
    Release { percent: u64 },
    /// Writes a snapshot marker. Its index is the log's last index plus `ahead`.
    Snapshot { ahead: u64 },
    /// Cuts the power. If `in_group` is `Some(n)`, the test first starts to write more records, and
    /// the disk fails after `n` operations. `seed` selects the unsynced sectors that survive.
    PowerFailure { seed: u64, in_group: Option<u64> },
    /// Kills the process; the page cache survives.
    Kill,
    /// Kills the process, and then cuts the power in the middle of reopening the log.
    PowerFailureInOpen { operations: u64, seed: u64 },
    /// Closes and opens the log.
    Reopen,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let request = (0u64..4, 0usize..1200);
    let group =
        (prop::collection::vec(request, 1..6), 0u64..4, any::<bool>(), prop::bool::weighted(0.8))
            .prop_map(|(requests, back, commit, sync)| Step::Group {
                requests,
                back,
                commit,
                sync,
            });
    let power_failure = (any::<u64>(), prop::option::of(0u64..6))
        .prop_map(|(seed, in_group)| Step::PowerFailure { seed, in_group });
    let step = prop_oneof![
        12 => group,
        2 => (0u64..=100).prop_map(|percent| Step::Release { percent }),
        1 => (0u64..20).prop_map(|ahead| Step::Snapshot { ahead }),
        3 => power_failure,
        1 => Just(Step::Kill),
        2 => (0u64..12, any::<u64>())
            .prop_map(|(operations, seed)| Step::PowerFailureInOpen { operations, seed }),
        1 => Just(Step::Reopen),
    ];
    prop::collection::vec(step, 1..60)
}

/// The expected log: the entries after `start`, and the hard state.
#[derive(Clone, Default)]
struct Model {
    start: u64,
    entries: Vec<Entry>,
    state: HardState,
}

impl std::fmt::Debug for Model {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let HardState { term, vote, commit } = self.state;
        write!(f, "after {}, term {term}, vote {vote}, commit {commit}:", self.start)?;
        for entry in &self.entries {
            write!(f, " {}.{}/{}", entry.index, entry.term, entry.data.len())?;
        }
        Ok(())
    }
}

impl Model {
    fn last(&self) -> u64 {
        self.start + self.entries.len() as u64
    }

    fn put(&mut self, request: &Append) {
        for entry in &request.entries {
            self.entries.truncate((entry.index - self.start - 1) as usize);
            self.entries.push(entry.clone());
        }
        if let Some(state) = &request.hard_state {
            self.state = *state;
        }
    }

    fn restart_after(&mut self, index: u64) {
        *self = Self { start: index, entries: Vec::new(), state: self.state };
    }

    fn release(&mut self, index: u64) {
        let count = index.saturating_sub(self.start);
        self.entries.drain(..count as usize);
        self.start += count;
    }
}

struct World {
    disk: SimDisk,
    /// `None` while the process is down.
    wal: Option<Wal>,
    /// The expected state of the log as of the last sync.
    durable: Model,
    /// The state of the log after each change since the last sync. A power failure may leave any of
    /// these states.
    since: Vec<Model>,
    term: u64,
}

impl World {
    fn new() -> Self {
        let disk = SimDisk::default();
        let wal = Some(create(&disk, 4096));
        Self { disk, wal, durable: Model::default(), since: Vec::new(), term: 1 }
    }

    fn now(&self) -> Model {
        self.since.last().unwrap_or(&self.durable).clone()
    }

    fn synced(&mut self) {
        self.durable = self.now();
        self.since.clear();
    }

    /// Records in `self.since` every state that the log may be in if the power fails while
    /// `request` is being written.
    fn expect(&mut self, request: &Append) {
        let mut model = self.now();
        if let Some(state) = &request.hard_state {
            model.state = HardState { commit: model.state.commit, ..*state };
            self.since.push(model.clone());
        }
        for entry in &request.entries {
            let one = Append { entries: vec![entry.clone()], ..Append::default() };
            model.put(&one);
            self.since.push(model.clone());
        }
        model.put(request);
        self.since.push(model);
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Group { requests, back, commit, sync } => {
                self.group(&requests, back, commit, sync);
            }
            Step::Release { percent } => self.release(percent),
            Step::Snapshot { ahead } => self.snapshot(ahead),
            Step::PowerFailure { seed, in_group } => self.cut_power(seed, in_group),
            Step::Kill => {
                self.wal = None;
                self.disk.kill();
                self.recover();
            }
            Step::PowerFailureInOpen { operations, seed } => {
                self.wal = None;
                self.disk.fail_after(operations);
                // Ignore the result: the power fails in any case.
                drop(try_open(&self.disk, self.durable.start));
                self.disk.crash(seed);
                self.recover();
            }
            Step::Reopen => {
                self.wal = None;
                self.recover();
            }
        }
    }

    fn requests(&mut self, shape: &[(u64, usize)], back: u64, commit: bool) -> Vec<Append> {
        let mut model = self.now();
        if back > 0 {
            self.term += 1;
        }
        let mut back = back.min(model.last() - model.state.commit.max(model.start));
        let mut requests = Vec::new();
        for &(count, size) in shape {
            let first = model.last() + 1 - std::mem::take(&mut back);
            let entries: Vec<_> =
                (first..first + count).map(|i| entry(i, self.term, size)).collect();
            let mut request = Append { entries, ..Append::default() };
            model.put(&request);
            let commit = if commit { model.last() } else { model.state.commit };
            request.hard_state = Some(hard_state(self.term, 1, commit));
            model.put(&request);
            requests.push(request);
        }
        requests
    }

    fn group(&mut self, shape: &[(u64, usize)], back: u64, commit: bool, sync: bool) {
        for request in self.requests(shape, back, commit) {
            self.expect(&request);
            let Some(wal) = &mut self.wal else { return };
            let done = wal.append(&request);
            assert!(done.is_ok() || self.disk.is_failing(), "{done:?}");
            if done.is_err() {
                self.wal = None;
            }
        }
        self.finish(sync);
    }

    /// Writes the appended records, and syncs them if `sync` is set. After an error, drops the log
    /// to simulate the end of the process.
    fn finish(&mut self, sync: bool) {
        let Some(wal) = &mut self.wal else { return };
        let written = wal.write();
        let done = written.and_then(|_| if sync { wal.sync() } else { Ok(()) });
        match done {
            Ok(()) if sync => self.synced(),
            Ok(()) => {}
            Err(error) => {
                assert!(self.disk.is_failing(), "{error}");
                self.wal = None;
            }
        }
    }

    fn release(&mut self, percent: u64) {
        let model = &mut self.durable;
        let index = model.start + model.state.commit.saturating_sub(model.start) * percent / 100;
        model.release(index);
        for model in &mut self.since {
            model.release(index);
        }
        let Some(wal) = &mut self.wal else { return };
        if wal.release(LogIndex::new(index)).is_err() {
            assert!(self.disk.is_failing());
            self.wal = None;
        } else if !wal.is_dirty() {
            self.synced();
        }
    }

    /// Syncs all earlier records, and then writes and syncs a snapshot marker. A member does the
    /// same after it has saved a snapshot from the leader.
    fn snapshot(&mut self, ahead: u64) {
        self.finish(true);
        let index = self.now().last() + ahead;
        let marker = marker(index, self.term);
        let Some(wal) = &mut self.wal else { return };
        if wal.append_snapshot_marker(&marker).is_ok() {
            let mut model = self.now();
            model.restart_after(index);
            self.since.push(model);
            self.finish(true);
        } else {
            self.wal = None;
        }
        assert!(self.wal.is_some() || self.disk.is_failing());
    }

    fn cut_power(&mut self, seed: u64, in_group: Option<u64>) {
        if let Some(operations) = in_group {
            self.disk.fail_after(operations);
            self.group(&[(3, 900), (2, 300), (1, 0)], 2, true, true);
        }
        self.wal = None;
        self.disk.crash(seed);
        self.recover();
    }

    /// Opens the log, and checks that it is in the last synced state, or in any later state.
    fn recover(&mut self) {
        let allowed: Vec<Model> =
            std::iter::once(&self.durable).chain(&self.since).cloned().collect();
        // An unsynced snapshot marker may or may not have survived. So try each possible checkpoint
        // index, highest first, and use the first index at which the log opens.
        let starts: std::collections::BTreeSet<u64> = allowed.iter().map(|m| m.start).collect();
        let opened = starts.iter().rev().find_map(|&start| {
            let found = try_open(&self.disk, start).ok()?;
            Some((start, found))
        });
        let Some((start, (wal, recovered))) = opened else {
            panic!("{:?}\n{allowed:#?}", try_open(&self.disk, self.durable.start).err());
        };
        let found = Model { start, entries: recovered.entries, state: recovered.hard_state };
        let commit_min = self.durable.state.commit;
        let is_allowed = allowed.iter().any(|model| {
            // The commit index is written after the entries of the same sync, so the recovered
            // commit index may lag behind the recovered entries.
            let commit_max = model.state.commit.max(start);
            model.start == start
                && model.entries == found.entries
                && (model.state.term, model.state.vote) == (found.state.term, found.state.vote)
                && (commit_min..=commit_max).contains(&found.state.commit)
        });
        assert!(is_allowed, "{found:#?} is none of {allowed:#?}");
        self.durable = found;
        self.since.clear();
        self.wal = Some(wal);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn acknowledged_entries_survive_any_history(steps in steps()) {
        let mut world = World::new();
        for step in steps {
            world.step(step);
        }
        world.step(Step::PowerFailure { seed: 1, in_group: None });
    }
}
