//! Tracks whether this member can connect to a peer, and whether the peer can connect to this
//! member. A link is *one-way* if only one of the two directions works.
//!
//! | connection to the peer | connection from the peer | state of the peer |
//! |---|---|---|
//! | open | open | active |
//! | open | none | active; the link is one-way |
//! | fails | open | active, if the peer calls back or uses etcd's protocol; the link is one-way |
//! | refused or reset | none | gone (has probably exited), unless the link was one-way |
//! | gets no answer | none | inactive |

use std::time::{Duration, Instant};

/// A link is reported as one-way only after one direction has been blocked for this long. The delay
/// is needed because two members never connect to each other at exactly the same time.
const ONE_WAY_DELAY: Duration = Duration::from_secs(5);

/// The last result of the urgent lane's attempts to connect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Dialling {
    /// No attempt has ended since the link started or lost its connection.
    #[default]
    Pending,
    Connected,
    /// The connection was refused or reset.
    TurnedAway,
    /// The attempt failed for another reason, such as a timeout.
    Unanswered,
}

impl Dialling {
    pub(crate) fn has_failed(self) -> bool {
        matches!(self, Self::TurnedAway | Self::Unanswered)
    }
}

/// The direction in which no connection can be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Blocked {
    ToPeer,
    FromPeer,
}

/// Tracks in which directions connections between this member and one peer can be opened.
#[derive(Debug, Default)]
pub(crate) struct Directions {
    pub(crate) dialling: Dialling,
    /// Whether the peer has sent a request since the urgent lane last lost its connection. Without
    /// such a request, an open stream from the peer proves nothing, because the stream may be dead.
    pub(crate) has_called: bool,
    /// Whether the peer counts as active only because of its incoming streams: this member cannot
    /// dial the peer, but the peer has opened streams to this member with etcd's protocol.
    pub(crate) relies_on_streams: bool,
    /// Whether the last working connection was opened by the peer, not dialled by this member. Such
    /// a peer may refuse this member's connections even while it runs. So a refused connection does
    /// not show that the peer's process has exited.
    pub(crate) is_one_way: bool,
    /// The direction that is blocked now, and when it became blocked.
    blocked_since: Option<(Blocked, Instant)>,
    /// The blocked direction that [`Self::check`] last reported; `None` if it has reported none, or
    /// has reported the end of the blockage.
    reported: Option<Blocked>,
}

impl Directions {
    /// Checks whether the link has become one-way, or has stopped being one-way. `has_stream` says
    /// whether the peer has a stream open to this member. Returns:
    ///
    /// - `Some(Some(direction))` once `direction` has been blocked for [`ONE_WAY_DELAY`];
    /// - `Some(None)` once that direction is no longer blocked;
    /// - `None` if nothing has changed since the last call.
    pub(crate) fn check(&mut self, has_stream: bool, now: Instant) -> Option<Option<Blocked>> {
        let blocked = match (self.dialling, has_stream) {
            (Dialling::Connected, false) => Some(Blocked::FromPeer),
            (Dialling::TurnedAway | Dialling::Unanswered, true) if self.has_called => {
                Some(Blocked::ToPeer)
            }
            _ => None,
        };
        let blocked_before = self.blocked_since.map(|(direction, _)| direction);
        if blocked != blocked_before {
            self.blocked_since = blocked.map(|direction| (direction, now));
        }
        let blocked_long_enough = match self.blocked_since {
            Some((direction, since)) if now - since >= ONE_WAY_DELAY => Some(direction),
            _ => None,
        };
        if blocked_long_enough == self.reported {
            return None;
        }
        self.reported = blocked_long_enough;
        Some(blocked_long_enough)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_direction_is_reported_once_when_it_lasts() {
        let mut directions = Directions { dialling: Dialling::Connected, ..Directions::default() };
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        assert_eq!(directions.check(false, at(0)), None);
        assert_eq!(directions.check(true, at(4)), None);
        assert_eq!(directions.check(false, at(5)), None);
        assert_eq!(directions.check(false, at(10)), Some(Some(Blocked::FromPeer)));
        assert_eq!(directions.check(false, at(11)), None);
        directions.dialling = Dialling::Unanswered;
        directions.has_called = true;
        assert_eq!(directions.check(true, at(12)), Some(None));
        assert_eq!(directions.check(true, at(17)), Some(Some(Blocked::ToPeer)));
    }
}
