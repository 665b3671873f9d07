//! The network between members: carries encoded messages in the lanes of PeerTransport, and
//! delays, reorders, duplicates and drops them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use castd_actors::framework::SendError;
use castd_actors::messages::peer_transport::{Lane, PeerMessage};
use castd_actors::messages::raft_node::{RaftInbound, SnapshotHold};
use castd_actors::peer_transport::QuestionHandler;
use castd_proto::castdpb::{Answer, Question, question};
use castd_storage::snapshot::{Export, SnapshotError, SnapshotReceiver};
use castd_storage::{Error, MemberId};
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};
use rand::RngExt;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::World;
use super::events::Event;
use super::links::Link;
use super::narrow_link::NarrowLink;
use super::voter_crash::{VoterCrash, granted_vote};
use crate::member::HEARTBEAT;
use crate::request::TaskOutput;
use crate::time::{MS, Nanos, SECOND};
use crate::trace::Trace;

/// Packets in flight on a lane, as a connection's buffers are bounded.
const LANE_PACKETS_MAX: usize = 64;
/// Time until a member notices that its packets are not received.
const LINK_TIMEOUT: Nanos = 2 * SECOND;
/// The silence timeout of real connections.
const RETRANSMIT_TIMEOUT: Nanos = 5 * SECOND;
const RETRANSMIT_INTERVAL: Nanos = 100 * MS;
const QUESTION_TIMEOUT: Nanos = 7 * SECOND;
const SNAPSHOT_CHUNK_BYTES: usize = 128 << 10;
/// Transmission time of snapshots.
const NANOS_PER_BYTE: Nanos = 20;
const SNAPSHOT_POLL_INTERVAL: Nanos = 5 * MS;

/// A received snapshot that is being installed, while its sender waits.
pub(crate) struct PendingSnapshot {
    from: u64,
    from_incarnation: u16,
    to: u64,
    to_incarnation: u16,
    released: oneshot::Receiver<()>,
}

/// A question from one member to another that has no answer yet.
#[derive(Debug)]
pub(super) struct PendingQuestion {
    pub(super) from: u64,
    pub(super) to: u64,
    reply: oneshot::Sender<Result<Answer, Error>>,
}

/// Directions (from, to) in which packets are dropped, and how many faults cut each.
#[derive(Debug, Default)]
pub(crate) struct CutLinks(BTreeMap<(u64, u64), usize>);

impl CutLinks {
    pub(crate) fn add(&mut self, directions: &[(u64, u64)]) {
        for direction in directions.iter() {
            *self.0.entry(*direction).or_default() += 1;
        }
    }

