//! `archive`, `history`, `diff`, `rollback` and `undelete`: their flags and output. The crate `castd-archive` does the work.

mod archive;
mod args;
mod history;
mod kubernetes;
mod plan_text;
mod quota;
mod rollback;
mod runs;
mod snapshot;
mod undelete;
mod writer;

use std::cell::RefCell;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::sync::Once;
use std::time::Duration;

use bytes::Bytes;
use castd_archive::{
    Archive, Bucket, Cluster, Error, Key, KeyRange, Observer, Start, Target, Timestamp,
};
use castd_common::errln;
use serde_json::Value;

pub(super) use args::Undo;

use castd_common::cli::{self, BROKEN_PIPE, Failure, Format, Progress};

use super::args::Global;
use super::connect::{Servers, describe};
use super::print::Printer;
use args::{Access, Keys, Since, Source};

/// For each response, unless `--command-timeout` is given. A page of keys can take seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run(global: &Global, command: Undo) -> Result<(), Failure> {
    let printer = Printer { format: Format::parse(&global.write_out)?, hex: global.hex };
    if !matches!(printer.format, Format::Simple | Format::Json) {
        return Err(printer.unsupported());
    }
    let console =
        &Console { is_json: matches!(printer.format, Format::Json), progress: RefCell::new(None) };
    if global.hex {
        console.note("--hex is ignored: keys and values are quoted");
    }
    match command {
        Undo::Archive { command } => archive::run(global, console, command).await,
        Undo::History(options) => history::history(global, console, &options).await,
        Undo::Diff(options) => match &options.snapshot {
            Some(file) => snapshot::diff(global, console, file, &options.keys).await,
            None => history::diff(global, console, &options).await,
        },
        Undo::Undelete(options) if options.kubernetes.is_empty() => {
            undelete::run(global, console, &options).await
        }
        Undo::Undelete(options) => kubernetes::run(global, console, &options).await,
        Undo::Rollback(options) => rollback::run(global, console, &options).await,
    }
}

const NO_ARCHIVE_HINT: &str =
    "check the URL. For an undo from the cluster's own history, leave out --archive";

const NOT_COVERED_HINT: &str = "the changes from before the archive began have no times, and only their last \
    revisions are left: 'history' lists them. Anything older needs --snapshot";

/// Prints results to standard output, and notes and progress to standard error.
struct Console {
    is_json: bool,
    progress: RefCell<Option<(&'static str, Progress)>>,
}

impl Console {
    /// Prints a result in the chosen format, and ends its last line.
    fn print(
        &self,
        json: impl FnOnce() -> Value,
        simple: impl FnOnce() -> String,
    ) -> Result<(), Failure> {
        self.progress.take();
        let text = if self.is_json { json().to_string() } else { simple() };
        cli::write((text + "\n").as_bytes())
    }
}

impl Observer for Console {
    fn progress(&self, action: &'static str, done: u64, total: u64) {
        let mut progress = self.progress.borrow_mut();
        progress.take_if(|(shown, _)| *shown != action);
        progress.get_or_insert_with(|| (action, Progress::percent(action))).1.set(done, total);
    }

