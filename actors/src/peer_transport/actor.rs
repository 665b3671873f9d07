//! The PeerTransport actor. It starts and stops one *link* for each peer, and passes raft messages
//! to the links. It reports the links' events to the [`Reachability`] state machine, and carries
//! out the effects that result.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_proto::castdpb::{Question, question};
use castd_storage::cluster::ClusterState;
use castd_storage::mixed::Program;
use castd_storage::mvcc::{KeyBudget, View};
use castd_storage::{ClusterId, MemberId, Term};
use raft::eraftpb::{Message, MessageType};
use tokio::sync::{oneshot, watch};
use tonic::service::Routes;

use super::grpc::callers::Callers;
use super::grpc::service::{PeerService, QuestionHandler, ServiceEdges};
use super::link::actor as link;
use super::link::actor::LinkHandle;
use super::link::context::{LinkContext, LossReporter, PendingQuestion};
use super::link::directions::Blocked;
use super::link::queue::LaneSender;
use super::messages::{CallerEvent, CallerMessage, EtcdStream, LinkMessage, Notice};
use super::metrics::PeerMetrics;
use super::reachability::{Effect, OpenStreams, Reachability};
use super::reporter::StatusReporter;
use super::settings::PeerSettings;
use super::snapshot::lane::{OutgoingSnapshot, SnapshotSource};
use super::unknown_peers::UnknownPeers;
use super::wire::{CallMetadata, Refusal};
use crate::framework::{
    Actor, Context, Inbox, Mailbox, MailboxRegistry, Published, Publisher, Throttle, timer_now,
};
use crate::messages::exit::{Exit, ExitSender};
use crate::messages::peer_transport::{Lane, PeerMessage};
use crate::messages::raft_node::RaftInbound;

/// How often failed links are restarted, and unneeded links are stopped.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);

/// A changed limit for keys is announced this many times, because a full queue drops a call.
const ANNOUNCEMENTS: u8 = 5;
/// How long the link to a removed member stays open. The link may still have to deliver the message
/// that tells the member that its removal is committed.
const REMOVED_LINK_DELAY: Duration = Duration::from_secs(1);
/// When calls from or to a peer are refused repeatedly for the same reason, this is the minimum
/// interval between the log entries.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of entries in `refusal_logs`. A limit is needed because the map is keyed by
/// member id, and a refused caller can claim any id.
const REFUSAL_LOGS_MAX: usize = 64;
/// Lower bound on the memory budget that the send queues of all learners share. Raft sends this
/// much at once to a learner that is catching up. If the queue dropped one of these messages, raft
/// would send all the queued entries again.
const LEARNER_BURST_BYTES: usize = 16 << 20;
/// Capacity of the mailbox in which the links and the service report their events.
const LINK_MESSAGES_MAX: usize = 1024;

/// The mailboxes that PeerTransport sends to, and the states that it reads and publishes.
pub struct PeerEdges {
    /// RaftNode's mailbox, for reports of lost messages and of sent snapshots.
    pub raft: Mailbox<RaftInbound>,
    /// Tells the other actors which members are reachable.
    pub status: StatusReporter,
    /// Publishes the ids of the peers that get their own label in the metrics of incoming requests.
    /// All other callers share one label.
    pub known_callers: Publisher<BTreeSet<MemberId>>,
    /// Is told when a peer reports this member's removal.
    pub exit: ExitSender,
    /// The latest view of the store, from which the links read the membership.
    pub view: Published<View>,
    /// Provides the data for the snapshots that are sent to peers.
    pub snapshots: Arc<dyn SnapshotSource>,
}

/// The arguments for PeerTransport's constructor. The simulator's network takes them instead.
pub struct PeerParts {
    /// The settings.
    pub settings: PeerSettings,
    /// The connections to other actors.
    pub edges: PeerEdges,
    /// The inbox.
    pub messages: Inbox<PeerMessage>,
    /// The metrics.
    pub metrics: PeerMetrics,
}

