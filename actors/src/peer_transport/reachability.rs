//! Decides which peers are reachable. This is the core of PeerTransport: it does no I/O and reads
//! no clock.
//!
//! The actor reports the events of its links, and then carries out the resulting [`Effect`]s.
//!
//! | state of a peer | meaning |
//! |---|---|
//! | active | heartbeats can reach it, and its link is not down |
//! | behind a link that is down | entries cannot reach it; see [`super::link::lane_states`] |
//! | gone | its process has probably exited; see [`super::link::directions`] |

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use castd_storage::mixed::Program;
use castd_storage::mvcc::KeyBudget;
use castd_storage::{MemberId, Term};
use raft::eraftpb::{Message, MessageType};

use super::link::directions::{Blocked, Dialling, Directions};
use super::link::lane_states::{LaneStates, LastStall};
use super::messages::Protocol;
use crate::messages::peer_transport::{Lane, PeerStatus};

/// The reason that is logged when a peer becomes inactive because entries do not reach it, although
/// heartbeats would.
const NO_ENTRIES: &str = "entries do not get through; check the MTU of the path to the peer";

/// An action or event that [`Reachability`], which does no I/O itself, leaves to the PeerTransport
/// actor.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Effect {
    /// Publish [`Reachability::status`].
    PublishStatus,
    /// A new leader was elected in the given term. Publish that term to the tasks that send
    /// messages (the lanes).
    PublishTerm(Term),
    /// The peer has become active (reachable), or now runs a different program: castd, or another
    /// etcd release.
    Active { peer: MemberId, program: Program },
    /// The peer is no longer active.
    Inactive { peer: MemberId, reason: String },
    /// The peer's process has probably exited. Raft must be told.
    Gone { peer: MemberId, runs_etcd: bool },
    /// Connections can be opened in one direction only.
    OneWay { peer: MemberId, blocked: Blocked },
    /// Ends an earlier [`Self::OneWay`]. If `works_both_ways` is true, connections can be opened in
    /// both directions again. If it is false, the link has not recovered, and it is unknown which
    /// direction is blocked.
    OneWayEnded { peer: MemberId, works_both_ways: bool },
}

/// The streams that a peer currently has open to this member.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OpenStreams {
    /// Whether the peer has an open gRPC stream.
    pub(super) has_grpc: bool,
    /// `Some` if the peer has an open stream in etcd's protocol. The value is the program (castd or
    /// etcd) that the peer runs.
    pub(super) etcd_protocol: Option<Program>,
}

impl OpenStreams {
    fn has_any(self) -> bool {
        self.has_grpc || self.etcd_protocol.is_some()
    }
}

/// The state of the connections between this member and one peer.
#[derive(Debug)]
struct LinkState {
    /// The program (castd or etcd) that the peer runs. `None` while no connection can carry
    /// heartbeats to the peer.
    connected_to: Option<Program>,
    lanes: LaneStates,
    directions: Directions,
}

/// Decides which peers are reachable; see the [module](self). Connection events about a peer
/// without a link are ignored.
#[derive(Debug)]
pub(super) struct Reachability {
    /// How long the bulk lane may stay disconnected before its link is down, and how long a stall
    /// keeps the link down; see [`PeerSettings::lane_timeout`](super::PeerSettings::lane_timeout).
    lane_timeout: Duration,
    /// The latest term in which this member was the leader or followed a leader.
    term: Term,
    links: BTreeMap<MemberId, LinkState>,
    status: PeerStatus,
    effects: Vec<Effect>,
}

impl Reachability {
    pub(super) fn new(lane_timeout: Duration) -> Self {
        Self {
            lane_timeout,
            term: Term::ZERO,
            links: BTreeMap::new(),
            status: PeerStatus::default(),
            effects: Vec::new(),
        }
    }

    pub(super) fn status(&self) -> &PeerStatus {
        &self.status
    }

