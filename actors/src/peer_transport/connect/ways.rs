//! Decides how a lane reaches its peer. It has no I/O and no clock.
//!
//! A *way* is a protocol together with a URL. The ways to a peer are, best first: gRPC at each URL,
//! gRPC on a connection that the peer opens (a callback), and HTTP/1.1 at each URL.
//!
//! - A *round* tries the ways in order. The next attempt starts when the previous attempt has
//!   failed, or has had no answer for a moment. The first connection wins.
//! - While a lane is connected, further rounds try only the better ways.
//! - A way that timed out gets a *patient* attempt, with a longer timeout each time. Attempts with
//!   the usual timeouts continue beside it, because the patient attempt may wait on a dead
//!   connection.
//! - A way is *broken* if its connections open, but then fail. Broken ways are tried last.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::backoff::Backoff;
use super::dialer::Timeouts;
use crate::peer_transport::settings::BackoffLimits;

/// The last attempt of a round starts at most this long after the first attempt.
const ROUND_SPREAD: Duration = Duration::from_millis(600);
/// After a timeout, the next attempt gets this multiple of the usual timeout.
const PATIENCE_MIN: u32 = 2;
/// The multiple of the usual timeout doubles after each further timeout, up to this limit.
const PATIENCE_MAX: u32 = 8;
/// The longest delay between two rounds while a lane is connected.
const UPGRADE_DELAY_MAX: Duration = Duration::from_secs(5);
/// A way is broken when this many connections in a row have lasted for less than
/// [`SHORT_CONNECTION`].
const SHORT_CONNECTIONS_MAX: u32 = 3;
const SHORT_CONNECTION: Duration = Duration::from_secs(10);
/// A connected lane does not return to a broken way for this long.
const BROKEN_PERIOD: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    Grpc(String),
    /// gRPC on a connection that the peer opens.
    Callback,
    /// etcd's protocol.
    Http1(String),
}

impl Way {
    /// The preference among the ways. A lower rank is better.
    fn rank(&self) -> u8 {
        match self {
            Self::Grpc(_) => 0,
            Self::Callback => 1,
            Self::Http1(_) => 2,
        }
    }

    fn url(&self) -> Option<&str> {
        match self {
            Self::Grpc(url) | Self::Http1(url) => Some(url),
            Self::Callback => None,
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub(crate) way: Way,
    pub(crate) timeouts: Timeouts,
    is_patient: bool,
}

/// Why an attempt has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The connection was refused or closed, or another program has answered.
    TurnedAway,
    Silent,
    /// The peer has answered, but it refused this member, or this member refused the peer.
    Refused,
    /// This member was removed from the cluster. No further attempt follows.
    Removed,
}

/// The result of a round in which this member could not dial the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outage {
    /// Connections to a URL are refused or closed for all protocols, as happens after the peer's
    /// process has exited.
    TurnedAway,
    Unanswered,
}

/// Why a connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The connection has carried a whole snapshot.
    Finished,
    Closed,
    /// The connection's network path drops large packets. Another URL may use another path, but
    /// another protocol at the same URL would not help.
    Stuck,
    /// A snapshot transfer has failed on the connection.
    Broken,
}

/// A way to the peer, with its running attempts and its past failures.
#[derive(Debug)]
struct Candidate {
    way: Way,
    has_usual_attempt: bool,
    /// The start of the running attempt with a longer timeout, if there is one.
    patient_since: Option<Instant>,
    patience: u32,
    last_failure: Option<Failure>,
    short_connections: u32,
    broken_at: Option<Instant>,
}

impl Candidate {
    fn new(way: Way) -> Self {
        Self {
            way,
            has_usual_attempt: false,
            patient_since: None,
            patience: PATIENCE_MIN,
            last_failure: None,
            short_connections: 0,
            broken_at: None,
        }
    }

    /// Starts an attempt, unless a usual attempt is running, or a patient attempt has just started.
    fn start(&mut self, usual: Timeouts, now: Instant) -> Option<Attempt> {
        let is_young = |since: Instant| now < since + usual.connect;
        if self.has_usual_attempt || self.patient_since.is_some_and(is_young) {
            return None;
        }
        let way = self.way.clone();
        if self.patient_since.is_none() && self.last_failure == Some(Failure::Silent) {
            let timeouts = Timeouts::all(usual.answer * self.patience);
            self.patient_since = Some(now);
            self.patience = PATIENCE_MAX.min(2 * self.patience);
            return Some(Attempt { way, timeouts, is_patient: true });
        }
        self.has_usual_attempt = true;
        Some(Attempt { way, timeouts: usual, is_patient: false })
    }
}

