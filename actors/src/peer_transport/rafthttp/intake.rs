//! Checks the raft messages that arrive in etcd's peer protocol, and passes them to raft.

use castd_storage::MemberId;
use castd_storage::log_entry::record_max_learners;
use castd_storage::mixed::{EtcdRelease, Program, max_learners};
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use tokio::time::timeout;

use crate::framework::{Mailbox, Published};
use crate::messages::peer_transport::PeerStatus;
use crate::messages::raft_node::RaftInbound;
use crate::peer_transport::link::queue::count_appends;
use crate::peer_transport::metrics::CallerMetrics;
use crate::peer_transport::settings::PeerSettings;
use crate::peer_transport::wire::is_valid;

/// Checks the incoming messages of one peer, and passes them to raft.
pub(in crate::peer_transport) struct Intake<'a> {
    pub peer: MemberId,
    pub program: Program,
    pub settings: &'a PeerSettings,
    pub raft: &'a Mailbox<RaftInbound>,
    pub status: &'a Published<PeerStatus>,
    pub metrics: CallerMetrics,
}

impl Intake<'_> {
    /// Passes the valid messages to raft, and counts the other messages as failures. If raft's
    /// mailbox stays full for too long, the valid messages are dropped too. Waiting longer would
    /// stop this member from reading the stream, and the peer would then close the stream.
    pub async fn pass_to_raft(&self, mut messages: Vec<Message>) {
        let bytes: usize = messages.iter().map(Message::encoded_len).sum();
        self.metrics.received_bytes.inc_by(bytes as u64);
        self.metrics.appends_received.inc_by(count_appends(&messages));
        let received_count = messages.len();
        let status = self.status.get();
        let own_id = self.settings.identity.member_id;
        // Drop the messages that arrive on a link that is down, and then the invalid messages.
        messages.retain(|message| !status.drops(self.peer, message));
        match self.program {
            Program::Etcd(release) => {
                messages.retain_mut(|message| self.translate(release, message))
            }
            Program::Castd => messages.retain(|message| is_valid(message, self.peer, own_id)),
        }
        let mailbox_timeout = match self.program {
            Program::Etcd(_) => self.settings.tick,
            Program::Castd => self.settings.etcd.write_timeout,
        };
        let valid_count = messages.len();
        let sending = self.raft.send(RaftInbound::Step(messages));
        let is_sent = valid_count > 0 && timeout(mailbox_timeout, sending).await.is_ok();
        let dropped_count = if is_sent { received_count - valid_count } else { received_count };
        if dropped_count > 0 {
            self.metrics.receive_failures.inc_by(dropped_count as u64);
        }
    }

    /// Adapts a message from etcd in place, so that raft-rs understands it. Returns false if the
    /// message is invalid and must be dropped.
    fn translate(&self, release: EtcdRelease, message: &mut Message) -> bool {
        // Clear these two fields, because etcd uses their protobuf field numbers for other
        // purposes.
        message.request_snapshot = 0;
        message.deprecated_priority = 0;
        // etcd's entries that add a learner do not contain the learner limit, which castd needs.
        let learner_limit = max_learners(release.version, self.settings.max_learners);
        for entry in &mut message.entries {
            record_max_learners(entry, learner_limit);
        }
        let own_id = self.settings.identity.member_id;
        // When a follower forwards a proposal or a read request, `from` remains the id of the
        // original sender. So `from` need not be the peer for these two message types.
        match message.msg_type() {
            MessageType::MsgPropose => {
                // Treat the proposal as the peer's own, and clear the two fields that only castd
                // sets in proposals. castd stores the term of the intended leader in `log_term`. In
                // a proposal that etcd has forwarded, that leader was the etcd member, so the term
                // must not be checked here.
                message.from = self.peer.get();
                message.log_term = 0;
                message.reject = false;
                message.to == own_id.get()
            }
            MessageType::MsgReadIndex => message.from != own_id.get() && message.to == own_id.get(),
            _ => is_valid(message, self.peer, own_id),
        }
    }
}
