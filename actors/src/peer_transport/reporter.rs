//! Tells the other actors which peers are reachable.

use std::collections::VecDeque;
use std::sync::Arc;

use castd_storage::MemberId;

use crate::framework::{Mailbox, Published, Publisher, SendError};
use crate::messages::peer_transport::PeerStatus;
use crate::messages::raft_node::RaftInbound;

/// Publishes the [`PeerStatus`], and sends RaftNode each change of a connection, in order. It never
/// waits: while RaftNode's mailbox is full, the events stay here.
#[derive(Debug)]
pub struct StatusReporter {
    status: Publisher<PeerStatus>,
    raft: Mailbox<RaftInbound>,
    /// A peer's new event replaces those that it outdates, so each peer has two at most.
    unsent: VecDeque<RaftInbound>,
}

impl StatusReporter {
    /// Creates a reporter without connected peers.
    pub fn new(raft: Mailbox<RaftInbound>) -> Self {
        Self { status: Publisher::new(PeerStatus::default()), raft, unsent: VecDeque::new() }
    }

    /// The newest status.
    pub fn get(&self) -> Arc<PeerStatus> {
        self.status.get()
    }

    /// A handle that reads the newest status.
    pub fn reader(&self) -> Published<PeerStatus> {
        self.status.reader()
    }

    /// Publishes `next`, and sends its differences from the previous status.
    pub fn publish(&mut self, next: PeerStatus) {
        let previous = self.status.get();
        for peer in previous.active_since.keys() {
            if !next.active_since.contains_key(peer) {
                self.queue(RaftInbound::Disconnected(*peer));
            }
        }
        for (peer, since) in &next.active_since {
            if previous.active_since.get(peer) != Some(since) {
                self.queue(RaftInbound::Connected(*peer));
            }
        }
        let has_etcd_peers = next.oldest_etcd().is_some();
        if has_etcd_peers != previous.oldest_etcd().is_some() {
            self.queue(RaftInbound::EtcdPeers(has_etcd_peers));
        }
        self.status.set(Arc::new(next));
        self.send_unsent();
    }

    /// Tells RaftNode that the peer's process has probably exited.
    pub fn report_gone(&mut self, peer: MemberId, runs_etcd: bool) {
        self.queue(RaftInbound::Gone { peer, runs_etcd });
        self.send_unsent();
    }

    /// Whether events wait for room in RaftNode's mailbox.
    pub fn has_unsent(&self) -> bool {
        !self.unsent.is_empty()
    }

    /// Sends as many of the waiting events as fit.
    pub fn send_unsent(&mut self) {
        while let Some(event) = self.unsent.pop_front() {
            if let Err(SendError::Full(event)) = self.raft.try_send(event) {
                self.unsent.push_front(event);
                return;
            }
        }
    }

    /// Sends the oldest waiting event with `send`, which has a place in the mailbox. Under a flood of
    /// raft messages, only a sender that waits gets a place.
    pub(super) fn send_reserved(&mut self, send: impl FnOnce(RaftInbound)) {
        if let Some(event) = self.unsent.pop_front() {
            send(event);
        }
        self.send_unsent();
    }

    fn queue(&mut self, event: RaftInbound) {
        self.unsent.retain(|earlier| !outdates(&event, earlier));
        self.unsent.push_back(event);
    }
}

/// Whether RaftNode no longer needs the event `earlier` once it gets `event`.
fn outdates(event: &RaftInbound, earlier: &RaftInbound) -> bool {
    use RaftInbound::{Connected, Disconnected, EtcdPeers, Gone};
    match (event, earlier) {
        (Connected(id) | Disconnected(id), Connected(peer) | Disconnected(peer))
        | (Connected(id) | Gone { peer: id, .. }, Gone { peer, .. }) => id == peer,
        (EtcdPeers(_), EtcdPeers(_)) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;
    use crate::framework::{Inbox, MailboxRegistry};

    const A: MemberId = MemberId::new(0xa);
    const B: MemberId = MemberId::new(0xb);

    fn status(active: &[(MemberId, Instant)]) -> PeerStatus {
        PeerStatus { active_since: active.iter().copied().collect(), ..PeerStatus::default() }
    }

    fn drain(reporter: &mut StatusReporter, inbox: &mut Inbox<RaftInbound>) -> Vec<RaftInbound> {
        let mut events = Vec::new();
        while let Some(batch) = inbox.try_take() {
            events.extend(batch);
            reporter.send_unsent();
        }
        events
    }

    #[test]
    fn full_mailbox_delays_events_and_keeps_their_order() {
        use RaftInbound::{Connected, Disconnected, Gone};
        let (raft, mut inbox) = MailboxRegistry::default().mailbox("raft", 1);
        let mut reporter = StatusReporter::new(raft);
        let now = Instant::now();
        reporter.publish(status(&[(A, now), (B, now)]));
        reporter.publish(status(&[(B, now)]));
        reporter.report_gone(A, false);
        let events = drain(&mut reporter, &mut inbox);
        assert!(
            matches!(
                events[..],
                [Connected(A), Connected(B), Disconnected(A), Gone { peer: A, .. }]
            ),
            "{events:?}"
        );
    }

    #[test]
    fn flapping_peer_leaves_one_event_for_its_new_connection() {
        let (raft, mut inbox) = MailboxRegistry::default().mailbox("raft", 1);
        let mut reporter = StatusReporter::new(raft);
        let start = Instant::now();
        reporter.publish(status(&[(A, start)]));
        for seconds in 1..1000 {
            reporter.publish(status(&[]));
            reporter.report_gone(A, false);
            reporter.publish(status(&[(A, start + Duration::from_secs(seconds))]));
        }
        let events = drain(&mut reporter, &mut inbox);
        assert!(
            matches!(events[..], [RaftInbound::Connected(A), RaftInbound::Connected(A)]),
            "{events:?}"
        );
    }
}