    fn note(&self, text: &str) {
        self.progress.take();
        errln!("Note: {text}");
    }
}

fn failure(error: Error) -> Failure {
    match error {
        // The usual hint is a compaction, which would destroy the keys that are not back yet.
        Error::Cluster(status) if status.message().ends_with("database space exceeded") => {
            Failure::new(
                1,
                format!(
                    "{}\nHint: {}, then run 'alarm disarm' and repeat the command",
                    status.message(),
                    quota::RAISE
                ),
            )
        }
        Error::Cluster(status) => Failure::new(1, describe(&status)),
        Error::Output(error) if error.kind() == ErrorKind::BrokenPipe => {
            Failure::new(BROKEN_PIPE, "")
        }
        Error::Empty => Failure::new(1, format!("{error}\nHint: {NO_ARCHIVE_HINT}")),
        Error::NotCovered { .. } => Failure::new(1, format!("{error}\nHint: {NOT_COVERED_HINT}")),
        error => error.into(),
    }
}

async fn connect(global: &Global) -> Result<Cluster, Failure> {
    connect_to(global, Servers::new(global).await?)
}

fn connect_to(global: &Global, mut servers: Servers) -> Result<Cluster, Failure> {
    // The server has accepted each value before.
    if global.max_request_bytes <= 0 {
        servers.options.max_request_bytes = usize::MAX;
    }
    Ok(Cluster::new(&servers.connect()?.client, global.command_timeout.unwrap_or(RESPONSE_TIMEOUT)))
}

/// etcd would take a revision below 1 for the current revision.
fn check_revision(revision: i64) -> Result<i64, Failure> {
    match revision {
        1.. => Ok(revision),
        _ => {
            Err(Failure::bad_arguments(format!("there is no revision {revision}: the first is 1")))
        }
    }
}

/// Checks the value of `--at`.
fn target(at: Option<Target>) -> Result<Target, Failure> {
    match at {
        Some(Target::Revision(revision)) => check_revision(revision).map(Target::Revision),
        other => Ok(other.unwrap_or(Target::Latest)),
    }
}

fn time_needs_archive() -> Failure {
    Failure::bad_arguments("a time needs --archive: a cluster does not store times")
}

fn report_outage(error: &Error) {
    static REPORTED: Once = Once::new();
    REPORTED.call_once(|| errln!("Note: trying again for 45 s: {error}"));
}

impl Access {
    fn open(&self, url: &str) -> Result<Bucket, Error> {
        let key = self.key_file.as_deref().map(Key::read).transpose()?;
        Bucket::open(url, key, self.cloud_credentials)
    }
}

impl Source {
    async fn open<'a>(&self, url: &str, console: &'a Console) -> Result<Archive<'a>, Failure> {
        let bucket = self.access.open(url)?.with_patience(report_outage);
        Archive::open(bucket, self.chain.as_deref(), console).await.map_err(failure)
    }

    /// Keys of another cluster's archive are written only with `--chain`. Returns whether the archive is the cluster's.
    fn check_cluster(&self, archive: &Archive<'_>, id: u64) -> Result<bool, Failure> {
        match archive.chains().iter().rfind(|chain| chain.id.cluster != id) {
            Some(other) if self.chain.is_none() => Err(Failure::new(
                1,
                format!(
                    "the archive belongs to another cluster than {id:x}: check --endpoints, or confirm with --chain {}",
                    other.id
                ),
            )),
            other => Ok(other.is_none()),
        }
    }
}

impl Since {
    fn parse(&self, keys: &Keys) -> Result<Option<Start>, Failure> {
        match self.since {
            Some(_) if keys.archive.is_none() => Err(Failure::bad_arguments(
                "--since needs --archive: a cluster does not store times",
            )),
            Some(time) if time > Timestamp::now() => {
                Err(Failure::bad_arguments(format!("--since {time} is in the future")))
            }
            Some(time) => Ok(Some(Start::Time(time))),
            None => Ok(self.from_rev.map(check_revision).transpose()?.map(Start::Revision)),
        }
    }
}

impl Keys {
    fn range(&self) -> Result<KeyRange, Failure> {
        let name = self.name.as_deref().unwrap_or_default();
        if name.is_empty() && !self.prefix {
            return Err(Failure::bad_arguments("the key is empty: add --prefix for all keys"));
        }
        Ok(KeyRange { key: Bytes::copy_from_slice(name.as_bytes()), is_prefix: self.prefix })
    }

    fn prefix_hint(&self) -> &'static str {
        if self.prefix {
            ""
        } else {
            " for this one key; --prefix includes the keys that begin with it"
        }
    }

    async fn open_archive<'a>(&self, console: &'a Console) -> Result<Option<Archive<'a>>, Failure> {
        match &self.archive {
            Some(url) => Ok(Some(self.source.open(url, console).await?)),
            None if self.source.chain.is_some() => {
                Err(Failure::bad_arguments("--chain needs --archive"))
            }
            None => Ok(None),
        }
    }
}