    /// Removes one cut of each direction.
    pub(crate) fn remove(&mut self, directions: &[(u64, u64)]) {
        for direction in directions {
            if let Some(count) = self.0.get_mut(direction) {
                *count -= 1;
            }
        }
        self.0.retain(|_, count| *count > 0);
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn contains(&self, direction: &(u64, u64)) -> bool {
        self.0.contains_key(direction)
    }

    pub(crate) fn directions(&self) -> Vec<(u64, u64)> {
        self.0.keys().copied().collect()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Network {
    pub(super) links: BTreeMap<(u64, u64), Link>,
    pub(crate) cut: CutLinks,
    /// Cut directions in which connections are refused, as by a firewall.
    pub(crate) refused: CutLinks,
    /// By the member that catches up.
    pub(crate) narrow_links: BTreeMap<u64, NarrowLink>,
    /// The last vote that each member has received.
    last_votes: BTreeMap<u64, Message>,
    /// Members whose last process has ended with a power cut. Their machines refuse nothing.
    pub(super) powered_off: BTreeSet<u64>,
    /// Members that clients cannot reach.
    pub(crate) clients_isolated: BTreeSet<u64>,
    /// Arrival time of the last packet of each lane, to keep packets in order.
    last_arrival: BTreeMap<(u64, u64, Lane), Nanos>,
    in_flight: BTreeMap<(u64, u64, Lane), usize>,
    pub(super) questions: BTreeMap<u64, PendingQuestion>,
    last_question: u64,
    /// Packets that arrived at paused members.
    paused_packets: BTreeMap<u64, Vec<Packet>>,
    pub(super) voter_crash: VoterCrash,
}

/// What one process sends to another at a time.
#[derive(Debug)]
pub(crate) struct Packet {
    from: u64,
    from_incarnation: u16,
    to: u64,
    to_incarnation: u16,
    lane: Lane,
    sent_at: Nanos,
    payload: Payload,
}

#[derive(Clone, Debug)]
enum Payload {
    /// Encoded raft messages, each with whether it may arrive twice.
    Messages(Arc<[(bool, Bytes)]>),
    /// An encoded snapshot message and the chunks of its state.
    Snapshot(Bytes, Arc<[Bytes]>),
    /// A question with its number.
    Question(u64, Question),
    /// The answer to the question of this number.
    Answer(u64, Result<Answer, Error>),
}

impl Payload {
    fn has_proposal(&self) -> bool {
        let Self::Messages(messages) = self else { return false };
        messages.iter().any(|(_, bytes)| decode(bytes).msg_type() == MessageType::MsgPropose)
    }

    /// The earliest arrival over a narrow link.
    fn arrival(&self, link: &mut NarrowLink, now: Nanos) -> Nanos {
        let mut arrival = |bytes: &Bytes| link.arrival(&decode(bytes), now);
        match self {
            Self::Messages(all) => {
                all.iter().map(|(_, bytes)| arrival(bytes)).fold(now, Nanos::max)
            }
            Self::Snapshot(message, _) => arrival(message),
            Self::Question(..) | Self::Answer(..) => now,
        }
    }

    fn record_loss(&self, now: Nanos, trace: &mut Trace) {
        let Self::Messages(messages) = self else { return };
        for (_, message) in messages.iter() {
            trace.record_lost_message(now, || decode(message));
        }
    }

    /// The part that may arrive twice.
    fn duplicate(&self) -> Self {
        match self {
            Self::Messages(messages) => Self::Messages(
                messages.iter().filter(|(may_repeat, _)| *may_repeat).cloned().collect(),
            ),
            other => other.clone(),
        }
    }
}

impl World {
    /// Sends what the actors of a member have given to PeerTransport.
    pub(super) fn send_peer_messages(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let Some(process) = member.process.as_mut() else { return };
        let incarnation = process.incarnation;
        let mut outgoing = BTreeMap::new();
        let mut snapshots = Vec::new();
        let mut questions = Vec::new();
        let mut campaigns = false;
        process.peers.edges.status.send_unsent();
        while let Some(batch) = process.peers.messages.try_take() {
            for message in batch {
                match message {
                    PeerMessage::Send(messages) => {
                        campaigns |= messages
                            .iter()
                            .any(|it| it.msg_type() == MessageType::MsgRequestPreVote);
                        sort_by_lane(messages, &mut outgoing, &mut snapshots);
                    }
                    PeerMessage::Members(_) => {}
                    PeerMessage::Ask { to, question, reply, .. } => {
                        questions
                            .push((PendingQuestion { from: id, to: to.get(), reply }, question));
                    }
                }
            }
        }
        if campaigns && self.fault_profile.duplicate_rate > 0.0 {
            self.repeat_last_vote(id);
        }
        self.connect_to_members(id, incarnation);
        for ((to, lane), messages) in outgoing {
            self.send(id, incarnation, to, lane, &Payload::Messages(messages.into()));
        }
        for message in snapshots {
            self.export_snapshot(id, incarnation, message);
        }
        for (pending, question) in questions {
            self.send_question(incarnation, pending, question);
        }
    }

    /// Delivers a late copy of a vote during a pre-vote, which is when a member counts late votes.
    fn repeat_last_vote(&mut self, id: u64) {
        let Some(vote) = self.network.last_votes.remove(&id) else { return };
        let Some(process) = self.process(id) else { return };
        // A full mailbox loses the copy.
        let _ = process.peers.edges.raft.try_send(RaftInbound::Step(vec![vote]));
    }

    fn send_question(&mut self, incarnation: u16, pending: PendingQuestion, question: Question) {
        let id = pending.from;
        let to = pending.to;
        if self.connected_incarnation(id, incarnation, to).is_none() {
            let _ = pending.reply.send(Err(Error::NoLeader));
            return self.wake(id);
        }
        self.network.last_question += 1;
        let number = self.network.last_question;
        self.network.questions.insert(number, pending);
        self.send(id, incarnation, to, Lane::Urgent, &Payload::Question(number, question));
        self.schedule(QUESTION_TIMEOUT, Event::QuestionTimeout { member: id, question: number });
    }

    /// Sends a packet, unless the link is down, its lane full, or the packet lost by chance.
    fn send(&mut self, from: u64, from_incarnation: u16, to: u64, lane: Lane, payload: &Payload) {
        let Some(to_incarnation) = self.connected_incarnation(from, from_incarnation, to) else {
            return self.report_unreachable(from, from_incarnation, to);
        };
        let lane_key = (from, to, lane);
        let in_flight = self.network.in_flight.entry(lane_key).or_default();
        if *in_flight >= LANE_PACKETS_MAX {
            self.report_lost_snapshot(from, from_incarnation, to, MS, payload);
            return self.report_unreachable(from, from_incarnation, to);
        }
        let fault_profile = &self.fault_profile;
        let rng = &mut self.rng;
        if rng.random_bool(fault_profile.loss_rate) {
            self.monitor.count("message lost");
            return self.report_lost_snapshot(from, from_incarnation, to, LINK_TIMEOUT, payload);
        }
        let copies = 1 + usize::from(rng.random_bool(fault_profile.duplicate_rate));
        let delays: Vec<Nanos> = (0..copies).map(|_| fault_profile.delay(rng)).collect();
        let reorders =
            fault_profile.reorder_rate > 0.0 && rng.random_bool(fault_profile.reorder_rate);
        let size_bytes = match payload {
            Payload::Snapshot(_, chunks) => chunks.iter().map(Bytes::len).sum::<usize>() as Nanos,
            _ => 0,
        };
        if copies > 1 {
            self.monitor.count("message duplicated");
        }
        for (copy, delay) in delays.into_iter().enumerate() {
            let payload = if copy == 0 { payload.clone() } else { payload.duplicate() };
            let mut at = self.now + delay + size_bytes * NANOS_PER_BYTE;
            if let Some(link) = self.network.narrow_links.get_mut(&to) {
                at = at.max(payload.arrival(link, self.now));
            }
            let last = self.network.last_arrival.entry(lane_key).or_default();
            if reorders {
                self.monitor.count("message reordered");
            } else {
                at = at.max(*last + 1);
                *last = at;
            }
            *self.network.in_flight.entry(lane_key).or_default() += 1;
            let sent_at = self.now;
            let packet =
                Packet { from, from_incarnation, to, to_incarnation, lane, sent_at, payload };
            self.schedule(at - self.now, Event::Deliver(Box::new(packet)));
        }
    }

    /// Tells raft that messages to a member are lost, at most once in a tick.
    fn report_unreachable(&mut self, from: u64, incarnation: u16, to: u64) {
        let now = self.now;
        let Some(link) = self.network.links.get_mut(&(from, to)) else { return };
        let reported_at = link.unreachable_reported_at;
        if now - reported_at < HEARTBEAT.as_nanos() as Nanos && reported_at > 0 {
            return;
        }
        link.unreachable_reported_at = now;
        if let Some(process) = self.process_mut(from, incarnation) {
            let _ = process.peers.edges.raft.try_send(RaftInbound::Unreachable(MemberId::new(to)));
        }
        self.wake(from);
    }

    pub(super) fn deliver(&mut self, packet: Packet) {
        let Packet { from, from_incarnation, to, to_incarnation, lane, .. } = packet;
        let in_flight = self.network.in_flight.entry((from, to, lane)).or_default();
        *in_flight = in_flight.saturating_sub(1);
        if self.network.cut.contains(&(from, to)) {
            // TCP delivers a packet after a short cut. That matters for proposals, which raft does not repeat.
            if self.now < packet.sent_at + RETRANSMIT_TIMEOUT && packet.payload.has_proposal() {
                self.drop_packet(from, from_incarnation, to, LINK_TIMEOUT, &packet.payload);
                *self.network.in_flight.entry((from, to, lane)).or_default() += 1;
                return self.schedule(RETRANSMIT_INTERVAL, Event::Deliver(Box::new(packet)));
            }
            self.monitor.count("message blocked");
            packet.payload.record_loss(self.now, &mut self.trace);
            return self.drop_packet(from, from_incarnation, to, LINK_TIMEOUT, &packet.payload);
        }
        let Some(member) = self.members.get(&to) else { return };
        if member.process.as_ref().is_none_or(|process| process.incarnation != to_incarnation) {
            return self.drop_packet(from, from_incarnation, to, MS, &packet.payload);
        }
        if member.paused {
            // It stays in the buffers of the connection.
            *self.network.in_flight.entry((from, to, lane)).or_default() += 1;
            return self.network.paused_packets.entry(to).or_default().push(packet);
        }
        if self.knows_removed(to, from) {
            return self.mark_removed(from, from_incarnation);
        }
        self.accept(packet);
        self.wake(to);
    }

    fn report_lost_snapshot(
        &mut self,
        from: u64,
        incarnation: u16,
        to: u64,
        delay: Nanos,
        payload: &Payload,
    ) {
        if let Payload::Snapshot(..) = payload {
            self.schedule(delay, Event::SnapshotReport { from, incarnation, to, arrived: false });
        }
    }

    /// Delivers packets that arrived while a member was paused.
    pub(super) fn deliver_paused(&mut self, id: u64) {
        for packet in self.network.paused_packets.remove(&id).unwrap_or_default() {
            self.deliver(packet);
        }
    }

    /// Drops a packet without a receiver; the sender notices it after `delay`.
    fn drop_packet(
        &mut self,
        from: u64,
        incarnation: u16,
        to: u64,
        delay: Nanos,
        payload: &Payload,
    ) {
        self.report_lost_snapshot(from, incarnation, to, delay, payload);
        let link = self.network.links.get_mut(&(from, to));
        let Some(link) = link.filter(|link| link.incarnation == incarnation && !link.breaking)
        else {
            return;
        };
        link.breaking = true;
        self.schedule(delay, Event::LinkBroken { from, incarnation, to });
    }

    fn accept(&mut self, packet: Packet) {
        let Packet { from, to, to_incarnation, lane, .. } = packet;
        match &packet.payload {
            Payload::Messages(encoded) => {
                let messages: Vec<Message> =
                    encoded.iter().map(|(_, bytes)| decode(bytes)).collect();
                for message in &messages {
                    self.monitor.record_message(message);
                    if message.msg_type() == MessageType::MsgRequestVoteResponse {
                        self.network.last_votes.insert(to, message.clone());
                    }
                    self.trace.record_message(self.now, message);
                }
                let vote = granted_vote(&messages);
                let Some(process) = self.process_mut(to, to_incarnation) else { return };
                let inbound = RaftInbound::Step(messages);
                if let Err(SendError::Full(_)) = process.peers.edges.raft.try_send(inbound) {
                    self.monitor.count("mailbox full");
                    *self.network.in_flight.entry((from, to, lane)).or_default() += 1;
                    self.schedule(MS, Event::Deliver(Box::new(packet)));
                }
                if let Some((voter, candidate)) = vote {
                    self.on_vote(voter, candidate);
                }
            }
            Payload::Snapshot(message, chunks) => {
                let message = decode(message);
                let chunks = Arc::clone(chunks);
                self.accept_snapshot(&packet, message, &chunks);
            }
            Payload::Question(number, question) => {
                let number = *number;
                let question = question.clone();
                let Some(process) = self.process_mut(to, to_incarnation) else { return };
                let actors = process.actors.clone();
                // In a running member, the service of PeerTransport answers this question.
                let info =
                    matches!(question.question, Some(question::Question::Info(_))).then(|| {
                        process
                            .peers
                            .settings
                            .info(actors.held_version(), actors.view().applied_index())
                    });
                process.tasks.push(async move {
                    let answer = match info {
                        Some(info) => Ok(info),
                        None => {
                            QuestionHandler::answer(&actors, MemberId::new(from), question).await
                        }
                    };
                    TaskOutput::Answer { to: from, question: number, answer }
                });
            }
            Payload::Answer(number, answer) => {
                let pending = self.network.questions.remove(number);
                if let Some(PendingQuestion { reply, .. }) = pending {
                    let _ = reply.send(answer.clone());
                }
            }
        }
    }

    fn accept_snapshot(&mut self, packet: &Packet, message: Message, chunks: &[Bytes]) {
        let receiver = self.process_mut(packet.to, packet.to_incarnation);
        let files = receiver.and_then(|process| process.peers.settings.block_files.clone());
        let mut arriving = SnapshotReceiver::with_files(files);
        let Packet { from, from_incarnation, to, to_incarnation, .. } = *packet;
        let received = chunks.iter().try_for_each(|chunk| arriving.take(chunk));
        let state = match received.and_then(|()| arriving.finish()) {
            Err(SnapshotError::Write(_)) => {
                // The receiver's disk is full or fails.
                let incarnation = from_incarnation;
                let report = Event::SnapshotReport { from, incarnation, to, arrived: false };
                return self.schedule(MS, report);
            }
            state => state.expect("an exported state can be decoded"),
        };
        let index = state.index();
        self.trace
            .record(self.now, || format!("m{to} received a snapshot at {index} from m{from}"));
        self.monitor.count("snapshot received");
        let Some(process) = self.process_mut(to, to_incarnation) else { return };
        let (hold, released) = SnapshotHold::new();
        let inbound = RaftInbound::Snapshot { message, state, hold };
        // A full mailbox drops the hold with the message, which releases it.
        let _ = process.peers.edges.raft.try_send(inbound);
        let pending = PendingSnapshot { from, from_incarnation, to, to_incarnation, released };
        self.schedule(MS, Event::SnapshotPoll(Box::new(pending)));
    }

    /// Reports a snapshot as sent once it is installed or its receiver has ended.
    pub(super) fn poll_snapshot(&mut self, mut pending: Box<PendingSnapshot>) {
        let is_held = pending.released.try_recv() == Err(TryRecvError::Empty);
        let PendingSnapshot { from, from_incarnation: incarnation, to, to_incarnation, .. } =
            *pending;
        let is_running =
            self.process(to).is_some_and(|process| process.incarnation == to_incarnation);
        if is_running && is_held {
            return self.schedule(SNAPSHOT_POLL_INTERVAL, Event::SnapshotPoll(pending));
        }
        // The whole snapshot was sent, even if the response is lost: raft asks for the result.
        let is_cut = self.network.cut.contains(&(to, from));
        let delay = if is_cut { LINK_TIMEOUT } else { MS };
        self.schedule(delay, Event::SnapshotReport { from, incarnation, to, arrived: true });
    }

    pub(super) fn report_snapshot(&mut self, from: u64, incarnation: u16, to: u64, arrived: bool) {
        if let Some(process) = self.process_mut(from, incarnation) {
            let report = RaftInbound::SnapshotSent { to: MemberId::new(to), arrived };
            if let Err(SendError::Full(_)) = process.peers.edges.raft.try_send(report) {
                self.schedule(MS, Event::SnapshotReport { from, incarnation, to, arrived });
            }
        }
        self.wake(from);
    }

    pub(super) fn fail_question(&mut self, id: u64, question: u64) {
        if let Some(PendingQuestion { reply, .. }) = self.network.questions.remove(&question) {
            let _ = reply.send(Err(Error::Timeout));
        }
        self.wake(id);
    }

    /// Exports the state for a snapshot message, which is sent when that is done.
    fn export_snapshot(&mut self, id: u64, incarnation: u16, message: Message) {
        let Some(process) = self.process_mut(id, incarnation) else { return };
        let source = Arc::clone(&process.peers.edges.snapshots);
        process.tasks.push(async move {
            let export = source.export().await;
            TaskOutput::Export(Box::new((message, export)))
        });
    }

    pub(super) fn send_snapshot(
        &mut self,
        id: u64,
        mut message: Message,
        export: Result<Export, Error>,
    ) {
        let Some(incarnation) = self.process(id).map(|process| process.incarnation) else { return };
        let to = message.to;
        let placed = export.map_err(|error| error.to_string()).and_then(|export| {
            export.set_metadata(&mut message).map_err(|error| error.to_string())?;
            Ok(export)
        });
        match placed {
            Ok(export) if self.connected_incarnation(id, incarnation, to).is_some() => {
                let chunks: Vec<Bytes> = export
                    .into_pieces(SNAPSHOT_CHUNK_BYTES)
                    .collect::<Result<_, _>>()
                    .expect("no running member has damage");
                let message = message.encode_to_vec().into();
                let payload = Payload::Snapshot(message, chunks.into());
                self.send(id, incarnation, to, Lane::Snapshot, &payload);
            }
            _ => {
                let report = Event::SnapshotReport { from: id, incarnation, to, arrived: false };
                self.schedule(MS, report);
            }
        }
    }

    pub(super) fn send_answer(
        &mut self,
        id: u64,
        incarnation: u16,
        to: u64,
        question: u64,
        answer: Result<Answer, Error>,
    ) {
        self.send(id, incarnation, to, Lane::Urgent, &Payload::Answer(question, answer));
    }
}

fn sort_by_lane(
    messages: Vec<Message>,
    outgoing: &mut BTreeMap<(u64, Lane), Vec<(bool, Bytes)>>,
    snapshots: &mut Vec<Message>,
) {
    for message in messages {
        match Lane::of(message.msg_type()) {
            Some(Lane::Snapshot) => snapshots.push(message),
            Some(lane) => {
                // A real lane is an HTTP/2 stream and duplicates nothing. raft tolerates
                // duplicates except of forwarded proposals, which it would propose twice.
                let may_repeat = message.msg_type() != MessageType::MsgPropose;
                let encoded = message.encode_to_vec().into();
                outgoing.entry((message.to, lane)).or_default().push((may_repeat, encoded));
            }
            None => debug_assert!(message.msg_type() == MessageType::MsgHup, "{message:?}"),
        }
    }
}

fn decode(bytes: &Bytes) -> Message {
    Message::decode(bytes.clone()).expect("what a member encoded can be decoded")
}
