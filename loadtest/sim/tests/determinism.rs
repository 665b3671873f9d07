//! A seed gives the same world to the byte, in any thread, with and without a trace.

use castd_sim::{Outcome, Profile, SECOND, Settings, run};

fn settings(seed: u64, profile: Profile) -> Settings {
    // Lasting faults take minutes of virtual time, so only one profile has them.
    let has_lasting_faults = profile == Profile::Disk;
    Settings { span: 4 * SECOND, has_lasting_faults, verbose: true, ..Settings::new(seed, profile) }
}

fn run_in_thread(settings: Settings) -> Outcome {
    std::thread::spawn(move || run(&settings)).join().expect("the simulator does not panic")
}

fn assert_same(one: &Outcome, other: &Outcome) {
    let seed = one.seed;
    let difference = one.trace.iter().zip(&other.trace).find(|(one, other)| one != other);
    assert_eq!(difference, None, "{seed}");
    assert_eq!(one.trace.len(), other.trace.len(), "{seed}");
    assert_eq!(one.history, other.history, "{seed}");
    assert_same_without_trace(one, other);
}

fn assert_same_without_trace(one: &Outcome, other: &Outcome) {
    let seed = one.seed;
    assert_eq!((one.digest, one.steps), (other.digest, other.steps), "{seed}");
    assert_eq!((one.ended, &one.plan), (other.ended, &other.plan), "{seed}");
    assert_eq!((&one.counts, &one.messages), (&other.counts, &other.messages), "{seed}");
    assert_eq!((&one.turns, &one.calls), (&other.turns, &other.calls), "{seed}");
    assert_eq!(one.problems, other.problems, "{seed}");
}

fn check(profile: Profile) {
    let is_full = std::env::var("CASTD_FULL").is_ok_and(|value| value == "1");
    for seed in 1..=if is_full { 2 } else { 1 } {
        let settings = settings(seed, profile);
        let one = run(&settings);
        assert!(!one.trace.is_empty() && !one.history.is_empty() && one.calls.ok > 0);
        assert_same(&one, &run_in_thread(settings.clone()));
        let quiet = run(&Settings { verbose: false, ..settings });
        assert!(quiet.trace.is_empty() && quiet.history.is_empty());
        assert_same_without_trace(&one, &quiet);
    }
}

#[test]
fn quiet_worlds_are_deterministic() {
    check(Profile::Quiet);
}

#[test]
fn wild_worlds_are_deterministic() {
    check(Profile::Wild);
}

#[test]
fn disk_worlds_are_deterministic() {
    check(Profile::Disk);
}

#[test]
fn membership_worlds_are_deterministic() {
    check(Profile::Membership);
}

#[test]
fn different_seeds_give_different_worlds() {
    let one = run(&settings(1, Profile::Wild));
    let other = run(&settings(2, Profile::Wild));
    assert_ne!(one.digest, other.digest);
    assert_ne!(one.history, other.history);
}
