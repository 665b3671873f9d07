//! Shares a member's disk between the log and background jobs: writing a block file, reading it
//! back, and filling a new segment with zeros.
//!
//! A job works in *pieces*, and a sync of the log may wait for one piece. So pieces are sized by the
//! time that they take. The first matching row applies:
//!
//! | situation | a piece | pause |
//! |---|---|---|
//! | the member waits for a job, or the log is idle | 1 MiB | none |
//! | the job is not far ahead of the log, or has run for `GENTLE_TIME_MAX` | `BRISK_PIECE_TIME` | none |
//! | otherwise | `GENTLE_PIECE_TIME` | `PAUSE_FACTOR` times the piece's time |

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

/// Sizes of pieces are powers of two, so that they suit direct writes.
const PIECE_BYTES_MIN: usize = 64 << 10;
pub(crate) const PIECE_BYTES_MAX: usize = 1 << 20;

const GENTLE_PIECE_TIME: Duration = Duration::from_micros(100);
const BRISK_PIECE_TIME: Duration = Duration::from_millis(20);

/// On a disk with a high latency, small pieces would delay a checkpoint by minutes.
const GENTLE_TIME_MAX: Duration = Duration::from_secs(15);

const PAUSE_FACTOR: u32 = 30;
/// With longer pauses, a job would take minutes on a disk with a high latency.
const PAUSE_MAX: Duration = Duration::from_millis(10);

/// A job pauses only while it has moved this many times as many bytes as the log. So pauses add
/// little to the memory of unsaved values.
const LEAD_FACTOR: u64 = 16;

/// The log counts as idle after this time without a write.
const IDLE_AFTER: Duration = Duration::from_secs(1);

/// The pacer of one disk. Its clones share it. Jobs run at full speed until the log has written.
#[derive(Clone, Debug, Default)]
pub struct Pacer(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    logged_bytes: AtomicU64,
    hurries: AtomicUsize,
}

/// While this guard exists, all jobs run at full speed.
#[derive(Debug)]
#[must_use]
pub struct Hurry(Arc<Shared>);

impl Drop for Hurry {
    fn drop(&mut self) {
        self.0.hurries.fetch_sub(1, Relaxed);
    }
}

impl Pacer {
    /// Suspends the pacing, because the caller waits for a job.
    pub fn hurry(&self) -> Hurry {
        self.0.hurries.fetch_add(1, Relaxed);
        Hurry(Arc::clone(&self.0))
    }

    /// Ends the pacing, because the member stops.
    pub fn end(&self) {
        self.0.hurries.fetch_add(1, Relaxed);
    }

    pub(crate) fn add_logged(&self, bytes: u64) {
        self.0.logged_bytes.fetch_add(bytes, Relaxed);
    }

    pub(crate) fn begin_job(self) -> PacedJob {
        let logged_bytes = self.0.logged_bytes.load(Relaxed);
        let has_logged = logged_bytes > 0;
        PacedJob {
            shared: self.0,
            piece_bytes: if has_logged { PIECE_BYTES_MIN } else { PIECE_BYTES_MAX },
            started: Instant::now(),
            moved_bytes: 0,
            shortest_piece: Duration::MAX,
            logged_bytes_at_start: logged_bytes,
            logged_bytes,
            logged_at: has_logged.then(Instant::now),
        }
    }
}

/// The pace of one job.
pub(crate) struct PacedJob {
    shared: Arc<Shared>,
    piece_bytes: usize,
    started: Instant,
    moved_bytes: u64,
    /// An estimate of the disk's latency.
    shortest_piece: Duration,
    logged_bytes_at_start: u64,
    /// The log's total after the previous piece, and when that total last rose.
    logged_bytes: u64,
    logged_at: Option<Instant>,
}

impl PacedJob {
    /// The size of the next piece.
    pub(crate) fn piece_bytes(&self) -> usize {
        self.piece_bytes
    }

    /// Runs `piece`, which writes or reads at most [`Self::piece_bytes`], and then pauses if needed.
    pub(crate) fn run(&mut self, piece: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let started = Instant::now();
        piece()?;
        let now = Instant::now();
        std::thread::sleep(self.end_piece(now - started, now));
        Ok(())
    }

