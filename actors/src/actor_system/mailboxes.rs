//! The mailboxes of all actors, and their capacities.
//!
//! RaftNode and ApplyLoop must never wait for room in a mailbox. Instead, only a fixed number of
//! their messages may be unanswered at a time: `APPEND_WINDOW` batches to be written to the WAL,
//! and `COMMIT_WINDOW` batches to be applied. The mailboxes that carry these messages and their
//! answers are larger than these *windows*, so they never fill up. The assertions below check that.
//!
//! All other senders wait for room, or handle a refused message.

use super::config::ActorSystemConfig;
use crate::framework::{
    Inbox, Mailbox, MailboxRegistry, REQUEST_OVERHEAD_BYTES, ThreadInbox, ThreadMailbox,
};
use crate::messages::apply_loop::{ApplyMessage, TokenUse};
use crate::messages::budgets::Budgets;
use crate::messages::checkpointer::CheckpointMessage;
use crate::messages::cluster_monitor::MonitorMessage;
use crate::messages::compactor::CompactorMessage;
use crate::messages::lease_manager::LeaseMessage;
use crate::messages::mvcc::MvccMessage;
use crate::messages::peer_transport::PeerMessage;
use crate::messages::raft_node::{
    APPEND_WINDOW, COMMIT_WINDOW, RaftCompletion, RaftInbound, RaftMessage,
};
use crate::messages::wal_writer::WalMessage;
use crate::messages::watch_hub::HubMessage;

/// Maximum number of queries that wait for Mvcc. A semaphore with this many permits enforces the
/// limit.
pub(super) const MVCC_QUERIES_MAX: usize = 32;
/// Maximum number of snapshot installations in progress. RaftNode installs one at a time.
const INSTALLS_MAX: usize = 1;
/// Maximum number of checkpoints in progress. Mvcc requests one at a time.
const CHECKPOINTS_MAX: usize = 1;

/// Capacity of the mailbox in which other actors tell RaftNode that they have completed work.
const RAFT_COMPLETIONS: usize = 256;
const _: () = {
    let persisted = APPEND_WINDOW;
    // Each unapplied batch can cause one `ConfChanges` message and one `Applied` message.
    let conf_changes = COMMIT_WINDOW;
    let applied = COMMIT_WINDOW;
    assert!(
        RAFT_COMPLETIONS > persisted + conf_changes + applied + INSTALLS_MAX + CHECKPOINTS_MAX,
        "RaftNode's mailbox must hold the completions of both windows"
    );
};

/// Capacity of WalWriter's mailbox. Appends and releases take one window each. A snapshot's
/// marker, `Settle` and `Stop` take one place each.
const WAL_MESSAGES: usize = 2 * APPEND_WINDOW + 3;

/// Capacity of ApplyLoop's mailbox.
const APPLY_MESSAGES: usize = 2 * COMMIT_WINDOW;
const _: () = {
    // A member sends `RevokeTokens` once, at its start.
    let token_revocations = 1;
    assert!(
        APPLY_MESSAGES > COMMIT_WINDOW + INSTALLS_MAX + token_revocations,
        "ApplyLoop's mailbox must hold the commit window"
    );
};

/// Capacity of Mvcc's mailbox.
const MVCC_MESSAGES: usize = 256;
const _: () = {
    let from_apply_loop = COMMIT_WINDOW + INSTALLS_MAX;
    // Compactor may have one `Scrub` and one `Defragment` message queued. They do not count toward
    // `MVCC_QUERIES_MAX`.
    let from_compactor = 2;
    let settle = 1;
    let stop = 1;
    assert!(
        MVCC_MESSAGES
            > from_apply_loop + MVCC_QUERIES_MAX + from_compactor + CHECKPOINTS_MAX + settle + stop,
        "Mvcc's mailbox must hold the commit window and all queries"
    );
};

/// Capacity of RaftNode's mailbox for requests. It is the largest number of proposals that fit into
/// [`Budgets::PENDING_BYTES_MAX`], plus [`RAFT_REQUESTS_RESERVE`].
const RAFT_REQUESTS: usize =
    Budgets::PENDING_BYTES_MAX as usize / REQUEST_OVERHEAD_BYTES + RAFT_REQUESTS_RESERVE;
/// Extra room in RaftNode's mailbox for read index requests, and for proposals that come from this
/// member's actors instead of its clients.
const RAFT_REQUESTS_RESERVE: usize = 16_384;
/// Capacity of RaftNode's mailbox for batches of raft messages from peers. Senders wait while it is
/// full.
const RAFT_INBOUND: usize = 256;
/// Capacity of ApplyLoop's mailbox for reports that a token was used. Senders wait while it is
/// full.
const TOKEN_USES: usize = 1024;
/// Capacity of LeaseManager's mailbox. Senders wait while it is full.
const LEASE_MESSAGES: usize = 4096;
/// Capacity of each of the two mailboxes of a WatchHub shard. Senders wait while a mailbox is full.
const HUB_MESSAGES: usize = 128;
/// Capacity of Compactor's mailbox. When it is full, new messages are dropped.
const COMPACTOR_MESSAGES: usize = 4;
/// Capacity of ClusterMonitor's mailbox. Senders wait while it is full.
const MONITOR_MESSAGES: usize = 4;
/// Capacity of PeerTransport's mailbox. When it is full, new raft messages are dropped, and raft
/// sends them again later.
const PEER_MESSAGES: usize = 1024;

