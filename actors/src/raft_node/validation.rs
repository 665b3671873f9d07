//! Validates messages from peers before they are passed to raft. raft trusts all messages, so a
//! message from a stale, damaged or newly created member could make it panic.

use castd_storage::log_entry::{decode_member_change, decode_request};
use castd_storage::{EntryId, LogIndex, MemberId, Term};
use raft::eraftpb::{ConfState, Entry, EntryType, Message, MessageType, Snapshot};
use raft::{Raft, StateRole, Storage};

use super::log_store::LogStore;
use super::tick::Ticks;
use super::typed::TypedRaft;

/// What to do with a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Pass the message to raft.
    Accept,
    /// Drop the message, for this reason.
    Drop(&'static str),
    /// Exit the process, because this member or a majority of the other members has lost durable
    /// entries. The string is the message for the operator.
    Fatal(String),
}

use Verdict::{Accept, Drop, Fatal};

/// After this many election timeouts without a leader, a member also votes for a candidate that is
/// not in its configuration.
const UNKNOWN_CANDIDATE_TIMEOUTS: u64 = 5;

/// Validates a message from a peer. `leaderless_ticks` is the time since [`has_live_leader`] was
/// last true.
pub(super) fn validate(
    raft: &Raft<LogStore>,
    message: &Message,
    leaderless_ticks: Ticks,
) -> Verdict {
    if message.to != raft.id || message.from == raft.id || message.from == raft::INVALID_ID {
        return Drop("it is not from another member to this one");
    }
    let kind = message.msg_type();
    // raft sends forwarded client requests without a term, and all other messages with a term.
    let needs_term = !matches!(kind, MessageType::MsgPropose | MessageType::MsgReadIndex);
    let has_term = message.term != 0;
    if has_term != needs_term {
        return Drop("it has a term and must not, or has none and must");
    }
    if has_term && message.term < raft.term {
        // raft answers or ignores a message of an older term without reading its contents.
        return Accept;
    }
    if requires_known_sender(raft, message, leaderless_ticks)
        && raft.prs().get(message.from).is_none()
    {
        return Drop("its sender is not a member of this cluster");
    }
    match kind {
        MessageType::MsgAppend => validate_append(raft, message),
        MessageType::MsgHeartbeat => validate_heartbeat(raft, message),
        MessageType::MsgSnapshot => validate_snapshot(message.get_snapshot()),
        MessageType::MsgAppendResponse => validate_append_response(raft, message),
        MessageType::MsgReadIndex | MessageType::MsgReadIndexResp => {
            accept_if(message.entries.len() == 1, "it has no context, or more than one")
        }
        MessageType::MsgPropose => validate_proposal(&message.entries),
        MessageType::MsgHeartbeatResponse
        | MessageType::MsgRequestVote
        | MessageType::MsgRequestVoteResponse
        | MessageType::MsgRequestPreVote
        | MessageType::MsgRequestPreVoteResponse
        | MessageType::MsgTimeoutNow => Accept,
        _ => Drop("members do not send such messages"),
    }
}

/// Whether the message must be dropped if its sender is not in the local configuration. This check
/// protects a restored cluster from a leftover member of the old cluster, which can have the same
/// cluster id but a different log.
///
/// The check does not lock out a newly added member, because a leader contacts that member only
/// after adding it. But this member may not have applied the addition yet when the new member
/// campaigns or leads. So there are two exceptions:
///
/// - This member follows an unknown leader once its previous leader is silent.
/// - This member votes for an unknown candidate once the known voters have failed to elect a leader
///   for [`UNKNOWN_CANDIDATE_TIMEOUTS`] election timeouts.
fn requires_known_sender(
    raft: &Raft<LogStore>,
    message: &Message,
    leaderless_ticks: Ticks,
) -> bool {
    // A joining member has no configuration before its first snapshot.
    let has_configuration = || raft.prs().get(raft.id).is_some();
    match message.msg_type() {
        MessageType::MsgReadIndex => true,
        // With `reject` set, a former leader is sending proposals back. It may do so even after its
        // removal.
        MessageType::MsgPropose => !message.reject,
        MessageType::MsgAppend | MessageType::MsgHeartbeat | MessageType::MsgSnapshot => {
            raft.leader_id != message.from && has_live_leader(raft) && has_configuration()
        }
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => {
            let wait_ticks = UNKNOWN_CANDIDATE_TIMEOUTS * raft.timeout_ticks();
            let is_still_waiting = leaderless_ticks < wait_ticks;
            has_configuration() && (is_still_waiting || knows_all_members(raft))
        }
        _ => false,
    }
}

