//! The flags of `archive`, `history`, `diff`, `rollback` and `undelete`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use castd_archive::kubernetes::{Registry, Subject};
use castd_archive::{Target, Timestamp};
use castd_common::cli::parse_go_duration;
use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum Undo {
    /// Back up every change to a directory or to S3, and restore any revision.
    Archive {
        #[command(subcommand)]
        command: ArchiveCommand,
    },
    /// Print each change of a key or a prefix.
    History(History),
    /// Print how keys differ between two revisions, or between a snapshot file and the cluster.
    Diff(Diff),
    /// Bring keys back to an earlier revision or a snapshot file. Prints a plan, and writes only with --apply.
    Rollback(Rollback),
    /// Recreate deleted keys with their last values. Prints a plan, and writes only with --apply.
    Undelete(Undelete),
}

impl Undo {
    pub(crate) fn is_archiver(&self) -> bool {
        matches!(self, Self::Archive { command: ArchiveCommand::Run(_) })
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum ArchiveCommand {
    /// Archive the cluster until stopped. URL is file:///DIRECTORY or s3://BUCKET/PREFIX.
    Run(Run),
    /// Print what can be restored. Fails when the archive is late.
    Status {
        url: String,
        /// The highest age of the last point that can be restored.
        #[arg(long, default_value = "1m", value_parser = parse_interval)]
        max_lag: Duration,
        #[command(flatten)]
        source: Source,
    },
    /// Check every object, and rebuild each base from the previous base.
    Verify {
        url: String,
        #[command(flatten)]
        source: Source,
    },
    /// Write a snapshot file for 'castutl snapshot restore'. Needs no server.
    Restore(Restore),
}

#[derive(Args, Clone, Debug)]
pub(crate) struct Access {
    /// A file with the secret that encrypts the archive. Also ETCDCTL_ARCHIVE_KEY_FILE.
    #[arg(long, env = "ETCDCTL_ARCHIVE_KEY_FILE", hide_env = true)]
    pub(super) key_file: Option<PathBuf>,
    /// Without AWS_ACCESS_KEY_ID, ask the cloud for the credentials of this machine or pod.
    #[arg(long, env = "ETCDCTL_CLOUD_CREDENTIALS", hide_env = true)]
    pub(super) cloud_credentials: bool,
}

#[derive(Args, Debug)]
pub(crate) struct Source {
    /// Read only this chain of the archive; 'archive status' lists the chains.
    #[arg(long)]
    pub(super) chain: Option<String>,
    #[command(flatten)]
    pub(super) access: Access,
}

#[derive(Args, Debug)]
pub(crate) struct Run {
    pub(super) url: String,
    /// The time between two uploads of changes.
    #[arg(long, default_value = "5s", value_parser = parse_interval)]
    pub(super) flush_interval: Duration,
    /// The longest time between two full snapshots.
    #[arg(long, default_value = "6h", value_parser = parse_interval)]
    pub(super) base_interval: Duration,
    /// How far back a restore stays possible.
    #[arg(long, default_value = "7d", value_parser = parse_interval)]
    pub(super) retention: Duration,
    /// Keep only the last state of a chain that ended before the retention.
    #[arg(long)]
    pub(super) expire_ended_chains: bool,
    /// Serve /metrics at http://HOST:PORT.
    #[arg(long)]
    pub(super) listen_metrics_url: Option<String>,
    #[command(flatten)]
    pub(super) access: Access,
}

#[derive(Args, Debug)]
pub(crate) struct Restore {
    pub(super) url: String,
    /// The snapshot file to write.
    #[arg(long)]
    pub(super) output: PathBuf,
    /// Restore this revision or time: 1041, 2026-01-31T14:00:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "REV|TIME", value_parser = parse_moment)]
    pub(super) at: Option<Target>,
    /// Start at least this far above the highest archived revision. The usual start is ten times the Unix time in milliseconds.
    #[arg(long, value_name = "N", conflicts_with = "no_bump")]
    pub(super) bump: Option<i64>,
    /// Keep the revision. Clients that have seen a later revision may then miss changes.
    #[arg(long)]
    pub(super) no_bump: bool,
    #[command(flatten)]
    pub(super) source: Source,
}

#[derive(Args, Debug)]
pub(crate) struct Keys {
    // The global flag --key has the id `key`.
    #[arg(value_name = "KEY", required = true)]
    pub(super) name: Option<OsString>,
    /// Use all keys with this prefix.
    #[arg(long)]
    pub(super) prefix: bool,
    /// Read the past from this archive instead of the cluster's history.
    #[arg(long, value_name = "URL")]
    pub(super) archive: Option<String>,
    #[command(flatten)]
    pub(super) source: Source,
}

#[derive(Args, Debug)]
pub(crate) struct Since {
    /// Begin at this time of --archive: 2026-01-31T14:00:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "from_rev")]
    pub(super) since: Option<Timestamp>,
    /// Begin with this revision.
    #[arg(long, value_name = "N")]
    pub(super) from_rev: Option<i64>,
}

#[derive(Args, Debug)]
pub(crate) struct History {
    /// Print no values.
    #[arg(long)]
    pub(super) keys_only: bool,
    #[command(flatten)]
    pub(super) start: Since,
    #[command(flatten)]
    pub(super) keys: Keys,
}

#[derive(Args, Debug)]
pub(crate) struct Diff {
    /// The first revision.
    #[arg(long, required_unless_present = "snapshot")]
    pub(super) rev: Option<i64>,
    /// Compare this snapshot file with the cluster, instead of two revisions.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["rev", "to_rev", "archive", "chain"])]
    pub(super) snapshot: Option<PathBuf>,
    /// The second revision; by default the latest of the cluster or the archive.
    #[arg(long)]
    pub(super) to_rev: Option<i64>,
    #[command(flatten)]
    pub(super) keys: Keys,
}

#[derive(Args, Debug)]
pub(crate) struct Past {
    /// Go back to this revision, or to this time of --archive: 1041, 2026-01-31T14:00:00Z, or 10m for ten minutes ago.
    #[arg(long, value_name = "REV|TIME", value_parser = parse_moment)]
    pub(super) at: Option<Target>,
    /// Go back to the keys of this snapshot file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["at", "archive", "chain"])]
    pub(super) snapshot: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub(crate) struct Rollback {
    #[command(flatten)]
    pub(super) past: Past,
    /// Also change keys that exist.
    #[arg(long)]
    pub(super) overwrite: bool,
    /// Also delete keys that did not exist then.
    #[arg(long)]
    pub(super) delete: bool,
    #[command(flatten)]
    pub(super) writing: Writing,
    #[command(flatten)]
    pub(super) keys: Keys,
}

#[derive(Args, Debug)]
#[command(mut_arg("name", |key| key.required(false).required_unless_present("kubernetes")))]
pub(crate) struct Undelete {
    /// Instead of KEY: bring back namespace/NAME, crd/PLURAL.GROUP or KIND/NAME, with its objects. May be repeated.
    #[arg(long, value_name = "OBJECT", conflicts_with_all = ["name", "prefix", "since", "from_rev", "to_rev"])]
    pub(super) kubernetes: Vec<Subject>,
    /// With --kubernetes: the namespace of KIND/NAME.
    #[arg(long, short, conflicts_with = "name", value_parser = parse_namespace)]
    pub(super) namespace: Option<String>,
    #[command(flatten)]
    pub(super) past: Past,
    /// With --kubernetes: also bring back objects that were deleted again after an undelete.
    #[arg(long, conflicts_with = "name")]
    pub(super) include_deleted_again: bool,
    #[command(flatten)]
    pub(super) start: Since,
    /// End with this revision.
    #[arg(long, value_name = "N")]
    pub(super) to_rev: Option<i64>,
    #[command(flatten)]
    pub(super) writing: Writing,
    #[command(flatten)]
    pub(super) keys: Keys,
}

#[derive(Args, Debug)]
pub(crate) struct Writing {
    /// List every key of the plan.
    #[arg(long)]
    pub(super) list_keys: bool,
    /// Carry out the plan.
    #[arg(long)]
    pub(super) apply: bool,
    /// Also write objects that Kubernetes' API server may be unable to read.
    #[arg(long)]
    pub(super) allow_unreadable: bool,
    /// The --etcd-prefix of Kubernetes' API server.
    #[arg(long, value_name = "PREFIX", default_value = "/registry/", value_parser = NonEmptyStringValueParser::new())]
    kubernetes_prefix: String,
}

impl Writing {
    pub(super) fn registry(&self) -> Registry {
        Registry::new(&self.kubernetes_prefix)
    }
}

#[derive(Debug, thiserror::Error)]
enum InvalidValue {
    #[error("expected a duration above zero, such as 30s, 6h or 7d")]
    Interval,
    #[error(
        "expected a time with a zone that is UTC or a number, such as '2026-01-31 14:00 UTC' or 2026-01-31T15:00:00+0100, or an age, such as 10m"
    )]
    Time,
    #[error(
        "expected a revision such as 1041, an age such as 10m, or a time with a zone, such as '2026-01-31 14:00 UTC'"
    )]
    Moment,
    #[error("expected the name of a namespace")]
    Namespace,
}

