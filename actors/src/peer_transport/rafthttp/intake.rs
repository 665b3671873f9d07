//! Passes the messages of etcd's protocol to raft.

use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use tokio::time::timeout;

use crate::framework::{Mailbox, Published};
use crate::log_entry::record_max_learners;
use crate::mixed::{EtcdRelease, Program, max_learners};
use crate::peer_transport::link::queue::count_appends;
use crate::peer_transport::messages::PeerStatus;
use crate::peer_transport::metrics::CallerMetrics;
use crate::peer_transport::settings::PeerSettings;
use crate::peer_transport::wire::is_valid;
use crate::raft_node::RaftInbound;

/// Takes the messages of one peer.
pub(in crate::peer_transport) struct Intake<'a> {
    pub peer: u64,
    pub program: Program,
    pub settings: &'a PeerSettings,
    pub raft: &'a Mailbox<RaftInbound>,
    pub status: &'a Published<PeerStatus>,
    pub metrics: CallerMetrics,
}

impl Intake<'_> {
    /// Drops the messages if raft has no room for too long: the peer closes a stream that is not read.
    pub async fn pass_to_raft(&self, mut messages: Vec<Message>) {
        let bytes: usize = messages.iter().map(Message::encoded_len).sum();
        self.metrics.received_bytes.inc_by(bytes as u64);
        self.metrics.appends_received.inc_by(count_appends(&messages));
        let mut dropped = messages.len();
        let status = self.status.get();
        let own_id = self.settings.identity.member_id;
        messages.retain(|message| !status.drops(self.peer, message));
        messages.retain_mut(|message| match self.program {
            Program::Etcd(release) => self.translate(release, message),
            Program::Castd => is_valid(message, self.peer, own_id),
        });
        let limit = match self.program {
            Program::Etcd(_) => self.settings.tick,
            Program::Castd => self.settings.etcd.write_timeout,
        };
        let valid = messages.len();
        let sending = self.raft.send(RaftInbound::Step(messages));
        if valid > 0 && timeout(limit, sending).await.is_ok() {
            dropped -= valid;
        }
        if dropped > 0 {
            self.metrics.receive_failures.inc_by(dropped as u64);
        }
    }

    /// Translates a message for raft-rs. Returns false if raft must not see it.
    fn translate(&self, release: EtcdRelease, message: &mut Message) -> bool {
        // These field numbers mean other things in etcd.
        message.request_snapshot = 0;
        message.deprecated_priority = 0;
        let limit = max_learners(release.version, self.settings.max_learners);
        message.entries.iter_mut().for_each(|entry| record_max_learners(entry, limit));
        let own_id = self.settings.identity.member_id;
        // A follower passes proposals and read requests on under the id of their first sender.
        match message.msg_type() {
            MessageType::MsgPropose => {
                // The term of a castd's proposal was meant for the etcd that has passed it on.
                message.from = self.peer;
                message.log_term = 0;
                message.reject = false;
                message.to == own_id
            }
            MessageType::MsgReadIndex => message.from != own_id && message.to == own_id,
            _ => is_valid(message, self.peer, own_id),
        }
    }
}