/// The actor that manages the connections to all peers; see the [module](super).
pub struct PeerTransport {
    pub(super) settings: Arc<PeerSettings>,
    pub(super) edges: PeerEdges,
    inbox: Inbox<PeerMessage>,
    link_mailbox: Mailbox<LinkMessage>,
    pub(super) link_inbox: Inbox<LinkMessage>,
    pub(super) metrics: PeerMetrics,
    pub(super) cluster: Option<Arc<ClusterState>>,
    pub(super) links: BTreeMap<MemberId, LinkHandle>,
    last_link_id: u64,
    removed_links: Vec<RemovedLink>,
    reachability: Reachability,
    /// Whether the actor waits for room in RaftNode's mailbox.
    is_awaiting_room: bool,
    pub(super) unknown_peers: UnknownPeers,
    callers: Callers,
    grpc_routes: Option<Routes>,
    /// The latest term in which this member was the leader or followed a leader.
    term: Publisher<Term>,
    /// Limits how often the same refusal is logged for the same peer.
    refusal_logs: HashMap<(MemberId, Refusal), Throttle>,
    /// The newest limit for keys, and how many more times it is announced.
    announcing: (KeyBudget, u8),
}

/// The link to a removed member, which stays open for [`REMOVED_LINK_DELAY`].
struct RemovedLink {
    peer: MemberId,
    removed_at: Instant,
    /// Dropping the handle stops the link.
    _handle: LinkHandle,
}

impl PeerTransport {
    /// Creates the actor without links. The first [`PeerMessage::Members`] starts the links.
    pub fn new(parts: PeerParts, mailboxes: &MailboxRegistry) -> Self {
        let PeerParts { settings, edges, messages: inbox, metrics } = parts;
        let (link_mailbox, link_inbox) = mailboxes.mailbox("peer_links", LINK_MESSAGES_MAX);
        Self {
            reachability: Reachability::new(settings.lane_timeout()),
            is_awaiting_room: false,
            // The link to a peer outside the known membership is stopped after this idle time. If
            // that peer is the leader, its heartbeats come far more often, and keep the link open.
            unknown_peers: UnknownPeers::new(3 * settings.keepalive_timeout),
            announcing: (settings.budgets.get().keys, 0),
            settings: Arc::new(settings),
            edges,
            inbox,
            link_mailbox,
            link_inbox,
            metrics,
            cluster: None,
            links: BTreeMap::new(),
            last_link_id: 0,
            removed_links: Vec::new(),
            callers: Callers::default(),
            grpc_routes: None,
            term: Publisher::new(Term::ZERO),
            refusal_logs: HashMap::new(),
        }
    }

    /// Creates the service that peers call. The links also serve it on their callbacks, for peers
    /// that cannot dial this member.
    pub fn serve(&mut self, questions: Arc<dyn QuestionHandler>) -> PeerService {
        let edges = ServiceEdges {
            raft: self.edges.raft.clone(),
            transport: self.link_mailbox.clone(),
            view: self.edges.view.clone(),
            status: self.edges.status.reader(),
            questions,
        };
        let service =
            PeerService::new(PeerSettings::clone(&self.settings), edges, self.metrics.clone());
        self.grpc_routes = Some(service.grpc_routes());
        service
    }

    fn handle(&mut self, message: PeerMessage) {
        match message {
            PeerMessage::Send(messages) => self.send_all(messages),
            PeerMessage::Members(cluster) => {
                self.cluster = Some(cluster);
                self.update_links();
            }
            PeerMessage::Ask { to, question, token, reply } => {
                self.ask(to, PendingQuestion::new(question, token, reply));
            }
        }
    }

    fn handle_link_message(&mut self, message: LinkMessage) {
        match message {
            LinkMessage::Notice(notice) => self.handle_notice(notice),
            LinkMessage::EtcdStream(stream) => self.handle_etcd_stream(stream),
            LinkMessage::Caller(message) => self.handle_caller(message),
        }
    }

    /// Queues each of raft's outgoing messages on the link to its receiver.
    fn send_all(&mut self, messages: Vec<Message>) {
        let now = timer_now();
        self.reachability.observe_term(&messages, now);
        self.carry_out_effects();
        for message in messages {
            // If the receiver is not in the known membership, keep its temporary link open.
            self.keep_unknown_peer(MemberId::new(message.to), now);
            match Lane::of(message.msg_type()) {
                Some(Lane::Snapshot) => self.send_snapshot(message),
                Some(lane) => self.send(lane, message),
                None => self.metrics.count_undeliverable(),
            }
        }
    }

