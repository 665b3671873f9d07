//! The actor: passes messages to the links, and starts and stops these.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::watch;
use tonic::service::Routes;

use super::link::actor::{self as link, LinkHandle};
use super::link::context::{LinkContext, LossReporter, PendingQuestion};
use super::link::directions::{Blocked, Dialling};
use super::link::queue::Lane;
use super::messages::{CallerEvent, CallerMessage, EtcdStream, Notice, PeerMessage, PeerStatus};
use super::metrics::PeerMetrics;
use super::serve::callers::Callers;
use super::serve::service::PeerService;
use super::settings::PeerSettings;
use super::snapshot::lane::{OutgoingSnapshot, SnapshotSource};
use super::snapshot::pace::SnapshotPace;
use super::unknown_peers::UnknownPeers;
use super::wire::{CallMetadata, Refusal};
use crate::cluster::ClusterState;
use crate::framework::{Actor, Context, Inbox, Mailbox, Published, Publisher, Throttle, timer_now};
use crate::mixed::Program;
use crate::mvcc::{KeyBudget, View};
use crate::raft_node::RaftInbound;

/// How often links are restarted and removed.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the link to a removed member stays open: it may still be sending the entry that
/// commits the removal.
const REMOVED_LINK_DELAY: Duration = Duration::from_secs(1);
/// Minimum interval between log entries about the same refusal.
const REFUSAL_LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum number of entries in `refusal_logs`: anyone can call.
const REFUSAL_LOGS_MAX: usize = 64;
/// The lower bound of the room that the learners' queues share. Raft sends this much at once to a learner that
/// catches up, and after a dropped message it sends the queued entries again.
const LEARNER_BURST_BYTES: usize = 16 << 20;
/// The reason that is logged when a link is down although heartbeats would pass.
const NO_ENTRIES: &str = "entries do not get through; check the MTU of the path to the peer";

/// What PeerTransport sends to and shares with other actors.
pub struct PeerEdges {
    /// RaftNode's mailbox, for lost messages and the results of snapshots.
    pub raft: Mailbox<RaftInbound>,
    /// PeerTransport's own mailbox, for its links.
    pub transport: Mailbox<PeerMessage>,
    /// The reachability of the members is published here.
    pub status: Publisher<PeerStatus>,
    /// The ids of the callers that have metrics of their own.
    pub known_callers: Publisher<BTreeSet<u64>>,
    /// The latest view, for the members.
    pub view: Published<View>,
    /// Provides the state for snapshots.
    pub snapshots: Arc<dyn SnapshotSource>,
}

/// The actor; see the [module](super).
pub struct PeerTransport {
    settings: Arc<PeerSettings>,
    edges: PeerEdges,
    inbox: Inbox<PeerMessage>,
    metrics: PeerMetrics,
    cluster: Option<Arc<ClusterState>>,
    links: BTreeMap<u64, LinkHandle>,
    last_link_id: u64,
    /// Links to removed members, with the time of the removal and the id.
    removed_links: Vec<(Instant, u64, LinkHandle)>,
    snapshot_rate: SnapshotPace,
    unknown_peers: UnknownPeers,
    callers: Callers,
    grpc_routes: Option<Routes>,
    /// The term of the last leader that this member has followed or been.
    term: Publisher<u64>,
    status: PeerStatus,
    refusal_logs: HashMap<(u64, Refusal), Throttle>,
}

impl PeerTransport {
    /// An actor without links. The first [`PeerMessage::Members`] starts them.
    pub fn new(
        settings: PeerSettings,
        edges: PeerEdges,
        inbox: Inbox<PeerMessage>,
        metrics: PeerMetrics,
    ) -> Self {
        Self {
            snapshot_rate: SnapshotPace::new(
                settings.snapshot_bytes_per_second,
                settings.snapshot_speedup_max,
                timer_now(),
            ),
            // A leader sends heartbeats more often.
            unknown_peers: UnknownPeers::new(3 * settings.keepalive_timeout),
            settings: Arc::new(settings),
            edges,
            inbox,
            metrics,
            cluster: None,
            links: BTreeMap::new(),
            last_link_id: 0,
            removed_links: Vec::new(),
            callers: Callers::default(),
            grpc_routes: None,
            term: Publisher::new(0),
            status: PeerStatus::default(),
            refusal_logs: HashMap::new(),
        }
    }

