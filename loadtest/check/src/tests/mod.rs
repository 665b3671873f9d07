//! Checks small histories, correct ones and falsified ones.

use std::collections::BTreeMap;

use super::*;

mod leases;
mod locks;
mod operations;
mod reads;
mod transactions;
mod watches;

const NONE: [&str; 0] = [];

/// A store with one member, which records one operation after another. Each takes five units of
/// time.
#[derive(Default)]
struct Store {
    revision: i64,
    now: Nanos,
    calls: u32,
    keys: BTreeMap<Key, Kv>,
    records: Records,
    events: Vec<Event>,
}

impl Store {
    fn new() -> Self {
        Self { revision: 1, ..Self::default() }
    }

    fn put(&mut self, key: Key, value: Value) -> &mut Self {
        let before = self.write(key, Some(value));
        self.record(key, Input::Put(value), Seen::Kv(before), true)
    }

    fn delete(&mut self, key: Key) -> &mut Self {
        let there = self.keys.contains_key(&key);
        let before = if there { self.write(key, None) } else { None };
        self.record(key, Input::Delete, Seen::Kv(before), there)
    }

    fn get(&mut self, key: Key) -> &mut Self {
        let kv = self.keys.get(&key).copied();
        self.record(key, Input::Get, Seen::Kv(kv), false)
    }

    fn swap(&mut self, key: Key, expected: i64, value: Value) -> &mut Self {
        let kv = self.keys.get(&key).copied();
        if kv.map_or(0, |kv| kv.modified) == expected {
            self.write(key, Some(value));
            return self.record(key, Input::Swap(expected, value), Seen::NotAsked, true);
        }
        self.record(key, Input::Swap(expected, value), Seen::Kv(kv), false)
    }

    /// Two puts in one transaction.
    fn put_both(&mut self, puts: [(Key, Value); 2]) -> &mut Self {
        let inputs = puts.map(|(key, value)| (key, Input::Put(value)));
        self.write_together(puts);
        self.record_together(inputs, true)
    }

    /// A transaction with an [`Input::Swap`] of one key and an [`Input::Join`] of another.
    fn join(&mut self, key: Key, expected: i64, value: Value, other: (Key, Value)) -> &mut Self {
        let holds = self.keys.get(&key).map_or(0, |kv| kv.modified) == expected;
        if holds {
            self.write_together([(key, value), other]);
        }
        let inputs = [(key, Input::Swap(expected, value)), (other.0, Input::Join(other.1))];
        self.record_together(inputs, holds)
    }

    fn write_together(&mut self, puts: [(Key, Value); 2]) {
        let [(one, first), (other, second)] = puts;
        self.write(one, Some(first));
        self.revision -= 1;
        self.write(other, Some(second));
    }

    fn record_together(&mut self, inputs: [(Key, Input); 2], effect: bool) -> &mut Self {
        let [(one, first), (other, second)] = inputs;
        self.record(one, first, Seen::NotAsked, effect);
        (self.calls, self.now) = (self.calls - 1, self.now - 10);
        self.record(other, second, Seen::NotAsked, effect)
    }

    /// Reads all keys at a revision, or at the latest (0).
    fn range(&mut self, requested_revision: i64) -> &mut Self {
        self.calls += 1;
        self.now += 10;
        let revision = self.revision;
        let at = if requested_revision > 0 { requested_revision } else { revision };
        let mut state = BTreeMap::new();
        for event in self.events.iter().filter(|event| event.revision <= at) {
            match event.now {
                Some(kv) => state.insert(event.key, kv),
                None => state.remove(&event.key),
            };
        }
        self.records.range_reads.push(RangeRead {
            call_number: self.calls,
            client: 0,
            member: 0,
            incarnation: 1,
            called: self.now,
            returned: self.now + 5,
            keys: 0..=9,
            serializable: false,
            requested_revision,
            limit: 0,
            revision,
            count: state.len() as u64,
            pairs: state.into_iter().collect(),
        });
        self
    }

    /// Removes the response of the latest operation.
    fn lose_response(&mut self) -> &mut Self {
        let last = self.records.operations.last_mut().unwrap();
        last.output = Output::Unknown;
        last.returned = NEVER;
        self
    }

    /// Changes a key without recording an operation.
    fn write(&mut self, key: Key, value: Option<Value>) -> Option<Kv> {
        let before = self.keys.get(&key).copied();
        self.revision += 1;
        let now = value.map(|value| Kv {
            value,
            create: before.map_or(self.revision, |kv| kv.create),
            modified: self.revision,
            version: before.map_or(1, |kv| kv.version + 1),
        });
        match now {
            Some(kv) => self.keys.insert(key, kv),
            None => self.keys.remove(&key),
        };
        self.events.push(Event { revision: self.revision, key, now, before });
        before
    }

    fn record(&mut self, key: Key, input: Input, seen: Seen, effect: bool) -> &mut Self {
        self.calls += 1;
        self.now += 10;
        self.records.operations.push(Operation {
            call_number: self.calls,
            client: 0,
            member: 0,
            incarnation: 1,
            key,
            called: self.now,
            returned: self.now + 5,
            input,
            output: Output::Done { revision: self.revision, seen, effect },
        });
        self
    }

    fn recording(&mut self) -> Recording {
        Recording {
            records: std::mem::take(&mut self.records),
            stored: vec![self.events.clone(), self.events.clone()],
            leases_over: Some(NEVER - 1),
            ..Recording::default()
        }
    }
}

/// The promises that are broken, without successive duplicates.
fn broken_promises(recording: &Recording) -> Vec<&'static str> {
    let mut promises: Vec<_> =
        check_recording(recording).problems.iter().map(|problem| problem.promise).collect();
    promises.dedup();
    promises
}

/// Like [`broken_promises`], if the stored events are not known.
fn broken_without_events(recording: &mut Recording) -> Vec<&'static str> {
    recording.stored.clear();
    broken_promises(recording)
}
