//! Decides whether a link is *down* because entries do not get through. A link that is down drops
//! heartbeats too.
//!
//! A link that carried heartbeats but no entries would do harm: a leader that can commit nothing
//! would stay leader, and a follower that gets no entries would start no election. So a link is
//! down while its bulk lane cannot connect. It is also down if the bulk lane is connected, but the
//! lane's data does not arrive. There are two such states, *stuck* and *stalled*, which differ in
//! how long the link stays down.
//!
//! A link is *stuck* if entries between two castd members do not arrive. A stuck link is down until
//! the next term. It is not down for longer, because the next leader may have only small entries,
//! which still get through. Without this limit, a cluster whose network drops all large packets
//! would lose all its links one by one.
//!
//! A *stalled* link is down only long enough for an election. The election happens if a majority of
//! the members has the same fault. A link counts as stalled instead of stuck in two cases:
//!
//! - Only a follower's proposals do not arrive. That follower still gets entries.
//! - The entries of a peer that runs etcd do not arrive. etcd has no route for testing whether
//!   large packets get through again.
//!
//! A stuck or stalled link to a castd peer is up again as soon as a large test message has passed.

use std::time::{Duration, Instant};

use castd_storage::Term;

use crate::messages::peer_transport::Lane;
use crate::peer_transport::messages::Protocol;

/// The states of a link's urgent lane and bulk lane.
#[derive(Debug)]
pub(crate) struct LaneStates {
    urgent: Option<Protocol>,
    bulk: Option<Protocol>,
    /// When either lane last connected or disconnected.
    changed_at: Instant,
    /// The term in which the bulk lane got stuck (its entries stopped arriving); `None` while the
    /// lane works.
    pub(crate) stuck_in_term: Option<Term>,
    pub(crate) last_stall: Option<LastStall>,
}

/// The raft term and the time at which the bulk lane last stalled, meaning that its data stopped
/// arriving; see the [module](self).
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastStall {
    pub(crate) term: Term,
    pub(crate) at: Instant,
}

impl LaneStates {
    pub(crate) fn new(now: Instant) -> Self {
        Self { urgent: None, bulk: None, changed_at: now, stuck_in_term: None, last_stall: None }
    }

    /// The protocol of a lane's connection; `None` if the lane is not connected.
    pub(crate) fn protocol(&self, lane: Lane) -> Option<Protocol> {
        if lane == Lane::Urgent { self.urgent } else { self.bulk }
    }

    /// Records that a lane has connected with `protocol`, or has disconnected if `protocol` is
    /// `None`.
    pub(crate) fn set_protocol(&mut self, lane: Lane, protocol: Option<Protocol>, now: Instant) {
        if lane == Lane::Urgent {
            self.urgent = protocol;
        } else {
            self.bulk = protocol;
        }
        self.changed_at = now;
    }

    /// Whether the link counts as down in `term` because log entries do not get through. `limit`
    /// has two uses: the bulk lane may take this long to connect, and the link stays down for this
    /// long after a stall (see the [module](self)).
    pub(crate) fn is_down(&self, term: Term, limit: Duration, now: Instant) -> bool {
        // A missing bulk connection matters only with gRPC. With etcd's protocol, entries can also
        // use the urgent lane's connection.
        let lacks_bulk_lane = self.urgent == Some(Protocol::Grpc) && self.bulk.is_none();
        let is_bulk_lane_overdue = lacks_bulk_lane && now >= self.changed_at + limit;
        let is_stuck = self.stuck_in_term.is_some_and(|stuck_in| stuck_in >= term);
        let is_stalled =
            self.last_stall.is_some_and(|stall| stall.term >= term && now < stall.at + limit);
        is_bulk_lane_overdue || is_stuck || is_stalled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(5);

    #[test]
    fn link_is_down_when_only_the_urgent_lane_connects() {
        let start = Instant::now();
        let mut lanes = LaneStates::new(start);
        assert!(!lanes.is_down(Term::new(1), LIMIT, start + LIMIT));
        lanes.set_protocol(Lane::Urgent, Some(Protocol::Grpc), start + LIMIT);
        assert!(!lanes.is_down(Term::new(1), LIMIT, start + LIMIT));
        assert!(lanes.is_down(Term::new(1), LIMIT, start + 2 * LIMIT));
        lanes.set_protocol(Lane::Bulk, Some(Protocol::Http1), start + 2 * LIMIT);
        assert!(!lanes.is_down(Term::new(1), LIMIT, start + 9 * LIMIT));
    }

    #[test]
    fn stuck_link_is_down_until_the_next_term() {
        let now = Instant::now();
        let lanes = LaneStates { stuck_in_term: Some(Term::new(3)), ..LaneStates::new(now) };
        assert!(
            lanes.is_down(Term::new(3), LIMIT, now) && !lanes.is_down(Term::new(4), LIMIT, now)
        );
    }

    #[test]
    fn stalled_link_is_down_for_a_while_or_until_the_next_term() {
        let now = Instant::now();
        let lanes = LaneStates {
            last_stall: Some(LastStall { term: Term::new(3), at: now }),
            ..LaneStates::new(now)
        };
        assert!(lanes.is_down(Term::new(3), LIMIT, now + LIMIT / 2));
        assert!(
            !lanes.is_down(Term::new(4), LIMIT, now)
                && !lanes.is_down(Term::new(3), LIMIT, now + LIMIT)
        );
    }
}