    /// Lets the links call back members that cannot connect to this one, and serve their calls.
    #[must_use]
    pub fn with_service(self, service: Option<PeerService>) -> Self {
        Self { grpc_routes: service.map(|service| service.grpc_routes()), ..self }
    }

    fn handle(&mut self, message: PeerMessage) {
        match message {
            PeerMessage::Send(messages) => {
                let now = timer_now();
                self.snapshot_rate.observe(&messages, now);
                self.observe_term(&messages, now);
                messages.into_iter().for_each(|message| {
                    self.keep_unknown_peer(message.to, now);
                    self.send(message);
                });
            }
            PeerMessage::Members(cluster) => {
                self.cluster = Some(cluster);
                self.update_links();
            }
            PeerMessage::Ask { to, question, token, reply } => {
                self.ask(to, PendingQuestion::new(question, token, reply));
            }
            PeerMessage::Notice(notice) => self.handle_notice(notice),
            PeerMessage::EtcdStream(EtcdStream { from, urls, program, key_budget, kind, body }) => {
                self.handle_call(from, urls, timer_now());
                self.set_key_budget(from, key_budget);
                if let Some(link) = self.links.get_mut(&from) {
                    link.etcd_streams.attach(
                        program,
                        kind,
                        body,
                        link.metrics.clone(),
                        &self.settings,
                    );
                    // A peer that was swapped to etcd cannot confirm the repair of a stuck lane.
                    if program != Program::Castd && link.lanes.stuck_in_term.take().is_some() {
                        self.update_down_links(timer_now());
                    }
                }
                self.update_reachability(from);
            }
            PeerMessage::Caller(CallerMessage { peer, event }) => {
                let is_opened = matches!(event, CallerEvent::Opened(_));
                if let CallerEvent::Opened(stream) = &event {
                    self.set_key_budget(peer, stream.key_budget);
                }
                self.callers.handle(peer, event);
                // The lanes can now ask for a callback on the new stream.
                if is_opened && let Some(link) = self.links.get(&peer) {
                    link.reconnect();
                }
                self.update_reachability(peer);
            }
        }
    }

    fn send(&mut self, message: Message) {
        let Some(lane) = Lane::of(message.msg_type()) else {
            return self.metrics.count_undeliverable();
        };
        if lane == Lane::Snapshot {
            return self.send_snapshot(message);
        }
        let Some(link) = self.links.get(&message.to) else {
            return self.metrics.count_undeliverable();
        };
        let (queue, dropped) = match lane {
            Lane::Urgent => (&link.urgent, &link.metrics.dropped_urgent),
            Lane::Bulk | Lane::Snapshot => (&link.bulk, &link.metrics.dropped_bulk),
        };
        let stream = link.stream_for(lane, message.msg_type());
        // Entries do not wait for a connection: raft must know that they are lost, and sends them again.
        let is_lost = message.msg_type() == MessageType::MsgAppend
            && stream.is_none()
            && link.directions.dialling.has_failed()
            && !self.status.active_since.contains_key(&message.to);
        let is_lost = is_lost || self.status.drops(message.to, &message);
        let queue = stream.unwrap_or(queue);
        let send = |message: Message| match self.learner_queue_bytes(&message) {
            Some(bytes_max) => queue.try_send_within(message, bytes_max),
            None => queue.try_send(message),
        };
        if is_lost || send(message).is_err() {
            dropped.inc();
            link.metrics.send_failures.inc();
            link.loss_reporter.report();
        }
    }

