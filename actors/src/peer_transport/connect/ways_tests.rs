//! Tests of [`Ways`] with generated sequences of events, on a simulated clock.

use proptest::prelude::*;

use super::*;

const MS: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
const USUAL: Timeouts =
    Timeouts { lookup: SECOND, connect: Duration::from_secs(2), answer: Duration::from_secs(5) };

/// The simulated outcome of all connection attempts on one [`Way`].
#[derive(Clone, Copy, Debug, PartialEq)]
enum Path {
    Connects {
        after_ms: u32,
    },
    Fails(Failure),
    Silent,
    /// Each attempt connects, but the connection ends at once.
    Breaks,
}

struct Running {
    attempt: Attempt,
    ends_at: Instant,
    failure: Option<Failure>,
}

/// A simulated lane that connects to a peer. `paths[i]` is the outcome of its attempts with the
/// protocol and URL `all_ways()[i]`.
struct Lane {
    ways: Ways,
    paths: Vec<Path>,
    now: Instant,
    running: Vec<Running>,
    in_use: Option<usize>,
    outages: Vec<Outage>,
    attempts: usize,
}

fn all_ways() -> [Way; 5] {
    let a = || "a".to_owned();
    let b = || "b".to_owned();
    [Way::Grpc(a()), Way::Grpc(b()), Way::Callback, Way::Http1(a()), Way::Http1(b())]
}

fn position(way: &Way) -> usize {
    all_ways().iter().position(|it| it == way).unwrap()
}

impl Lane {
    fn new(paths: &[Path]) -> Self {
        let now = Instant::now();
        let mut ways = Ways::new(USUAL, BackoffLimits { min: 50 * MS, max: 200 * MS }, 1, now);
        ways.set_urls(&["a".to_owned(), "b".to_owned()]);
        let running = Vec::new();
        let outages = Vec::new();
        Self { ways, paths: paths.to_vec(), now, running, in_use: None, outages, attempts: 0 }
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        loop {
            let ends = self.running.iter().map(|it| it.ends_at);
            let Some(at) = ends.chain(self.ways.next_at()).min().filter(|at| *at <= end) else {
                self.now = end;
                return;
            };
            self.now = self.now.max(at);
            match self.running.iter().position(|it| it.ends_at <= self.now) {
                Some(ended) => self.end_attempt(ended),
                None => self.start_attempt(),
            }
        }
    }

    fn start_attempt(&mut self) {
        let Some(attempt) = self.ways.next_attempt(self.now) else { return };
        let limit = attempt.timeouts.answer;
        let (took, failure) = match self.paths[position(&attempt.way)] {
            Path::Connects { after_ms } if after_ms * MS < limit => (after_ms * MS, None),
            Path::Connects { .. } | Path::Silent => (limit, Some(Failure::Silent)),
            Path::Fails(failure) => (MS, Some(failure)),
            Path::Breaks => (MS, None),
        };
        assert!(self.running.iter().filter(|it| it.attempt.way == attempt.way).count() < 2);
        self.running.push(Running { attempt, ends_at: self.now + took, failure });
        self.attempts += 1;
    }

    fn end_attempt(&mut self, at: usize) {
        let Running { attempt, failure, .. } = self.running.remove(at);
        if let Some(failure) = failure {
            self.outages.extend(self.ways.failed(&attempt, failure, self.now));
            return;
        }
        self.running.clear();
        self.in_use = Some(position(&attempt.way));
        self.ways.connected(attempt.way.clone(), true, self.now);
        if !matches!(self.paths[position(&attempt.way)], Path::Connects { .. }) {
            self.disconnect(Ending::Closed);
        }
    }

    fn disconnect(&mut self, ending: Ending) {
        if self.in_use.take().is_some() {
            self.running.clear();
            self.ways.disconnected(ending, self.now);
        }
    }

    /// Sets the outcome of future attempts on each [`Way`]. Attempts that are already running keep
    /// their old outcome, even if that is a failure.
    fn set_paths(&mut self, paths: &[Path]) {
        let is_changed = self.in_use.is_some_and(|way| self.paths[way] != paths[way]);
        self.paths = paths.to_vec();
        if is_changed {
            self.disconnect(Ending::Closed);
        }
    }
}

const FAST: Path = Path::Connects { after_ms: 1 };
const CLOSED: Path = Path::Fails(Failure::TurnedAway);

fn any_failing_path() -> impl Strategy<Value = Path> + Clone {
    prop::sample::select(&[CLOSED, Path::Fails(Failure::Refused), Path::Silent])
}

fn any_path() -> impl Strategy<Value = Path> + Clone {
    let delays = prop::sample::select(&[1, 299, 301, 1999, 2001, 4999, 5001, 10_001, 39_000]);
    prop_oneof![3 => any_failing_path(), 1 => delays.prop_map(|after_ms| Path::Connects { after_ms })]
}

