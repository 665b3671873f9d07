//! Errors that end the program. Failed calls are counted instead.

use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};

use crate::client::CallError;

#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    /// No connection at the start of a run.
    #[error("cannot connect: {0}")]
    Connect(#[source] CallError),
    /// A call that the run depends on failed.
    #[error("{action}: {source}")]
    Call { action: &'static str, source: CallError },
    /// No runtime, thread or timer.
    #[error("cannot start a thread: {0}")]
    Runtime(#[source] io::Error),
    #[error("a thread of loadtest failed")]
    Thread,
    /// `action` is what was tried: `cannot read`.
    #[error("{action} {path}: {source}")]
    File { action: &'static str, path: PathBuf, source: io::Error },
    /// A server that loadtest started failed.
    #[error("{server}: {problem}")]
    Server { server: String, problem: String },
    #[error(
        "cannot create {resource}: {source} (this needs root, and mkfs.ext4 for disk faults; \
         --network plain needs neither)"
    )]
    Permission { resource: &'static str, source: io::Error },
    #[error("{file}, line {line}: {problem}")]
    Profile { file: String, line: usize, problem: String },
    #[error("{path} is not a report of loadtest: {source}")]
    Report { path: PathBuf, source: serde_json::Error },
    #[error(
        "the prefix {0:?} is not empty: choose another --prefix, or remove what a killed run \
         left with `loadtest clean`"
    )]
    PrefixInUse(String),
    #[error(
        "stopped to stay below the quota of {0}: write less, or free space with a compaction and \
         `etcdctl defrag`"
    )]
    QuotaReached(String),
    #[error("{source}\nHint: {hint}")]
    Hinted { source: Box<LoadError>, hint: String },
    #[error("interrupted")]
    Interrupted,
    /// Options that are wrong or contradict each other.
    #[error("{0}")]
    Usage(String),
}

impl LoadError {
    pub(crate) fn file(action: &'static str, path: &Path, source: io::Error) -> Self {
        Self::File { action, path: path.to_owned(), source }
    }

    pub(crate) fn server(server: &str, problem: impl Display) -> Self {
        Self::Server { server: server.to_owned(), problem: problem.to_string() }
    }
}
