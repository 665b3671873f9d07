//! Tests of a single RaftCore. Each test simulates the disk and the state machine itself. The
//! module `cluster` tests several cores together.

mod actor;
mod cluster;

use bytes::Bytes;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{PutRequest, RequestHeader};
use castd_storage::log_entry::encode_request;
use castd_storage::mvcc::Applied;
use castd_storage::{EntryId, Error, LogIndex, MemberId, Term};
use raft::eraftpb::{ConfState, HardState};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::{Effects, LogStore, RaftCore, RaftSettings, Ticks};
use crate::messages::budgets::RaftBudgets;
use crate::messages::raft_node::{
    APPEND_WINDOW, COMMIT_WINDOW, Propose, RaftCompletion, RaftMessage, ReadReply,
};
use crate::messages::reply::Reply;

/// The id of the tested member, as the plain integer that raft-rs and protobuf use.
pub(super) const ME: u64 = 7;

pub(super) fn settings(applied: u64) -> RaftSettings {
    RaftSettings {
        member_id: MemberId::new(ME),
        election_ticks: Ticks::new(10),
        pre_vote: true,
        serves_as_learner: false,
        campaign_at_once: true,
        snapshot_count: 10,
        catchup_entries: 5,
        applied: LogIndex::new(applied),
        run: 1,
        request_timeout_ticks: Ticks::new(50),
        store_handover_ticks: Ticks::new(6000),
        budgets: RaftBudgets::with_backlog(1 << 20),
        read_retry_ticks: Ticks::new(5),
        seed: 1,
    }
}

/// Creates the tested member, with an empty log, in a cluster of these voters.
fn member(voters: Vec<u64>) -> RaftCore<()> {
    let conf = ConfState { voters, ..ConfState::default() };
    let log = LogStore::new(EntryId::default(), HardState::default(), conf, Vec::new());
    RaftCore::new(settings(0), log).unwrap()
}

fn process(core: &mut RaftCore<()>) -> Effects<()> {
    let mut effects = Effects::default();
    core.process(&mut effects);
    effects
}

/// Persists and applies everything; returns the data of the committed entries, in order.
fn run_until_idle(core: &mut RaftCore<()>, mut effects: Effects<()>) -> Vec<Bytes> {
    let mut data = Vec::new();
    for _ in 0..10_000 {
        let mut next = Effects::default();
        if let Some(last) = effects.appends.last() {
            core.complete(RaftCompletion::Persisted { ready: last.ready_number }, &mut next);
        }
        for committed in effects.committed {
            let index = LogIndex::new(committed.entries.last().unwrap().entry.index);
            data.extend(committed.entries.into_iter().map(|entry| entry.entry.data));
            core.complete(RaftCompletion::Applied { index }, &mut next);
        }
        core.process(&mut next);
        effects = next;
        if effects.appends.is_empty() && effects.committed.is_empty() {
            return data;
        }
    }
    panic!("raft does not become idle");
}

/// The data of proposal `id`.
fn data(id: u64) -> Bytes {
    let header = RequestHeader { id, proposer: ME, ..RequestHeader::default() };
    encode_request(&header, Op::Put(PutRequest::default()))
}

fn propose(core: &mut RaftCore<()>, id: u64) -> oneshot::Receiver<Result<Applied, Error>> {
    propose_in_term(core, id, None)
}

fn propose_in_term(
    core: &mut RaftCore<()>,
    id: u64,
    only_in_term: Option<Term>,
) -> oneshot::Receiver<Result<Applied, Error>> {
    let (reply, outcome) = Reply::new(None, None);
    core.request(vec![RaftMessage::Propose(Propose { id, data: data(id), only_in_term, reply })]);
    outcome
}

/// Leaks the receiver, so that the client appears to be still waiting. RaftCore drops a proposal
/// whose client has stopped waiting.
fn keep_waiting(outcome: oneshot::Receiver<Result<Applied, Error>>) {
    std::mem::forget(outcome);
}