    /// Queues a message on the link to its receiver, in the urgent or the bulk queue as `lane`
    /// says. If the link is down or the queue is full, drops the message and reports the loss to
    /// raft.
    fn send(&self, lane: Lane, message: Message) {
        let peer = MemberId::new(message.to);
        let Some(link) = self.links.get(&peer) else {
            self.metrics.count_undeliverable();
            return;
        };
        let (lane_queue, drop_counter) = match lane {
            Lane::Urgent => (&link.urgent, &link.metrics.dropped_urgent),
            Lane::Bulk | Lane::Snapshot => (&link.bulk, &link.metrics.dropped_bulk),
        };
        let etcd_stream = self.etcd_stream_for(peer, link, lane, message.msg_type());
        let must_drop = self.reachability.drops(&message, etcd_stream.is_some());
        if !must_drop {
            let queue = etcd_stream.unwrap_or(lane_queue);
            let queued = match self.learner_queue_bytes(&message) {
                Some(bytes_max) => queue.try_send_within(message, bytes_max),
                None => queue.try_send(message),
            };
            if queued.is_ok() {
                return;
            }
        }
        drop_counter.inc();
        link.metrics.send_failures.inc();
        link.loss_reporter.report();
    }

    /// If this type of message should go over a stream that the peer has opened with etcd's
    /// protocol (rafthttp), returns the queue of that stream. Returns `None` if the message should
    /// use the lane's own connection.
    fn etcd_stream_for<'a>(
        &self,
        peer: MemberId,
        link: &'a LinkHandle,
        lane: Lane,
        message_type: MessageType,
    ) -> Option<&'a LaneSender> {
        let queue = link.etcd_streams.queue_for(message_type)?;
        let peer_program = link.etcd_streams.program();
        self.reachability.prefers_etcd_stream(peer, lane, peer_program).then_some(queue)
    }

    /// If `message` carries entries to a learner, returns how many bytes that learner's send queue
    /// may hold. Returns `None` for other messages.
    ///
    /// All learners share one memory budget, because a cluster can have many learners, and they may
    /// all stop reading at once.
    fn learner_queue_bytes(&self, message: &Message) -> Option<usize> {
        let members = &self.cluster.as_ref()?.members;
        let is_append = message.msg_type() == MessageType::MsgAppend && !message.entries.is_empty();
        let to = MemberId::new(message.to);
        if !is_append || !members.get(&to)?.is_learner {
            return None;
        }
        let mut other_learners = 0;
        let mut others_queued_bytes = 0;
        for member in members.values() {
            if !member.is_learner || member.id == to {
                continue;
            }
            other_learners += 1;
            if let Some(link) = self.links.get(&member.id) {
                let stream =
                    self.etcd_stream_for(member.id, link, Lane::Bulk, MessageType::MsgAppend);
                let queue = stream.unwrap_or(&link.bulk);
                others_queued_bytes += queue.queued_bytes();
            }
        }
        let budget_bytes = self.settings.budgets.get().learner_queues_bytes as usize;
        let total_bytes_max = budget_bytes.max(LEARNER_BURST_BYTES);
        let free_bytes = total_bytes_max.saturating_sub(others_queued_bytes);
        // A learner always gets an equal share of the budget, even if the queues of stalled
        // learners have used up the whole budget.
        let equal_share_bytes = budget_bytes / (other_learners + 1);
        Some(free_bytes.max(equal_share_bytes))
    }

    fn send_snapshot(&self, message: Message) {
        let to = MemberId::new(message.to);
        // Dropping an `OutgoingSnapshot` reports its failure to raft.
        let snapshot = OutgoingSnapshot::new(message, self.edges.raft.clone());
        let Some(link) = self.links.get(&to) else {
            self.metrics.count_undeliverable();
            return;
        };
        if link.snapshots.try_send(snapshot).is_err() {
            link.metrics.dropped_snapshots.inc();
        }
    }

    /// Queues a request for the peer `to`. The request fails at once if there is no link to that
    /// peer, or the link's queue is full.
    fn ask(&self, to: MemberId, question: PendingQuestion) {
        let Some(link) = self.links.get(&to) else {
            question.refuse();
            return;
        };
        if let Err(error) = link.questions.try_send(question) {
            error.into_inner().refuse();
        }
    }

    /// Starts links to new members, stops the links to removed members, and updates URLs.
    fn update_links(&mut self) {
        let Some(cluster) = self.cluster.clone() else { return };
        let own_id = self.settings.identity.member_id;
        let members = &cluster.members;
        let removed = &cluster.removed;
        // Unknown peers are callers outside the membership that got a temporary link. A peer stops
        // being unknown when it is added or removed as a member.
        self.unknown_peers.retain(|id| !members.contains_key(&id) && !removed.contains(&id));
        let is_unneeded =
            |id: &MemberId| !members.contains_key(id) && !self.unknown_peers.contains(*id);
        let unneeded: Vec<MemberId> = self.links.keys().copied().filter(is_unneeded).collect();
        for peer in unneeded {
            let Some(link) = self.remove_link(peer, "removed from the cluster") else { continue };
            // A peer can be missing from the membership although it was never removed. This happens
            // while a joining member replays etcd's log from the start: the current leader is
            // missing until the entry that added it is applied. Keep the URLs of such a peer, so
            // that its link can be restarted.
            if !removed.contains(&peer) {
                self.unknown_peers.keep_urls(peer, link.urls.clone());
            }
            self.removed_links.push(RemovedLink { peer, removed_at: timer_now(), _handle: link });
        }
        // The metric of known peers also has a series for this member itself.
        let is_member = members.contains_key(&own_id);
        self.metrics.known(own_id, own_id).set(i64::from(is_member));
        for member in members.values().filter(|member| member.id != own_id) {
            match self.links.get_mut(&member.id) {
                Some(link) if link.urls == member.peer_urls => {}
                Some(link) => link.set_urls(member.peer_urls.clone()),
                None => self.start_link(member.id, member.peer_urls.clone()),
            }
        }
        self.update_known_callers();
        self.publish_status();
    }

    /// Starts a link to `peer`, which replaces any earlier link to that peer.
    pub(super) fn start_link(&mut self, peer: MemberId, urls: Vec<String>) {
        let metrics = self.metrics.link(self.settings.identity.member_id, peer);
        metrics.known.set(1);
        self.last_link_id += 1;
        let own_urls = self.own_urls();
        let dial_urls = Publisher::new(urls);
        let context = LinkContext {
            peer,
            link_id: self.last_link_id,
            dial_urls: dial_urls.reader(),
            retries: watch::Sender::new(()),
            settings: Arc::clone(&self.settings),
            call_metadata: CallMetadata::new(&self.settings, peer, &own_urls),
            own_urls,
            all_metrics: self.metrics.clone(),
            raft: self.edges.raft.clone(),
            view: self.edges.view.clone(),
            status: self.edges.status.reader(),
            loss_reporter: LossReporter::new(peer, self.edges.raft.clone(), self.settings.tick),
            metrics,
            transport: self.link_mailbox.clone(),
            term: self.term.reader(),
            outages: Arc::default(),
            grpc_routes: self.grpc_routes.clone(),
        };
        let link = link::start(context, dial_urls, Arc::clone(&self.edges.snapshots));
        tracing::info!(
            { "remote-peer-id" = %peer,
              "remote-peer-urls" = format!("{:?}", link.urls) },
            "started link to peer"
        );
        self.links.insert(peer, link);
        self.reachability.add_link(peer, timer_now());
    }

    /// This member's peer URLs: first its URLs in the membership, then its other configured URLs.
    fn own_urls(&self) -> Vec<String> {
        let own_id = self.settings.identity.member_id;
        let member = self.cluster.as_ref().and_then(|cluster| cluster.members.get(&own_id));
        let member_urls: &[String] = match member {
            Some(member) => &member.peer_urls,
            None => &[],
        };
        let other_urls =
            self.settings.advertised_urls.iter().filter(|url| !member_urls.contains(url));
        member_urls.iter().chain(other_urls).cloned().collect()
    }

    /// Removes a link. The link stops when the returned handle is dropped.
    pub(super) fn remove_link(&mut self, peer: MemberId, reason: &str) -> Option<LinkHandle> {
        self.reachability.remove_link(peer, reason);
        self.carry_out_effects();
        let link = self.links.remove(&peer)?;
        link.metrics.known.set(0);
        link.metrics.set_blocked(None);
        tracing::info!({ "remote-peer-id" = %peer, reason }, "stopped link to peer");
        Some(link)
    }

    /// Stops the links to members that were removed at least [`REMOVED_LINK_DELAY`] ago, and
    /// removes their metrics.
    fn stop_removed_links(&mut self, now: Instant) {
        let is_due = |link: &mut RemovedLink| now - link.removed_at >= REMOVED_LINK_DELAY;
        for link in self.removed_links.extract_if(.., is_due) {
            // If the peer has a new link by now, that link still uses the metrics.
            if !self.links.contains_key(&link.peer) {
                self.metrics.remove_peer(self.settings.identity.member_id, link.peer);
            }
        }
    }

    /// Handles an event from a link, or from the service that accepts the requests of peers.
    fn handle_notice(&mut self, notice: Notice) {
        if self.is_from_stopped_link(&notice) {
            return;
        }
        let now = timer_now();
        match notice {
            Notice::Connected { peer, program, is_dialled, .. } => {
                self.reachability.connected(peer, program, is_dialled, now);
            }
            Notice::Disconnected { peer, error, .. } => {
                self.reachability.disconnected(peer, &error)
            }
            Notice::DialFailed { peer, is_turned_away, .. } => {
                self.reachability.dial_failed(peer, is_turned_away);
                self.update_reachability(peer, now);
            }
            Notice::LaneChanged { peer, lane, protocol, .. } => {
                self.reachability.lane_changed(peer, lane, protocol, now);
            }
            Notice::Stuck { peer, term, .. } => self.reachability.set_stuck(peer, term, now),
            Notice::Stalled { peer, .. } => self.reachability.stalled(peer, now),
            Notice::Refused { peer, refusal } => self.handle_refusal(peer, refusal),
            Notice::IncomingCall { from, urls, key_budget } => {
                self.handle_call(from, urls, now);
                self.set_key_budget(from, key_budget);
                self.update_reachability(from, now);
            }
            Notice::CallRefused { from, cluster_id, refusal } => {
                self.log_refused_call(from, cluster_id, refusal);
            }
        }
        self.carry_out_effects();
    }

    /// Whether the notice comes from a link that has since been removed or replaced.
    fn is_from_stopped_link(&self, notice: &Notice) -> bool {
        match notice {
            Notice::Connected { peer, link_id, .. }
            | Notice::Disconnected { peer, link_id, .. }
            | Notice::DialFailed { peer, link_id, .. }
            | Notice::LaneChanged { peer, link_id, .. }
            | Notice::Stuck { peer, link_id, .. }
            | Notice::Stalled { peer, link_id } => {
                self.links.get(peer).is_none_or(|link| link.link_id != *link_id)
            }
            Notice::Refused { .. } | Notice::IncomingCall { .. } | Notice::CallRefused { .. } => {
                false
            }
        }
    }

    /// Handles a stream that a peer has opened with etcd's protocol (rafthttp). This member sends
    /// raft messages to the peer in the response body of that stream.
    fn handle_etcd_stream(&mut self, stream: EtcdStream) {
        let EtcdStream { from, urls, program, key_budget, kind, body } = stream;
        let now = timer_now();
        self.handle_call(from, urls, now);
        self.set_key_budget(from, key_budget);
        if let Some(link) = self.links.get_mut(&from) {
            link.etcd_streams.attach(program, kind, body, link.metrics.clone(), &self.settings);
        }
        self.reachability.etcd_stream_opened(from, program, now);
        self.carry_out_effects();
        self.update_reachability(from, now);
    }

    /// Handles an event about the gRPC streams that a peer opens to this member. Such a stream also
    /// carries this member's requests for a callback (a connection that the peer opens for this
    /// member to use).
    fn handle_caller(&mut self, CallerMessage { peer, event }: CallerMessage) {
        let is_opened = matches!(event, CallerEvent::Opened(_));
        if let CallerEvent::Opened(stream) = &event {
            self.set_key_budget(peer, stream.key_budget);
        }
        self.callers.handle(peer, event);
        // Lanes that cannot dial the peer can now use the new stream to ask the peer to connect to
        // this member. Make them retry at once.
        if is_opened && let Some(link) = self.links.get(&peer) {
            link.reconnect();
        }
        self.update_reachability(peer, timer_now());
    }

    /// Records that a request has arrived from the peer `from`. `urls` are the peer URLs that the
    /// request announces. The request shows that the peer is running, so the link to the peer
    /// retries its connection at once.
    fn handle_call(&mut self, from: MemberId, urls: Vec<String>, now: Instant) {
        let Some(link) = self.links.get_mut(&from) else {
            self.link_unknown_peer(from, urls, now);
            return;
        };
        self.reachability.called(from);
        // Skip this member's own URLs: members that all advertise the default URL would otherwise
        // dial themselves.
        let other_urls = urls.iter().filter(|url| !self.settings.advertised_urls.contains(url));
        link.set_claimed_urls(other_urls.cloned().collect());
        link.reconnect();
        self.refresh_unknown_peer(from, urls, now);
    }

    /// Calls each peer after the limit for keys has changed, because every call carries that limit.
    fn announce_key_budget(&mut self) {
        let (announced, repeats) = &mut self.announcing;
        let budget = self.settings.budgets.get().keys;
        if std::mem::replace(announced, budget) != budget {
            *repeats = ANNOUNCEMENTS;
        }
        if *repeats == 0 {
            return;
        }
        *repeats -= 1;
        for peer in self.links.keys() {
            let info = Question { question: Some(question::Question::Info(question::Info {})) };
            let (reply, _unread) = oneshot::channel();
            self.ask(*peer, PendingQuestion::new(info, None, reply));
        }
    }

    /// Records a peer's announced limit on the memory that its keys may use.
    fn set_key_budget(&mut self, peer: MemberId, budget: Option<KeyBudget>) {
        let has_grpc_stream = |id: MemberId| self.callers.has_stream(id);
        self.reachability.set_key_budget(peer, budget, has_grpc_stream);
        self.carry_out_effects();
    }

    /// Tells [`Reachability`] which streams the peer has open to this member, so that it can decide
    /// whether the peer is active or has exited.
    fn update_reachability(&mut self, peer: MemberId, now: Instant) {
        let Some(link) = self.links.get(&peer) else { return };
        let streams = self.open_streams(peer, link);
        self.reachability.update_peer(peer, streams, now);
        self.carry_out_effects();
    }

    /// The streams that `peer` currently has open to this member.
    fn open_streams(&self, peer: MemberId, link: &LinkHandle) -> OpenStreams {
        let streams = &link.etcd_streams;
        // The program (etcd or castd) that the peer runs, if it has a stream of etcd's protocol
        // open.
        let etcd_protocol = if streams.is_open() { streams.program() } else { None };
        OpenStreams { has_grpc: self.callers.has_stream(peer), etcd_protocol }
    }

    /// Runs the periodic checks of [`Reachability`]: which links count as down, and which links can
    /// be opened in one direction only.
    fn check_links(&mut self, now: Instant) {
        self.reachability.update_down_links(now);
        self.carry_out_effects();
        self.callers.remove_closed();
        for (peer, link) in &self.links {
            let streams = self.open_streams(*peer, link);
            self.reachability.check_directions(*peer, streams, now);
        }
        self.carry_out_effects();
    }

    /// Carries out the effects that [`Reachability`] has queued. Call this after reporting events
    /// to it, and before adding or removing a link, because the effects refer to the current links.
    fn carry_out_effects(&mut self) {
        for effect in self.reachability.take_effects() {
            match effect {
                Effect::PublishStatus => self.publish_status(),
                Effect::PublishTerm(term) => self.term.set(Arc::new(term)),
                Effect::Active { peer, program } => self.report_active(peer, program),
                Effect::Inactive { peer, reason } => self.report_inactive(peer, &reason),
                Effect::Gone { peer, runs_etcd } => self.report_gone(peer, runs_etcd),
                Effect::OneWay { peer, blocked } => self.report_one_way(peer, blocked),
                Effect::OneWayEnded { peer, works_both_ways } => {
                    self.report_one_way_ended(peer, works_both_ways);
                }
            }
        }
    }

    /// Updates the metrics and the log for a peer that has become active. `program` says whether
    /// the peer runs etcd or castd.
    fn report_active(&mut self, peer: MemberId, program: Program) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.metrics.active.set(1);
        // Close the old streams if the peer has switched between etcd and castd.
        link.etcd_streams.keep_only(program);
        log_connection(self.settings.identity.member_id, peer, program);
    }

    /// Updates the metrics and the log for a peer that has become inactive.
    fn report_inactive(&self, peer: MemberId, reason: &str) {
        if let Some(link) = self.links.get(&peer) {
            link.metrics.active.set(0);
            link.metrics.latency.set(0.0);
            link.metrics.disconnected.inc();
        }
        tracing::warn!(
            { "remote-peer-id" = %peer, error = reason },
            "peer became inactive"
        );
    }

    /// Tells RaftNode that the peer's process has probably exited.
    fn report_gone(&mut self, peer: MemberId, runs_etcd: bool) {
        let Some(link) = self.links.get(&peer) else { return };
        // Discard the proposals that are queued for the peer, because RaftNode may fail them after
        // this report. If they stayed queued, the peer could receive them after a restart.
        // Depending on whether it then runs etcd or castd, it could forward them to the new leader.
        link.bulk.discard_proposals();
        self.edges.status.report_gone(peer, runs_etcd);
    }

    /// Updates the metrics and the log when connections to or from a peer can be opened in only one
    /// direction.
    fn report_one_way(&self, peer: MemberId, blocked: Blocked) {
        let Some(link) = self.links.get(&peer) else { return };
        link.metrics.set_blocked(Some(blocked));
        let peer = peer.to_string();
        match blocked {
            Blocked::ToPeer => tracing::warn!(
                { "remote-peer-id" = peer, "remote-peer-urls" = format!("{:?}", link.urls) },
                "link works in one direction only: this member cannot connect to the peer"
            ),
            Blocked::FromPeer => tracing::warn!(
                { "remote-peer-id" = peer },
                "link works in one direction only: the peer does not connect to this member"
            ),
        }
    }

    /// Resets the metric that shows a blocked direction. Logs the recovery if the link now works in
    /// both directions.
    fn report_one_way_ended(&self, peer: MemberId, works_both_ways: bool) {
        let Some(link) = self.links.get(&peer) else { return };
        link.metrics.set_blocked(None);
        if works_both_ways {
            let peer = peer.to_string();
            tracing::info!({ "remote-peer-id" = peer }, "link works in both directions");
        }
    }

    /// Handles a peer's refusal of this member's call.
    fn handle_refusal(&mut self, peer: MemberId, refusal: Refusal) {
        if refusal == Refusal::Removed && !self.reachability.status().removed {
            self.reachability.set_removed();
            self.carry_out_effects();
            self.edges.exit.send(Exit::Removed);
        }
        if self.should_log(peer, refusal) {
            tracing::error!(
                { "remote-peer-id" = %peer, error = %refusal },
                "peer refused the connection"
            );
        }
    }

    /// Logs that this member refused a call.
    fn log_refused_call(&mut self, from: MemberId, cluster_id: ClusterId, refusal: Refusal) {
        if self.should_log(from, refusal) {
            tracing::warn!(
                { "remote-peer-id" = %from,
                  "local-member-id" = %self.settings.identity.member_id,
                  "local-member-cluster-id" = %self.settings.identity.cluster_id,
                  "remote-peer-cluster-id" = %cluster_id,
                  error = %refusal },
                "refused call from peer"
            );
        }
    }

    /// Whether to log this refusal now. The same refusal is logged for a peer at most once per
    /// [`REFUSAL_LOG_INTERVAL`].
    fn should_log(&mut self, peer: MemberId, refusal: Refusal) -> bool {
        // Keep the map small. Clearing it only lets some refusals be logged again early.
        if self.refusal_logs.len() >= REFUSAL_LOGS_MAX {
            self.refusal_logs.clear();
        }
        let entry = self.refusal_logs.entry((peer, refusal));
        let throttle = entry.or_insert_with(|| Throttle::new(REFUSAL_LOG_INTERVAL));
        throttle.pass(timer_now())
    }

    fn publish_status(&mut self) {
        self.edges.status.publish(self.reachability.status().clone());
    }

    /// Sends the events that did not fit into RaftNode's mailbox, as soon as there is room.
    fn send_unsent_events(&mut self, context: &mut Context<Self>) {
        if self.is_awaiting_room || !self.edges.status.has_unsent() {
            return;
        }
        self.is_awaiting_room = true;
        context.run_when_ready(self.edges.raft.clone().reserve(), |transport, context, send| {
            transport.is_awaiting_room = false;
            transport.edges.status.send_reserved(send);
            transport.send_unsent_events(context);
        });
    }

    fn restart_failed_links(&mut self) {
        let mut failed = Vec::new();
        for (peer, link) in &self.links {
            if link.has_failed() {
                failed.push((*peer, link.urls.clone()));
            }
        }
        for (peer, urls) in failed {
            tracing::error!({ "remote-peer-id" = %peer }, "restarting link to peer");
            self.metrics.count_restart();
            self.reachability.clear_connection(peer, "the link failed");
            self.carry_out_effects();
            self.start_link(peer, urls);
        }
    }

    /// Runs `step`, and catches its panic. A panic may leave the links inconsistent, so all links
    /// are then restarted from the list of members.
    fn supervise(&mut self, step: impl FnOnce(&mut Self)) {
        let has_panicked = catch_unwind(AssertUnwindSafe(|| step(self))).is_err();
        if has_panicked {
            tracing::error!("PeerTransport panicked; restarting all links");
            self.metrics.count_restart();
            self.links.clear();
            self.removed_links.clear();
            self.unknown_peers.clear();
            self.reachability.clear_links();
            self.update_links();
        }
    }
}

