//! A simulated correct store with concurrent clients, determined by a seed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use castd_check::{
    Event, Input, Key, Kv, NEVER, Nanos, Operation, Output, RangeRead, Recording, Records,
    Response, Seen, Value, WatchOptions, WatchSession,
};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const MEMBERS: usize = 3;
const WATCHERS: u32 = 12;

#[derive(Debug, Clone, Copy)]
pub struct Scale {
    /// Number of requests.
    pub calls: u32,
    /// Number of clients. Each has one pending request.
    pub clients: u16,
    /// Number of keys.
    pub keys: Key,
}

/// A pending request.
#[derive(Debug, Clone)]
struct Call {
    number: u32,
    client: u16,
    member: usize,
    called: Nanos,
    parts: Vec<(Key, Input)>,
    /// A range read of all keys, serializable or not.
    range: Option<bool>,
    lost: bool,
}

pub struct World {
    random: SmallRng,
    scale: Scale,
    revision: i64,
    state: BTreeMap<Key, Kv>,
    past: BTreeMap<Key, Vec<Event>>,
    events: Vec<Event>,
    /// The revision that each member has applied.
    members: [i64; MEMBERS],
    records: Records,
    calls: u32,
    values: Value,
    /// The times at which a request is applied, or a client sends its next one.
    queue: BinaryHeap<Reverse<(Nanos, u64)>>,
    waiting: BTreeMap<u64, Result<Call, u16>>,
}

impl World {
    /// Runs all requests, and returns what was recorded.
    pub fn run(seed: u64, scale: Scale) -> Recording {
        let mut world = Self {
            random: SmallRng::seed_from_u64(seed),
            scale,
            revision: 1,
            state: BTreeMap::new(),
            past: BTreeMap::new(),
            events: Vec::new(),
            members: [1; MEMBERS],
            records: Records::default(),
            calls: 0,
            values: 0,
            queue: BinaryHeap::new(),
            waiting: BTreeMap::new(),
        };
        for client in 0..scale.clients {
            world.schedule(u64::from(client), Err(client));
        }
        while let Some(Reverse((now, number))) = world.queue.pop() {
            match world.waiting.remove(&number) {
                Some(Ok(call)) => world.apply(now, &call),
                Some(Err(client)) => world.call(now, client),
                None => {}
            }
        }
        world.recording()
    }

    fn schedule(&mut self, at: Nanos, action: Result<Call, u16>) {
        let number = self.waiting.last_key_value().map_or(0, |(last, _)| last + 1);
        self.waiting.insert(number, action);
        self.queue.push(Reverse((at, number)));
    }

    fn call(&mut self, now: Nanos, client: u16) {
        if self.calls == self.scale.calls {
            return;
        }
        self.calls += 1;
        let (parts, range) = self.draw_parts();
        let member = self.random.random_range(0..MEMBERS);
        let lost = self.random.random_ratio(1, 20);
        let number = self.calls;
        let call = Call { number, client, member, called: now, parts, range, lost };
        if !lost {
            let latency = self.random.random_range(1..1000);
            return self.schedule(now + latency, Ok(call));
        }
        if call.parts[0].1.is_write() {
            self.record(&call, NEVER, &vec![Output::Unknown; call.parts.len()]);
        }
        if self.random.random() {
            let delay = self.random.random_range(1..50_000);
            self.schedule(now + delay, Ok(call));
        }
        self.schedule(now + 2000, Err(client));
    }

    fn draw_parts(&mut self) -> (Vec<(Key, Input)>, Option<bool>) {
        let key = self.random.random_range(0..self.scale.keys);
        let other = (key + 1) % self.scale.keys;
        let expected = self.state.get(&key).map_or(0, |kv| kv.modified);
        let parts = match self.random.random_range(0..100) {
            0..30 => vec![(key, Input::Put(self.value()))],
            30..50 => vec![(key, Input::Get)],
            50..60 => vec![(key, Input::GetStale)],
            60..70 => vec![(key, Input::Delete)],
            70..80 => vec![(key, Input::Swap(expected, self.value()))],
            80..85 => vec![(key, Input::Put(self.value())), (other, Input::Put(self.value()))],
            85..90 => vec![(key, Input::Put(self.value())), (other, Input::Delete)],
            90..95 => {
                let swap = Input::Swap(expected, self.value());
                vec![(key, swap), (other, Input::Join(self.value()))]
            }
            _ => return (vec![(key, Input::Get)], Some(self.random.random())),
        };
        (parts, None)
    }

    fn value(&mut self) -> Value {
        self.values += 1;
        self.values
    }

    fn apply(&mut self, now: Nanos, call: &Call) {
        // Members may lag behind.
        let behind = self.random.random_range(0..5);
        let at = &mut self.members[call.member];
        *at = (*at).max(self.revision - behind);
        let member_revision = *at;
        let outputs: Vec<Output> = match call.parts[0].1 {
            _ if call.range.is_some() => Vec::new(),
            Input::GetStale => vec![self.read(call.parts[0].0, member_revision)],
            Input::Get => {
                self.members[call.member] = self.revision;
                vec![self.read(call.parts[0].0, self.revision)]
            }
            _ => self.write(call),
        };
        if call.lost {
            return;
        }
        let returned = now + self.random.random_range(1..1000);
        match call.range {
            Some(serializable) => self.read_range(call, returned, serializable, member_revision),
            None => self.record(call, returned, &outputs),
        }
        self.schedule(returned + 1, Err(call.client));
    }

