//! Which writes were made, and which of them each watcher received.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::BufMut;
use serde::Serialize;

use super::revisions::Deletions;
use super::tracker::WatcherKind;
use crate::client::Event;
use crate::load::keys::KeyTable;

pub(in super::super) const STAMP_BYTES: usize = 16;

/// The beginning of each value: identifies the put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    /// Index of the key.
    pub(super) key: u32,
    /// Number of the put in its [`WriteLog`], from 0.
    pub(super) number: u32,
    /// When it was sent, see [`Phases`](super::phases::Phases).
    pub(super) sent_ns: u64,
}

impl Stamp {
    /// A value as long as `letters`, or as the stamp.
    pub(super) fn to_value(self, letters: &[u8]) -> Vec<u8> {
        let mut value = Vec::with_capacity(letters.len().max(STAMP_BYTES));
        value.put_u32(self.key);
        value.put_u32(self.number);
        value.put_u64(self.sent_ns);
        value.put_slice(letters.get(STAMP_BYTES..).unwrap_or_default());
        value
    }

    /// The stamp of a value; `None` if it is too short for one.
    pub(super) fn from_value(value: &[u8]) -> Option<Self> {
        let stamp = value.first_chunk::<STAMP_BYTES>()?;
        let number = |bytes: &[u8]| bytes.iter().fold(0, |sum, byte| (sum << 8) | u64::from(*byte));
        Some(Self {
            key: number(&stamp[..4]) as u32,
            number: number(&stamp[4..8]) as u32,
            sent_ns: number(&stamp[8..]),
        })
    }
}

/// A set of numbers that arrive nearly in order. It takes no memory while it has no gap.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct NumberSet {
    /// All smaller numbers are in the set.
    complete_below: u32,
    /// One bit for each number, from the multiple of 64 at or before `complete_below`.
    words: VecDeque<u64>,
}

impl NumberSet {
    /// Adds a number; `false` if it was in the set.
    pub(super) fn insert(&mut self, number: u32) -> bool {
        if number == self.complete_below && self.words.is_empty() {
            self.complete_below += 1;
            return true;
        }
        if self.contains(number) {
            return false;
        }
        let word = self.word_of(number);
        self.words.resize(self.words.len().max(word + 1), 0);
        self.words[word] |= 1 << (number % 64);
        while self.contains(self.complete_below) {
            self.complete_below += 1;
            if self.complete_below.is_multiple_of(64) {
                self.words.pop_front();
            }
        }
        true
    }

    fn word_of(&self, number: u32) -> usize {
        (number / 64 - self.complete_below / 64) as usize
    }

    fn contains(&self, number: u32) -> bool {
        number < self.complete_below
            || self
                .words
                .get(self.word_of(number))
                .is_some_and(|word| word >> (number % 64) & 1 == 1)
    }

    /// How many numbers of this set `other` lacks.
    pub(super) fn count_not_in(&self, other: &Self) -> u64 {
        self.difference(other).count() as u64
    }

    fn difference(&self, other: &Self) -> impl Iterator<Item = u32> {
        let is_lacking = |number: &u32| self.contains(*number) && !other.contains(*number);
        (other.complete_below..=self.largest()).filter(is_lacking)
    }

    /// 0 if the set is empty.
    fn largest(&self) -> u32 {
        let end = self.complete_below + 64 * self.words.len() as u32;
        (0..end).rfind(|number| self.contains(*number)).unwrap_or(0)
    }
}

/// Which puts are numbered together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Numbering {
    /// Each key has a [`WriteLog`], so that a watcher of some keys knows its puts.
    ByKey,
    /// All keys share one log, because every watcher has them all. Only then are deletions checked.
    Overall,
}

impl Numbering {
    pub(super) fn log_of(self, key: u32) -> usize {
        if self == Self::ByKey { key as usize } else { 0 }
    }

    pub(super) fn logs_of(self, keys: &Range<u32>) -> Range<usize> {
        self.log_of(keys.start)..self.log_of(keys.end - 1) + 1
    }
}

