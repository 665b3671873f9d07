//! Clients that read and write a few keys and record what they were told.
//!
//! Owns: the clients' tasks and their random choices.
//! Sends: calls through a [`Session`] each, operations to the [`Recorder`].
//! Never: repeats a call that may have had an effect. The checker decides what a failed call did.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::time::Duration;

use castd_check::{Input, Key, NEVER, Nanos, Operation, Output, Seen};
use castd_client::Namespace;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

use super::calls::Call;
use super::history::{MemberProcesses, Recorder};
use crate::client::{CallError, Endpoint, Session};
use crate::load::driver::Meter;

/// Keys in use at a time. Even: transactions use an even key and the next one.
const KEYS: u32 = 10;
/// Then other keys are used. This bounds the history of each key.
const KEYS_DURATION: Duration = Duration::from_secs(10);
/// One call in so many goes to another member.
const SWITCH_ONE_IN: u32 = 40;

#[derive(Debug, Clone)]
pub(crate) struct ClientSettings {
    pub(crate) count: usize,
    /// The most calls a second of all clients.
    pub(crate) rate: f64,
    pub(crate) call_timeout: Duration,
    pub(crate) namespace: Namespace,
}

#[derive(Debug)]
struct Shared {
    meter: Meter,
    recorder: Recorder,
    processes: MemberProcesses,
    stop: Cell<bool>,
    /// The last known mod revision of each key, which swaps expect.
    revisions: RefCell<HashMap<Key, i64>>,
}

/// The running clients.
#[derive(Debug)]
pub(crate) struct Clients {
    shared: Rc<Shared>,
    tasks: JoinSet<()>,
}

impl Clients {
    pub(crate) fn start(
        settings: &ClientSettings,
        seed: u64,
        endpoints: &[Endpoint],
        processes: &MemberProcesses,
        recorder: &Recorder,
    ) -> Self {
        let recorder = recorder.clone();
        let processes = processes.clone();
        let stop = Cell::new(false);
        let revisions = RefCell::default();
        let shared =
            Rc::new(Shared { recorder, processes, meter: Meter::default(), stop, revisions });
        let mut tasks = JoinSet::new();
        let period = Duration::from_secs_f64(settings.count as f64 / settings.rate);
        for number in 0..settings.count {
            let client = Client {
                number: number as u16,
                shared: Rc::clone(&shared),
                session: Session::new(endpoints, number, settings.call_timeout),
                namespace: settings.namespace.clone(),
                random: SmallRng::seed_from_u64(seed.wrapping_add(1 + number as u64)),
            };
            let offset = period.mul_f64(number as f64 / settings.count as f64);
            tasks.spawn_local(client.run(Instant::now() + offset, period));
        }
        Self { shared, tasks }
    }

    /// Receives the calls once it is started.
    pub(crate) fn meter(&self) -> Meter {
        self.shared.meter.clone()
    }

    /// Waits until all clients have finished their last call.
    pub(crate) async fn stop(mut self) {
        self.shared.stop.set(true);
        while self.tasks.join_next().await.is_some() {}
    }
}

struct Client {
    number: u16,
    shared: Rc<Shared>,
    session: Session,
    /// Precedes all keys.
    namespace: Namespace,
    random: SmallRng,
}

/// The member that a call was sent to, and the number of its process.
type Target = (usize, u16);

