//! Writes log lines to the configured outputs.

use super::encode::Record;
use super::queue::{FLUSH_TIMEOUT, LineQueue, count_dropped_line};
use super::sampler::Sampler;
use super::sink::{Line, Sink};
use super::{Format, Level, LogConfig, Notice};
use parking_lot::Mutex;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Instant, UNIX_EPOCH};
use thiserror::Error;

/// Why the logger cannot be opened.
#[derive(Debug, Error)]
pub enum LogError {
    /// A file of `--log-outputs` cannot be opened.
    #[error("couldn't open sink {path:?}: open {}: {}", path.display(), plain_io_error(source))]
    Open {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The process already has a `tracing` subscriber.
    #[error("the process already has a logger")]
    AlreadyInitialized,
    /// The thread of an output cannot be started.
    #[error("cannot start a thread for the log: {0}")]
    Thread(io::Error),
}

/// Writes log lines. Clones share the outputs.
#[derive(Clone)]
pub struct Logger(Arc<Shared>);

struct Shared {
    level: Level,
    format: Format,
    sampler: Sampler,
    writers: Vec<Writer>,
}

enum Writer {
    /// The lock prevents interleaved lines. It is held while writing and while renaming full files.
    Direct(Mutex<Sink>),
    Queued(LineQueue),
}

impl Logger {
    /// Opens the outputs without installing the logger.
    pub fn open(config: &LogConfig) -> Result<Self, LogError> {
        Self::open_with(config, |sink| Ok(Writer::Direct(Mutex::new(sink))))
    }

    /// Opens the outputs, each with its own thread.
    pub(super) fn open_queued(config: &LogConfig) -> Result<Self, LogError> {
        Self::open_with(config, |mut sink| {
            let queue = LineQueue::start(config.format, move |line| sink.write(line));
            queue.map(Writer::Queued).map_err(LogError::Thread)
        })
    }

    fn open_with(
        config: &LogConfig,
        writer: impl Fn(Sink) -> Result<Writer, LogError>,
    ) -> Result<Self, LogError> {
        let mut writers = Vec::new();
        for output in &config.outputs {
            writers.push(writer(Sink::open(output, config.rotation)?)?);
        }
        let LogConfig { level, format, .. } = *config;
        Ok(Self(Arc::new(Shared { level, format, sampler: Sampler::new(), writers })))
    }

    /// Waits until the earlier lines are written, but at most for a second.
    pub fn flush(&self) {
        let deadline = Instant::now() + FLUSH_TIMEOUT;
        for writer in &self.0.writers {
            if let Writer::Queued(queue) = writer {
                queue.flush(deadline);
            }
        }
    }

    /// The minimum level.
    pub fn level(&self) -> Level {
        self.0.level
    }

    /// Writes a line that was created outside `tracing`.
    pub fn write(&self, notice: &Notice) {
        self.record(&notice.to_record());
    }

    pub(super) fn record(&self, record: &Record<'_>) {
        let shared = &*self.0;
        let now = record.time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = i64::try_from(now.as_micros()).unwrap_or(i64::MAX);
        if record.level < shared.level || !shared.sampler.admits(record.level, record.message, now)
        {
            return;
        }
        let line = Arc::new(Line::new(record, shared.format));
        for writer in &shared.writers {
            match writer {
                Writer::Direct(sink) => {
                    if sink.lock().write(&line).is_err() {
                        count_dropped_line();
                    }
                }
                Writer::Queued(queue) => queue.push(&line),
            }
        }
        if record.level == Level::Fatal {
            self.flush();
        }
    }
}

/// The text of an I/O error as in Go: lower case, without the error number.
pub fn plain_io_error(error: &io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or(&text);
    let mut letters = text.chars();
    letters.next().map_or_else(String::new, |first| first.to_lowercase().chain(letters).collect())
}