/// The acknowledged writes of one key, or of all keys.
#[derive(Debug, Clone, Default)]
pub(super) struct WriteLog {
    sent: u32,
    /// The most puts that were sent while one put waited for its response. Only those can overtake it.
    overlap_max: u32,
    pub(super) puts: NumberSet,
    pub(super) deletes: Deletions,
    /// Also those without a response.
    pub(super) deletes_sent: u64,
    pub(super) last_revision: i64,
}

impl WriteLog {
    /// Number of the next put.
    pub(super) fn next_number(&mut self) -> u32 {
        self.sent += 1;
        self.sent - 1
    }

    pub(super) fn acknowledge(&mut self, number: u32, revision: i64) {
        self.puts.insert(number);
        self.overlap_max = self.overlap_max.max(self.sent - 1 - number);
        self.last_revision = self.last_revision.max(revision);
    }

    pub(super) fn put_count(&self) -> u64 {
        self.puts.count_not_in(&NumberSet::default())
    }
}

/// The number of events with each [`Violation`](crate::client::Violation).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Violations {
    /// Of acknowledged writes that the server has skipped.
    pub(super) missing: u64,
    pub(super) duplicated: u64,
    pub(super) out_of_order: u64,
    pub(super) split: u64,
    pub(super) unexpected: u64,
    pub(super) falsified: u64,
    pub(super) behind_progress: u64,
    /// Only `run` checks values, and its report has other fields.
    #[serde(skip)]
    pub(super) wrong_values: u64,
}

impl std::ops::AddAssign for Violations {
    fn add_assign(&mut self, other: Self) {
        self.missing += other.missing;
        self.duplicated += other.duplicated;
        self.out_of_order += other.out_of_order;
        self.split += other.split;
        self.unexpected += other.unexpected;
        self.falsified += other.falsified;
        self.behind_progress += other.behind_progress;
        self.wrong_values += other.wrong_values;
    }
}

/// Events of acknowledged writes that a watcher has not received, although no guarantee is broken.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Undelivered {
    /// The events may still be on their way.
    pub(super) late: u64,
    /// A compaction has removed the events.
    pub(super) compacted: u64,
}

/// What an event was to its watcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Recorded {
    Put(Stamp),
    Delete,
    /// A duplicate, or an event that no write explains.
    Rejected,
}

/// What one watcher received.
#[derive(Debug, Clone)]
pub(super) struct EventLog {
    /// Indexes of the watched keys.
    keys: Range<u32>,
    numbering: Numbering,
    pub(super) kind: WatcherKind,
    /// The puts of each [`WriteLog`] of these keys.
    puts: Box<[NumberSet]>,
    deletes: Deletions,
    /// For each compaction that has cancelled the watcher, and each log: the numbers from the last
    /// put that had arrived to the last put that was sent.
    compacted_puts: Vec<Box<[Range<u32>]>>,
    /// The deletions that a compaction may have removed.
    excused_deletes: u64,
    /// The key of the latest deletion.
    last_deleted: Vec<u8>,
    last_revision: i64,
    /// The highest revision of a progress notification.
    pub(super) progress_revision: i64,
    /// The last response was a fragment: its revision continues in the next one.
    pub(super) in_fragment: bool,
    pub(super) violations: Violations,
}

impl EventLog {
    pub(super) fn new(keys: Range<u32>, numbering: Numbering, kind: WatcherKind) -> Self {
        Self {
            puts: vec![NumberSet::default(); numbering.logs_of(&keys).len()].into(),
            keys,
            numbering,
            kind,
            deletes: Deletions::default(),
            compacted_puts: Vec::new(),
            excused_deletes: 0,
            last_deleted: Vec::new(),
            last_revision: 0,
            progress_revision: 0,
            in_fragment: false,
            violations: Violations::default(),
        }
    }

    /// `is_first` tells whether the event is the first one of its response.
    pub(super) fn record(
        &mut self,
        event: &Event<'_>,
        table: &KeyTable,
        is_first: bool,
    ) -> Recorded {
        let recorded = self.identify(event, table);
        if recorded == Recorded::Rejected {
            return recorded;
        }
        let is_split = is_first && event.mod_revision == self.last_revision && !self.in_fragment;
        self.violations.split += u64::from(is_split);
        self.violations.out_of_order += u64::from(event.mod_revision < self.last_revision);
        self.violations.behind_progress += u64::from(event.mod_revision <= self.progress_revision);
        self.last_revision = self.last_revision.max(event.mod_revision);
        recorded
    }