impl Client {
    async fn run(mut self, first: Instant, period: Duration) {
        let mut ticks = tokio::time::interval_at(first, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while !self.shared.stop.get() {
            ticks.tick().await;
            if self.random.random_ratio(1, SWITCH_ONE_IN) {
                let member = self.random.random_range(0..usize::MAX / 2);
                self.session.switch_to(member);
                self.session.disconnect();
                // The other half of the clients use one member's token at another.
                if self.number.is_multiple_of(2) {
                    self.session.log_out();
                }
            }
            if self.session.connect().await.is_err() {
                self.shared.recorder.with_records(|records| records.tally.unconnected += 1);
                self.shared.meter.record_errors(1);
                self.session.switch_to_next();
                continue;
            }
            let call = self.choose_call();
            self.make_call(call).await;
        }
    }

    fn target(&self) -> Target {
        let member = self.session.member();
        (member, self.shared.processes.start_count(member))
    }

    fn choose_call(&mut self) -> Call {
        let recorder = &self.shared.recorder;
        let elapsed = Duration::from_nanos(recorder.now()).as_secs_f64();
        let generation = (elapsed / KEYS_DURATION.as_secs_f64()) as u32;
        let key = generation * KEYS + self.random.random_range(0..KEYS);
        let both = [key & !1, key | 1];
        match self.random.random_range(0..100) {
            0..30 => Call::Single(key, Input::Put(recorder.next_value())),
            30..55 => Call::Single(key, Input::Get),
            55..65 => Call::Single(key, Input::GetStale),
            65..72 => Call::Single(key, Input::Delete),
            72..88 => {
                let expected = self.shared.revisions.borrow().get(&key).copied().unwrap_or(0);
                Call::Single(key, Input::Swap(expected, recorder.next_value()))
            }
            88..94 => Call::PutBoth(both.map(|key| (key, Input::Put(recorder.next_value())))),
            _ => Call::GetBoth(both),
        }
    }

    async fn make_call(&mut self, call: Call) {
        let called = self.shared.recorder.now();
        let target = self.target();
        let operations = call.operations();
        let start = Instant::now().into_std();
        match call.send(&self.session, &self.namespace).await {
            Ok(outputs) => {
                self.shared.meter.record(start, Instant::now().into_std(), 1);
                self.record_response(target, called, &operations, &outputs);
            }
            Err(failure) => {
                self.shared.meter.record_errors(1);
                self.record_failure(target, called, &operations, &failure);
                self.session.switch_to_next();
            }
        }
    }

    fn record_response(
        &self,
        target: Target,
        called: Nanos,
        operations: &[(Key, Input)],
        outputs: &[Output],
    ) {
        let returned = self.shared.recorder.now();
        // If the member has restarted, either process may have answered: 0 is "unknown".
        let process = if self.target() == target { target.1 } else { 0 };
        self.record((target.0, process), called, returned, operations, outputs);
        let is_write = operations[0].1.is_write();
        self.shared.recorder.with_records(|records| {
            records.tally.ok += 1;
            if is_write {
                records.successes.push(returned);
            }
        });
        for ((key, input), output) in operations.iter().zip(outputs) {
            self.remember_revision(*key, *input, *output);
        }
    }

    fn record_failure(
        &self,
        target: Target,
        called: Nanos,
        operations: &[(Key, Input)],
        failure: &CallError,
    ) {
        let has_no_effect = failure.has_no_effect();
        // The texts of lost connections contain ports and system errors, which would be counted separately.
        let text = match failure {
            CallError::NotConnected(_) => "not connected".to_owned(),
            CallError::Connection(_) => "connection lost".to_owned(),
            _ => failure.to_string(),
        };
        if matches!(failure, CallError::Impossible(_)) {
            let problem = format!("{:?} at m{}: {text}", operations[0].1, target.0 + 1);
            self.shared.recorder.with_records(|records| records.wrong.push(problem));
        }
        self.shared.recorder.with_records(|records| {
            let tally = &mut records.tally;
            *(if has_no_effect { &mut tally.failed } else { &mut tally.unknown }) += 1;
            *tally.errors.entry(text).or_default() += 1;
            if has_no_effect {
                let written =
                    operations.iter().filter_map(|(key, input)| Some((*key, input.written()?)));
                records.refused.extend(written);
            }
        });
        if !has_no_effect && operations[0].1.is_write() {
            let outputs = vec![Output::Unknown; operations.len()];
            self.record(target, called, NEVER, operations, &outputs);
        }
    }

    fn record(
        &self,
        (member, process): Target,
        called: Nanos,
        returned: Nanos,
        operations: &[(Key, Input)],
        outputs: &[Output],
    ) {
        let call_number = self.shared.recorder.next_call();
        let operations = operations.iter().zip(outputs).map(|((key, input), output)| Operation {
            call_number,
            client: self.number,
            member: member as u8,
            incarnation: process,
            key: *key,
            called,
            returned,
            input: *input,
            output: *output,
        });
        self.shared.recorder.with_records(|records| records.operations.extend(operations));
    }

    /// Remembers the key's mod revision for the next swap.
    fn remember_revision(&self, key: Key, input: Input, output: Output) {
        let Output::Done { revision, seen, effect } = output else { return };
        let revision = match (effect, input, seen) {
            (true, Input::Put(_) | Input::Swap(..), _) => revision,
            (true, Input::Delete, _) => 0,
            (_, _, Seen::Kv(Some(kv))) => kv.modified,
            (_, _, Seen::Kv(None)) => 0,
            (_, _, Seen::NotAsked) => return,
        };
        self.shared.revisions.borrow_mut().insert(key, revision);
    }
}