/// Whether this member leads, or has heard from its leader within the election timeout.
pub(super) fn has_live_leader(raft: &Raft<LogStore>) -> bool {
    raft.leader_id != raft::INVALID_ID && raft.election_elapsed < raft.election_timeout()
}

/// Whether this member is certain to know all members of the cluster. This requires two things. It
/// must be one of at most two voters, so that no addition can be committed without it. And it must
/// have applied its whole log.
fn knows_all_members(raft: &Raft<LogStore>) -> bool {
    let voters = raft.prs().conf().voters().ids();
    let is_in_each_quorum = voters.contains(raft.id) && voters.iter().count() <= 2;
    is_in_each_quorum && raft.raft_log.applied == raft.raft_log.last_index()
}

fn accept_if(is_valid: bool, otherwise: &'static str) -> Verdict {
    if is_valid { Accept } else { Drop(otherwise) }
}

/// Checks that the entries of an append message are contiguous, and do not contradict entries that
/// this member has committed.
fn validate_append(raft: &Raft<LogStore>, message: &Message) -> Verdict {
    // `index` and `log_term` identify the entry that precedes the new entries. At the start of the
    // log both are 0, and otherwise neither is.
    if (message.index == 0) != (message.log_term == 0) {
        return Drop("the entry before its entries has no term");
    }
    let mut last_index = message.index;
    let mut last_term = message.log_term;
    for entry in &message.entries {
        let is_next = entry.index == last_index.wrapping_add(1);
        let has_valid_term = entry.term != 0 && (last_term..=message.term).contains(&entry.term);
        if !is_next || !has_valid_term {
            return Drop("its entries are not contiguous");
        }
        last_index = entry.index;
        last_term = entry.term;
    }
    let previous = (message.index, message.log_term);
    let entries = message.entries.iter().map(|entry| (entry.index, entry.term));
    for (index, term) in std::iter::once(previous).chain(entries) {
        let id = EntryId { index: LogIndex::new(index), term: Term::new(term) };
        if contradicts_committed(raft, id) {
            return Fatal(format!(
                "member {}, which leads in term {}, has an entry of term {term} at {index}, where this member has another one that is committed: a majority of the members has lost acknowledged writes, or was started with empty data directories; keep this member's data directory",
                MemberId::new(message.from),
                message.term
            ));
        }
    }
    Accept
}

/// Whether this member has committed an entry with the index of `id`, but with another term.
fn contradicts_committed(raft: &Raft<LogStore>, id: EntryId) -> bool {
    let is_committed = id.index > LogIndex::ZERO && id.index <= raft.committed_index();
    // raft returns term 0 for a compacted entry, so such an entry cannot be compared.
    let differs = |own_term: u64| own_term != 0 && own_term != id.term.get();
    is_committed && raft.raft_log.term(id.index.get()).is_ok_and(differs)
}

/// Detects that this member has lost entries. The commit index in a heartbeat never exceeds the
/// index that the receiver has acknowledged as durable, so it must be within this member's log.
fn validate_heartbeat(raft: &Raft<LogStore>, message: &Message) -> Verdict {
    let last = raft.raft_log.last_index();
    if message.commit <= last {
        return Accept;
    }
    Fatal(format!(
        "member {}, which leads in term {}, knows that this member had stored the log up to {}, but it ends at {last}: the data directory has lost acknowledged writes; move this member's data away and start it with 'castd join'",
        MemberId::new(message.from),
        message.term,
        message.commit
    ))
}

