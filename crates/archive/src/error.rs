//! Why an operation has failed.

use std::io;
use std::path::{Path, PathBuf};

use tonic::Status;

use crate::kubernetes::{Refusal, Subject};
use crate::{ChainId, Point, Target};

/// Why an operation has failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("{0:?} is not the URL of an archive: use file:///DIRECTORY or s3://BUCKET/PREFIX")]
    InvalidUrl(String),
    #[error(
        "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or use the role of this machine or pod with --cloud-credentials"
    )]
    NoCredentials,
    #[error("AWS_CA_BUNDLE names {0}, which has no certificate in PEM format")]
    InvalidCaBundle(PathBuf),
    #[error("cannot use the archive: {}", with_root_cause(.0))]
    Bucket(#[from] object_store::Error),
    #[error("cannot use {path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{}", .0.message())]
    Cluster(#[from] Status),
    #[error("{0} is no key: it must have 32 to 4096 bytes, as from 'openssl rand -hex 32'")]
    InvalidKey(PathBuf),
    #[error("the archive is encrypted: name its key with --key-file")]
    KeyNeeded,
    #[error("the archive is encrypted with another key than that of --key-file or its variable")]
    WrongKey,
    #[error("{0} is not encrypted, but --key-file is set")]
    NotEncrypted(String),
    #[error("{object} has the archive format {format}, which needs a newer castctl")]
    NewerFormat { object: String, format: u8 },
    #[error("{object} {damage}")]
    Damaged { object: String, damage: Damage },
    #[error("there is no archive at this URL")]
    Empty,
    #[error("the archive has no chain {0:?}")]
    UnknownChain(String),
    #[error(
        "the archive belongs to cluster {archived:x}, not to cluster {found:x}: use another URL"
    )]
    OtherCluster { archived: u64, found: u64 },
    #[error("cannot restore {target}: {}", nearest_points(.nearest))]
    NotCovered { target: Target, nearest: Vec<Point> },
    #[error(
        "the cluster has another history than the archive at revision {0}, as after a restore: leave out --archive to search the cluster's history, or add --chain and --to-rev {0} to search only the archive"
    )]
    OtherHistory(i64),
    #[error("chain {0} has no base")]
    NoBase(ChainId),
    #[error("cannot print: {0}")]
    Output(io::Error),
    #[error("chain {chain} has a gap after revision {after}")]
    Gap { chain: ChainId, after: i64 },
    #[error("several histories have {target}; choose one with --chain:{}", chain_lines(.chains))]
    Ambiguous { target: Target, chains: Vec<(ChainId, Point)> },
    #[error(
        "two clusters have written to one chain: {first} and {second} differ at revision {revision}"
    )]
    Fork { first: String, second: String, revision: i64 },
    #[error("the keys of {0} differ from the result of the previous base and its segments")]
    Mismatch(String),
    #[error("the snapshot {0}")]
    InvalidSnapshot(&'static str),
    #[error(transparent)]
    Database(#[from] castd_bbolt::Error),
    #[error("revision {0} is too high for this bump: use a smaller --bump, or --no-bump")]
    BumpOverflow(i64),
    #[error(
        "revision {revision} has been compacted: the oldest revision left is {oldest}; older revisions need --archive or --snapshot"
    )]
    Compacted { revision: i64, oldest: i64 },
    #[error(
        "the history may be incomplete: a progress request got no answer; instead of etcd's gRPC proxy, use a member"
    )]
    NoProgress,
    #[error("stopped before the archive was up to date")]
    Unsaved,
    #[error(
        "the saved keys belong to another cluster of Kubernetes: their namespace kube-system has another UID"
    )]
    OtherKubernetes,
    #[error("{0} is damaged: its checksum is wrong")]
    SnapshotChecksum(PathBuf),
    #[error("{0} {1}")]
    Kubernetes(Subject, Refusal),
}

/// What is wrong with an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Damage {
    #[error("is missing")]
    Missing,
    #[error("is damaged: it ends too early")]
    Truncated,
    #[error("is damaged: a checksum is wrong")]
    Checksum,
    #[error("is damaged: its content does not fit its name")]
    Content,
}

impl Damage {
    pub(crate) fn of(self, object: &(impl ToString + ?Sized)) -> Error {
        Error::Damaged { object: object.to_string(), damage: self }
    }
}

impl Error {
    pub(crate) fn io(path: &Path) -> impl Fn(io::Error) -> Self + Copy {
        move |source| Self::Io { path: path.to_path_buf(), source }
    }

    /// For a file in the directory for temporary files.
    pub(crate) fn temporary(source: io::Error) -> Self {
        Self::Io { path: std::env::temp_dir(), source }
    }
}

/// The HTTP client names a refused connection or certificate only in the last source of its error.
pub(crate) fn with_root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let root = std::iter::successors(Some(error), |error| error.source()).last().unwrap_or(error);
    let text = error.to_string();
    let cause = root.to_string();
    let text = if text.contains(&cause) { text } else { format!("{text}: {cause}") };
    text.replace(char::is_control, " ")
}

fn nearest_points(points: &[Point]) -> String {
    match points {
        [] => "the archive has no usable base".to_owned(),
        [only] => format!("the nearest point that can be restored is {only}"),
        [before, .., after] => {
            format!("the nearest points that can be restored are {before} and {after}")
        }
    }
}

fn chain_lines(chains: &[(ChainId, Point)]) -> String {
    chains.iter().map(|(id, point)| format!("\n  {id}: {point}")).collect()
}