    /// The limit of the queue for a message with entries to a learner. Learners can be many, and can all stall.
    fn learner_queue_bytes(&self, message: &Message) -> Option<usize> {
        let members = &self.cluster.as_ref()?.members;
        let is_append = message.msg_type() == MessageType::MsgAppend && !message.entries.is_empty();
        if !is_append || !members.get(&message.to)?.is_learner {
            return None;
        }
        let others = || members.values().filter(|it| it.is_learner && it.id != message.to);
        let used_bytes: usize = others()
            .filter_map(|learner| self.links.get(&learner.id))
            .map(|link| link.stream_for(Lane::Bulk, MessageType::MsgAppend).unwrap_or(&link.bulk))
            .map(|queue| queue.queued_bytes())
            .sum();
        let budget_bytes = self.settings.learner_queues_bytes;
        let free_bytes = budget_bytes.max(LEARNER_BURST_BYTES).saturating_sub(used_bytes);
        // Stalled learners cannot take the equal share of a healthy learner.
        Some(free_bytes.max(budget_bytes / (others().count() + 1)))
    }

    /// Learns of a new leader from the messages that only a leader and its followers send.
    fn observe_term(&mut self, messages: &[Message], now: Instant) {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgHeartbeatResponse};
        let has_leader = |it: &&Message| {
            matches!(it.msg_type(), MsgAppend | MsgHeartbeat | MsgHeartbeatResponse)
        };
        let term = messages.iter().filter(has_leader).map(|message| message.term).max();
        if let Some(term) = term.filter(|term| *term > *self.term.get()) {
            self.term.set(Arc::new(term));
            self.update_down_links(now);
        }
    }

    fn send_snapshot(&mut self, message: Message) {
        let to = message.to;
        // Reports the failure to raft if it is dropped here.
        let snapshot = OutgoingSnapshot::new(message, self.edges.raft.clone());
        let Some(link) = self.links.get(&to) else {
            return self.metrics.count_undeliverable();
        };
        if link.snapshots.try_send(snapshot).is_err() {
            link.metrics.dropped_snapshots.inc();
        }
    }

    fn ask(&mut self, to: u64, question: PendingQuestion) {
        let Some(link) = self.links.get(&to) else { return question.refuse() };
        if let Err(TrySendError::Full(question) | TrySendError::Closed(question)) =
            link.questions.try_send(question)
        {
            question.refuse();
        }
    }

    /// Starts the links to new members, stops those to removed ones, and updates URLs.
    fn update_links(&mut self) {
        let Some(cluster) = self.cluster.clone() else { return };
        let own_id = self.settings.identity.member_id;
        let members = &cluster.members;
        let removed = &cluster.removed;
        self.unknown_peers.retain(|id| !members.contains_key(&id) && !removed.contains(&id));
        let is_gone = |id: &u64| !members.contains_key(id) && !self.unknown_peers.contains(*id);
        for id in self.links.keys().copied().filter(is_gone).collect::<Vec<_>>() {
            let link = self.remove_link(id, "removed from the cluster");
            // A member that joins applies etcd's log from the start, before its leader was added.
            if let Some(link) = link.as_ref().filter(|_| !removed.contains(&id)) {
                self.unknown_peers.keep_urls(id, link.urls.clone());
            }
            self.removed_links.extend(link.map(|link| (timer_now(), id, link)));
        }
        self.metrics.known(own_id, own_id).set(i64::from(members.contains_key(&own_id)));
        for member in cluster.members.values().filter(|member| member.id != own_id) {
            match self.links.get_mut(&member.id) {
                Some(link) if link.urls == member.peer_urls => {}
                Some(link) => link.set_urls(member.peer_urls.clone()),
                None => self.start_link(member.id, member.peer_urls.clone()),
            }
        }
        self.update_known_callers();
        self.publish_status();
    }

    /// Updates which callers have metrics of their own.
    fn update_known_callers(&self) {
        let members = self.cluster.iter().flat_map(|cluster| cluster.members.keys().copied());
        self.edges.known_callers.set(Arc::new(members.chain(self.unknown_peers.ids()).collect()));
    }

    fn start_link(&mut self, peer: u64, urls: Vec<String>) {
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
            snapshot_rate: self.snapshot_rate.clone(),
            transport: self.edges.transport.clone(),
            term: self.term.reader(),
            outages: Arc::default(),
            grpc_routes: self.grpc_routes.clone(),
        };
        let link = link::start(context, dial_urls, Arc::clone(&self.edges.snapshots));
        tracing::info!(
            { "remote-peer-id" = format!("{peer:x}"),
              "remote-peer-urls" = format!("{:?}", link.urls) },
            "started link to peer"
        );
        self.links.insert(peer, link);
    }

    /// Starts a link to a caller that is not in the list of members. This member may be behind,
    /// and the caller may be the leader, which needs its responses.
    fn link_unknown_peer(&mut self, from: u64, urls: Vec<String>, now: Instant) {
        let is_removed =
            self.cluster.as_ref().is_none_or(|cluster| cluster.removed.contains(&from));
        if is_removed || urls.is_empty() {
            return;
        }
        if let Some(evicted) = self.unknown_peers.insert(from, now) {
            self.remove_unknown_peer(evicted, "too many unknown peers");
        }
        // The new URLs replace the kept ones.
        let _ = self.unknown_peers.take_urls(from);
        self.start_link(from, urls);
        self.update_known_callers();
    }

    /// Keeps the link to an unknown peer that raft sends to, or starts it again: a peer with an
    /// open stream does not call again.
    fn keep_unknown_peer(&mut self, to: u64, now: Instant) {
        if self.unknown_peers.contains(to) {
            self.unknown_peers.touch(to, now);
        } else if !self.links.contains_key(&to)
            && let Some(urls) = self.unknown_peers.take_urls(to)
        {
            self.link_unknown_peer(to, urls, now);
        }
    }

    /// Keeps the link to an unknown peer that calls again, and updates its URLs.
    fn refresh_unknown_peer(&mut self, from: u64, urls: Vec<String>, now: Instant) {
        self.unknown_peers.touch(from, now);
        if let Some(link) = self.links.get_mut(&from)
            && !urls.is_empty()
            && link.urls != urls
        {
            link.set_urls(urls);
        }
    }

    fn expire_unknown_peers(&mut self, now: Instant) {
        let expired = self.unknown_peers.expire(now);
        for id in &expired {
            self.remove_unknown_peer(*id, "unknown peer was idle");
        }
        if !expired.is_empty() {
            self.update_known_callers();
        }
    }

    /// Removes the link to an unknown peer, and its metrics: there is no limit to the ids of
    /// unknown peers.
    fn remove_unknown_peer(&mut self, id: u64, reason: &str) {
        if let Some(link) = self.links.get(&id) {
            self.unknown_peers.keep_urls(id, link.urls.clone());
        }
        drop(self.remove_link(id, reason));
        self.metrics.remove_peer(self.settings.identity.member_id, id);
    }

    /// This member's peer URLs: those in the cluster, and those of its configuration.
    fn own_urls(&self) -> Vec<String> {
        let own_id = self.settings.identity.member_id;
        let member = self.cluster.as_ref().and_then(|cluster| cluster.members.get(&own_id));
        let known = member.map_or(&[][..], |member| &member.peer_urls);
        let others = self.settings.advertised_urls.iter().filter(|url| !known.contains(url));
        known.iter().chain(others).cloned().collect()
    }

    /// Removes a link. It stops when the returned handle is dropped.
    fn remove_link(&mut self, peer: u64, reason: &str) -> Option<LinkHandle> {
        self.status.programs.remove(&peer);
        self.status.down_until_term.remove(&peer);
        self.set_inactive(peer, reason);
        let link = self.links.remove(&peer)?;
        link.metrics.known.set(0);
        link.metrics.set_blocked(None);
        tracing::info!({ "remote-peer-id" = format!("{peer:x}"), reason }, "stopped link to peer");
        Some(link)
    }

    /// Stops the links to members that were removed long enough ago, and removes their metrics.
    fn stop_removed_links(&mut self, now: Instant) {
        let is_due = |(since, ..): &mut (Instant, u64, _)| now - *since >= REMOVED_LINK_DELAY;
        for (_, peer, _) in self.removed_links.extract_if(.., is_due) {
            if !self.links.contains_key(&peer) {
                self.metrics.remove_peer(self.settings.identity.member_id, peer);
            }
        }
    }

    fn handle_notice(&mut self, notice: Notice) {
        match notice {
            Notice::Connected { peer, link_id, program, is_dialled } => {
                let Some(link) = self.current_link(peer, link_id) else { return };
                link.directions.relies_on_streams = false;
                link.directions.is_one_way = !is_dialled;
                if is_dialled {
                    link.directions.dialling = Dialling::Connected;
                } else {
                    link.directions.has_called = true;
                }
                self.set_active(peer, program);
            }
            Notice::Disconnected { peer, link_id, error } => {
                let Some(link) = self.current_link(peer, link_id) else { return };
                link.directions.dialling = Dialling::Pending;
                link.directions.has_called = false;
                self.set_inactive(peer, &error);
            }
            Notice::DialFailed { peer, link_id, is_turned_away } => {
                let Some(link) = self.current_link(peer, link_id) else { return };
                link.directions.dialling =
                    if is_turned_away { Dialling::TurnedAway } else { Dialling::Unanswered };
                self.update_reachability(peer);
            }
            Notice::LaneChanged { peer, link_id, lane, protocol } => {
                let Some(link) = self.current_link(peer, link_id) else { return };
                link.lanes.set_protocol(lane, protocol, timer_now());
                self.update_down_links(timer_now());
            }
            Notice::Stuck { peer, link_id, term } => {
                let Some(link) = self.current_link(peer, link_id) else { return };
                link.lanes.stuck_in_term = term;
                link.lanes.stalled = None;
                self.update_down_links(timer_now());
            }
            Notice::Stalled { peer, link_id } => {
                let term = *self.term.get();
                let now = timer_now();
                let Some(link) = self.current_link(peer, link_id) else { return };
                link.lanes.stalled = Some((term, now));
                self.update_down_links(now);
            }
            Notice::Refused { peer, refusal } => self.handle_refusal(peer, refusal),
            Notice::IncomingCall { from, urls } => {
                self.handle_call(from, urls, timer_now());
                self.update_reachability(from);
            }
            Notice::CallRefused { from, cluster_id, refusal } => {
                self.log_refused_call(from, cluster_id, refusal);
            }
        }
    }

    /// Handles a call of another member: it is reachable, so its link reconnects at once.
    fn handle_call(&mut self, from: u64, urls: Vec<String>, now: Instant) {
        let Some(link) = self.links.get_mut(&from) else {
            return self.link_unknown_peer(from, urls, now);
        };
        link.directions.has_called = true;
        // The member runs, so it does not count as gone before the next attempt has failed.
        if link.directions.dialling == Dialling::TurnedAway {
            link.directions.dialling = Dialling::Unanswered;
        }
        // Members that advertise the default URL would otherwise dial themselves.
        let claimed = urls.iter().filter(|url| !self.settings.advertised_urls.contains(url));
        link.set_claimed_urls(claimed.cloned().collect());
        link.reconnect();
        if self.unknown_peers.contains(from) {
            self.refresh_unknown_peer(from, urls, now);
        }
    }

    /// Records the budget that a peer has named. A peer with a link keeps its budget while it is down.
    fn set_key_budget(&mut self, peer: u64, budget: Option<KeyBudget>) {
        let budgets = &mut self.status.key_budgets;
        if budgets.get(&peer) == budget.as_ref() {
            return;
        }
        budgets.retain(|id, _| self.links.contains_key(id) || self.callers.has_stream(*id));
        match budget {
            Some(budget) => budgets.insert(peer, budget),
            None => budgets.remove(&peer),
        };
        self.publish_status();
    }

    /// Counts a peer that only calls with etcd's protocol as active, and tells raft if the peer is gone. The
    /// cases are in [`super::link::directions`].
    fn update_reachability(&mut self, peer: u64) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        let directions = &mut link.directions;
        let dialling = directions.dialling;
        let has_etcd_stream = link.etcd_streams.is_open();
        let relies_on_streams = dialling.has_failed() && has_etcd_stream && directions.has_called;
        let relied = std::mem::replace(&mut directions.relies_on_streams, relies_on_streams);
        directions.is_one_way |= relies_on_streams;
        let is_refusing = dialling == Dialling::TurnedAway && !directions.is_one_way;
        match link.etcd_streams.program() {
            Some(program) if relies_on_streams => self.set_active(peer, program),
            _ if relied => self.set_inactive(peer, "the peer closed the stream"),
            _ => {}
        }
        let Some(link) = self.links.get(&peer) else { return };
        let is_connected =
            has_etcd_stream || self.callers.has_stream(peer) || link.connected_to.is_some();
        if is_refusing && !is_connected {
            // Raft may now fail these proposals, and the peer may restart as a program that passes them on.
            link.bulk.discard_proposals();
            let runs_etcd = self.status.runs_etcd(peer);
            // If raft's mailbox is full, the next failed attempt is reported.
            let _ = self.edges.raft.try_send(RaftInbound::Gone { peer, runs_etcd });
        }
    }

    /// Takes the links down that carry no entries, and brings them up again. The rules are in
    /// [`super::link::lane_states`].
    fn update_down_links(&mut self, now: Instant) {
        let term = *self.term.get();
        let limit = self.settings.lane_timeout();
        let down = self.links.iter().filter(|(_, link)| link.lanes.is_down(term, limit, now));
        let down: BTreeMap<u64, u64> = down.map(|(peer, _)| (*peer, term)).collect();
        if down == self.status.down_until_term {
            return;
        }
        self.status.down_until_term = down;
        let programs = self.links.iter().filter_map(|(id, link)| Some((*id, link.connected_to?)));
        for (peer, program) in programs.collect::<Vec<_>>() {
            self.set_active(peer, program);
        }
        self.publish_status();
    }

    fn report_one_way_links(&mut self, now: Instant) {
        self.callers.remove_closed();
        for (peer, link) in &mut self.links {
            let has_stream = self.callers.has_stream(*peer) || link.etcd_streams.is_open();
            let Some(blocked) = link.directions.check(has_stream, now) else { continue };
            link.metrics.set_blocked(blocked);
            let peer = format!("{peer:x}");
            match blocked {
                Some(Blocked::ToPeer) => tracing::warn!(
                    { "remote-peer-id" = peer, "remote-peer-urls" = format!("{:?}", link.urls) },
                    "link works in one direction only: this member cannot connect to the peer"
                ),
                Some(Blocked::FromPeer) => tracing::warn!(
                    { "remote-peer-id" = peer },
                    "link works in one direction only: the peer does not connect to this member"
                ),
                None if has_stream && link.directions.dialling == Dialling::Connected => {
                    tracing::info!({ "remote-peer-id" = peer }, "link works in both directions");
                }
                None => {}
            }
        }
    }

    /// The peer's link, unless the link with this id was replaced.
    fn current_link(&mut self, peer: u64, link_id: u64) -> Option<&mut LinkHandle> {
        self.links.get_mut(&peer).filter(|link| link.link_id == link_id)
    }

    /// Records a connection. The peer is active unless its link is down.
    fn set_active(&mut self, peer: u64, program: Program) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.connected_to = Some(program);
        if self.status.down_until_term.contains_key(&peer) {
            return self.publish_inactive(peer, NO_ENTRIES);
        }
        let is_active = self.status.active_since.contains_key(&peer);
        if is_active && self.status.programs.get(&peer) == Some(&program) {
            return;
        }
        link.metrics.active.set(1);
        link.etcd_streams.keep_only(program);
        self.status.active_since.insert(peer, timer_now());
        self.status.programs.insert(peer, program);
        log_connection(self.settings.identity.member_id, peer, program);
        self.publish_status();
    }

    fn set_inactive(&mut self, peer: u64, reason: &str) {
        if let Some(link) = self.links.get_mut(&peer) {
            link.connected_to = None;
        }
        self.publish_inactive(peer, reason);
    }

    fn publish_inactive(&mut self, peer: u64, reason: &str) {
        if self.status.active_since.remove(&peer).is_none() {
            return;
        }
        if let Some(link) = self.links.get(&peer) {
            link.metrics.active.set(0);
            link.metrics.latency.set(0.0);
            link.metrics.disconnected.inc();
        }
        tracing::warn!(
            { "remote-peer-id" = format!("{peer:x}"), error = reason },
            "peer became inactive"
        );
        self.publish_status();
    }

    /// Handles the refusal of this member's call by another one.
    fn handle_refusal(&mut self, peer: u64, refusal: Refusal) {
        if refusal == Refusal::Removed && !self.status.removed {
            self.status.removed = true;
            self.publish_status();
        }
        if self.should_log(peer, refusal) {
            tracing::error!(
                { "remote-peer-id" = format!("{peer:x}"), error = %refusal },
                "peer refused the connection"
            );
        }
    }

    /// Logs that this member refused a call.
    fn log_refused_call(&mut self, from: u64, cluster_id: u64, refusal: Refusal) {
        if self.should_log(from, refusal) {
            tracing::warn!(
                { "remote-peer-id" = format!("{from:x}"),
                  "local-member-id" = format!("{:x}", self.settings.identity.member_id),
                  "local-member-cluster-id" = format!("{:x}", self.settings.identity.cluster_id),
                  "remote-peer-cluster-id" = format!("{cluster_id:x}"),
                  error = %refusal },
                "refused call from peer"
            );
        }
    }

    fn should_log(&mut self, peer: u64, refusal: Refusal) -> bool {
        if self.refusal_logs.len() >= REFUSAL_LOGS_MAX {
            self.refusal_logs.clear();
        }
        let throttle = self.refusal_logs.entry((peer, refusal));
        throttle.or_insert_with(|| Throttle::new(REFUSAL_LOG_INTERVAL)).pass(timer_now())
    }

    fn publish_status(&self) {
        self.edges.status.set(Arc::new(self.status.clone()));
    }

    fn restart_failed_links(&mut self) {
        let failed = self.links.iter().filter(|(_, link)| link.has_failed());
        for (peer, urls) in failed.map(|(id, link)| (*id, link.urls.clone())).collect::<Vec<_>>() {
            tracing::error!({ "remote-peer-id" = format!("{peer:x}") }, "restarting link to peer");
            self.metrics.count_restart();
            self.set_inactive(peer, "the link failed");
            self.start_link(peer, urls);
        }
    }

    /// Runs `step`. After a panic, the links may be inconsistent: all of them are restarted from
    /// the list of members.
    fn supervise(&mut self, step: impl FnOnce(&mut Self)) {
        if catch_unwind(AssertUnwindSafe(|| step(self))).is_err() {
            tracing::error!("PeerTransport panicked; restarting all links");
            self.metrics.count_restart();
            self.links.clear();
            self.removed_links.clear();
            self.unknown_peers.clear();
            self.status.active_since.clear();
            self.update_links();
        }
    }
}

fn log_connection(own_id: u64, peer: u64, program: Program) {
    let peer = format!("{peer:x}");
    tracing::info!({ "remote-peer-id" = peer, %program }, "peer became active");
    // Scripts wait for this message.
    tracing::info!(
        { "local-member-id" = format!("{own_id:x}"), "remote-peer-id" = peer },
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
                transport.update_down_links(now);
                transport.report_one_way_links(now);
            });
        });
    }

    fn step(&mut self, context: &mut Context<Self>) {
        let Some(batch) = context.take_batch(&mut self.inbox) else { return };
        self.supervise(|transport| {
            batch.into_iter().for_each(|message| transport.handle(message));
        });
    }
}

#[cfg(test)]
#[path = "actor_tests.rs"]
mod tests;