fn read(core: &mut RaftCore<()>) -> oneshot::Receiver<Result<(), Error>> {
    let (reply, outcome) = oneshot::channel();
    core.request(vec![RaftMessage::ReadIndex(ReadReply(reply))]);
    outcome
}

#[test]
fn leader_appends_no_more_than_its_backlog_until_its_disk_answers() {
    let mut core = member(vec![ME]);
    let effects = process(&mut core);
    run_until_idle(&mut core, effects);
    let put = PutRequest { value: vec![0; 1 << 20].into(), ..PutRequest::default() };
    for id in 1..=40 {
        let header = RequestHeader { id, proposer: ME, ..RequestHeader::default() };
        let data = encode_request(&header, Op::Put(put.clone()));
        let (reply, outcome) = Reply::new(None, None);
        keep_waiting(outcome);
        core.request(vec![RaftMessage::Propose(Propose { id, data, only_in_term: None, reply })]);
    }
    let effects = process(&mut core);
    assert_eq!(effects.appends.iter().map(|append| append.entries.len()).sum::<usize>(), 16);
    assert_eq!(run_until_idle(&mut core, effects).len(), 40);
}

#[test]
fn only_voter_leads_and_commits_in_order_once_its_disk_answers() {
    let mut core = member(vec![ME]);
    let effects = process(&mut core);
    assert!(effects.status.as_ref().is_some_and(|status| status.is_leader));
    assert!(effects.committed.is_empty(), "nothing is committed before it is on disk");
    run_until_idle(&mut core, effects);
    for id in 1..=5 {
        keep_waiting(propose(&mut core, id));
    }
    let effects = process(&mut core);
    let data = run_until_idle(&mut core, effects);
    assert_eq!(data, [1, 2, 3, 4, 5].map(self::data));
}

#[test]
fn proposal_for_a_term_does_not_time_out_in_the_log_of_its_leader() {
    let mut core = member(vec![ME]);
    let effects = process(&mut core);
    let term = effects.status.as_ref().map(|status| status.term);
    run_until_idle(&mut core, effects);
    let mut of_leader = propose_in_term(&mut core, 1, term);
    let mut of_client = propose(&mut core, 2);
    let unsynced = process(&mut core);
    for _ in 0..200 {
        core.tick();
        process(&mut core);
    }
    assert_eq!(of_client.try_recv(), Ok(Err(Error::Timeout)));
    assert_eq!(of_leader.try_recv(), Err(TryRecvError::Empty));
    assert_eq!(run_until_idle(&mut core, unsynced), [data(1), data(2)]);
}

#[test]
fn read_waits_until_earlier_commits_are_applied() {
    let mut core = member(vec![ME]);
    let mut early = read(&mut core);
    let effects = process(&mut core);
    assert_eq!(early.try_recv(), Err(TryRecvError::Empty), "no entry of this term is committed");
    run_until_idle(&mut core, effects);
    assert_eq!(early.try_recv(), Ok(Ok(())));

    keep_waiting(propose(&mut core, 1));
    let effects = process(&mut core);
    let ready = effects.appends.last().unwrap().ready_number;
    let mut effects = Effects::default();
    core.complete(RaftCompletion::Persisted { ready }, &mut effects);
    core.process(&mut effects);
    let index = LogIndex::new(effects.committed[0].entries[0].entry.index);
    let mut late = read(&mut core);
    process(&mut core);
    assert_eq!(late.try_recv(), Err(TryRecvError::Empty), "it is committed but not applied");
    core.complete(RaftCompletion::Applied { index }, &mut Effects::default());
    process(&mut core);
    assert_eq!(late.try_recv(), Ok(Ok(())));
}

