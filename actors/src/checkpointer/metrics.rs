//! The checkpointer's metrics.

use castd_storage::checkpoint::CheckpointWritten;
use prometheus::{Histogram, HistogramOpts, IntCounter, IntGauge, Registry, exponential_buckets};

/// The checkpointer's metrics; all clones update the same metrics.
#[derive(Clone, Debug)]
pub struct CheckpointMetrics {
    write_seconds: Histogram,
    written: IntCounter,
    bytes_written: IntCounter,
    files: IntGauge,
    disk_bytes: IntGauge,
    failures: IntCounter,
}

impl CheckpointMetrics {
    /// Creates and registers the metrics.
    ///
    /// # Errors
    /// When a metric of the same name is registered already.
    pub fn register(registry: &Registry) -> prometheus::Result<Self> {
        let write_seconds = Histogram::with_opts(
            HistogramOpts::new(
                "etcd_debugging_snap_save_total_duration_seconds",
                "Seconds to write a checkpoint until it is durable.",
            )
            .buckets(exponential_buckets(0.001, 2.0, 14)?),
        )?;
        let metrics = Self {
            write_seconds,
            written: IntCounter::new("castd_checkpoints_written_total", "Checkpoints written.")?,
            bytes_written: IntCounter::new(
                "castd_checkpoint_bytes_written_total",
                "Bytes written to disk for checkpoints.",
            )?,
            files: IntGauge::new(
                "castd_checkpoint_files",
                "Block files of the current checkpoint.",
            )?,
            disk_bytes: IntGauge::new(
                "castd_checkpoint_disk_bytes",
                "Size of the current checkpoint on disk in bytes.",
            )?,
            failures: IntCounter::new(
                "castd_checkpoint_failures_total",
                "Checkpoints that could not be written.",
            )?,
        };
        registry.register(Box::new(metrics.write_seconds.clone()))?;
        registry.register(Box::new(metrics.written.clone()))?;
        registry.register(Box::new(metrics.bytes_written.clone()))?;
        registry.register(Box::new(metrics.files.clone()))?;
        registry.register(Box::new(metrics.disk_bytes.clone()))?;
        registry.register(Box::new(metrics.failures.clone()))?;
        Ok(metrics)
    }

    pub(super) fn observe(&self, checkpoint: &CheckpointWritten) {
        self.write_seconds.observe(checkpoint.took.as_secs_f64());
        self.written.inc();
        self.bytes_written.inc_by(checkpoint.bytes_written);
        self.files.set(i64::try_from(checkpoint.files).unwrap_or(i64::MAX));
        self.disk_bytes.set(i64::try_from(checkpoint.disk_bytes).unwrap_or(i64::MAX));
    }

    pub(super) fn add_failure(&self) {
        self.failures.inc();
    }
}