    fn identify(&mut self, event: &Event<'_>, table: &KeyTable) -> Recorded {
        if !event.is_put && self.numbering == Numbering::Overall {
            return self.identify_delete(event, table);
        }
        let stamp = Stamp::from_value(event.value).filter(|stamp| {
            let is_watched = self.keys.contains(&stamp.key);
            event.is_put && is_watched && table.is_at(stamp.key.into(), event.key)
        });
        let Some(stamp) = stamp else {
            self.violations.unexpected += 1;
            return Recorded::Rejected;
        };
        let log = self.numbering.log_of(stamp.key) - self.numbering.log_of(self.keys.start);
        if !self.puts[log].insert(stamp.number) {
            self.violations.duplicated += 1;
            return Recorded::Rejected;
        }
        Recorded::Put(stamp)
    }

    /// A deletion has no [`Stamp`], so a duplicate is recognized by its revision and key. The
    /// revision alone is not enough: an expired lease deletes all its keys in one revision.
    fn identify_delete(&mut self, event: &Event<'_>, table: &KeyTable) -> Recorded {
        if !table.contains(event.key) {
            self.violations.unexpected += 1;
            return Recorded::Rejected;
        }
        if event.mod_revision == self.last_revision && event.key == self.last_deleted {
            self.violations.duplicated += 1;
            return Recorded::Rejected;
        }
        event.key.clone_into(&mut self.last_deleted);
        self.deletes.add(event.key, event.mod_revision);
        Recorded::Delete
    }

    /// A compaction has cancelled the watcher, and may have removed any write since its last event.
    pub(super) fn excuse_sent_writes(&mut self, logs: &[WriteLog]) {
        let logs = &logs[self.numbering.logs_of(&self.keys)];
        let gaps = self.puts.iter().zip(logs).map(|(received, log)| received.largest()..log.sent);
        self.compacted_puts.push(gaps.collect());
        self.excused_deletes = logs[0].deletes_sent.saturating_sub(self.deletes.count);
    }

    /// Counts the deletions that the run has not asked for.
    pub(super) fn reject_surplus(&mut self, deletes_sent: u64) {
        self.violations.unexpected += self.deletes.count.saturating_sub(deletes_sent);
    }

