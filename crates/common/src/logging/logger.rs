//! Writes log lines to the configured outputs.

use super::encode::Record;
use super::journal::{self, Journal};
use super::rotation::RotatedFile;
use super::sampler::Sampler;
use super::{Format, Level, LogConfig, LogRotation, Notice, Output};
use parking_lot::Mutex;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};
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
}

/// Writes log lines. Clones share the outputs.
#[derive(Clone)]
pub struct Logger(Arc<Shared>);

struct Shared {
    level: Level,
    format: Format,
    sampler: Sampler,
    /// The lock prevents interleaved lines. It is held while writing and while renaming full files.
    sinks: Mutex<Vec<Sink>>,
}

enum Sink {
    Stderr,
    Stdout,
    File(File),
    RotatedFile(RotatedFile),
    Journal(Journal),
}

impl Sink {
    fn open(output: &Output, rotation: Option<LogRotation>) -> Result<Self, LogError> {
        let path = match output {
            Output::Stderr => return Ok(Self::Stderr),
            Output::Stdout => return Ok(Self::Stdout),
            Output::Journal => {
                let failed = |source| LogError::Open { path: journal::SOCKET.into(), source };
                return Journal::open().map(Self::Journal).map_err(failed);
            }
            Output::File(path) => path,
        };
        let opened = match rotation {
            Some(rotation) => RotatedFile::open(path, rotation).map(Self::RotatedFile),
            None => OpenOptions::new().append(true).create(true).open(path).map(Self::File),
        };
        opened.map_err(|source| LogError::Open { path: path.clone(), source })
    }

    fn write(&mut self, record: &Record<'_>, line: &[u8]) {
        let written = match self {
            Self::Stderr => io::stderr().lock().write_all(line),
            Self::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(line).and_then(|()| stdout.flush())
            }
            Self::File(file) => file.write_all(line),
            Self::RotatedFile(file) => file.write_line(line),
            Self::Journal(journal) => {
                journal.send(record, line).or_else(|_| io::stderr().lock().write_all(line))
            }
        };
        // There is no place to report a failed log write.
        drop(written);
    }
}

impl Logger {
    /// Opens the outputs without installing the logger.
    pub fn open(config: &LogConfig) -> Result<Self, LogError> {
        let open = |output| Sink::open(output, config.rotation);
        let sinks = config.outputs.iter().map(open).collect::<Result<Vec<_>, _>>()?;
        Ok(Self(Arc::new(Shared {
            level: config.level,
            format: config.format,
            sampler: Sampler::new(),
            sinks: Mutex::new(sinks),
        })))
    }

    /// The minimum level.
    pub fn level(&self) -> Level {
        self.0.level
    }

    /// Writes a line that was created outside `tracing`.
    pub fn write(&self, notice: &Notice) {
        self.record(&Record {
            level: notice.level,
            time: SystemTime::now(),
            logger: None,
            file: notice.caller.file(),
            line: notice.caller.line(),
            message: &notice.message,
            fields: &notice.fields,
        });
    }

    pub(super) fn record(&self, record: &Record<'_>) {
        let shared = &*self.0;
        let now = record.time.duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = i64::try_from(now.as_micros()).unwrap_or(i64::MAX);
        if record.level < shared.level || !shared.sampler.admits(record.level, record.message, now)
        {
            return;
        }
        let line = match shared.format {
            Format::Json => record.json(),
            Format::Console => record.console(),
        };
        for sink in shared.sinks.lock().iter_mut() {
            sink.write(record, &line);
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
