//! Decides which protocol and URL a lane tries next to connect to its peer. This module does no I/O
//! and reads no clock.
//!
//! A *way* is a protocol together with a URL. The ways to a peer are, best first: gRPC at each URL,
//! gRPC on a connection that the peer opens (a callback), and HTTP/1.1 at each URL.
//!
//! - A *round* tries the ways in order. The next attempt starts when the previous attempt has
//!   failed, or has had no answer for a moment. The first attempt that connects is used.
//! - While a lane is connected, further rounds try only ways that are better than the current way.
//! - A way that timed out gets an *extended* attempt: an attempt whose timeout is longer, and grows
//!   after each further timeout. Attempts with the usual timeouts continue in parallel, because the
//!   extended attempt may be waiting on a dead connection.
//! - A way is *broken* if its connections open, but then fail. Broken ways are tried last.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::backoff::Backoff;
use super::dialer::Timeouts;
use crate::peer_transport::settings::BackoffLimits;

/// A round of attempts tries each protocol and URL once. The round's last attempt starts at most
/// this long after its first attempt.
const ROUND_SPREAD: Duration = Duration::from_millis(600);
/// After an attempt has timed out, the next attempt gets a longer timeout: the usual timeout times
/// this factor.
const TIMEOUT_FACTOR_MIN: u32 = 2;
/// Each time an attempt with longer timeouts starts, the timeout factor for the next such attempt
/// doubles, up to this limit.
const TIMEOUT_FACTOR_MAX: u32 = 8;
/// While a lane is connected, it keeps trying to get a better kind of connection. This is the
/// longest delay between two rounds of such attempts.
const UPGRADE_DELAY_MAX: Duration = Duration::from_secs(5);
/// A [`Way`] is marked as broken after this many short connections in a row. A connection is short
/// if it lasts less than [`SHORT_CONNECTION`].
const SHORT_CONNECTIONS_MAX: u32 = 3;
const SHORT_CONNECTION: Duration = Duration::from_secs(10);
/// A connected lane does not try to upgrade to a broken [`Way`] until this much time has passed
/// since the way was marked as broken.
const BROKEN_PERIOD: Duration = Duration::from_secs(30);

/// One way to connect to a peer: a protocol, and the URL to dial.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Way {
    Grpc(String),
    /// gRPC on a connection that the peer opens.
    Callback,
    /// etcd's protocol, over HTTP/1.1.
    Http1(String),
}

impl Way {
    /// Ranks the kinds of connection by preference. A lower rank is better.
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

/// One attempt to connect to the peer.
#[derive(Clone, Debug)]
pub(crate) struct Attempt {
    pub(crate) way: Way,
    pub(crate) timeouts: Timeouts,
    /// Whether the attempt has longer timeouts than usual, because an earlier attempt timed out.
    is_extended: bool,
}

/// Why an attempt has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The connection was refused or closed, or the server that answered is not a member.
    TurnedAway,
    /// The attempt timed out.
    Silent,
    /// The peer has answered, but it refused this member, or this member refused the peer.
    Refused,
    /// This member was removed from the cluster. No further attempt follows.
    Removed,
}

/// The reason why this member cannot dial the peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outage {
    /// At one of the peer's URLs, the connections of all protocols were refused or closed. This
    /// happens after the peer's process has exited.
    TurnedAway,
    /// The attempts failed for another reason, such as a timeout.
    Unanswered,
}

/// Why a connection has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The connection is no longer needed, because its snapshot was sent completely.
    Finished,
    /// The connection was closed, or has timed out.
    Closed,
    /// The connection's network path drops large packets. Another URL may use another path, but
    /// another protocol at the same URL would not help.
    Stuck,
    /// A snapshot transfer has failed on the connection.
    Broken,
}

/// A [`Way`] to connect to the peer, with its running attempts and its past failures.
#[derive(Debug)]
struct Candidate {
    way: Way,
    /// Whether an attempt with the usual timeouts is running.
    has_usual_attempt: bool,
    /// The start time of the running attempt with extended timeouts; `None` if no such attempt is
    /// running.
    extended_since: Option<Instant>,
    /// The next attempt with extended timeouts multiplies the usual timeout by this factor.
    timeout_factor: u32,
    last_failure: Option<Failure>,
    /// Number of connections in a row that lasted less than [`SHORT_CONNECTION`].
    short_connections: u32,
    /// When `way` was marked as broken, because its connections failed after opening; `None` if it
    /// is not broken.
    broken_at: Option<Instant>,
}