/// Checks that a snapshot has an index, a term and a valid configuration. Joint configurations are
/// not supported.
fn validate_snapshot(snapshot: &Snapshot) -> Verdict {
    let metadata = snapshot.get_metadata();
    if metadata.index == 0 || metadata.term == 0 {
        return Drop("its snapshot is empty");
    }
    let ConfState { voters, learners, voters_outgoing, learners_next, auto_leave } =
        metadata.get_conf_state();
    let mut ids: Vec<u64> = voters.iter().chain(learners).copied().collect();
    ids.sort_unstable();
    ids.dedup();
    let is_joint = !voters_outgoing.is_empty() || !learners_next.is_empty() || *auto_leave;
    let are_ids_distinct = ids.len() == voters.len() + learners.len();
    let is_valid =
        !is_joint && are_ids_distinct && !voters.is_empty() && !ids.contains(&raft::INVALID_ID);
    accept_if(is_valid, "the membership in its snapshot is invalid")
}

/// Detects that this leader has lost entries. A follower never has more committed entries than its
/// leader. So if a follower acknowledges committed entries beyond the end of the leader's log, the
/// leader must have lost those entries.
fn validate_append_response(raft: &Raft<LogStore>, message: &Message) -> Verdict {
    let last = raft.raft_log.last_index();
    let is_beyond_own_log = message.term == raft.term && message.index > last;
    if message.reject || !is_beyond_own_log {
        return Accept;
    }
    let is_from_own_follower =
        raft.state == StateRole::Leader && raft.prs().get(message.from).is_some();
    let are_entries_committed = message.commit >= message.index;
    if !is_from_own_follower || !are_entries_committed {
        return Drop("it acknowledges entries that were never sent");
    }
    Fatal(format!(
        "member {} knows that the log is committed up to {}, but that of this member, which leads in term {}, ends at {last}: this member has lost acknowledged writes, or was started anew with an empty data directory; move its data away and start it with 'castd join'",
        MemberId::new(message.from),
        message.commit,
        message.term
    ))
}

/// Checks that every member will be able to apply a forwarded proposal. This must be checked now,
/// because an entry cannot be rejected once it is in the log.
fn validate_proposal(entries: &[Entry]) -> Verdict {
    let is_valid = |entry: &Entry| match EntryType::try_from(entry.entry_type) {
        // Decoding is cheap, because it does not copy keys and values.
        Ok(EntryType::EntryNormal) => decode_request(entry.data.clone()).is_ok(),
        Ok(EntryType::EntryConfChange) => decode_member_change(&entry.data).is_ok(),
        Ok(EntryType::EntryConfChangeV2) | Err(_) => false,
    };
    let are_valid = !entries.is_empty() && entries.iter().all(is_valid);
    accept_if(are_valid, "it proposes an entry that this member could not apply")
}

