//! Tests that RaftNode admits only such forwarded proposals as ApplyLoop can apply.

use std::time::Duration;

use bytes::Bytes;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{PutRequest, RequestHeader};
use castd_storage::cluster::{ClusterState, MemberChange, MemberInfo};
use castd_storage::log_entry::{conf_change, encode_request};
use castd_storage::{EntryId, LogIndex, MemberId};
use proptest::prelude::*;
use prost::Message as _;
use raft::eraftpb::{ConfChange, ConfState, Entry, EntryType, HardState, Message, MessageType};

use crate::apply_loop::ApplyCore;
use crate::messages::apply_loop::Committed;
use crate::messages::budgets::RaftBudgets;
use crate::messages::raft_node::{RaftCompletion, RaftInbound};
use crate::raft_node::{Effects, LogStore, RaftCore, RaftSettings};

const ME: u64 = 7;
const PEER: u64 = 8;

/// Creates the leader of a cluster in which it is the only voter, and `PEER` is a learner.
fn leader() -> (RaftCore<()>, ApplyCore) {
    let conf = ConfState { voters: vec![ME], learners: vec![PEER], ..ConfState::default() };
    let log = LogStore::new(EntryId::default(), HardState::default(), conf, Vec::new());
    let member = MemberInfo { id: MemberId::new(ME), ..MemberInfo::default() };
    let cluster = ClusterState { members: [(member.id, member)].into(), ..ClusterState::default() };
    let tick = Duration::from_millis(100);
    let settings =
        RaftSettings::new(MemberId::new(ME), tick, 10 * tick, RaftBudgets::with_backlog(1 << 20));
    (RaftCore::new(settings, log).unwrap(), ApplyCore::new(cluster))
}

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
    let member =
        MemberInfo { id: MemberId::new(id), peer_urls, is_learner: true, ..MemberInfo::default() };
    conf_change(0, &MemberChange::Add { member, max_learners: 0 })
}

/// Passes a message from `PEER` to `core`. Returns the reason if the message causes a fatal
/// error.
fn step(core: &mut RaftCore<()>, message: Message) -> Option<String> {
    let mut effects = Effects::default();
    let message = Message { from: PEER, to: ME, ..message };
    core.inbound(vec![RaftInbound::Step(vec![message])], &mut effects);
    effects.fatal
}

/// Persists and applies everything.
fn run_until_idle(core: &mut RaftCore<()>, apply: &mut ApplyCore) {
    loop {
        let mut effects = Effects::default();
        core.process(&mut effects);
        let mut next = Effects::default();
        assert_eq!(effects.fatal, None);
        let is_idle = effects.appends.is_empty() && effects.committed.is_empty();
        if let Some(last) = effects.appends.last() {
            core.complete(RaftCompletion::Persisted { ready: last.ready_number }, &mut next);
        }
        for Committed { entries } in effects.committed {
            let index = LogIndex::new(entries.last().unwrap().entry.index);
            let plan = apply.plan(vec![Committed { entries }]).expect("it can be applied");
            let changes = plan.unwrap().conf_changes;
            core.complete(RaftCompletion::ConfChanges(changes), &mut next);
            core.complete(RaftCompletion::Applied { index }, &mut next);
        }
        assert_eq!(next.fatal, None);
        if is_idle {
            return;
        }
    }
}

/// Generates random entries. Some are arbitrary bytes, and others are almost valid.
fn any_entry() -> impl Strategy<Value = Entry> {
    let bytes = || prop::collection::vec(any::<u8>(), 0..40);
    let id = || prop_oneof![0u64..4, Just(ME), any::<u64>()];
    let is_promote = any::<bool>();
    let consistent = (id(), is_promote).prop_map(|(id, is_promote)| {
        if is_promote {
            change_entry(&conf_change(0, &MemberChange::Promote { id: MemberId::new(id) }))
        } else {
            change_entry(&addition(id))
        }
    });
    let inconsistent = (id(), id(), -1i32..5).prop_map(|(id, node_id, change_type)| {
        change_entry(&ConfChange { node_id, change_type, ..addition(id) })
    });
    let random_context = (bytes(), id()).prop_map(|(context, node_id)| {
        change_entry(&ConfChange { context: context.into(), node_id, ..ConfChange::default() })
    });
    let random_type = (bytes(), -1i32..4)
        .prop_map(|(data, entry_type)| Entry { entry_type, ..normal_entry(data) });
    let damaged =
        (bytes(), any::<prop::sample::Index>(), any::<u8>()).prop_map(|(key, at, byte)| {
            let mut data = put_entry(key.into()).data.to_vec();
            let at = at.index(data.len());
            data[at] = byte;
            normal_entry(data)
        });
    let valid = bytes().prop_map(|key| put_entry(key.into()));
    let random = bytes().prop_map(normal_entry);
    prop_oneof![random, valid, consistent, inconsistent, random_context, random_type, damaged]
}

proptest! {
    #[test]
    fn random_forwarded_proposals_cause_no_fatal_error(
        proposals in prop::collection::vec(prop::collection::vec(any_entry(), 0..3), 1..20),
    ) {
        let (mut core, mut apply) = leader();
        run_until_idle(&mut core, &mut apply);
        for entries in proposals {
            let msg_type = MessageType::MsgPropose.into();
            let propose = Message { msg_type, entries, ..Message::default() };
            prop_assert_eq!(step(&mut core, propose), None);
            run_until_idle(&mut core, &mut apply);
        }
    }
}