#[derive(Debug)]
enum State {
    /// The lane has no connection. Holds the way of the last connection, if that way is still
    /// usable: its attempt starts without waiting for the better ways.
    Connecting(Option<Way>),
    Connected {
        way: Way,
        since: Instant,
        may_upgrade: bool,
    },
    Removed,
}

/// The core; see the [module](self).
#[derive(Debug)]
pub(crate) struct Ways {
    timeouts: Timeouts,
    delays: BackoffLimits,
    backoff: Backoff,
    /// All ways, best first.
    candidates: Vec<Candidate>,
    state: State,
    /// The ways that this round has not tried yet.
    round: VecDeque<Way>,
    last_started: Option<Way>,
    next_at: Instant,
}

impl Ways {
    /// `delays` are the shortest and the longest delay between two rounds without a connection.
    pub(crate) fn new(timeouts: Timeouts, delays: BackoffLimits, seed: u64, now: Instant) -> Self {
        Self {
            timeouts,
            delays,
            backoff: Backoff::new(delays, seed),
            candidates: vec![Candidate::new(Way::Callback)],
            state: State::Connecting(None),
            round: VecDeque::new(),
            last_started: None,
            next_at: now,
        }
    }

    /// Sets the peer's URLs. An existing connection stays open.
    pub(crate) fn set_urls(&mut self, urls: &[String]) {
        self.candidates.retain(|candidate| match candidate.way.url() {
            Some(url) => urls.iter().any(|current| current == url),
            None => true,
        });
        for url in urls {
            for way in [Way::Grpc(url.clone()), Way::Http1(url.clone())] {
                if self.candidate(&way).is_none() {
                    self.candidates.push(Candidate::new(way));
                }
            }
        }
        self.candidates.sort_by_key(|it| it.way.rank());
    }

    /// If the lane has no connection, lets the next round start now.
    pub(crate) fn wake(&mut self, now: Instant) {
        if matches!(self.state, State::Connecting(_)) && self.round.is_empty() {
            self.next_at = self.next_at.min(now);
        }
    }

    /// The time at which [`Self::next_attempt`] must be called.
    pub(crate) fn next_at(&self) -> Option<Instant> {
        match &self.state {
            State::Connecting(_) => Some(self.next_at),
            State::Connected { way, may_upgrade: true, .. } if way.rank() > 0 => Some(self.next_at),
            State::Connected { .. } | State::Removed => None,
        }
    }

    /// Returns the attempt that must start now, if any. The caller must report the attempt's
    /// failure to [`Self::failed`], unless it cancels the attempt.
    pub(crate) fn next_attempt(&mut self, now: Instant) -> Option<Attempt> {
        if self.next_at()? > now {
            return None;
        }
        if self.round.is_empty() {
            let mut wanted: Vec<&Candidate> = self.wanted(now).collect();
            wanted.sort_by_key(|it| it.broken_at);
            self.round = wanted.into_iter().map(|it| it.way.clone()).collect();
        }
        let mut attempt = None;
        let timeouts = self.timeouts;
        while attempt.is_none()
            && let Some(way) = self.round.pop_front()
        {
            if let Some(candidate) = self.candidate(&way) {
                attempt = candidate.start(timeouts, now);
            }
        }
        self.last_started = attempt.as_ref().map(|attempt| attempt.way.clone());
        self.next_at = now + self.delay();
        attempt
    }

    /// The delay before the next way of this round, or before the next round.
    fn delay(&mut self) -> Duration {
        if self.round.is_empty() {
            return self.backoff.delay();
        }
        match &self.state {
            State::Connecting(Some(last)) if self.round.contains(last) => Duration::ZERO,
            _ => ROUND_SPREAD / (self.candidates.len() as u32 - 1).max(1),
        }
    }