impl Candidate {
    fn new(way: Way) -> Self {
        Self {
            way,
            has_usual_attempt: false,
            extended_since: None,
            timeout_factor: TIMEOUT_FACTOR_MIN,
            last_failure: None,
            short_connections: 0,
            broken_at: None,
        }
    }

    /// Starts an attempt to connect with this protocol and URL. If the last attempt timed out, the
    /// new attempt gets extended timeouts instead of `usual`, unless an extended attempt is already
    /// running. Returns `None` if an attempt with the usual timeouts is running, or an extended
    /// attempt has only just started.
    fn start(&mut self, usual: Timeouts, now: Instant) -> Option<Attempt> {
        let has_just_started = |since: Instant| now < since + usual.connect;
        if self.has_usual_attempt || self.extended_since.is_some_and(has_just_started) {
            return None;
        }
        let way = self.way.clone();
        let has_timed_out = self.last_failure == Some(Failure::Silent);
        if has_timed_out && self.extended_since.is_none() {
            let timeouts = Timeouts::all(usual.answer * self.timeout_factor);
            self.extended_since = Some(now);
            self.timeout_factor = TIMEOUT_FACTOR_MAX.min(2 * self.timeout_factor);
            return Some(Attempt { way, timeouts, is_extended: true });
        }
        self.has_usual_attempt = true;
        Some(Attempt { way, timeouts: usual, is_extended: false })
    }
}

#[derive(Debug)]
enum State {
    /// The lane has no connection. The field is the [`Way`] of the last connection, unless that way
    /// has proved unusable. It is tried at once, in parallel with the attempts on better ways.
    Connecting(Option<Way>),
    Connected {
        way: Way,
        since: Instant,
        may_upgrade: bool,
    },
    Removed,
}

/// Schedules the connection attempts of one lane; see the [module](self).
#[derive(Debug)]
pub(crate) struct Ways {
    timeouts: Timeouts,
    delays: BackoffLimits,
    backoff: Backoff,
    /// All combinations of protocol and URL that can be tried, best first.
    candidates: Vec<Candidate>,
    state: State,
    /// The protocols and URLs that the current round of attempts has not tried yet.
    round: VecDeque<Way>,
    /// The protocol and URL of the most recently started attempt.
    last_started: Option<Way>,
    /// When the next attempt is due.
    next_at: Instant,
}

impl Ways {
    /// Creates the schedule for a lane without a connection. `delays` limits the backoff between
    /// two rounds of attempts, and `seed` seeds the backoff's jitter.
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
            // A callback has no URL, and is always kept.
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

    /// Skips the backoff delay, so that the next round of attempts starts now. Does nothing if the
    /// lane is connected, or is in the middle of a round.
    pub(crate) fn wake(&mut self, now: Instant) {
        if matches!(self.state, State::Connecting(_)) && self.round.is_empty() {
            self.next_at = self.next_at.min(now);
        }
    }

