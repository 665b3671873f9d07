//! Links between members: connected, broken, and connected again.

use castd_actors::messages::peer_transport::PeerStatus;
use castd_storage::MemberId;
use rand::RngExt;

use super::World;
use super::events::Event;
use super::network::Network;
use crate::member::Process;
use crate::time::{MS, Nanos, SECOND, US};

/// A connection of a process to another member.
#[derive(Debug, Default)]
pub(super) struct Link {
    /// The process that owns the link.
    pub(super) incarnation: u16,
    /// The process it is connected to.
    pub(super) to_incarnation: Option<u16>,
    pub(super) connected_at: Nanos,
    /// Whether the end of the link will be noticed soon.
    pub(super) breaking: bool,
    /// When raft was last told that the member is unreachable.
    pub(super) unreachable_reported_at: Nanos,
    /// Whether an attempt to connect is scheduled.
    pub(super) connecting: bool,
    /// Whether it was opened because the other member connected. That one may not be in the
    /// member list yet.
    pub(super) is_return: bool,
}

impl World {
    /// Opens links to all members that the process knows.
    pub(super) fn connect_to_members(&mut self, id: u64, incarnation: u16) {
        let Some(process) = self.process(id) else { return };
        let view = process.actors.view();
        let others: Vec<u64> = view
            .cluster()
            .members
            .keys()
            .map(|other| other.get())
            .filter(|other| *other != id)
            .collect();
        for to in others {
            let link = self.network.links.entry((id, to)).or_default();
            if link.incarnation != incarnation {
                *link = Link { incarnation, ..Link::default() };
            }
            if link.to_incarnation.is_none() && !link.connecting {
                link.connecting = true;
                let pause = self.rng.random_range(MS..30 * MS);
                self.schedule(pause, Event::Connect { from: id, incarnation, to });
            }
        }
    }

    /// The process at the other end of a link, if it is connected.
    pub(super) fn connected_incarnation(
        &self,
        from: u64,
        incarnation: u16,
        to: u64,
    ) -> Option<u16> {
        self.network
            .links
            .get(&(from, to))
            .filter(|link| link.incarnation == incarnation)?
            .to_incarnation
    }

    pub(super) fn try_connect(&mut self, from: u64, incarnation: u16, to: u64) {
        let is_running =
            self.process(from).is_some_and(|process| process.incarnation == incarnation);
        let link =
            self.network.links.get_mut(&(from, to)).filter(|link| link.incarnation == incarnation);
        let (true, Some(link)) = (is_running, link) else { return };
        link.connecting = false;
        if link.to_incarnation.is_some() {
            return;
        }
        let is_return = link.is_return;
        let knows = |process: &Process| {
            process.actors.view().cluster().members.contains_key(&MemberId::new(to))
        };
        if !is_return && !self.process(from).is_some_and(knows) {
            return;
        }
        if self.knows_removed(to, from) {
            return self.mark_removed(from, incarnation);
        }
        match self.reachable_incarnation(from, to) {
            Some(to_incarnation) => self.link_connected(from, incarnation, to, to_incarnation),
            None => {
                if self.is_gone(from, to) {
                    self.report_gone(from, to);
                }
                let pause = self.rng.random_range(50 * MS..SECOND);
                if let Some(link) = self.network.links.get_mut(&(from, to)) {
                    link.connecting = true;
                }
                self.schedule(pause, Event::Connect { from, incarnation, to });
            }
        }
    }

    /// Whether `to` refuses connections of `from`, and has none to it.
    fn is_gone(&self, from: u64, to: u64) -> bool {
        let Network { links, cut, refused, powered_off, .. } = &self.network;
        let is_silent =
            powered_off.contains(&to) || cut.contains(&(from, to)) || cut.contains(&(to, from));
        let has_ended = self.process(to).is_none() && !is_silent;
        let is_calling = links.get(&(to, from)).is_some_and(|link| link.to_incarnation.is_some());
        (has_ended || refused.contains(&(from, to))) && !is_calling
    }

    /// Tells a member that `peer` is gone, whether that is true or not.
    pub(super) fn report_gone(&mut self, id: u64, peer: u64) {
        let Some(incarnation) = self.process(id).map(|process| process.incarnation) else { return };
        let Some(process) = self.process_mut(id, incarnation) else { return };
        process.peers.edges.status.report_gone(MemberId::new(peer), false);
        self.wake(id);
    }

    /// Resets the connection from one member to another.
    pub(super) fn reset_link(&mut self, from: u64, to: u64) {
        let link = self.network.links.get_mut(&(from, to));
        let Some(link) = link.filter(|link| link.to_incarnation.is_some()) else { return };
        link.breaking = true;
        let broken = Event::LinkBroken { from, incarnation: link.incarnation, to };
        let delay = self.rng.random_range(100 * US..5 * MS);
        self.schedule(delay, broken);
    }

    /// The process of a member, if it runs and packets pass in both directions.
    fn reachable_incarnation(&self, from: u64, to: u64) -> Option<u16> {
        let cut = &self.network.cut;
        if cut.contains(&(from, to)) || cut.contains(&(to, from)) {
            return None;
        }
        let other = self.members.get(&to).filter(|other| other.is_up())?;
        other.process.as_ref().map(|process| process.incarnation)
    }