/// A duration of Go, which may begin with days.
fn parse_interval(text: &str) -> Result<Duration, InvalidValue> {
    let (days, rest) = text.split_once('d').unwrap_or(("0", text));
    let days = days.parse::<u16>().ok().map(|days| Duration::from_hours(24 * u64::from(days)));
    let rest = if rest.is_empty() { Some(Duration::ZERO) } else { parse_go_duration(rest).ok() };
    let sum = days.zip(rest).map(|(days, rest)| days + rest);
    sum.filter(|sum| !sum.is_zero() && !text.contains('-')).ok_or(InvalidValue::Interval)
}

fn parse_time(text: &str) -> Result<Timestamp, InvalidValue> {
    match parse_interval(text.strip_suffix(" ago").unwrap_or(text)) {
        Ok(age) => Ok(Timestamp::now().minus(age)),
        Err(_) => text.parse().map_err(|_| InvalidValue::Time),
    }
}

fn parse_moment(text: &str) -> Result<Target, InvalidValue> {
    match text.parse() {
        Ok(revision) => Ok(Target::Revision(revision)),
        Err(_) => parse_time(text).map(Target::Time).map_err(|_| InvalidValue::Moment),
    }
}

fn parse_namespace(text: &str) -> Result<String, InvalidValue> {
    let is_valid = text.chars().all(|it| it.is_ascii_alphanumeric() || it == '-');
    if text.is_empty() || !is_valid { Err(InvalidValue::Namespace) } else { Ok(text.to_owned()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_is_positive_and_may_have_days() {
        assert_eq!(parse_interval("1d12h").unwrap(), Duration::from_hours(36));
        for text in ["", "0", "0d", "-5s", "1d-5s", "7", "d", "1w", "99999999999d"] {
            assert!(parse_interval(text).is_err(), "{text}");
        }
    }

    #[test]
    fn time_needs_a_zone() {
        assert_eq!(
            parse_time("2026-01-31T14:00:00.5+01:00").unwrap().to_string(),
            "2026-01-31T13:00:00.500Z"
        );
        assert!(parse_time("2026-01-31T14:00:00").is_err());
    }
}