/// Generates a lane's history as a list of phases. A phase is a tuple: the outcome for each of the
/// five ways, the phase's duration in milliseconds, and how the connection ends after the phase
/// (`None` if it stays open).
fn any_past() -> impl Strategy<Value = Vec<([Path; 5], u32, Option<Ending>)>> {
    let endings = [Ending::Finished, Ending::Closed, Ending::Stuck, Ending::Broken];
    let paths = prop::array::uniform5(prop_oneof![5 => any_path(), 1 => Just(Path::Breaks)]);
    let ending = prop::option::of(prop::sample::select(endings.to_vec()));
    prop::collection::vec((paths, 0..20_000_u32, ending), 0..8)
}

fn lane_after(past: &[([Path; 5], u32, Option<Ending>)]) -> Lane {
    let mut lane = Lane::new(&[CLOSED; 5]);
    for (paths, lasts_ms, ending) in past {
        lane.set_paths(paths);
        lane.ways.wake(lane.now);
        lane.run_for(*lasts_ms * MS);
        if let Some(ending) = ending {
            lane.disconnect(*ending);
        }
    }
    lane
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(500)
    })]

    #[test]
    fn lane_eventually_uses_the_best_working_way(
        past in any_past(),
        paths in prop::array::uniform5(any_path()),
    ) {
        let mut lane = lane_after(&past);
        lane.set_paths(&paths);
        lane.run_for(600 * SECOND);
        let best = paths.iter().position(|path| matches!(path, Path::Connects { .. }));
        let rank = |way: Option<usize>| way.map(|way| all_ways()[way].rank());
        prop_assert_eq!(rank(lane.in_use), rank(best));
    }

    #[test]
    fn failing_ways_delay_a_working_one_by_less_than_a_second(
        mut paths in prop::array::uniform5(any_failing_path()),
        working in 0..5_usize,
    ) {
        paths[working] = FAST;
        let mut lane = Lane::new(&paths);
        lane.run_for(ROUND_SPREAD + 10 * MS);
        prop_assert_eq!(lane.in_use, Some(working));
    }

    #[test]
    fn repaired_way_is_used_within_the_usual_timeout_after_any_outage(
        mut paths in prop::array::uniform5(any_failing_path()),
        lasts_ms in 0..200_000_u32,
        repaired in 0..5_usize,
    ) {
        let mut lane = Lane::new(&paths);
        lane.run_for(lasts_ms * MS);
        paths[repaired] = FAST;
        lane.set_paths(&paths);
        lane.run_for(USUAL.answer + 2 * SECOND);
        prop_assert_eq!(lane.in_use, Some(repaired));
    }
}

#[test]
fn way_whose_connections_end_at_once_yields_to_a_worse_one() {
    let mut lane = Lane::new(&[Path::Breaks, CLOSED, CLOSED, FAST, CLOSED]);
    lane.run_for(SECOND);
    assert_eq!(lane.in_use, Some(3));
    lane.set_paths(&[FAST, CLOSED, CLOSED, FAST, CLOSED]);
    lane.run_for(BROKEN_PERIOD + UPGRADE_DELAY_MAX);
    assert_eq!(lane.in_use, Some(0));
}

#[test]
fn stuck_lane_tries_the_next_url_and_failed_snapshot_tries_all_ways() {
    let used = |ending| {
        let mut lane = Lane::new(&[FAST; 5]);
        [(); 6].map(|()| {
            lane.run_for(100 * MS);
            let way = lane.in_use.unwrap();
            lane.disconnect(ending);
            way
        })
    };
    assert_eq!(used(Ending::Stuck), [0, 1, 0, 1, 0, 1]);
    assert_eq!(used(Ending::Broken), [0, 1, 2, 3, 4, 0]);
    assert_eq!(used(Ending::Finished), [0; 6]);
}

#[test]
fn peer_is_turned_away_at_once_only_if_a_url_closes_all_protocols() {
    let mut lane = Lane::new(&[FAST; 5]);
    lane.run_for(SECOND);
    lane.set_paths(&[CLOSED; 5]);
    lane.run_for(5 * MS);
    assert_eq!(lane.outages.first(), Some(&Outage::TurnedAway));

    let mut lane = Lane::new(&[CLOSED, CLOSED, CLOSED, FAST, FAST]);
    lane.run_for(60 * SECOND);
    assert_eq!(lane.outages, []);
    assert!(lane.attempts < 100, "{} attempts to return to HTTP/2", lane.attempts);
}

#[test]
fn removed_member_makes_no_further_attempt() {
    let mut lane = Lane::new(&[Path::Fails(Failure::Removed), FAST, FAST, FAST, FAST]);
    lane.run_for(60 * SECOND);
    assert_eq!((lane.attempts, lane.in_use), (1, None));
}