    /// The time at which [`Self::next_attempt`] must be called; `None` if no attempt is needed.
    pub(crate) fn next_at(&self) -> Option<Instant> {
        match &self.state {
            State::Connecting(_) => Some(self.next_at),
            // Rank 0 is the best, so a way with a higher rank can still be improved on.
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
            // Start a new round of attempts.
            let mut wanted: Vec<&Candidate> = self.wanted(now).collect();
            // Broken ways go last, because `None` sorts before `Some`.
            wanted.sort_by_key(|it| it.broken_at);
            self.round = wanted.into_iter().map(|it| it.way.clone()).collect();
        }
        // Take ways from the round until one of them can start an attempt.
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

    /// Returns the delay before the next attempt: a short gap within a round, or the backoff delay
    /// between two rounds.
    fn delay(&mut self) -> Duration {
        if self.round.is_empty() {
            return self.backoff.delay();
        }
        // The protocol and URL of the last connection are likely to work again. So do not wait
        // between attempts until the round has reached them.
        if let State::Connecting(Some(last_used)) = &self.state
            && self.round.contains(last_used)
        {
            return Duration::ZERO;
        }
        let attempts_per_round = self.candidates.len() as u32;
        let gaps_per_round = (attempts_per_round - 1).max(1);
        ROUND_SPREAD / gaps_per_round
    }

    /// The candidates that the next round of attempts should try. A lane without a connection tries
    /// all candidates. A connected lane tries only candidates that are better than its connection,
    /// and were not marked as broken recently.
    fn wanted(&self, now: Instant) -> impl Iterator<Item = &Candidate> {
        self.candidates.iter().filter(move |it| match &self.state {
            State::Connected { way, .. } => {
                let is_better = it.way.rank() < way.rank();
                is_better && it.broken_at.is_none_or(|broken_at| now >= broken_at + BROKEN_PERIOD)
            }
            State::Connecting(_) | State::Removed => true,
        })
    }

    /// Records a failed attempt. Returns an [`Outage`] if the failures so far show that the peer
    /// cannot be dialled; see [`Self::outage`].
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
        // If the newest attempt has failed, start the round's next attempt without a delay.
        let is_newest = self.last_started.as_ref() == Some(&attempt.way);
        if is_newest && !self.round.is_empty() {
            self.next_at = now;
        }
        let candidate = self.candidate(&attempt.way)?;
        candidate.last_failure = Some(failure);
        candidate.short_connections = 0;
        if attempt.is_extended {
            candidate.extended_since = None;
        } else {
            candidate.has_usual_attempt = false;
        }
        // A callback has no URL, and its failure says nothing about dialling the peer.
        let url = attempt.way.url()?;
        self.outage(url, now)
    }

    /// Called after an attempt at `url` has failed. Returns an [`Outage`] if the peer cannot be
    /// dialled. That is the case if `url` refuses or closes the connections of all protocols, or if
    /// the attempts with every protocol and URL have failed.
    fn outage(&self, url: &str, now: Instant) -> Option<Outage> {
        let has_dialled_connection =
            matches!(&self.state, State::Connected { way, .. } if *way != Way::Callback);
        if has_dialled_connection {
            return None;
        }
        // There is no outage yet while this round has another protocol to try at `url`.
        if self.round.iter().any(|way| way.url() == Some(url)) {
            return None;
        }
        let ways_with_url = || self.wanted(now).filter(|it| it.way.url().is_some());
        let mut ways_at_this_url = ways_with_url().filter(|it| it.way.url() == Some(url));
        if ways_at_this_url.all(|it| it.last_failure == Some(Failure::TurnedAway)) {
            return Some(Outage::TurnedAway);
        }
        let have_all_failed = ways_with_url().all(|it| it.last_failure.is_some());
        have_all_failed.then_some(Outage::Unanswered)
    }

    /// Records that the lane has connected with the protocol and URL of `way`. The caller must
    /// cancel the running attempts. `may_upgrade` says whether to keep trying to get a better
    /// connection. It is false if the peer runs etcd, which supports only HTTP/1.1.
    pub(crate) fn connected(&mut self, way: Way, may_upgrade: bool, now: Instant) {
        // Move `way` before the other ways of the same rank (`false` sorts first).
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
            // Within each rank, move the stuck URL behind the other URLs (`true` sorts last).
            self.candidates.sort_by_key(|it| (it.way.rank(), it.way.url() == way.url()));
        } else if let Some(used) = self.candidate(&way) {
            let is_short = ending == Ending::Closed && now < since + SHORT_CONNECTION;
            used.short_connections = if is_short { used.short_connections + 1 } else { 0 };
            if used.short_connections >= SHORT_CONNECTIONS_MAX {
                is_usable = false;
            }
            used.broken_at = if is_usable { None } else { Some(now) };
        }
        let way_to_retry = is_usable.then_some(way);
        self.restart(State::Connecting(way_to_retry), self.delays.max);
        // The backoff delay counts from the time at which the connection was opened, so it has
        // usually passed already, and the lane retries at once. A quick retry speeds up failover,
        // because a refused attempt shows that the peer, which may be the leader, has exited.
        self.next_at = since + self.backoff.delay();
    }

    /// Forgets the running attempts and the failures of earlier attempts. Keeps the record of
    /// connections that failed after opening. The caller must cancel the running attempts.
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

    /// Enters `state`, forgets the running attempts, and resets the backoff to its shortest delay.
    /// The backoff can then grow to `delay_max` or to the configured maximum, whichever is longer.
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