#[test]
fn appends_and_commits_stay_within_their_windows() {
    let mut core = member(vec![ME]);
    let effects = process(&mut core);
    run_until_idle(&mut core, effects);
    let mut appends = Vec::new();
    for id in 0..3 * APPEND_WINDOW as u64 {
        keep_waiting(propose(&mut core, id));
        appends.extend(process(&mut core).appends);
    }
    assert_eq!(appends.len(), APPEND_WINDOW, "the disk has not answered");

    let mut committed = Vec::new();
    let mut entries = 0;
    while let Some(last) = appends.last() {
        let mut effects = Effects::default();
        core.complete(RaftCompletion::Persisted { ready: last.ready_number }, &mut effects);
        core.process(&mut effects);
        entries += effects.committed.iter().map(|batch| batch.entries.len()).sum::<usize>();
        committed.extend(effects.committed);
        appends = effects.appends;
    }
    assert!(committed.len() <= COMMIT_WINDOW);
    assert_eq!(entries, 3 * APPEND_WINDOW);
}

#[test]
fn log_in_memory_is_compacted_when_entries_are_applied() {
    let mut core = member(vec![ME]);
    let effects = process(&mut core);
    run_until_idle(&mut core, effects);
    for id in 0..200 {
        keep_waiting(propose(&mut core, id));
        let effects = process(&mut core);
        run_until_idle(&mut core, effects);
    }
    let held = core.node.raft.raft_log.last_index() + 1 - core.node.store().first().get();
    assert!((5..=16).contains(&held), "{held} entries are held");
}

#[test]
fn restart_continues_after_the_last_applied_entry() {
    let mut core = member(vec![ME]);
    let effects = process(&mut core);
    let mut entries = effects.appends.iter().flat_map(|a| a.entries.clone()).collect::<Vec<_>>();
    let state = effects.appends.iter().filter_map(|a| a.hard_state).next_back().unwrap();
    run_until_idle(&mut core, effects);
    for id in 1..=3 {
        keep_waiting(propose(&mut core, id));
    }
    let effects = process(&mut core);
    entries.extend(effects.appends.iter().flat_map(|append| append.entries.clone()));
    drop(core);

    let applied = entries[1].index;
    let base = EntryId { index: LogIndex::new(applied), term: Term::new(entries[1].term) };
    let hard_state = HardState { commit: applied, ..state };
    let conf = ConfState { voters: vec![ME], ..ConfState::default() };
    let log = LogStore::new(base, hard_state, conf, entries[2..].to_vec());
    let mut core = RaftCore::new(settings(applied), log).unwrap();
    let effects = process(&mut core);
    let data = run_until_idle(&mut core, effects);
    let expected = [self::data(2), self::data(3), Bytes::new()];
    assert_eq!(data, expected, "the entries that were not applied, then the new term's own");
}

#[test]
fn requests_without_a_leader_wait_until_they_time_out() {
    let mut core = member(vec![ME, 8, 9]);
    process(&mut core);
    let mut outcome = propose(&mut core, 1);
    let mut read = read(&mut core);
    for _ in 0..settings(0).request_timeout_ticks.get() {
        process(&mut core);
        assert_eq!(outcome.try_recv(), Err(TryRecvError::Empty));
        core.tick();
    }
    assert_eq!(outcome.try_recv(), Ok(Err(Error::NeverProposed)));
    assert_eq!(read.try_recv(), Ok(Err(Error::Timeout)));
}

#[test]
fn proposal_for_another_term_fails_without_an_entry() {
    let mut core = member(vec![ME]);
    let effects = process(&mut core);
    run_until_idle(&mut core, effects);
    let term = core.node.raft.term;
    let mut outdated = propose_in_term(&mut core, 1, Some(Term::new(term - 1)));
    keep_waiting(propose_in_term(&mut core, 2, Some(Term::new(term))));
    let effects = process(&mut core);
    assert_eq!(run_until_idle(&mut core, effects), [data(2)]);
    assert_eq!(outdated.try_recv(), Ok(Err(Error::LeaderChanged)));
}