    /// Returns the effects since the last call, in order.
    pub(super) fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Whether an outgoing raft message must be dropped instead of queued. `uses_etcd_stream` is
    /// true if the message would be sent on a stream of etcd's protocol that the peer has opened.
    pub(super) fn drops(&self, message: &Message, uses_etcd_stream: bool) -> bool {
        let peer = MemberId::new(message.to);
        // Do not queue entries for an unreachable peer; drop them. Raft is told of the loss, and
        // sends the entries again later.
        let is_append = message.msg_type() == MessageType::MsgAppend;
        if is_append && !uses_etcd_stream && self.is_unreachable(peer) {
            return true;
        }
        self.status.drops(peer, message)
    }

    /// Whether the peer is inactive, and the last attempt to dial it has failed.
    fn is_unreachable(&self, peer: MemberId) -> bool {
        let Some(link) = self.links.get(&peer) else { return false };
        link.directions.dialling.has_failed() && !self.status.active_since.contains_key(&peer)
    }

    /// Chooses between two paths for a lane's messages. Returns true for the stream that the peer
    /// has opened in etcd's protocol, and false for the lane's own connection. `opened_by` is the
    /// program (castd or etcd) that opened the stream. A stream that etcd has opened is always
    /// chosen.
    pub(super) fn prefers_etcd_stream(
        &self,
        peer: MemberId,
        lane: Lane,
        opened_by: Option<Program>,
    ) -> bool {
        if opened_by != Some(Program::Castd) {
            return true;
        }
        let Some(link) = self.links.get(&peer) else { return false };
        match link.lanes.protocol(lane) {
            Some(protocol) => protocol == Protocol::Http1,
            // The lane has no connection. The stream may belong to a connection attempt that the
            // castd peer is about to cancel, so use the stream only if the peer cannot be dialled.
            None => link.directions.relies_on_streams,
        }
    }

    /// Records a new link without connections. It replaces an earlier link to the peer.
    pub(super) fn add_link(&mut self, peer: MemberId, now: Instant) {
        let link = LinkState {
            connected_to: None,
            lanes: LaneStates::new(now),
            directions: Directions::default(),
        };
        self.links.insert(peer, link);
    }

    /// Forgets the link to a peer, and marks the peer as inactive for the given `reason`.
    pub(super) fn remove_link(&mut self, peer: MemberId, reason: &str) {
        self.status.programs.remove(&peer);
        self.status.down_until_term.remove(&peer);
        self.clear_connection(peer, reason);
        self.links.remove(&peer);
    }

    /// Forgets all links and pending effects, after a panic of the actor.
    pub(super) fn clear_links(&mut self) {
        self.links.clear();
        self.status.active_since.clear();
        self.effects.clear();
    }

    /// Detects a new leader from the terms of raft's outgoing messages. Only appends, heartbeats
    /// and heartbeat responses count, because they are sent only in a term that has a leader.
    pub(super) fn observe_term(&mut self, messages: &[Message], now: Instant) {
        use MessageType::{MsgAppend, MsgHeartbeat, MsgHeartbeatResponse};
        let mut term = self.term;
        for message in messages {
            if matches!(message.msg_type(), MsgAppend | MsgHeartbeat | MsgHeartbeatResponse) {
                term = term.max(Term::new(message.term));
            }
        }
        if term > self.term {
            self.term = term;
            self.effects.push(Effect::PublishTerm(term));
            self.update_down_links(now);
        }
    }