/// Logs that a peer has become active. Warns if the peer runs an etcd release that needs an update.
fn log_connection(own_id: MemberId, peer: MemberId, program: Program) {
    let peer = peer.to_string();
    tracing::info!({ "remote-peer-id" = peer, %program }, "peer became active");
    // Scripts wait for this log message, so its text must not change.
    tracing::info!(
        { "local-member-id" = %own_id, "remote-peer-id" = peer },
        "established TCP streaming connection with remote peer"
    );
    if let Program::Etcd(release) = program
        && let Some(update) = release.required_update()
    {
        tracing::warn!(
            { "remote-peer-id" = peer, %program, "update-to" = %update },
            "peer applies some requests differently; its data may diverge"
        );
    }
}

impl Actor for PeerTransport {
    const NAME: &'static str = "peer_transport";

    fn start(&mut self, context: &mut Context<Self>) {
        context.run_interval(MAINTENANCE_INTERVAL, |transport, context| {
            let now = context.now();
            transport.supervise(|transport| {
                transport.expire_unknown_peers(now);
                transport.stop_removed_links(now);
                transport.restart_failed_links();
                transport.check_links(now);
                transport.announce_key_budget();
            });
            transport.send_unsent_events(context);
        });
    }

    fn step(&mut self, context: &mut Context<Self>) {
        if let Some(messages) = context.take_batch(&mut self.inbox) {
            self.supervise(|transport| {
                for message in messages {
                    transport.handle(message);
                }
            });
        }
        if let Some(messages) = context.take_batch(&mut self.link_inbox) {
            self.supervise(|transport| {
                for message in messages {
                    transport.handle_link_message(message);
                }
            });
        }
        self.send_unsent_events(context);
    }
}

#[cfg(test)]
#[path = "actor_tests.rs"]
mod tests;
