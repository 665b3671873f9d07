//! Which directions of a link work.
//!
//! | this member dials | the peer dials | the peer is |
//! |---|---|---|
//! | connected | connected | active |
//! | connected | no | active; the link is one-way |
//! | fails | connected | active, if it calls back or uses etcd's protocol; the link is one-way |
//! | is refused or reset | no | gone: its process has probably exited, unless the link was one-way |
//! | gets no answer | no | inactive |

use std::time::{Duration, Instant};

/// A link is reported as one-way after this time. While members connect, each link is one-way for a
/// moment.
const ONE_WAY_DELAY: Duration = Duration::from_secs(5);

/// The last result of the urgent lane's attempts to connect.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Dialling {
    #[default]
    Pending,
    Connected,
    TurnedAway,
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

#[derive(Debug, Default)]
pub(crate) struct Directions {
    pub(crate) dialling: Dialling,
    /// Whether the peer has called since the urgent lane last lost its connection. An older stream
    /// of the peer may be dead, although it is still open.
    pub(crate) has_called: bool,
    /// The peer is active only because of its streams of etcd's protocol.
    pub(crate) relies_on_streams: bool,
    /// Whether the peer opened the last working connection. If so, a refused connection does not
    /// mean that the peer's process has exited.
    pub(crate) is_one_way: bool,
    blocked_since: Option<(Blocked, Instant)>,
    reported: Option<Blocked>,
}

impl Directions {
    /// Checks whether the link is one-way. `has_stream` is whether the peer has a stream open.
    /// Returns `Some(Some(direction))` once a direction has been blocked for [`ONE_WAY_DELAY`],
    /// `Some(None)` once that direction is no longer blocked, and `None` if nothing has changed.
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
        let lasting = match self.blocked_since {
            Some((direction, since)) if now - since >= ONE_WAY_DELAY => Some(direction),
            _ => None,
        };
        if lasting == self.reported {
            return None;
        }
        self.reported = lasting;
        Some(lasting)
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