    /// Whether `member` is reachable and knows that `id` was removed.
    pub(super) fn knows_removed(&self, member: u64, id: u64) -> bool {
        let removed = |process: &Process| {
            process.actors.view().cluster().removed.contains(&MemberId::new(id))
        };
        self.reachable_incarnation(id, member).is_some()
            && self.process(member).is_some_and(removed)
    }

    /// Probes idle links. A removed member learns of its removal this way.
    pub(super) fn probe_links(&mut self, id: u64) {
        let Some(incarnation) = self.process(id).map(|process| process.incarnation) else { return };
        let others: Vec<u64> = self.members.keys().copied().collect();
        let is_connected = |to: &u64| self.connected_incarnation(id, incarnation, *to).is_some();
        if others.iter().filter(|to| is_connected(to)).any(|to| self.knows_removed(*to, id)) {
            self.mark_removed(id, incarnation);
        }
    }

    /// Tells a process that its member was removed from the cluster.
    pub(super) fn mark_removed(&mut self, id: u64, incarnation: u16) {
        let Some(process) = self.process_mut(id, incarnation) else { return };
        let status =
            PeerStatus { removed: true, ..PeerStatus::clone(&process.peers.edges.status.get()) };
        process.peers.edges.status.publish(status);
    }

    fn link_connected(&mut self, from: u64, incarnation: u16, to: u64, to_incarnation: u16) {
        let now = self.now;
        if let Some(link) = self.network.links.get_mut(&(from, to)) {
            let is_return = link.is_return;
            *link = Link {
                incarnation,
                to_incarnation: Some(to_incarnation),
                connected_at: now,
                is_return,
                ..Link::default()
            };
        }
        self.trace.record(now, || format!("m{from} connected to m{to}"));
        self.publish_link_status(from, incarnation);
        self.connect_back(to, to_incarnation, from);
    }

    /// Opens a link in the other direction, as a member must answer a leader it does not know
    /// yet.
    fn connect_back(&mut self, id: u64, incarnation: u16, peer: u64) {
        let link = self.network.links.get(&(id, peer));
        if link.is_some_and(|link| link.incarnation == incarnation) {
            return;
        }
        let link = Link { incarnation, is_return: true, connecting: true, ..Link::default() };
        self.network.links.insert((id, peer), link);
        let pause = self.rng.random_range(MS..30 * MS);
        self.schedule(pause, Event::Connect { from: id, incarnation, to: peer });
    }

    fn publish_link_status(&mut self, from: u64, incarnation: u16) {
        let links: Vec<(u64, Nanos)> = self
            .network
            .links
            .range((from, 0)..=(from, u64::MAX))
            .filter(|(_, link)| link.incarnation == incarnation && link.to_incarnation.is_some())
            .map(|((_, to), link)| (*to, link.connected_at))
            .collect();
        let Some(process) = self.process_mut(from, incarnation) else { return };
        let active_since = links
            .into_iter()
            .map(|(to, connected_at)| (MemberId::new(to), process.instant(connected_at)))
            .collect();
        let removed = process.peers.edges.status.get().removed;
        process.peers.edges.status.publish(PeerStatus {
            active_since,
            removed,
            ..PeerStatus::default()
        });
        self.wake(from);
    }

    pub(super) fn disconnect(&mut self, from: u64, incarnation: u16, to: u64) {
        let link =
            self.network.links.get_mut(&(from, to)).filter(|link| link.incarnation == incarnation);
        let Some(link) = link.filter(|link| link.breaking) else { return };
        link.to_incarnation = None;
        link.breaking = false;
        link.connecting = true;
        self.trace.record(self.now, || format!("m{from} lost its connection to m{to}"));
        self.publish_link_status(from, incarnation);
        let lost: Vec<u64> = self
            .network
            .questions
            .iter()
            .filter(|(_, question)| (question.from, question.to) == (from, to))
            .map(|(question, _)| *question)
            .collect();
        for question in lost {
            self.fail_question(from, question);
        }
        let pause = self.rng.random_range(100 * US..10 * MS);
        self.schedule(pause, Event::Connect { from, incarnation, to });
    }

    /// Removes the links of a process that has ended. Other members notice it soon.
    pub(super) fn drop_links(&mut self, id: u64, incarnation: u16) {
        self.network.links.retain(|(from, _), _| *from != id);
        let unanswered: Vec<u64> = self
            .network
            .questions
            .iter()
            .filter(|(_, question)| question.from == id)
            .map(|(question, _)| *question)
            .collect();
        for question in unanswered {
            self.network.questions.remove(&question);
        }
        let broken: Vec<(u64, u16)> = self
            .network
            .links
            .iter_mut()
            .filter(|((_, to), link)| {
                *to == id && link.to_incarnation == Some(incarnation) && !link.breaking
            })
            .map(|((from, _), link)| {
                link.breaking = true;
                (*from, link.incarnation)
            })
            .collect();
        for (from, from_incarnation) in broken {
            let delay = self.rng.random_range(100 * US..5 * MS);
            self.schedule(delay, Event::LinkBroken { from, incarnation: from_incarnation, to: id });
        }
    }
}
