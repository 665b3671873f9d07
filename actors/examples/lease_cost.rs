//! Measures how long each operation of `LeaseCore` takes. These operations run on RaftNode's
//! thread, and block it. The argument LEASES is the number of leases, each with a TTL of ten
//! minutes: `cargo run --release -p castd-actors --example lease_cost -- LEASES`.

use std::time::{Duration, Instant};

use castd_actors::Term;
use castd_actors::lease_manager::{
    KeepAliveOutcome, LEASES_PER_PAGE, LeaseCore, LeaseDeadline, LeaseSettings,
};
use castd_actors::mvcc::LeaseMeta;

const TTL_S: i64 = 600;

fn measure<T>(name: &str, body: impl FnOnce() -> T) -> T {
    let start = Instant::now();
    let output = body();
    print_duration(name, start.elapsed());
    output
}

fn print_duration(name: &str, duration: Duration) {
    println!("{name}: {:.2} ms", duration.as_secs_f64() * 1000.0);
}

/// Steps `core` until it has no work left, and prints the total time and the longest step.
fn finish_steps(core: &mut LeaseCore) {
    let mut steps = 0;
    let mut longest = Duration::ZERO;
    let mut total = Duration::ZERO;
    while core.has_work() {
        let start = Instant::now();
        core.step();
        let duration = start.elapsed();
        steps += 1;
        longest = longest.max(duration);
        total += duration;
    }
    print_duration(&format!("  {steps} steps"), total);
    print_duration("  longest step", longest);
}

/// Lists all leases in pages and sorts them, as `LeaseHandle::leases` does. Prints the durations,
/// and returns the number of leases.
fn list(core: &LeaseCore) -> usize {
    let mut leases: Vec<LeaseDeadline> = Vec::new();
    let mut longest = Duration::ZERO;
    let mut total = Duration::ZERO;
    loop {
        let start = Instant::now();
        let last_id = leases.last().map(|lease| lease.id);
        let page = core.list(last_id, LEASES_PER_PAGE);
        let duration = start.elapsed();
        longest = longest.max(duration);
        total += duration;
        if page.is_empty() {
            break;
        }
        leases.extend(page);
    }
    print_duration("list", total);
    print_duration("  longest page", longest);
    measure("  sort, on the caller's thread", || leases.sort_unstable());
    leases.len()
}

fn main() {
    let lease_count =
        std::env::args().nth(1).and_then(|text| text.parse().ok()).unwrap_or(1_000_000);
    // The largest `stall_ms` turns off the detection of process pauses.
    let settings = LeaseSettings { stall_ms: u64::MAX, ..LeaseSettings::default() };
    let new_leases = || {
        (1..=lease_count)
            .map(|id: i64| LeaseMeta { id, ttl_s: TTL_S, remaining_s: 0 })
            .collect::<Vec<_>>()
    };

    // The last argument of each call to `LeaseCore` is a made-up current time, in milliseconds.
    let leases = new_leases();
    let mut core = measure("new", || LeaseCore::new(settings, leases, 0));
    measure("lead in term 1", || core.set_leader_term(Some(Term::new(1)), 1));
    finish_steps(&mut core);
    let renewed = measure("renew all", || {
        let mut renewed = 0;
        for id in 1..=lease_count {
            if matches!(core.keep_alive(id, 2), KeepAliveOutcome::Renewed(_)) {
                renewed += 1;
            }
        }
        renewed
    });
    assert_eq!(renewed, lease_count, "all leases exist");
    measure("lead in term 3", || core.set_leader_term(Some(Term::new(3)), 3));
    finish_steps(&mut core);
    assert_eq!(list(&core) as i64, lease_count, "all leases exist");
    measure("step down", || core.set_leader_term(None, 4));
    finish_steps(&mut core);

    let leases = new_leases();
    measure("reset as a follower", || core.reset(leases, 5));
    finish_steps(&mut core);
    measure("lead in term 5", || core.set_leader_term(Some(Term::new(5)), 6));
    finish_steps(&mut core);

    let leases = new_leases();
    measure("reset as a leader", || core.reset(leases, 7));
    finish_steps(&mut core);
}
