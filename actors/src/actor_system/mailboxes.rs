//! The mailboxes of all actors. A mailbox is either as large as the windows of its senders, so
//! that it never fills, or its senders wait for room.

use super::config::{ActorSystemConfig, Budgets};
use crate::apply_loop::{ApplyMessage, TokenUse};
use crate::cluster_monitor::MonitorMessage;
use crate::compactor::CompactorMessage;
use crate::framework::{
    Inbox, Mailbox, MailboxRegistry, REQUEST_OVERHEAD_BYTES, ThreadInbox, ThreadMailbox,
};
use crate::lease_manager::LeaseMessage;
use crate::mvcc::MvccMessage;
use crate::peer_transport::PeerMessage;
use crate::raft_node::{RaftCompletion, RaftInbound, RaftMessage};
use crate::watch_hub::HubMessage;

/// Completions for RaftNode: its windows and one checkpoint.
const COMPLETIONS: usize = 256;
/// Messages for a shard of WatchHub.
const HUB_MESSAGES: usize = 128;
/// Messages for Mvcc: the commit window, and requests of others.
const MVCC_MESSAGES: usize = 256;
/// Messages for RaftNode: all proposals that fit into [`Budgets::PENDING_BYTES_MAX`], and room for
/// reads and for proposals of the member itself.
const RAFT_REQUESTS: usize = Budgets::PENDING_BYTES_MAX as usize / REQUEST_OVERHEAD_BYTES + 16_384;
/// Batches of raft messages from other members. Their senders wait for room.
const RAFT_INBOUND: usize = 256;

/// The senders.
pub(super) struct Mailboxes {
    pub(super) raft_requests: Mailbox<RaftMessage>,
    pub(super) raft_inbound: Mailbox<RaftInbound>,
    pub(super) raft_completions: Mailbox<RaftCompletion>,
    pub(super) apply_loop: Mailbox<ApplyMessage>,
    pub(super) token_uses: Mailbox<TokenUse>,
    pub(super) mvcc: ThreadMailbox<MvccMessage>,
    pub(super) lease_manager: Mailbox<LeaseMessage>,
    /// Events, for each shard.
    pub(super) hub_events: Vec<Mailbox<HubMessage>>,
    /// Requests of clients, for each shard.
    pub(super) hub_requests: Vec<Mailbox<HubMessage>>,
    pub(super) compactor: Mailbox<CompactorMessage>,
    pub(super) cluster_monitor: Mailbox<MonitorMessage>,
    pub(super) peer_transport: Mailbox<PeerMessage>,
}

/// The receivers.
pub(super) struct Inboxes {
    pub(super) raft_requests: Inbox<RaftMessage>,
    pub(super) raft_inbound: Inbox<RaftInbound>,
    pub(super) raft_completions: Inbox<RaftCompletion>,
    pub(super) apply_loop: Inbox<ApplyMessage>,
    pub(super) token_uses: Inbox<TokenUse>,
    pub(super) mvcc: ThreadInbox<MvccMessage>,
    pub(super) lease_manager: Inbox<LeaseMessage>,
    /// Events and requests, for each shard.
    pub(super) hub: Vec<(Inbox<HubMessage>, Inbox<HubMessage>)>,
    pub(super) compactor: Inbox<CompactorMessage>,
    pub(super) cluster_monitor: Inbox<MonitorMessage>,
    pub(super) peer_transport: Inbox<PeerMessage>,
}

/// Creates the mailboxes of all actors.
pub(super) fn mailboxes(
    registry: &MailboxRegistry,
    config: &ActorSystemConfig,
) -> (Mailboxes, Inboxes) {
    let shards = config.watch_threads.shards();
    let limited = |capacity: usize| capacity.min(config.budgets.mailbox_capacity_max);
    let (raft_requests, raft_requests_inbox) = registry.mailbox("raft_requests", RAFT_REQUESTS);
    let (raft_inbound, raft_inbound_inbox) =
        registry.mailbox("raft_inbound", limited(RAFT_INBOUND));
    let (raft_completions, raft_completions_inbox) =
        registry.mailbox("raft_completions", COMPLETIONS);
    let (apply_loop, apply_loop_inbox) =
        registry.mailbox("apply_loop", 2 * crate::raft_node::COMMIT_WINDOW);
    let (token_uses, token_uses_inbox) = registry.mailbox("token_uses", limited(1024));
    let (mvcc, mvcc_inbox) = registry.thread_mailbox("mvcc", MVCC_MESSAGES);
    let (lease_manager, lease_manager_inbox) = registry.mailbox("lease_manager", limited(4096));
    let shard_mailboxes = |kind: &str| -> (Vec<_>, Vec<_>) {
        let name = |shard| format!("watch_hub_{shard}_{kind}");
        (0..shards).map(|shard| registry.mailbox(name(shard), limited(HUB_MESSAGES))).unzip()
    };
    let (hub_events, hub_events_inboxes) = shard_mailboxes("events");
    let (hub_requests, hub_requests_inboxes) = shard_mailboxes("requests");
    let (compactor, compactor_inbox) = registry.mailbox("compactor", 4);
    let (cluster_monitor, cluster_monitor_inbox) = registry.mailbox("cluster_monitor", 4);
    let (peer_transport, peer_transport_inbox) = registry.mailbox("peer_transport", limited(1024));
    let mailboxes = Mailboxes {
        raft_requests,
        raft_inbound,
        raft_completions,
        apply_loop,
        token_uses,
        mvcc,
        lease_manager,
        hub_events,
        hub_requests,
        compactor,
        cluster_monitor,
        peer_transport,
    };
    let inboxes = Inboxes {
        raft_requests: raft_requests_inbox,
        raft_inbound: raft_inbound_inbox,
        raft_completions: raft_completions_inbox,
        apply_loop: apply_loop_inbox,
        token_uses: token_uses_inbox,
        mvcc: mvcc_inbox,
        lease_manager: lease_manager_inbox,
        hub: hub_events_inboxes.into_iter().zip(hub_requests_inboxes).collect(),
        compactor: compactor_inbox,
        cluster_monitor: cluster_monitor_inbox,
        peer_transport: peer_transport_inbox,
    };
    (mailboxes, inboxes)
}
