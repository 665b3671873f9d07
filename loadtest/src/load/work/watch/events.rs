//! Which puts were made, and which of them each watcher received.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

use crate::client::Event;
use crate::load::keys::KeyTable;

const STAMP_BYTES: usize = 16;

/// The beginning of each value: identifies the put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    /// Index of the key.
    pub(super) key: u32,
    /// Number of the put on its key, from 0.
    pub(super) number: u32,
    /// When it was sent, see [`Phases`](super::phases::Phases).
    pub(super) sent_ns: u64,
}

impl Stamp {
    /// A value of `value_bytes` bytes, or as many as the stamp needs.
    pub(super) fn to_value(self, value_bytes: usize) -> Bytes {
        let value_bytes = value_bytes.max(STAMP_BYTES);
        let mut value = BytesMut::with_capacity(value_bytes);
        value.put_u32(self.key);
        value.put_u32(self.number);
        value.put_u64(self.sent_ns);
        value.resize(value_bytes, b'.');
        value.freeze()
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

/// A set of small numbers.
#[derive(Debug, Clone, Default)]
pub(super) struct Bitmap {
    words: Vec<u64>,
    len: u64,
}

impl Bitmap {
    pub(super) fn insert(&mut self, number: u32) {
        let (word, bit) = ((number / 64) as usize, 1 << (number % 64));
        if word >= self.words.len() {
            self.words.resize(word + 1, 0);
        }
        self.len += u64::from(self.words[word] & bit == 0);
        self.words[word] |= bit;
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// The numbers from `first` on.
    fn range_from(&self, first: u32) -> impl Iterator<Item = u32> {
        let words = self.words.iter().enumerate().skip((first / 64) as usize);
        words.flat_map(move |(index, word)| {
            let start = index as u32 * 64;
            (0..64)
                .filter(move |bit| word >> bit & 1 == 1)
                .map(move |bit| start + bit)
                .filter(move |number| *number >= first)
        })
    }
}

/// The puts of one key.
#[derive(Debug, Clone, Default)]
pub(super) struct PutLog {
    sent: u32,
    pub(super) acknowledged: Bitmap,
    /// The highest revision of an acknowledged put.
    pub(super) last_revision: i64,
}

impl PutLog {
    /// Number of the next put.
    pub(super) fn next_number(&mut self) -> u32 {
        self.sent += 1;
        self.sent - 1
    }
}

/// A set of numbers that arrive nearly in order. It stays small however many they are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Received {
    /// All smaller numbers are in the set.
    complete_below: u32,
    /// The 64 numbers from `complete_below` on, one bit each.
    window: u64,
    /// Numbers beyond the window.
    beyond: BTreeSet<u32>,
}

impl Received {
    /// Adds a number; `false` if it was in the set.
    fn insert(&mut self, number: u32) -> bool {
        let Some(offset) = number.checked_sub(self.complete_below) else { return false };
        if offset >= u64::BITS {
            return self.beyond.insert(number);
        }
        let bit = 1 << offset;
        let is_new = self.window & bit == 0;
        self.window |= bit;
        while self.window & 1 == 1 {
            self.advance();
        }
        is_new
    }

    /// Moves the window past the numbers that are complete at its beginning.
    fn advance(&mut self) {
        let complete = self.window.trailing_ones();
        self.complete_below += complete;
        self.window = self.window.checked_shr(complete).unwrap_or(0);
        while let Some(offset) = self.beyond.first().map(|number| number - self.complete_below)
            && offset < u64::BITS
        {
            self.beyond.pop_first();
            self.window |= 1 << offset;
        }
    }

    fn contains(&self, number: u32) -> bool {
        match number.checked_sub(self.complete_below) {
            None => true,
            Some(offset @ 0..64) => self.window >> offset & 1 == 1,
            Some(_) => self.beyond.contains(&number),
        }
    }

    fn missing(&self, expected: &Bitmap) -> u64 {
        let rest = expected.range_from(self.complete_below);
        rest.filter(|number| !self.contains(*number)).count() as u64
    }
}

/// Violations of the watch guarantees, by kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Violations {
    pub(super) duplicated: u64,
    /// Events with a lower revision than an earlier event.
    pub(super) out_of_order: u64,
    /// Responses that continue a revision although the response before was not a fragment.
    pub(super) split: u64,
    /// Events that no put of this run explains.
    pub(super) unexpected: u64,
}

impl std::ops::AddAssign for Violations {
    fn add_assign(&mut self, other: Self) {
        self.duplicated += other.duplicated;
        self.out_of_order += other.out_of_order;
        self.split += other.split;
        self.unexpected += other.unexpected;
    }
}

/// What one watcher received.
#[derive(Debug, Clone)]
pub(super) struct EventLog {
    /// Indexes of the watched keys.
    keys: Range<u32>,
    /// The puts of each watched key.
    received: Box<[Received]>,
    last_revision: i64,
    /// Revision of the latest progress notification.
    pub(super) progress_revision: i64,
    /// The last response was a fragment: its revision continues in the next one.
    in_fragment: bool,
    pub(super) violations: Violations,
}

impl EventLog {
    pub(super) fn new(keys: Range<u32>) -> Self {
        let received = vec![Received::default(); keys.len()].into();
        let violations = Violations::default();
        Self {
            keys,
            received,
            last_revision: 0,
            progress_revision: 0,
            in_fragment: false,
            violations,
        }
    }

