//! Tests of `Driver::turn`: the order in which it handles messages, timers and callbacks, and the
//! events that make another turn due.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::task::Wake;
use std::time::Duration;

use super::*;
use crate::framework::{Clock, Inbox, Mailbox, MailboxRegistry, ThreadInbox};

const TICK: Duration = Duration::from_millis(100);

struct Counter {
    inbox: Inbox<()>,
    messages: usize,
    /// For each tick: its time in milliseconds, and the number of messages handled before it.
    ticks: Vec<(u64, usize)>,
}

impl Actor for Counter {
    const NAME: &'static str = "counter";

    fn start(&mut self, context: &mut Context<Self>) {
        context.run_interval(TICK, |it, context| it.ticks.push((context.now_ms(), it.messages)));
    }

    fn step(&mut self, context: &mut Context<Self>) {
        self.messages += context.take_batch(&mut self.inbox).map_or(0, |batch| batch.len());
    }
}

#[derive(Default)]
struct Wakes(AtomicU64);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Relaxed);
    }
}

struct World {
    driver: Driver<Counter>,
    mailbox: Mailbox<()>,
    clock_ms: Arc<AtomicU64>,
    wakes: Arc<Wakes>,
}

impl World {
    fn new() -> Self {
        let (mailbox, inbox) = MailboxRegistry::default().mailbox("counter", 10_000);
        let clock_ms = Arc::default();
        let runtime = Runtime { clock: Clock::manual(Arc::clone(&clock_ms)), ..Runtime::default() };
        let driver = Driver::new(Counter { inbox, messages: 0, ticks: Vec::new() }, &runtime);
        Self { driver, mailbox, clock_ms, wakes: Arc::default() }
    }

    fn send(&self, count: usize) {
        for _ in 0..count {
            self.mailbox.try_send(()).unwrap();
        }
    }

    fn turn_at(&mut self, now_ms: u64) {
        self.clock_ms.store(now_ms, Relaxed);
        self.wakes.0.store(0, Relaxed);
        self.driver.turn(&Arc::clone(&self.wakes).into());
    }

    fn is_woken(&self) -> bool {
        self.wakes.0.load(Relaxed) > 0
    }
}

#[test]
fn messages_precede_a_tick_and_cannot_starve_it() {
    let mut world = World::new();
    world.send(10_000);
    world.turn_at(100);
    assert_eq!(world.driver.actor.ticks, [(100, 8192)]);
    assert!(world.is_woken());
    assert!(world.driver.actor.inbox.stats().busy() > Duration::ZERO);
}

#[test]
fn message_after_a_batch_of_any_size_causes_a_turn() {
    for count in [0, 1, 511, 512, 513, 1024] {
        let mut world = World::new();
        world.send(count);
        world.turn_at(0);
        assert_eq!((world.driver.actor.messages, world.is_woken()), (count, false));
        world.send(1);
        assert!(world.is_woken(), "{count}");
    }
}

#[test]
fn ticks_keep_their_pace_and_missed_ticks_come_as_one() {
    let mut world = World::new();
    for ms in [99, 105, 200, 3000, 3000, 3099, 3100] {
        world.turn_at(ms);
    }
    assert_eq!(world.driver.actor.ticks, [(105, 0), (200, 0), (3000, 0), (3100, 0)]);
}

#[test]
fn callback_that_restarts_itself_runs_once_in_each_turn() {
    fn by_future(counter: &mut Counter, context: &mut Context<Counter>, (): ()) {
        counter.messages += 1;
        context.run_when_ready(async {}, by_future);
    }
    fn by_timer(counter: &mut Counter, context: &mut Context<Counter>) {
        counter.messages += 10;
        context.run_after(Duration::ZERO, by_timer);
    }
    let mut world = World::new();
    world.driver.context.run_when_ready(async {}, by_future);
    world.driver.context.run_after(Duration::ZERO, by_timer);
    world.turn_at(0);
    assert_eq!((world.driver.actor.messages, world.is_woken()), (11, true));
}

#[test]
fn thread_loses_no_wake_up_of_messages_or_timers() {
    struct Countdown(ThreadInbox<u32>);
    impl Actor for Countdown {
        const NAME: &'static str = "countdown";

        fn step(&mut self, context: &mut Context<Self>) {
            if context.take_one(&self.0) == Some(0) {
                context.run_after(Duration::from_millis(1), |_, context| context.stop());
            }
        }
    }
    let (mailbox, inbox) = MailboxRegistry::default().thread_mailbox("countdown", 4);
    let thread = Runtime::default().spawn_on_thread("countdown", Countdown(inbox)).unwrap();
    (0..2000).rev().for_each(|number| mailbox.send_blocking(number));
    assert!(thread.join().is_ok());
}

#[test]
#[should_panic(expected = "counter: on purpose")]
fn panic_in_a_callback_is_reported_with_the_name_of_the_actor() {
    let mut world = World::new();
    world.driver.context.run_when_ready(async {}, |_, _, ()| panic!("on purpose"));
    world.turn_at(0);
}