    /// The ways to try: all ways if the lane has no connection, and otherwise the better ways that
    /// were not broken recently.
    fn wanted(&self, now: Instant) -> impl Iterator<Item = &Candidate> {
        self.candidates.iter().filter(move |it| match &self.state {
            State::Connected { way, .. } => {
                it.way.rank() < way.rank()
                    && it.broken_at.is_none_or(|at| now >= at + BROKEN_PERIOD)
            }
            State::Connecting(_) | State::Removed => true,
        })
    }

    /// Records a failed attempt. Returns an outage once all protocols have failed at the attempt's
    /// URL, unless another URL may still work.
    pub(crate) fn failed(
        &mut self,
        attempt: &Attempt,
        failure: Failure,
        now: Instant,
    ) -> Option<Outage> {
        if failure == Failure::Removed {
            self.state = State::Removed;
            return Some(Outage::Unanswered);
        }
        if self.last_started.as_ref() == Some(&attempt.way) && !self.round.is_empty() {
            self.next_at = now;
        }
        let candidate = self.candidate(&attempt.way)?;
        candidate.last_failure = Some(failure);
        candidate.short_connections = 0;
        if attempt.is_patient {
            candidate.patient_since = None;
        } else {
            candidate.has_usual_attempt = false;
        }
        self.outage(attempt.way.url()?, now)
    }

    fn outage(&self, url: &str, now: Instant) -> Option<Outage> {
        let is_dialled =
            matches!(&self.state, State::Connected { way, .. } if *way != Way::Callback);
        if is_dialled || self.round.iter().any(|way| way.url() == Some(url)) {
            return None;
        }
        let dialled = || self.wanted(now).filter(|it| it.way.url().is_some());
        let mut at_url = dialled().filter(|it| it.way.url() == Some(url));
        if at_url.all(|it| it.last_failure == Some(Failure::TurnedAway)) {
            return Some(Outage::TurnedAway);
        }
        dialled().all(|it| it.last_failure.is_some()).then_some(Outage::Unanswered)
    }

    /// Records a connection. The caller must cancel the running attempts. `may_upgrade` is false if
    /// the peer runs etcd, which supports no better way.
    pub(crate) fn connected(&mut self, way: Way, may_upgrade: bool, now: Instant) {
        self.candidates.sort_by_key(|it| (it.way.rank(), it.way != way));
        self.restart(State::Connected { way, since: now, may_upgrade }, UPGRADE_DELAY_MAX);
        self.next_at = now + self.backoff.delay();
    }

    /// Records the end of the connection. The caller must cancel the running attempts.
    pub(crate) fn disconnected(&mut self, ending: Ending, now: Instant) {
        let State::Connected { way, since, .. } = &self.state else { return };
        let way = way.clone();
        let since = *since;
        let mut is_usable = matches!(ending, Ending::Finished | Ending::Closed);
        if ending == Ending::Stuck {
            self.candidates.sort_by_key(|it| (it.way.rank(), it.way.url() == way.url()));
        } else if let Some(used) = self.candidate(&way) {
            let is_short = ending == Ending::Closed && now < since + SHORT_CONNECTION;
            used.short_connections = if is_short { used.short_connections + 1 } else { 0 };
            is_usable &= used.short_connections < SHORT_CONNECTIONS_MAX;
            used.broken_at = (!is_usable).then_some(now);
        }
        self.restart(State::Connecting(is_usable.then_some(way)), self.delays.max);
        // The delay counts from the start of the connection, so it has usually passed. Retrying at
        // once matters: the attempt shows whether the peer, which may be the leader, has exited.
        self.next_at = since + self.backoff.delay();
    }

    /// Forgets the running attempts and the earlier failures. The caller must cancel the attempts.
    pub(crate) fn cancel_attempts(&mut self) {
        self.round.clear();
        for candidate in &mut self.candidates {
            *candidate = Candidate {
                short_connections: candidate.short_connections,
                broken_at: candidate.broken_at,
                ..Candidate::new(candidate.way.clone())
            };
        }
    }

    fn restart(&mut self, state: State, delay_max: Duration) {
        self.cancel_attempts();
        self.state = state;
        self.backoff.restart(delay_max.max(self.delays.max));
    }

    fn candidate(&mut self, way: &Way) -> Option<&mut Candidate> {
        self.candidates.iter_mut().find(|it| it.way == *way)
    }
}

#[cfg(test)]
#[path = "ways_tests.rs"]
mod tests;
