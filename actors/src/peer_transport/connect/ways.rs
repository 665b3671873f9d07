//! Decides how a lane reaches its peer. It has no I/O and no clock.
//!
//! The *ways* to a peer are, best first: gRPC at each URL, a callback, and HTTP/1.1 at each URL.
//!
//! - A round tries the ways in order. A way begins when the previous one has failed, or has been silent
//!   for a moment. The first connection wins.
//! - While a lane is connected, rounds go on with the better ways.
//! - A way that was silent gets a patient attempt, whose timeout grows. Attempts with the usual timeouts
//!   continue beside it: the patient attempt may wait on a dead connection.
//! - A way that connects and then fails its lane is tried after all others.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::backoff::Backoff;
use super::dialer::Timeouts;

/// The last way of a round begins this long after the first one, at the latest.
const ROUND_SPREAD: Duration = Duration::from_millis(600);
/// The timeout of the first and of the longest patient attempt, as a multiple of the usual one.
const PATIENCE: (u32, u32) = (2, 8);
/// The longest delay between two rounds while a lane is connected.
const UPGRADE_DELAY_MAX: Duration = Duration::from_secs(5);
/// A way is broken when this many connections in a row have lasted for less than [`SHORT_CONNECTION`].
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
    /// Lower is better.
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
    /// A member has answered, and one of the two has refused the other.
    Refused,
    /// This member was removed from the cluster. No further attempt follows.
    Removed,
}

/// The result of a round in which this member could not dial the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outage {
    /// A URL turns away all protocols, as does a machine whose member has ended.
    TurnedAway,
    Unanswered,
}

/// Why a connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// It has carried a whole snapshot.
    Finished,
    Closed,
    /// Its path drops large packets. Another URL may have another path, but another protocol has not.
    Stuck,
    /// It has failed to carry a snapshot.
    Broken,
}

/// What is known of one way.
#[derive(Debug)]
struct Candidate {
    way: Way,
    has_usual_attempt: bool,
    /// The start of the running patient attempt.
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
            patience: PATIENCE.0,
            last_failure: None,
            short_connections: 0,
            broken_at: None,
        }
    }

    /// Starts an attempt, unless the running ones suffice.
    fn start(&mut self, usual: Timeouts, now: Instant) -> Option<Attempt> {
        let is_young = |since: Instant| now < since + usual.connect;
        if self.has_usual_attempt || self.patient_since.is_some_and(is_young) {
            return None;
        }
        let way = self.way.clone();
        if self.patient_since.is_none() && self.last_failure == Some(Failure::Silent) {
            let timeouts = Timeouts::all(usual.answer * self.patience);
            (self.patient_since, self.patience) = (Some(now), PATIENCE.1.min(2 * self.patience));
            return Some(Attempt { way, timeouts, is_patient: true });
        }
        self.has_usual_attempt = true;
        Some(Attempt { way, timeouts: usual, is_patient: false })
    }
}

#[derive(Debug)]
enum State {
    /// With the way of the last connection. No better way delays it.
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
    delays: (Duration, Duration),
    backoff: Backoff,
    /// By rank.
    candidates: Vec<Candidate>,
    state: State,
    /// The ways of this round that have not begun.
    round: VecDeque<Way>,
    last_started: Option<Way>,
    next_at: Instant,
}

impl Ways {
    /// `delays` are the shortest and the longest delay between two rounds without a connection.
    pub(crate) fn new(
        timeouts: Timeouts,
        delays: (Duration, Duration),
        seed: u64,
        now: Instant,
    ) -> Self {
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

    /// Sets the peer's URLs. An existing connection stays.
    pub(crate) fn set_urls(&mut self, urls: &[String]) {
        self.candidates.retain(|it| it.way.url().is_none_or(|url| urls.iter().any(|it| it == url)));
        for way in urls.iter().flat_map(|url| [Way::Grpc(url.clone()), Way::Http1(url.clone())]) {
            if self.candidate(&way).is_none() {
                self.candidates.push(Candidate::new(way));
            }
        }
        self.candidates.sort_by_key(|it| it.way.rank());
    }

    /// Ends the delay before the next round of a lane without a connection.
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

    /// Returns an attempt that must begin now. Its failure must be reported, unless it is cancelled.
    pub(crate) fn next_attempt(&mut self, now: Instant) -> Option<Attempt> {
        self.next_at().filter(|at| *at <= now)?;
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
            attempt = self.candidate(&way).and_then(|it| it.start(timeouts, now));
        }
        self.last_started = attempt.as_ref().map(|attempt| attempt.way.clone());
        self.next_at = now + self.delay();
        attempt
    }

    /// The delay before the next way of this round, or before the next round.
    fn delay(&mut self) -> Duration {
        match &self.state {
            _ if self.round.is_empty() => self.backoff.delay(),
            State::Connecting(Some(last)) if self.round.contains(last) => Duration::ZERO,
            _ => ROUND_SPREAD / (self.candidates.len() as u32 - 1).max(1),
        }
    }

    /// The ways that would improve the lane's state.
    fn wanted(&self, now: Instant) -> impl Iterator<Item = &Candidate> {
        self.candidates.iter().filter(move |it| match &self.state {
            State::Connected { way, .. } => {
                it.way.rank() < way.rank()
                    && it.broken_at.is_none_or(|at| now >= at + BROKEN_PERIOD)
            }
            State::Connecting(_) | State::Removed => true,
        })
    }

    /// Records a failed attempt. Returns an outage once all protocols have failed at the attempt's URL,
    /// unless another URL may still work.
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

    /// Records a connection. The running attempts must be cancelled. `may_upgrade` is false if the peer
    /// runs etcd, which has no better way.
    pub(crate) fn connected(&mut self, way: Way, may_upgrade: bool, now: Instant) {
        self.candidates.sort_by_key(|it| (it.way.rank(), it.way != way));
        self.restart(State::Connected { way, since: now, may_upgrade }, UPGRADE_DELAY_MAX);
        self.next_at = now + self.backoff.delay();
    }

    /// Records the end of the connection. The running attempts must be cancelled.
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
        self.restart(State::Connecting(is_usable.then_some(way)), self.delays.1);
        // Usually at once: the next attempt shows whether the peer has ended, which may be the leader.
        self.next_at = since + self.backoff.delay();
    }

    /// Forgets the running attempts, which must be cancelled, and the earlier failures.
    pub(crate) fn cancel_attempts(&mut self) {
        self.round.clear();
        for it in &mut self.candidates {
            let short_connections = it.short_connections;
            let broken_at = it.broken_at;
            *it = Candidate { short_connections, broken_at, ..Candidate::new(it.way.clone()) };
        }
    }

    fn restart(&mut self, state: State, delay_max: Duration) {
        self.cancel_attempts();
        self.state = state;
        self.backoff.restart(delay_max.max(self.delays.1));
    }

    fn candidate(&mut self, way: &Way) -> Option<&mut Candidate> {
        self.candidates.iter_mut().find(|it| it.way == *way)
    }
}

#[cfg(test)]
#[path = "ways_tests.rs"]
mod tests;
