//! Tests of when a peer counts as active (reachable), as cut off from entries, or as gone (its
//! process has exited).

use super::*;

const PEER: MemberId = MemberId::new(2);
const LANE_TIMEOUT: Duration = Duration::from_secs(5);
const NO_STREAMS: OpenStreams = OpenStreams { has_grpc: false, etcd_protocol: None };
const ACTIVE: Effect = Effect::Active { peer: PEER, program: Program::Castd };
const GONE: Effect = Effect::Gone { peer: PEER, runs_etcd: false };

/// Returns a [`Reachability`] in term 3 with one peer, which is active.
fn with_active_peer(is_dialled: bool, now: Instant) -> Reachability {
    let mut core = Reachability::new(LANE_TIMEOUT);
    core.add_link(PEER, now);
    core.observe_term(&[message(MessageType::MsgHeartbeat, 3)], now);
    core.connected(PEER, Program::Castd, is_dialled, now);
    assert_eq!(
        core.take_effects(),
        [Effect::PublishTerm(Term::new(3)), ACTIVE, Effect::PublishStatus]
    );
    core
}

fn message(kind: MessageType, term: u64) -> Message {
    Message { msg_type: kind.into(), to: PEER.get(), term, ..Message::default() }
}

fn inactive(reason: &str) -> Effect {
    Effect::Inactive { peer: PEER, reason: reason.to_owned() }
}

/// Reports that the connection was reset, and that the peer refused the next connection attempt.
fn disconnect_and_refuse(core: &mut Reachability) {
    core.disconnected(PEER, "reset");
    core.dial_failed(PEER, true);
    assert_eq!(core.take_effects(), [inactive("reset"), Effect::PublishStatus]);
}

#[test]
fn refusing_peer_is_gone_only_without_an_open_stream() {
    let now = Instant::now();
    let mut core = with_active_peer(true, now);
    disconnect_and_refuse(&mut core);
    core.update_peer(PEER, OpenStreams { has_grpc: true, ..NO_STREAMS }, now);
    assert_eq!(core.take_effects(), []);
    core.update_peer(PEER, NO_STREAMS, now);
    assert_eq!(core.take_effects(), [GONE]);
}

#[test]
fn refusing_peer_of_a_one_way_link_is_not_gone() {
    let now = Instant::now();
    let mut core = with_active_peer(false, now);
    disconnect_and_refuse(&mut core);
    core.update_peer(PEER, NO_STREAMS, now);
    assert_eq!(core.take_effects(), []);
}

#[test]
fn unreachable_peer_loses_entries_but_not_heartbeats() {
    let mut core = with_active_peer(true, Instant::now());
    let append = message(MessageType::MsgAppend, 3);
    assert!(!core.drops(&append, false));
    disconnect_and_refuse(&mut core);
    assert!(core.drops(&append, false));
    assert!(!core.drops(&append, true), "a stream of etcd's protocol carries the entries");
    assert!(!core.drops(&message(MessageType::MsgHeartbeat, 3), false));
}

#[test]
fn peer_that_cannot_be_dialled_is_active_while_its_etcd_stream_is_open() {
    let now = Instant::now();
    let mut core = with_active_peer(true, now);
    disconnect_and_refuse(&mut core);
    core.called(PEER);
    core.update_peer(PEER, OpenStreams { etcd_protocol: Some(Program::Castd), ..NO_STREAMS }, now);
    assert_eq!(core.take_effects(), [ACTIVE, Effect::PublishStatus]);
    core.update_peer(PEER, NO_STREAMS, now);
    let closed = inactive("the peer closed the stream");
    assert_eq!(core.take_effects(), [closed, Effect::PublishStatus]);
}

#[test]
fn stuck_link_passes_only_elections_until_the_next_leader() {
    let now = Instant::now();
    let mut core = with_active_peer(true, now);
    core.set_stuck(PEER, Some(Term::new(3)), now);
    assert_eq!(core.take_effects()[0], inactive(NO_ENTRIES));
    assert!(core.drops(&message(MessageType::MsgHeartbeat, 3), false));

    let vote = message(MessageType::MsgRequestVote, 4);
    assert!(!core.drops(&vote, false));
    core.observe_term(&[vote], now);
    assert_eq!(core.take_effects(), [], "a candidate is not a leader");

    core.observe_term(&[message(MessageType::MsgAppend, 4)], now);
    assert_eq!(core.take_effects()[..2], [Effect::PublishTerm(Term::new(4)), ACTIVE]);
    assert!(core.status().down_until_term.is_empty());
}
