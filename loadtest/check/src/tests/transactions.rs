//! Transactions, operations without a response, and hashes of members' states.

use super::*;

const WHOLE: &str = "a transaction is atomic";

/// The second and third operations are a transaction.
fn store() -> Store {
    let mut store = Store::new();
    store.put(1, 10).put_both([(1, 11), (2, 20)]).get(1).get(2);
    store
}

/// Removes the response of a request.
fn lose_response(recording: &mut Recording, call: u32) {
    let operations = &mut recording.records.operations;
    for operation in operations.iter_mut().filter(|operation| operation.call_number == call) {
        operation.output = Output::Unknown;
        operation.returned = NEVER;
    }
}

/// Removes the last stored event of a key, and all reads.
fn remove_last_event(recording: &mut Recording, key: Key) {
    for events in &mut recording.stored {
        let place = events.iter().rposition(|event| event.key == key).unwrap();
        events.remove(place);
    }
    recording.records.operations.retain(|operation| operation.input != Input::Get);
}

#[test]
fn partially_applied_transaction_is_reported() {
    let mut recording = store().recording();
    assert_eq!(broken_promises(&recording), NONE);
    lose_response(&mut recording, 2);
    assert_eq!(broken_promises(&recording), NONE);
    remove_last_event(&mut recording, 2);
    assert_eq!(broken_promises(&recording), [WHOLE]);
    remove_last_event(&mut recording, 1);
    assert_eq!(broken_promises(&recording), NONE);

    // It was acknowledged, but one of its writes is lost.
    let mut recording = store().recording();
    remove_last_event(&mut recording, 2);
    assert_eq!(broken_promises(&recording), ["an acknowledged write is stored"]);
    // The response says that only one write was applied.
    let mut recording = store().recording();
    let half = Output::Done { revision: 3, seen: Seen::NotAsked, effect: false };
    recording.records.operations[2].output = half;
    assert!(broken_promises(&recording).contains(&WHOLE));
    // The response has two revisions.
    let mut recording = store().recording();
    let other = Output::Done { revision: 4, seen: Seen::NotAsked, effect: true };
    recording.records.operations[2].output = other;
    assert!(broken_promises(&recording).contains(&WHOLE));
}

#[test]
fn puts_determine_outcome_of_deletes_in_same_transaction() {
    let with_delete = || {
        let mut store = Store::new();
        store.put(1, 10).put(2, 20).put(1, 11);
        store.revision -= 1;
        store.delete(2).get(1).get(2);
        let of_call = store.records.operations[2];
        let delete = &mut store.records.operations[3];
        delete.call_number = 3;
        delete.called = of_call.called;
        store
    };
    let mut recording = with_delete().recording();
    assert_eq!(broken_promises(&recording), NONE);
    lose_response(&mut recording, 3);
    assert_eq!(broken_promises(&recording), NONE);
    remove_last_event(&mut recording, 2);
    assert_eq!(broken_promises(&recording), [WHOLE]);
}

#[test]
fn joined_put_is_applied_with_its_swap() {
    let joins = || {
        let mut store = Store::new();
        store.put(1, 10).join(1, 2, 11, (2, 20)).join(1, 2, 12, (2, 21)).get(1).get(2);
        store
    };
    let mut recording = joins().recording();
    assert_eq!(recording.stored[0].len(), 3);
    assert_eq!(broken_promises(&recording), NONE);
    lose_response(&mut recording, 2);
    lose_response(&mut recording, 3);
    assert_eq!(broken_promises(&recording), NONE);

    let mut recording = joins().recording();
    recording.records.operations[2].output =
        Output::Done { revision: 3, seen: Seen::NotAsked, effect: false };
    let found = broken_promises(&recording);
    assert!(found.contains(&WHOLE), "{found:?}");
    assert!(found.contains(&"a failed write has no effect"), "{found:?}");
}

#[test]
fn deletes_without_response_explain_later_deletions() {
    let mut store = Store::new();
    store.put(1, 10).delete(1).lose_response().put(1, 11).delete(1).lose_response().get(1);
    store.delete(1).lose_response();
    let mut recording = store.recording();
    assert_eq!(broken_promises(&recording), NONE);
    // Both deletions are stored before the second delete was requested.
    let late = recording.records.operations[4].called + 100;
    recording.records.operations[3].called = late;
    recording.records.operations[5].called = late;
    let found = broken_promises(&recording);
    assert_eq!(found, ["revisions follow real time", "linearizable"]);
    // There is one deletion more than deletes.
    recording.records.operations.retain(|operation| operation.called != late);
    assert!(broken_promises(&recording).contains(&"every stored event was requested"));
}

#[test]
fn lost_acknowledged_delete_is_reported() {
    let mut store = Store::new();
    store.put(1, 10).delete(1);
    let mut recording = store.recording();
    assert_eq!(broken_promises(&recording), NONE);
    for events in &mut recording.stored {
        events.pop();
    }
    assert_eq!(broken_promises(&recording), ["an acknowledged write is stored"]);
}

#[test]
fn write_applied_before_its_request_is_reported() {
    let mut store = Store::new();
    store.put(1, 10).lose_response().put(2, 20);
    let mut recording = store.recording();
    assert_eq!(broken_promises(&recording), NONE);
    recording.records.operations[0].called = recording.records.operations[1].returned + 1;
    assert_eq!(broken_promises(&recording), ["revisions follow real time"]);
}

fn fingerprint(member: u8, applied_index: u64, revision: i64, hash: u64) -> Fingerprint {
    Fingerprint { member, incarnation: 1, applied_index, revision, hash }
}

#[test]
fn different_states_at_equal_applied_index_are_reported() {
    let problems_of = |fingerprints: &[Fingerprint]| {
        let fingerprints = fingerprints.to_vec();
        let problems =
            check_recording(&Recording { fingerprints, ..Recording::default() }).problems;
        problems.iter().map(Problem::to_string).collect::<Vec<_>>()
    };
    let right = [
        fingerprint(0, 5, 3, 77),
        fingerprint(1, 9, 4, 88),
        fingerprint(1, 5, 3, 77),
        fingerprint(2, 9, 4, 88),
    ];
    assert_eq!(problems_of(&right), Vec::<String>::new());
    // Only the first difference is reported.
    let wrong = [
        fingerprint(0, 9, 4, 1),
        fingerprint(1, 9, 4, 2),
        fingerprint(2, 5, 3, 77),
        fingerprint(1, 5, 3, 78),
    ];
    let text = "members agree: \n    m2 (incarnation 1) at applied index 5: revision 3, hash \
                000000000000004e\n    m3 (incarnation 1) at applied index 5: revision 3, hash \
                000000000000004d";
    assert_eq!(problems_of(&wrong), [text]);
    assert_eq!(problems_of(&[fingerprint(0, 5, 3, 77), fingerprint(1, 5, 4, 77)]).len(), 1);
    assert_eq!(problems_of(&[fingerprint(0, 5, 3, 77), fingerprint(1, 6, 2, 77)]).len(), 1);
}
