//! Simulated clients, and the guarantees that they check.

use std::collections::BTreeSet;

use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{PutRequest, RequestHeader};
use castd_storage::log_entry::encode_request;
use castd_storage::mvcc::Applied;
use castd_storage::{Error, MemberId};
use raft::eraftpb::{ConfChange, ConfChangeType};
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::{Sim, conf_change};
use crate::messages::raft_node::{Propose, ProposeMembers, RaftMessage, ReadReply};
use crate::messages::reply::Reply;

type Response<T> = oneshot::Receiver<Result<T, Error>>;

struct Write {
    id: u64,
    member: u64,
    response: Response<Applied>,
}

struct Read {
    member: u64,
    response: Response<()>,
    /// Number of writes that had been acknowledged when the read was sent.
    must_see: usize,
}

/// Pending requests, and the outcomes of finished requests.
#[derive(Default)]
pub(super) struct Clients {
    last_id: u64,
    /// Ids of the requests that are membership changes.
    changes: BTreeSet<u64>,
    writes: Vec<Write>,
    reads: Vec<Read>,
    /// Ids of acknowledged writes, in order.
    pub(super) acknowledged: Vec<u64>,
    /// Ids of writes that failed with an error which guarantees that they will never be applied.
    pub(super) rejected: BTreeSet<u64>,
    /// Ids and errors of failed writes.
    pub(super) failures: Vec<(u64, Error)>,
    pub(super) reads_done: usize,
    pub(super) read_failures: Vec<Error>,
}

impl Clients {
    /// Forgets the pending requests of a member that crashed.
    pub(super) fn forget(&mut self, member: u64) {
        self.writes.retain(|write| write.member != member);
        self.reads.retain(|read| read.member != member);
    }

    pub(super) fn pending(&self) -> usize {
        self.writes.len() + self.reads.len()
    }

    pub(super) fn is_acknowledged(&self, id: u64) -> bool {
        self.acknowledged.contains(&id)
    }

    pub(super) fn failure(&self, id: u64) -> Option<Error> {
        self.failures.iter().find(|(failed, _)| *failed == id).map(|(_, error)| *error)
    }
}

impl Sim {
    fn request(&mut self, member: u64, message: RaftMessage) {
        self.step(member, |core, _| core.request(vec![message]));
    }

    /// Sends a write to a member. Returns the write's id.
    pub(super) fn write(&mut self, member: u64) -> u64 {
        self.write_padded(member, 0)
    }

    /// Sends a write with a value of `value_bytes` bytes to a member. Returns the write's id.
    pub(super) fn write_padded(&mut self, member: u64, value_bytes: usize) -> u64 {
        self.clients.last_id += 1;
        let id = self.clients.last_id;
        let (reply, response) = Reply::new(None, None);
        let key = id.to_le_bytes().to_vec().into();
        let value = vec![0; value_bytes].into();
        let header = RequestHeader { id, proposer: member, ..RequestHeader::default() };
        let data =
            encode_request(&header, Op::Put(PutRequest { key, value, ..PutRequest::default() }));
        self.clients.writes.push(Write { id, member, response });
        self.request(member, RaftMessage::Propose(Propose { id, data, only_in_term: None, reply }));
        id
    }

    /// Sends a membership change to a member. Returns the request's id.
    pub(super) fn change_members(&mut self, member: u64, kind: ConfChangeType, node: u64) -> u64 {
        self.clients.last_id += 1;
        let id = self.clients.last_id;
        let (reply, response) = Reply::new(None, None);
        let change = ConfChange { id, ..conf_change(kind, node) };
        self.clients.changes.insert(id);
        self.clients.writes.push(Write { id, member, response });
        self.request(member, RaftMessage::ChangeMembers(ProposeMembers { change, reply }));
        id
    }

    /// Sends a read to a member.
    pub(super) fn read(&mut self, member: u64) {
        let (reply, response) = oneshot::channel();
        let must_see = self.clients.acknowledged.len();
        self.clients.reads.push(Read { member, response, must_see });
        self.request(member, RaftMessage::ReadIndex(ReadReply(reply)));
    }

    /// Asks a member to transfer its leadership.
    pub(super) fn transfer_leader(&mut self, member: u64, to: u64) -> Response<()> {
        let (reply, response) = oneshot::channel();
        self.request(member, RaftMessage::TransferLeader { to: MemberId::new(to), reply });
        response
    }

    /// Receives the responses and checks the reads.
    pub(super) fn check_responses(&mut self) {
        for mut write in std::mem::take(&mut self.clients.writes) {
            match write.response.try_recv() {
                Ok(Ok(_)) => self.clients.acknowledged.push(write.id),
                Ok(Err(error)) => {
                    if error == Error::LeaderChanged {
                        self.clients.rejected.insert(write.id);
                    }
                    self.clients.failures.push((write.id, error));
                }
                Err(TryRecvError::Empty) => self.clients.writes.push(write),
                Err(TryRecvError::Closed) => panic!("write {} got no response", write.id),
            }
        }
        for mut read in std::mem::take(&mut self.clients.reads) {
            match read.response.try_recv() {
                Ok(Ok(())) => self.check_read(&read),
                Ok(Err(error)) => self.clients.read_failures.push(error),
                Err(TryRecvError::Empty) => self.clients.reads.push(read),
                Err(TryRecvError::Closed) => panic!("a read got no response"),
            }
        }
    }

    fn check_read(&mut self, read: &Read) {
        self.clients.reads_done += 1;
        let seen = &self.members[&read.member].state.writes;
        for id in &self.clients.acknowledged[..read.must_see] {
            assert!(
                self.is_membership_change(*id) || seen.contains(id),
                "seed {}: a read through {} does not see write {id}",
                self.seed,
                read.member
            );
        }
    }

    /// Whether the request `id` is a membership change. Such ids are not recorded in
    /// `State::writes`.
    fn is_membership_change(&self, id: u64) -> bool {
        self.clients.changes.contains(&id)
    }

    /// Checks that these members have applied all acknowledged writes and no rejected write. The
    /// members must have caught up.
    pub(super) fn check_acknowledged_writes(&self, members: &[u64]) {
        for member in members {
            let writes = &self.members[member].state.writes;
            for id in &self.clients.acknowledged {
                assert!(
                    self.is_membership_change(*id) || writes.contains(id),
                    "seed {}: member {member} has lost write {id}",
                    self.seed
                );
            }
            let rejected = self.clients.rejected.intersection(writes).next();
            assert_eq!(rejected, None, "seed {}: a rejected write was applied", self.seed);
        }
    }
}
