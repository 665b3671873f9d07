//! Whether a link carries entries.
//!
//! Heartbeats alone are no link: they would keep a leader that can commit nothing, or a follower that
//! gets no entries. So a link is down while its bulk lane is stuck, or cannot connect.
//!
//! A stuck link is down for one term. The next leader may have only small entries, and a cluster in
//! which all paths drop large packets would otherwise lose one link after the other.
//!
//! A *stalled* link is down only long enough for an election, which follows if a majority has that fault.
//! A link stalls if only a follower's proposals are stuck, since that follower still gets entries. It also
//! stalls if the entries of an etcd are stuck, since etcd has no route with which to test a repair.
//!
//! In both cases, a link to a castd is up again as soon as a large parcel has passed.

use std::time::{Duration, Instant};

use super::queue::Lane;
use crate::peer_transport::messages::Protocol;

#[derive(Debug)]
pub(crate) struct LaneStates {
    urgent: Option<Protocol>,
    bulk: Option<Protocol>,
    changed_at: Instant,
    /// The term in which the bulk lane got stuck, until it works again.
    pub(crate) stuck_in_term: Option<u64>,
    /// The term and the time of the bulk lane's last stall.
    pub(crate) stalled: Option<(u64, Instant)>,
}

impl LaneStates {
    pub(crate) fn new(now: Instant) -> Self {
        Self { urgent: None, bulk: None, changed_at: now, stuck_in_term: None, stalled: None }
    }

    /// The protocol of a lane's connection.
    pub(crate) fn protocol(&self, lane: Lane) -> Option<Protocol> {
        if lane == Lane::Urgent { self.urgent } else { self.bulk }
    }

    pub(crate) fn set_protocol(&mut self, lane: Lane, protocol: Option<Protocol>, now: Instant) {
        *(if lane == Lane::Urgent { &mut self.urgent } else { &mut self.bulk }) = protocol;
        self.changed_at = now;
    }

    /// Whether the link is down in this term. `limit` is the time that the bulk lane has to connect, and
    /// that a stall lasts. With etcd's protocol, entries can also use the urgent lane's connection.
    pub(crate) fn is_down(&self, term: u64, limit: Duration, now: Instant) -> bool {
        let lacks_bulk_lane = (self.urgent, self.bulk) == (Some(Protocol::Grpc), None);
        lacks_bulk_lane && now >= self.changed_at + limit
            || self.stuck_in_term >= Some(term)
            || self.stalled.is_some_and(|(stalled_in, at)| stalled_in >= term && now < at + limit)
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
        assert!(!lanes.is_down(1, LIMIT, start + LIMIT));
        lanes.set_protocol(Lane::Urgent, Some(Protocol::Grpc), start + LIMIT);
        assert!(!lanes.is_down(1, LIMIT, start + LIMIT));
        assert!(lanes.is_down(1, LIMIT, start + 2 * LIMIT));
        lanes.set_protocol(Lane::Bulk, Some(Protocol::Http1), start + 2 * LIMIT);
        assert!(!lanes.is_down(1, LIMIT, start + 9 * LIMIT));
    }

    #[test]
    fn stuck_link_is_down_until_the_next_term() {
        let now = Instant::now();
        let lanes = LaneStates { stuck_in_term: Some(3), ..LaneStates::new(now) };
        assert!(lanes.is_down(3, LIMIT, now) && !lanes.is_down(4, LIMIT, now));
    }

    #[test]
    fn stalled_link_is_down_for_a_while_or_until_the_next_term() {
        let now = Instant::now();
        let lanes = LaneStates { stalled: Some((3, now)), ..LaneStates::new(now) };
        assert!(lanes.is_down(3, LIMIT, now + LIMIT / 2));
        assert!(!lanes.is_down(4, LIMIT, now) && !lanes.is_down(3, LIMIT, now + LIMIT));
    }
}
