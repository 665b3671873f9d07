//! Logger configuration.

use super::{Level, LogRotation};
use std::path::PathBuf;

/// The configuration of the logger.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogConfig {
    /// The minimum level.
    pub level: Level,
    /// The format of lines.
    pub format: Format,
    /// Each line is written to all outputs. Empty disables logging.
    pub outputs: Vec<Output>,
    /// Rotation of log files; `None` disables it.
    pub rotation: Option<LogRotation>,
}

impl LogConfig {
    /// The default before the configuration is known: JSON lines of `info` and above to standard
    /// error.
    pub fn early() -> Self {
        Self { outputs: vec![Output::Stderr], ..Self::default() }
    }
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Format {
    /// One JSON object per line.
    #[default]
    Json,
    /// Tab-separated columns, with the fields as JSON in the last one.
    Console,
}

/// A log output.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Output {
    /// Standard error.
    Stderr,
    /// Standard output.
    Stdout,
    /// A file, created if missing, and appended to.
    File(PathBuf),
    /// The journal of systemd. Lines that it does not take go to standard error.
    Journal,
}