    /// Sizes the next piece, and returns the pause before it.
    fn end_piece(&mut self, took: Duration, now: Instant) -> Duration {
        self.moved_bytes += self.piece_bytes as u64;
        self.shortest_piece = self.shortest_piece.min(took);
        let newly_logged_bytes = self.shared.logged_bytes.load(Relaxed) - self.logged_bytes;
        self.logged_bytes += newly_logged_bytes;
        if newly_logged_bytes > 0 {
            self.logged_at = Some(now);
        }
        let is_log_idle = self.logged_at.is_none_or(|logged_at| now - logged_at >= IDLE_AFTER);
        if is_log_idle || self.shared.hurries.load(Relaxed) > 0 {
            self.piece_bytes = PIECE_BYTES_MAX;
            return Duration::ZERO;
        }
        let lead_bytes = LEAD_FACTOR * (self.logged_bytes - self.logged_bytes_at_start);
        if self.moved_bytes < lead_bytes || now - self.started > GENTLE_TIME_MAX {
            // Smaller pieces gain nothing where the disk's latency takes most of the time.
            self.resize(took, BRISK_PIECE_TIME.max(3 * self.shortest_piece));
            return Duration::ZERO;
        }
        self.resize(took, GENTLE_PIECE_TIME);
        (PAUSE_FACTOR * took).min(PAUSE_MAX)
    }

    fn resize(&mut self, took: Duration, piece_time: Duration) {
        if took > piece_time {
            self.piece_bytes = (self.piece_bytes / 2).max(PIECE_BYTES_MIN);
        } else if 2 * took <= piece_time {
            self.piece_bytes = (self.piece_bytes * 2).min(PIECE_BYTES_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: f64 = 1e6;
    const JOB_BYTES: u64 = 64 << 20;

    #[derive(Debug, Default)]
    struct Run {
        longest_piece: Duration,
        paused: Duration,
        took: Duration,
    }

    /// Rates are in bytes a second.
    fn simulate(pacer: &Pacer, latency_ms: u64, disk_rate: f64, log_rate: f64) -> Run {
        pacer.add_logged(1);
        let mut job = pacer.clone().begin_job();
        let started = Instant::now();
        let mut run = Run::default();
        while job.moved_bytes < JOB_BYTES {
            let transfer = Duration::from_secs_f64(job.piece_bytes() as f64 / disk_rate);
            let took = Duration::from_millis(latency_ms) + transfer;
            let pause = job.end_piece(took, started + run.took + took);
            pacer.add_logged(((took + pause).as_secs_f64() * log_rate) as u64);
            run.longest_piece = run.longest_piece.max(took);
            run.paused += pause;
            run.took += took + pause;
        }
        run
    }

    #[test]
    fn piece_is_short_at_any_bandwidth() {
        for disk_rate in [5.0 * MB, 20.0 * MB, 125.0 * MB, 2000.0 * MB] {
            for log_share in [0.001, 0.05, 0.3] {
                let run = simulate(&Pacer::default(), 0, disk_rate, log_share * disk_rate);
                assert!(run.longest_piece < Duration::from_millis(30), "{disk_rate}: {run:?}");
            }
        }
    }

    #[test]
    fn light_log_gets_most_of_the_time() {
        let run = simulate(&Pacer::default(), 0, 500.0 * MB, 0.4 * MB);
        assert!(run.paused > run.took * 3 / 4, "{run:?}");
    }

    #[test]
    fn job_stays_ahead_of_the_log_at_any_latency() {
        for (latency_ms, log_rate) in [(0, 20.0 * MB), (2, 10.0 * MB), (50, MB)] {
            let run = simulate(&Pacer::default(), latency_ms, 500.0 * MB, log_rate);
            assert!(run.took.as_secs_f64() * log_rate < JOB_BYTES as f64 / 10.0, "{run:?}");
        }
    }

    #[test]
    fn job_beside_a_light_log_ends_soon_at_any_latency() {
        for latency_ms in [0, 10, 50, 100] {
            let run = simulate(&Pacer::default(), latency_ms, 100.0 * MB, 1000.0);
            assert!(run.took < Duration::from_secs(25), "{latency_ms}: {run:?}");
        }
    }

    #[test]
    fn idle_log_ends_the_pauses() {
        assert!(simulate(&Pacer::default(), 10, 100.0 * MB, 0.0).paused <= IDLE_AFTER);
    }

    #[test]
    fn pacing_gives_way_during_a_hurry_and_after_its_end() {
        let pacer = Pacer::default();
        let is_paced = || !simulate(&pacer, 0, 100.0 * MB, 0.1 * MB).paused.is_zero();
        let hurry = pacer.hurry();
        assert!(!is_paced());
        drop(hurry);
        assert!(is_paced());
        pacer.end();
        assert!(!is_paced());
    }
}