    /// Records that the urgent lane, which carries the heartbeats, has connected. `is_dialled` is
    /// true if this member opened the connection, and false if the peer opened it at this member's
    /// request.
    pub(super) fn connected(
        &mut self,
        peer: MemberId,
        program: Program,
        is_dialled: bool,
        now: Instant,
    ) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.directions.relies_on_streams = false;
        link.directions.is_one_way = !is_dialled;
        if is_dialled {
            link.directions.dialling = Dialling::Connected;
        } else {
            link.directions.has_called = true;
        }
        self.set_connection(peer, program, now);
    }

    /// Records that the urgent lane has lost its connection.
    pub(super) fn disconnected(&mut self, peer: MemberId, reason: &str) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.directions.dialling = Dialling::Pending;
        link.directions.has_called = false;
        self.clear_connection(peer, reason);
    }

    /// Records that the urgent lane could not connect. `is_turned_away` means that the connection
    /// was refused or reset. Must be followed by a call of [`Self::update_peer`].
    pub(super) fn dial_failed(&mut self, peer: MemberId, is_turned_away: bool) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.directions.dialling =
            if is_turned_away { Dialling::TurnedAway } else { Dialling::Unanswered };
    }

    /// Records that the peer has sent a request. Must be followed by a call of
    /// [`Self::update_peer`].
    pub(super) fn called(&mut self, peer: MemberId) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.directions.has_called = true;
        // The request proves that the peer is running. Forget that the last connection was refused,
        // so that the peer counts as gone only if another attempt is refused.
        if link.directions.dialling == Dialling::TurnedAway {
            link.directions.dialling = Dialling::Unanswered;
        }
    }

    /// Records that the peer has opened a stream of etcd's protocol.
    pub(super) fn etcd_stream_opened(&mut self, peer: MemberId, program: Program, now: Instant) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        // If the peer now runs etcd, forget that the bulk lane was stuck. Normally a large test
        // message ends that state, but etcd cannot answer the test.
        if program != Program::Castd && link.lanes.stuck_in_term.is_some() {
            link.lanes.stuck_in_term = None;
            self.update_down_links(now);
        }
    }

    /// Records the protocol of a lane's connection; `None` if the lane has lost its connection.
    pub(super) fn lane_changed(
        &mut self,
        peer: MemberId,
        lane: Lane,
        protocol: Option<Protocol>,
        now: Instant,
    ) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.lanes.set_protocol(lane, protocol, now);
        self.update_down_links(now);
    }

    /// Records the term in which the bulk lane got stuck, meaning that its entries stopped
    /// arriving. `None` means that the lane has recovered.
    pub(super) fn set_stuck(&mut self, peer: MemberId, term: Option<Term>, now: Instant) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.lanes.stuck_in_term = term;
        link.lanes.last_stall = None;
        self.update_down_links(now);
    }

    /// Records that the bulk lane has stalled: this member's proposals do not reach the peer, or an
    /// etcd peer's entries do not reach this member. After a stall, the link is down only for
    /// `lane_timeout`.
    pub(super) fn stalled(&mut self, peer: MemberId, now: Instant) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.lanes.last_stall = Some(LastStall { term: self.term, at: now });
        self.update_down_links(now);
    }

    /// Records a peer's report that this member was removed from the cluster.
    pub(super) fn set_removed(&mut self) {
        if !self.status.removed {
            self.status.removed = true;
            self.effects.push(Effect::PublishStatus);
        }
    }

    /// Records the memory limit for keys (the key budget) that a peer has announced. If the budget
    /// has changed, also forgets the budgets of peers that have neither a link nor an open gRPC
    /// stream. The budget of a peer that is merely inactive is kept.
    pub(super) fn set_key_budget(
        &mut self,
        peer: MemberId,
        budget: Option<KeyBudget>,
        has_grpc_stream: impl Fn(MemberId) -> bool,
    ) {
        let budgets = &mut self.status.key_budgets;
        if budgets.get(&peer) == budget.as_ref() {
            return;
        }
        budgets.retain(|id, _| self.links.contains_key(id) || has_grpc_stream(*id));
        match budget {
            Some(budget) => budgets.insert(peer, budget),
            None => budgets.remove(&peer),
        };
        self.effects.push(Effect::PublishStatus);
    }

    /// Updates the state of a peer that this member may be unable to dial:
    ///
    /// - The peer is still active if it has opened a stream in etcd's protocol to this member.
    /// - The peer is reported as gone (its process has probably exited) if it refuses connections
    ///   and has no connection to this member.
    ///
    /// [`super::link::directions`] lists all cases.
    pub(super) fn update_peer(&mut self, peer: MemberId, streams: OpenStreams, now: Instant) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        let directions = &mut link.directions;
        let relied_on_streams_before = directions.relies_on_streams;
        // If dialling fails, the peer's own stream can still carry this member's messages. That
        // stream may be dead, so it counts only if the peer has also sent a request.
        let relies_on_streams = directions.dialling.has_failed()
            && streams.etcd_protocol.is_some()
            && directions.has_called;
        directions.relies_on_streams = relies_on_streams;
        directions.is_one_way |= relies_on_streams;
        // On a one-way link, refused connections are normal, and do not mean that the peer has
        // exited.
        let may_have_exited = directions.dialling == Dialling::TurnedAway && !directions.is_one_way;

        if relies_on_streams && let Some(program) = streams.etcd_protocol {
            self.set_connection(peer, program, now);
        } else if relied_on_streams_before {
            self.clear_connection(peer, "the peer closed the stream");
        }

        let is_connected = streams.has_any() || self.links[&peer].connected_to.is_some();
        if may_have_exited && !is_connected {
            self.effects.push(Effect::Gone { peer, runs_etcd: self.status.runs_etcd(peer) });
        }
    }

    /// Marks the links on which entries do not get through as down, and all other links as up. The
    /// rules are in [`super::link::lane_states`].
    pub(super) fn update_down_links(&mut self, now: Instant) {
        let mut down_until_term = BTreeMap::new();
        for (peer, link) in &self.links {
            if link.lanes.is_down(self.term, self.lane_timeout, now) {
                down_until_term.insert(*peer, self.term);
            }
        }
        if down_until_term == self.status.down_until_term {
            return;
        }
        self.status.down_until_term = down_until_term;
        // Activate or deactivate each connected peer according to its link's new state.
        let peers: Vec<MemberId> = self.links.keys().copied().collect();
        for peer in peers {
            if let Some(program) = self.links[&peer].connected_to {
                self.set_connection(peer, program, now);
            }
        }
        self.effects.push(Effect::PublishStatus);
    }

    /// Reports when connections to and from the peer begin to work in only one direction, and when
    /// that state ends.
    pub(super) fn check_directions(&mut self, peer: MemberId, streams: OpenStreams, now: Instant) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        let has_stream = streams.has_any();
        // `check` returns `None` if nothing has changed.
        let Some(now_blocked) = link.directions.check(has_stream, now) else { return };
        if let Some(blocked) = now_blocked {
            self.effects.push(Effect::OneWay { peer, blocked });
        } else {
            let works_both_ways = has_stream && link.directions.dialling == Dialling::Connected;
            self.effects.push(Effect::OneWayEnded { peer, works_both_ways });
        }
    }

    /// Records that a connection can carry heartbeats to the peer. The peer becomes active, unless
    /// its link is down because entries do not get through.
    fn set_connection(&mut self, peer: MemberId, program: Program, now: Instant) {
        let Some(link) = self.links.get_mut(&peer) else { return };
        link.connected_to = Some(program);
        if self.status.down_until_term.contains_key(&peer) {
            self.deactivate(peer, NO_ENTRIES);
        } else {
            self.activate(peer, program, now);
        }
    }

    /// Records that no connection can carry heartbeats to the peer, and marks the peer as inactive.
    pub(super) fn clear_connection(&mut self, peer: MemberId, reason: &str) {
        if let Some(link) = self.links.get_mut(&peer) {
            link.connected_to = None;
        }
        self.deactivate(peer, reason);
    }

    /// Marks the peer as active (reachable). Does nothing if the peer is already active and still
    /// runs the same program.
    fn activate(&mut self, peer: MemberId, program: Program, now: Instant) {
        let is_active = self.status.active_since.contains_key(&peer);
        if is_active && self.status.programs.get(&peer) == Some(&program) {
            return;
        }
        self.status.active_since.insert(peer, now);
        self.status.programs.insert(peer, program);
        self.effects.push(Effect::Active { peer, program });
        self.effects.push(Effect::PublishStatus);
    }

    fn deactivate(&mut self, peer: MemberId, reason: &str) {
        if self.status.active_since.remove(&peer).is_none() {
            return;
        }
        self.effects.push(Effect::Inactive { peer, reason: reason.to_owned() });
        self.effects.push(Effect::PublishStatus);
    }
}

#[cfg(test)]
#[path = "reachability_tests.rs"]
mod tests;