    fn read(&self, key: Key, revision: i64) -> Output {
        Output::Done { revision, seen: Seen::Kv(self.state_at(key, revision)), effect: false }
    }

    fn state_at(&self, key: Key, revision: i64) -> Option<Kv> {
        let past = self.past.get(&key)?;
        past.iter().rfind(|event| event.revision <= revision)?.now
    }

    fn write(&mut self, call: &Call) -> Vec<Output> {
        let swap = |(key, input): &(Key, Input)| match input {
            Input::Swap(expected, _) => {
                self.state.get(key).map_or(0, |kv| kv.modified) == *expected
            }
            _ => true,
        };
        let succeeds = call.parts.iter().all(swap);
        let has_effect = |(key, input): &(Key, Input)| match input {
            Input::Delete => self.state.contains_key(key),
            _ => succeeds,
        };
        let effects: Vec<bool> = call.parts.iter().map(has_effect).collect();
        if effects.contains(&true) {
            self.revision += 1;
        }
        let revision = self.revision;
        self.members[call.member] = revision;
        let mut outputs = Vec::with_capacity(effects.len());
        for ((key, input), effect) in call.parts.iter().zip(effects) {
            let before = self.state.get(key).copied();
            if effect {
                self.change(*key, input.written(), before);
            }
            outputs.push(Output::Done { revision, seen: Seen::Kv(before), effect });
        }
        outputs
    }

    fn change(&mut self, key: Key, value: Option<Value>, before: Option<Kv>) {
        let revision = self.revision;
        let now = value.map(|value| Kv {
            value,
            create: before.map_or(revision, |kv| kv.create),
            modified: revision,
            version: before.map_or(1, |kv| kv.version + 1),
        });
        match now {
            Some(kv) => self.state.insert(key, kv),
            None => self.state.remove(&key),
        };
        let event = Event { revision, key, now, before };
        self.events.push(event);
        self.past.entry(key).or_default().push(event);
    }

    fn record(&mut self, call: &Call, returned: Nanos, outputs: &[Output]) {
        for ((key, input), output) in call.parts.iter().zip(outputs) {
            self.records.operations.push(Operation {
                call_number: call.number,
                client: call.client,
                member: call.member as u8,
                incarnation: 1,
                key: *key,
                called: call.called,
                returned,
                input: *input,
                output: *output,
            });
        }
    }

    fn read_range(
        &mut self,
        call: &Call,
        returned: Nanos,
        serializable: bool,
        member_revision: i64,
    ) {
        let revision = if serializable { member_revision } else { self.revision };
        self.members[call.member] = revision;
        let keys = 0..=self.scale.keys;
        let pairs = keys.clone().filter_map(|key| Some((key, self.state_at(key, revision)?)));
        let pairs: Vec<(Key, Kv)> = pairs.collect();
        self.records.range_reads.push(RangeRead {
            call_number: call.number,
            client: call.client,
            member: call.member as u8,
            incarnation: 1,
            called: call.called,
            returned,
            keys,
            serializable,
            requested_revision: 0,
            limit: 0,
            revision,
            count: pairs.len() as u64,
            pairs,
        });
    }

    fn recording(mut self) -> Recording {
        let mut recording = Recording::default();
        for watcher in 0..WATCHERS {
            let watch_session = self.watch(watcher);
            recording.watch_history.watch_sessions.push(watch_session);
        }
        recording.records = self.records;
        recording.stored = vec![self.events];
        recording
    }

    fn watch(&mut self, number: u32) -> WatchSession {
        let key = self.random.random_range(0..self.scale.keys);
        let keys = if self.random.random() { key..=key } else { 0..=Key::MAX };
        let first = self.random.random_range(1..=self.revision);
        let options = WatchOptions {
            no_put: number % 5 == 4,
            no_delete: number % 5 == 3,
            prev_kv: number.is_multiple_of(2),
            ..WatchOptions::all(keys, first)
        };
        let prev_kv = options.prev_kv;
        let mut watch_session = WatchSession::new(number, "watcher", 0, options);
        watch_session.complete_up_to = Some(self.revision);
        watch_session.resumes_from_header = true;
        watch_session.responses.push(Response::Created { revision: first - 1 });
        let wanted = |event: &&Event| event.revision >= first && watch_session.options.wants(event);
        let wanted = self.events.iter().filter(wanted).copied();
        let delivered: Vec<Event> = wanted
            .map(|event| Event { before: event.before.filter(|_| prev_kv), ..event })
            .collect();
        for events in delivered.chunk_by(|one, other| one.revision == other.revision) {
            let revision = events[0].revision;
            let fragment = false;
            watch_session.responses.push(Response::Events {
                revision,
                events: events.into(),
                fragment,
            });
            if self.random.random_ratio(1, 10) {
                watch_session.responses.push(Response::Progress { revision });
            }
        }
        watch_session
    }
}