    /// Called for each response with events, with the revision of the first one.
    pub(super) fn begin_response(&mut self, revision: i64) {
        let is_split = revision == self.last_revision && !self.in_fragment;
        self.violations.split += u64::from(is_split);
    }

    pub(super) fn end_response(&mut self, is_fragment: bool) {
        self.in_fragment = is_fragment;
    }

    /// Logs an event. Returns its stamp if it belongs to a put that was not received before.
    pub(super) fn record(&mut self, event: &Event<'_>, table: &KeyTable) -> Option<Stamp> {
        let stamp = Stamp::from_value(event.value).filter(|stamp| {
            let is_watched = self.keys.contains(&stamp.key);
            event.is_put && is_watched && table.is_at(stamp.key.into(), event.key)
        });
        let Some(stamp) = stamp else {
            self.violations.unexpected += 1;
            return None;
        };
        if !self.received[(stamp.key - self.keys.start) as usize].insert(stamp.number) {
            self.violations.duplicated += 1;
            return None;
        }
        if event.mod_revision < self.last_revision {
            self.violations.out_of_order += 1;
        } else {
            self.last_revision = event.mod_revision;
        }
        Some(stamp)
    }

    /// Counts the acknowledged puts without an event. They are missing if the server has skipped them, and late if
    /// they may still be on their way.
    pub(super) fn missing_and_late(&self, puts: &[PutLog]) -> (u64, u64) {
        let (reached, mut missing, mut late) =
            (self.last_revision.max(self.progress_revision), 0, 0);
        for (key, received) in self.keys.clone().zip(&self.received) {
            let puts = &puts[key as usize];
            let count = if reached >= puts.last_revision { &mut missing } else { &mut late };
            *count += received.missing(&puts.acknowledged);
        }
        (missing, late)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::keys::KeySpace;

    #[test]
    fn stamp_survives_in_a_value() {
        let stamp = Stamp { key: 1 << 20, number: 77, sent_ns: 123_456_789_012 };
        let value = stamp.to_value(256);
        assert_eq!((value.len(), Stamp::from_value(&value)), (256, Some(stamp)));
        assert_eq!(stamp.to_value(0).len(), STAMP_BYTES);
        assert_eq!(Stamp::from_value(b"too short"), None);
    }

    #[test]
    fn received_set_is_exact_in_any_order() {
        let mut expected = Bitmap::default();
        (0..1000).for_each(|number| expected.insert(number));
        expected.insert(7);
        assert_eq!(expected.len(), 1000);
        // 617 and 1000 have no common divisor, so that every number occurs once.
        let scattered = (0..1000).map(|step| step * 617 % 1000);
        let swapped = (0..1000).map(|step| step ^ 1);
        for order in [scattered.collect::<Vec<u32>>(), swapped.collect(), (0..1000).collect()] {
            let mut received = Received::default();
            for (position, number) in order.iter().enumerate() {
                assert!(!received.contains(*number));
                assert!(received.insert(*number), "{number} is new");
                assert!(!received.insert(*number), "{number} is a duplicate");
                assert!(received.contains(*number));
                assert_eq!(received.missing(&expected), 999 - position as u64);
            }
            assert_eq!(received, Received { complete_below: 1000, ..Received::default() });
        }
        let mut gap = Received::default();
        (1..=64).for_each(|number| assert!(gap.insert(number)));
        assert!(gap.insert(500) && gap.insert(0));
        assert_eq!((gap.complete_below, gap.missing(&expected)), (65, 934));
    }

    struct Fixture {
        table: KeyTable,
        log: EventLog,
    }

    impl Fixture {
        fn new(keys: Range<u32>) -> Self {
            let table = KeySpace::new("", 100).unwrap().table();
            Self { table, log: EventLog::new(keys) }
        }

        fn record(&mut self, key: u32, number: u32, mod_revision: i64) -> bool {
            let value = Stamp { key, number, sent_ns: 0 }.to_value(0);
            let key = self.table.key(key.into());
            let event = Event { is_put: true, key: &key, value: &value, mod_revision };
            self.log.record(&event, &self.table).is_some()
        }
    }

    #[test]
    fn log_distinguishes_missing_duplicated_and_out_of_order_events() {
        let mut puts = vec![PutLog::default(); 100];
        for number in 0..6 {
            assert_eq!(puts[3].next_number(), number);
            if number != 5 {
                puts[3].acknowledged.insert(number);
            }
        }
        let mut fixture = Fixture::new(3..4);
        assert!(fixture.record(3, 0, 10));
        assert!(fixture.record(3, 2, 12));
        assert!(fixture.record(3, 1, 11), "out of order, but new");
        assert!(!fixture.record(3, 2, 12), "duplicated");
        assert!(fixture.record(3, 5, 15), "not acknowledged, but stored");
        assert!(!fixture.record(4, 0, 16), "not a watched key");
        let expected = Violations { duplicated: 1, out_of_order: 1, split: 0, unexpected: 1 };
        assert_eq!(fixture.log.violations, expected);
        assert_eq!(fixture.log.missing_and_late(&puts), (2, 0));
        puts[3].last_revision = 16;
        assert_eq!(fixture.log.missing_and_late(&puts), (0, 2));
        fixture.log.progress_revision = 16;
        assert_eq!(fixture.log.missing_and_late(&puts), (2, 0));
    }

    #[test]
    fn events_without_a_put_are_unexpected() {
        let mut fixture = Fixture::new(0..100);
        let value = Stamp { key: 5, number: 0, sent_ns: 0 }.to_value(0);
        let event = Event { is_put: true, key: b"00000005", value: &value, mod_revision: 2 };
        for unexpected in [
            Event { is_put: false, ..event },
            Event { key: b"00000006", ..event },
            Event { value: b"short", ..event },
        ] {
            assert_eq!(fixture.log.record(&unexpected, &fixture.table), None);
        }
        assert_eq!(fixture.log.violations.unexpected, 3);
        assert!(fixture.log.record(&event, &fixture.table).is_some());
    }

    #[test]
    fn revision_in_two_responses_is_split_unless_they_are_fragments() {
        let mut fixture = Fixture::new(0..10);
        let mut respond = |keys: Range<u32>, revision, is_fragment| {
            fixture.log.begin_response(revision);
            keys.for_each(|key| assert!(fixture.record(key, revision as u32, revision)));
            fixture.log.end_response(is_fragment);
            fixture.log.violations.split
        };
        assert_eq!(respond(0..3, 5, false), 0);
        assert_eq!(respond(0..2, 6, true), 0);
        assert_eq!(respond(2..4, 6, false), 0);
        assert_eq!(respond(4..5, 6, false), 1);
        assert_eq!(respond(0..1, 7, false), 1);
    }
}