    /// Counts the acknowledged writes without an event. They are missing if the server has skipped
    /// them. Returns the others.
    pub(super) fn finish(&mut self, logs: &[WriteLog]) -> Undelivered {
        let reached = self.last_revision.max(self.progress_revision);
        let mut undelivered = Undelivered::default();
        for (index, log) in logs[self.numbering.logs_of(&self.keys)].iter().enumerate() {
            let mut lacking = log.deletes.count.saturating_sub(self.deletes.count);
            let mut compacted = lacking.min(self.excused_deletes);
            for number in log.puts.difference(&self.puts[index]) {
                let mut gaps = self.compacted_puts.iter().map(|gaps| &gaps[index]);
                let is_in_gap =
                    gaps.any(|gap| number + log.overlap_max >= gap.start && number < gap.end);
                lacking += 1;
                compacted += u64::from(is_in_gap);
            }
            undelivered.compacted += compacted;
            if reached < log.last_revision {
                undelivered.late += lacking - compacted;
                continue;
            }
            self.violations.missing += lacking - compacted;
            // The watcher must have all acknowledged deletions by now. If it has no more, the sets are equal.
            let is_comparable =
                self.compacted_puts.is_empty() && self.deletes.count == log.deletes.count;
            self.violations.falsified += u64::from(is_comparable && self.deletes != log.deletes);
        }
        undelivered
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::keys::KeySpace;

    #[test]
    fn stamp_survives_in_a_value() {
        let stamp = Stamp { key: 1 << 20, number: 77, sent_ns: 123_456_789_012 };
        let value = stamp.to_value(&[0; 256]);
        assert_eq!((value.len(), Stamp::from_value(&value)), (256, Some(stamp)));
        assert_eq!(stamp.to_value(&[]).len(), STAMP_BYTES);
        assert_eq!(Stamp::from_value(b"too short"), None);
    }

    #[test]
    fn number_set_is_exact_in_any_order() {
        let all = NumberSet { complete_below: 1000, ..NumberSet::default() };
        // 617 and 1000 have no common divisor, so that every number occurs once.
        let scattered = (0..1000).map(|step| step * 617 % 1000);
        let swapped = (0..1000).map(|step| step ^ 1);
        for order in [scattered.collect::<Vec<u32>>(), swapped.collect(), (0..1000).collect()] {
            let mut set = NumberSet::default();
            for (position, number) in order.iter().enumerate() {
                assert!(set.insert(*number), "{number} is new");
                assert!(!set.insert(*number), "{number} is a duplicate");
                assert_eq!(all.count_not_in(&set), 999 - position as u64);
                assert_eq!(set.count_not_in(&NumberSet::default()), 1 + position as u64);
            }
            assert!(set.complete_below == 1000 && set.words.len() <= 1, "{set:?}");
        }
    }

    /// Records the event of a put, or with no `number` that of a deletion. Returns whether it is
    /// accepted.
    fn record(log: &mut EventLog, key: u32, number: Option<u32>, mod_revision: i64) -> bool {
        let table = KeySpace::new("", 100).unwrap().table();
        let value = Stamp { key, number: number.unwrap_or(0), sent_ns: 0 }.to_value(&[]);
        let key = table.key(key.into());
        let event = Event {
            is_put: number.is_some(),
            key: &key,
            value: &value,
            mod_revision,
            previous: None,
        };
        log.record(&event, &table, true) != Recorded::Rejected
    }

    #[test]
    fn log_distinguishes_the_violations() {
        let mut log = EventLog::new(3..4, Numbering::ByKey, WatcherKind::Steady);
        assert!(record(&mut log, 3, Some(0), 10));
        assert!(record(&mut log, 3, Some(2), 12));
        assert!(record(&mut log, 3, Some(1), 11), "out of order, but new");
        assert!(!record(&mut log, 3, Some(2), 12), "duplicated");
        assert!(record(&mut log, 3, Some(5), 12), "split");
        log.in_fragment = true;
        assert!(record(&mut log, 3, Some(6), 12), "not split");
        assert!(!record(&mut log, 4, Some(0), 16), "not a watched key");
        assert!(!record(&mut log, 3, None, 17), "nothing is deleted");
        log.progress_revision = 18;
        assert!(record(&mut log, 3, Some(7), 18), "behind the progress");
        assert!(record(&mut log, 3, Some(8), 19));
        let expected = Violations {
            duplicated: 1,
            out_of_order: 1,
            split: 1,
            unexpected: 2,
            behind_progress: 1,
            ..Violations::default()
        };
        assert_eq!(log.violations, expected);
    }

    #[test]
    fn compaction_excuses_no_event_that_was_skipped_before_it() {
        let mut written = [WriteLog::default()];
        for revision in 10..20 {
            let number = written[0].next_number();
            written[0].acknowledge(number, revision);
        }
        let mut log = EventLog::new(0..100, Numbering::Overall, WatcherKind::Steady);
        assert!(record(&mut log, 7, Some(0), 10) && record(&mut log, 7, Some(3), 13));
        log.excuse_sent_writes(&written);
        log.progress_revision = 19;
        assert_eq!((log.finish(&written).compacted, log.violations.missing), (6, 2));
    }

    #[test]
    fn event_is_missing_only_if_the_watcher_is_past_its_revision() {
        let puts = NumberSet { complete_below: 3, ..NumberSet::default() };
        let mut deletes = Deletions::default();
        deletes.add(b"a", 11);
        deletes.add(b"b", 16);
        let written = [WriteLog {
            sent: 4,
            overlap_max: 0,
            puts,
            deletes,
            deletes_sent: 2,
            last_revision: 16,
        }];
        let mut log = EventLog::new(0..100, Numbering::Overall, WatcherKind::Steady);
        assert!(record(&mut log, 7, Some(1), 10) && record(&mut log, 7, None, 11));
        assert!(!record(&mut log, 7, None, 11), "duplicated");
        assert!(record(&mut log, 8, Some(3), 12), "not acknowledged, but stored");
        assert_eq!((log.finish(&written).late, log.violations.missing), (3, 0));
        log.progress_revision = 16;
        assert_eq!((log.finish(&written).late, log.violations.missing), (0, 3));
    }
}
