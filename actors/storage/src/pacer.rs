//! Shares a member's disk between the log and background jobs: writing a block file, reading it
//! back, and filling a new segment with zeros.
//!
//! A job works in *pieces*, and a sync of the log may wait for one piece. So a piece is sized to take
//! about `PIECE_TIME`. It has 1 MiB while the member waits for a job, or the log is idle.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

/// Sizes of pieces are powers of two, so that they suit direct writes.
const PIECE_BYTES_MIN: usize = 64 << 10;
pub(crate) const PIECE_BYTES_MAX: usize = 1 << 20;

const PIECE_TIME: Duration = Duration::from_millis(20);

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
            shortest_piece: Duration::MAX,
            logged_bytes,
            logged_at: has_logged.then(Instant::now),
        }
    }
}

/// The pace of one job.
pub(crate) struct PacedJob {
    shared: Arc<Shared>,
    piece_bytes: usize,
    /// An estimate of the disk's latency.
    shortest_piece: Duration,
    /// The log's total after the previous piece, and when that total last rose.
    logged_bytes: u64,
    logged_at: Option<Instant>,
}

impl PacedJob {
    /// The size of the next piece.
    pub(crate) fn piece_bytes(&self) -> usize {
        self.piece_bytes
    }

    /// Runs `piece`, which writes or reads at most [`Self::piece_bytes`].
    pub(crate) fn run(&mut self, piece: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let started = Instant::now();
        piece()?;
        let now = Instant::now();
        self.end_piece(now - started, now);
        Ok(())
    }

    /// Sizes the next piece.
    fn end_piece(&mut self, took: Duration, now: Instant) {
        self.shortest_piece = self.shortest_piece.min(took);
        let newly_logged_bytes = self.shared.logged_bytes.load(Relaxed) - self.logged_bytes;
        self.logged_bytes += newly_logged_bytes;
        if newly_logged_bytes > 0 {
            self.logged_at = Some(now);
        }
        let is_log_idle = self.logged_at.is_none_or(|logged_at| now - logged_at >= IDLE_AFTER);
        // Smaller pieces gain nothing where the disk's latency takes most of the time.
        let piece_time = PIECE_TIME.max(3 * self.shortest_piece);
        if is_log_idle || self.shared.hurries.load(Relaxed) > 0 {
            self.piece_bytes = PIECE_BYTES_MAX;
        } else if took > piece_time {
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
    const JOB_BYTES: usize = 64 << 20;
    const SHORT_PIECE: Duration = Duration::from_millis(30);

    #[derive(Debug, Default)]
    struct Run {
        longest_piece: Duration,
        took: Duration,
    }

    /// Rates are in bytes a second.
    fn simulate(pacer: &Pacer, latency_ms: u64, disk_rate: f64, log_rate: f64) -> Run {
        pacer.add_logged(1);
        let mut job = pacer.clone().begin_job();
        let started = Instant::now();
        let mut run = Run::default();
        let mut moved_bytes = 0;
        while moved_bytes < JOB_BYTES {
            moved_bytes += job.piece_bytes();
            let transfer = Duration::from_secs_f64(job.piece_bytes() as f64 / disk_rate);
            let took = Duration::from_millis(latency_ms) + transfer;
            run.longest_piece = run.longest_piece.max(took);
            run.took += took;
            job.end_piece(took, started + run.took);
            pacer.add_logged((took.as_secs_f64() * log_rate) as u64);
        }
        run
    }

    #[test]
    fn piece_is_short_at_any_bandwidth() {
        for disk_rate in [5.0 * MB, 20.0 * MB, 125.0 * MB, 2000.0 * MB] {
            for log_share in [0.001, 0.05, 0.3] {
                let run = simulate(&Pacer::default(), 0, disk_rate, log_share * disk_rate);
                assert!(run.longest_piece < SHORT_PIECE, "{disk_rate}: {run:?}");
            }
        }
    }

    #[test]
    fn job_stays_ahead_of_the_log_at_any_latency() {
        for (latency_ms, log_rate) in [(0, 20.0 * MB), (2, 10.0 * MB), (50, MB)] {
            let run = simulate(&Pacer::default(), latency_ms, 500.0 * MB, log_rate);
            assert!(run.took.as_secs_f64() * log_rate < JOB_BYTES as f64 / 10.0, "{run:?}");
        }
    }

    #[test]
    fn idle_log_ends_the_pacing() {
        assert!(simulate(&Pacer::default(), 0, 5.0 * MB, 0.0).longest_piece > SHORT_PIECE);
    }

    #[test]
    fn pacing_gives_way_during_a_hurry_and_after_its_end() {
        let pacer = Pacer::default();
        let is_paced = || simulate(&pacer, 0, 5.0 * MB, 0.1 * MB).longest_piece < SHORT_PIECE;
        let hurry = pacer.hurry();
        assert!(!is_paced());
        drop(hurry);
        assert!(is_paced());
        pacer.end();
        assert!(!is_paced());
    }
}