/// The sending ends of all mailboxes.
#[derive(Debug)]
pub(super) struct Mailboxes {
    pub(super) raft_requests: Mailbox<RaftMessage>,
    pub(super) raft_inbound: Mailbox<RaftInbound>,
    pub(super) raft_completions: Mailbox<RaftCompletion>,
    pub(super) wal_writer: ThreadMailbox<WalMessage>,
    pub(super) checkpointer: ThreadMailbox<CheckpointMessage>,
    pub(super) apply_loop: Mailbox<ApplyMessage>,
    pub(super) token_uses: Mailbox<TokenUse>,
    pub(super) mvcc: ThreadMailbox<MvccMessage>,
    pub(super) lease_manager: Mailbox<LeaseMessage>,
    /// Each WatchHub shard's mailbox for events from Mvcc.
    pub(super) hub_events: Vec<Mailbox<HubMessage>>,
    /// Each WatchHub shard's mailbox for client requests.
    pub(super) hub_requests: Vec<Mailbox<HubMessage>>,
    pub(super) compactor: Mailbox<CompactorMessage>,
    pub(super) cluster_monitor: Mailbox<MonitorMessage>,
    pub(super) peer_transport: Mailbox<PeerMessage>,
}

/// The receiving ends of all mailboxes.
pub(super) struct Inboxes {
    pub(super) raft_requests: Inbox<RaftMessage>,
    pub(super) raft_inbound: Inbox<RaftInbound>,
    pub(super) raft_completions: Inbox<RaftCompletion>,
    pub(super) wal_writer: ThreadInbox<WalMessage>,
    pub(super) checkpointer: ThreadInbox<CheckpointMessage>,
    pub(super) apply_loop: Inbox<ApplyMessage>,
    pub(super) token_uses: Inbox<TokenUse>,
    pub(super) mvcc: ThreadInbox<MvccMessage>,
    pub(super) lease_manager: Inbox<LeaseMessage>,
    /// For each WatchHub shard: its inbox for events, and its inbox for client requests.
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
    // Only the simulator lowers capacities, and only where the senders can handle a full mailbox.
    let limited = |capacity: usize| capacity.min(config.basics.budgets.get().mailbox_capacity_max);
    let (raft_requests, raft_requests_inbox) = registry.mailbox("raft_requests", RAFT_REQUESTS);
    let (raft_inbound, raft_inbound_inbox) =
        registry.mailbox("raft_inbound", limited(RAFT_INBOUND));
    let (raft_completions, raft_completions_inbox) =
        registry.mailbox("raft_completions", RAFT_COMPLETIONS);
    let (wal_writer, wal_writer_inbox) = registry.thread_mailbox("wal_writer", WAL_MESSAGES);
    let (checkpointer, checkpointer_inbox) =
        registry.thread_mailbox("checkpointer", CHECKPOINTS_MAX);
    let (apply_loop, apply_loop_inbox) = registry.mailbox("apply_loop", APPLY_MESSAGES);
    let (token_uses, token_uses_inbox) = registry.mailbox("token_uses", limited(TOKEN_USES));
    let (mvcc, mvcc_inbox) = registry.thread_mailbox("mvcc", MVCC_MESSAGES);
    let (lease_manager, lease_manager_inbox) =
        registry.mailbox("lease_manager", limited(LEASE_MESSAGES));
    // Creates one mailbox for each WatchHub shard. Returns the sending ends and the receiving ends.
    let shard_mailboxes = |kind: &str| -> (Vec<_>, Vec<_>) {
        let name = |shard| format!("watch_hub_{shard}_{kind}");
        (0..shards).map(|shard| registry.mailbox(name(shard), limited(HUB_MESSAGES))).unzip()
    };
    let (hub_events, hub_events_inboxes) = shard_mailboxes("events");
    let (hub_requests, hub_requests_inboxes) = shard_mailboxes("requests");
    let (compactor, compactor_inbox) = registry.mailbox("compactor", COMPACTOR_MESSAGES);
    let (cluster_monitor, cluster_monitor_inbox) =
        registry.mailbox("cluster_monitor", MONITOR_MESSAGES);
    let (peer_transport, peer_transport_inbox) =
        registry.mailbox("peer_transport", limited(PEER_MESSAGES));
    let mailboxes = Mailboxes {
        raft_requests,
        raft_inbound,
        raft_completions,
        wal_writer,
        checkpointer,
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
        wal_writer: wal_writer_inbox,
        checkpointer: checkpointer_inbox,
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