/// Checks that the commit index and the applied index lie within the recovered log. raft would
/// panic otherwise.
pub(super) fn check_recovered(store: &LogStore, applied: LogIndex) -> Result<(), raft::Error> {
    let applied = applied.get();
    let state = store.initial_state()?;
    let first = store.first_index()?;
    let last = store.last_index()?;
    let invalid = |text: String| Err(raft::Error::ConfigInvalid(text));
    let hard_state = state.hard_state;
    let last_compacted = first - 1;
    let has_hard_state = hard_state != Default::default();
    if has_hard_state && !(last_compacted..=last).contains(&hard_state.commit) {
        return invalid(format!(
            "the log holds entries {first} to {last}, but {} is committed",
            hard_state.commit
        ));
    }
    let last_committed = hard_state.commit.max(last_compacted);
    if applied != 0 && !(last_compacted..=last_committed).contains(&applied) {
        return invalid(format!(
            "the state covers the log up to {applied}, of which only {} is committed and {} compacted",
            hard_state.commit, last_compacted
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use Verdict::{Accept, Drop};
    use bytes::Bytes;
    use castd_proto::etcdserverpb::internal_raft_request::Op;
    use castd_proto::etcdserverpb::{PutRequest, RequestHeader};
    use castd_storage::cluster::{MemberChange, MemberInfo};
    use castd_storage::log_entry::{conf_change, encode_request};
    use castd_storage::{EntryId, MemberId};
    use prost::Message as _;
    use raft::eraftpb::{ConfChange, ConfState, Entry, EntryType, HardState, Message, MessageType};

    use super::super::tests::{ME, settings};
    use super::super::{Effects, RaftCore};
    use super::*;
    use crate::messages::raft_node::{RaftCompletion, RaftInbound};

    const PEER: u64 = 8;

    fn put_entry(key: Bytes) -> Entry {
        let op = Op::Put(PutRequest { key, ..PutRequest::default() });
        Entry { data: encode_request(&RequestHeader::default(), op), ..Entry::default() }
    }

    fn normal_entry(data: Vec<u8>) -> Entry {
        Entry { data: data.into(), ..Entry::default() }
    }

    fn change_entry(change: &ConfChange) -> Entry {
        let entry_type = EntryType::EntryConfChange.into();
        Entry { entry_type, ..normal_entry(change.encode_to_vec()) }
    }

    /// A membership change that adds the learner `id`.
    fn addition(id: u64) -> ConfChange {
        let peer_urls = vec![format!("http://{id}")];
        let member = MemberInfo {
            id: MemberId::new(id),
            peer_urls,
            is_learner: true,
            ..MemberInfo::default()
        };
        conf_change(0, &MemberChange::Add { member, max_learners: 0 })
    }

    #[test]
    fn proposal_that_cannot_be_applied_is_dropped() {
        let is_accepted = |entry: Entry| validate_proposal(&[entry]) == Accept;
        assert!(is_accepted(put_entry("k".into())));
        assert!(is_accepted(change_entry(&addition(9))));
        assert!(is_accepted(change_entry(&conf_change(
            0,
            &MemberChange::Remove { id: MemberId::new(9) }
        ))));
        for (entry, what) in [
            (normal_entry(vec![]), "no operation"),
            (normal_entry(vec![0xff; 3]), "invalid data"),
            (normal_entry(vec![0xf2, 0x3f, 0]), "an operation of a newer version"),
            (Entry { entry_type: 7, ..put_entry("k".into()) }, "an entry type of a newer version"),
            (Entry { entry_type: 2, ..change_entry(&addition(9)) }, "a joint change"),
            (change_entry(&ConfChange { node_id: 9, ..ConfChange::default() }), "no context"),
            (
                change_entry(&ConfChange { context: vec![0xff].into(), ..addition(9) }),
                "an invalid context",
            ),
            (change_entry(&ConfChange { change_type: 4, ..addition(9) }), "a newer kind of change"),
            (change_entry(&addition(0)), "an invalid member id"),
            (change_entry(&ConfChange { node_id: 5, ..addition(9) }), "another node id"),
        ] {
            assert!(!is_accepted(entry.clone()), "{what}: {entry:?}");
            let both = validate_proposal(&[put_entry("k".into()), entry]);
            assert!(matches!(both, Drop(_)), "{what}, after a valid entry");
        }
        assert!(matches!(validate_proposal(&[]), Drop(_)));
    }

    /// Creates the leader of a cluster in which it is the only voter, and `PEER` is a learner. Its
    /// first entry is committed.
    fn leader() -> RaftCore<()> {
        let conf = ConfState { voters: vec![ME], learners: vec![PEER], ..ConfState::default() };
        let log = LogStore::new(EntryId::default(), HardState::default(), conf, Vec::new());
        let mut core = RaftCore::new(settings(0), log).unwrap();
        let mut effects = Effects::default();
        core.process(&mut effects);
        let ready = effects.appends.last().unwrap().ready_number;
        core.complete(RaftCompletion::Persisted { ready }, &mut effects);
        core.process(&mut effects);
        core
    }

    /// Passes a message from `PEER` to `core`. Returns the reason if the message causes a fatal
    /// error.
    fn step(core: &mut RaftCore<()>, message: Message) -> Option<String> {
        let mut effects = Effects::default();
        let message = Message { from: PEER, to: ME, ..message };
        core.inbound(vec![RaftInbound::Step(vec![message])], &mut effects);
        effects.fatal
    }

    #[test]
    fn leader_exits_when_follower_has_committed_entries_beyond_its_log() {
        let mut core = leader();
        let term = core.node.raft.term;
        let last = core.node.raft.raft_log.last_index();
        let msg_type = MessageType::MsgAppendResponse.into();
        let response =
            |index, commit| Message { msg_type, term, index, commit, ..Message::default() };
        assert_eq!(step(&mut core, response(last, last)), None);
        assert_eq!(step(&mut core, response(last + 1, last)), None, "it is dropped");
        let unknown = Message { from: 99, to: ME, ..response(last + 1, last + 1) };
        assert!(matches!(validate(&core.node.raft, &unknown, Ticks::ZERO), Drop(_)));
        let fatal = step(&mut core, response(last + 1, last + 1)).expect("entries are lost");
        assert!(fatal.starts_with("member 8 knows that the log is committed up to 2,"), "{fatal}");
    }

    #[test]
    fn leader_serves_only_members_of_its_configuration() {
        let core = leader();
        for kind in [MessageType::MsgReadIndex, MessageType::MsgPropose] {
            let entries = vec![put_entry("k".into())];
            let message = Message { msg_type: kind.into(), to: ME, entries, ..Message::default() };
            let verdict =
                |from| validate(&core.node.raft, &Message { from, ..message.clone() }, Ticks::ZERO);
            assert_eq!(verdict(PEER), Accept, "{kind:?}");
            assert!(matches!(verdict(99), Drop(_)), "{kind:?}");
        }
    }

    #[test]
    fn unknown_leader_is_followed_only_when_the_known_leader_is_silent() {
        let conf = ConfState { voters: vec![PEER], learners: vec![ME], ..ConfState::default() };
        let log = LogStore::new(EntryId::default(), HardState::default(), conf, Vec::new());
        let mut core = RaftCore::new(settings(0), log).unwrap();
        let msg_type = MessageType::MsgHeartbeat.into();
        let unknown = Message { msg_type, from: 99, to: ME, term: 3, ..Message::default() };
        assert_eq!(validate(&core.node.raft, &unknown, Ticks::ZERO), Accept, "there is no leader");
        assert_eq!(step(&mut core, Message { msg_type, term: 2, ..Message::default() }), None);
        assert!(matches!(validate(&core.node.raft, &unknown, Ticks::ZERO), Drop(_)));
        for _ in 0..core.node.raft.election_timeout() {
            core.tick();
        }
        assert_eq!(validate(&core.node.raft, &unknown, Ticks::ZERO), Accept);
    }

    #[test]
    fn unknown_candidate_gets_a_vote_only_if_an_addition_may_have_been_missed() {
        let is_accepted = |voters: Vec<u64>, leaderless_ticks| {
            let conf = ConfState { voters, ..ConfState::default() };
            let log = LogStore::new(EntryId::default(), HardState::default(), conf, Vec::new());
            let core = RaftCore::<()>::new(settings(0), log).unwrap();
            let msg_type = MessageType::MsgRequestPreVote.into();
            let request = Message { msg_type, from: 99, to: ME, term: 3, ..Message::default() };
            validate(&core.node.raft, &request, Ticks::new(leaderless_ticks)) == Accept
        };
        assert!(!is_accepted(vec![ME, PEER, 98], 0));
        assert!(is_accepted(vec![ME, PEER, 98], 1000));
        assert!(!is_accepted(vec![ME, PEER], 1000));
        assert!(is_accepted(Vec::new(), 0));
    }

    #[test]
    fn follower_exits_when_leader_contradicts_committed_entries() {
        let entry = |index, term| Entry { index, term, ..Entry::default() };
        let follower = || {
            let entries = (1..=5).map(|index| entry(index, 2)).collect();
            let hard_state = HardState { term: 2, commit: 4, ..HardState::default() };
            let conf = ConfState { voters: vec![ME, PEER], ..ConfState::default() };
            let log = LogStore::new(EntryId::default(), hard_state, conf, entries);
            RaftCore::new(settings(0), log).unwrap()
        };
        let append = |(index, log_term), entries: &[(u64, u64)]| Message {
            msg_type: MessageType::MsgAppend.into(),
            term: 3,
            index,
            log_term,
            entries: entries.iter().map(|(index, term)| entry(*index, *term)).collect(),
            ..Message::default()
        };
        for (message, what) in [
            (append((4, 2), &[(5, 3)]), "the last entry is not committed"),
            (append((3, 2), &[(4, 2), (5, 2), (6, 3)]), "only the last entry is new"),
            (append((5, 3), &[]), "the entry before is not committed"),
        ] {
            assert_eq!(step(&mut follower(), message), None, "{what}");
        }
        for message in [append((4, 3), &[(5, 3)]), append((3, 2), &[(4, 3)]), append((1, 1), &[])] {
            let fatal = step(&mut follower(), message).expect("a committed entry would change");
            assert!(fatal.contains("has an entry of term"), "{fatal}");
        }
    }
}
