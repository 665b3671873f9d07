//! Simulated histories of many concurrent clients: correct ones have no problems, falsified ones
//! do, and checking them is fast.

mod world;

use std::time::Instant;

use castd_check::{
    CheckReport, Input, Operation, Output, Recording, Response, Seen, check_recording,
};
use world::{Scale, World};

const SMALL: Scale = Scale { calls: 300, clients: 8, keys: 4 };

/// Checks a history, and prints how much was checked and how long it took.
fn check_timed(name: &str, recording: &Recording) -> CheckReport {
    let start = Instant::now();
    let check_report = check_recording(recording);
    let duration = start.elapsed();
    eprintln!(
        "{name}: {} operations on {} keys, {} range reads, {} events, {} watched: {duration:.1?}",
        check_report.operations,
        check_report.keys,
        check_report.range_reads,
        check_report.events,
        check_report.watched
    );
    check_report
}

#[test]
fn correct_histories_have_no_problems() {
    for seed in 0..100 {
        let check_report = check_recording(&World::run(seed, SMALL));
        assert_eq!(
            (check_report.problems.as_slice(), check_report.undecided),
            (&[][..], 0),
            "{seed}"
        );
        assert!(check_report.operations > 200 && check_report.watched > 100);
    }
}

#[test]
fn correct_histories_without_stored_events_have_no_problems() {
    for seed in 0..20 {
        let mut recording = World::run(seed, Scale { calls: 60, clients: 4, keys: 4 });
        recording.stored.clear();
        let check_report = check_recording(&recording);
        assert_eq!(
            (check_report.problems.as_slice(), check_report.undecided),
            (&[][..], 0),
            "{seed}"
        );
    }
}

#[test]
fn problems_of_equal_histories_are_equal() {
    let mut recording = World::run(7, SMALL);
    for operation in recording.records.operations.iter_mut().step_by(9) {
        operation.returned = operation.returned.min(operation.called + 1);
        if let Output::Done { seen: Seen::Kv(Some(kv)), .. } = &mut operation.output {
            kv.version += 1;
        }
    }
    recording.stored[0].truncate(100);
    let check_report = check_recording(&recording);
    assert!(check_report.problems.len() > 10, "{check_report:?}");
    for _ in 0..5 {
        assert_eq!(check_recording(&recording), check_report);
    }
}

/// Falsifies one place in each of 40 histories. Returns how many were falsified, and in how many
/// of them a problem was found.
fn count_found(falsify: impl Fn(&mut Recording, usize) -> bool) -> (usize, usize) {
    let mut falsified = 0;
    let mut found = 0;
    for seed in 0..40 {
        let mut recording = World::run(seed, SMALL);
        if falsify(&mut recording, 100 + seed as usize) {
            falsified += 1;
            found += usize::from(!check_recording(&recording).problems.is_empty());
        }
    }
    (falsified, found)
}

#[test]
fn histories_falsified_in_one_place_have_problems() {
    let old_read = count_found(|recording, place| {
        let mut reads = recording.records.operations[place..].iter_mut();
        let read = reads.find(|operation| operation.input == Input::Get);
        read.is_some_and(|read| {
            let Output::Done { revision, .. } = &mut read.output else { return false };
            *revision -= 60;
            true
        })
    });
    assert_eq!(old_read, (40, 40));
    let lost_write = count_found(|recording, place| {
        let operations = &recording.records.operations[place..];
        let revision = operations.iter().find_map(Operation::created_revision);
        recording.stored[0].retain(|event| Some(event.revision) != revision);
        revision.is_some()
    });
    assert_eq!(lost_write, (40, 40));
    let skipped = count_found(|recording, place| {
        let responses = &mut recording.watch_history.watch_sessions[place % 12].responses;
        let is_events = |response: &Response| matches!(response, Response::Events { .. });
        let place = responses.iter().position(is_events);
        place.is_some_and(|place| {
            responses.remove(place);
            true
        })
    });
    assert_eq!(skipped.0, skipped.1);
    assert!(skipped.0 > 20);
    let early_header = count_found(|recording, place| {
        let watch_session = &mut recording.watch_history.watch_sessions[place % 12];
        let first = watch_session.events().next().map(|event| event.revision);
        first.is_some_and(|revision| {
            watch_session.responses[0] = Response::Created { revision };
            true
        })
    });
    assert_eq!(early_header.0, early_header.1);
    assert!(early_header.0 > 20);
    let stale_key = count_found(|recording, place| {
        let reads = &mut recording.records.range_reads;
        let place = place % reads.len();
        reads[place].pairs.pop().is_some()
    });
    assert_eq!(stale_key.0, stale_key.1);
    assert!(stale_key.0 > 30);
}

#[test]
fn long_histories_are_decided_within_the_limit_of_steps() {
    for scale in [
        Scale { calls: 10_000, clients: 10, keys: 10 },
        Scale { calls: 10_000, clients: 40, keys: 50 },
        Scale { calls: 20_000, clients: 100, keys: 10 },
        Scale { calls: 20_000, clients: 20, keys: 2 },
    ] {
        let check_report = check_timed(&format!("{scale:?}"), &World::run(1, scale));
        assert_eq!((check_report.problems.as_slice(), check_report.undecided), (&[][..], 0));
    }
}

#[test]
fn long_falsified_histories_are_decided_within_the_limit_of_steps() {
    let mut recording = World::run(1, Scale { calls: 10_000, clients: 40, keys: 10 });
    let mut reads = recording.records.operations[5000..].iter_mut();
    let read = reads.find(|operation| operation.input == Input::Get).unwrap();
    if let Output::Done { revision, .. } = &mut read.output {
        *revision -= 1000;
    }
    let check_report = check_timed("falsified", &recording);
    let linearizable = |problem: &castd_check::Problem| problem.promise == "linearizable";
    assert!(check_report.problems.iter().any(linearizable), "{check_report:?}");
    assert_eq!(check_report.undecided, 0);
}
