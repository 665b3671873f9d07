//! The flags of the commands that both `castctl` and `castutl` have.

use std::path::PathBuf;

use clap::Args;

#[expect(missing_docs, reason = "clap would show a doc comment as the help of the command")]
#[derive(Args, Debug)]
pub struct Backup {
    /// Required. The member's data directory.
    #[arg(long, value_name = "string")]
    pub data_dir: PathBuf,
    /// The member's WAL directory, if it has a dedicated one.
    #[arg(long, value_name = "string")]
    pub wal_dir: Option<PathBuf>,
    /// Required. The data directory to create. Start a member on it with --force-new-cluster only.
    #[arg(long, value_name = "string")]
    pub backup_dir: PathBuf,
    /// Where the log is copied to, if not into --backup-dir.
    #[arg(long, value_name = "string")]
    pub backup_wal_dir: Option<PathBuf>,
    /// Has no effect: the copy always has the keys of both APIs.
    #[arg(long, hide = true)]
    #[allow(dead_code, reason = "accepted for scripts that set it")]
    with_v3: bool,
}

#[expect(missing_docs, reason = "clap would show a doc comment as the help of the command")]
#[derive(Args, Debug)]
pub struct Restore {
    /// The snapshot.
    #[arg(value_name = "filename")]
    pub filenames: Vec<PathBuf>,
    /// The data directory to create.
    #[arg(long, value_name = "string")]
    pub data_dir: Option<PathBuf>,
    /// Where the log is created, if not inside the data directory.
    #[arg(long, value_name = "string")]
    pub wal_dir: Option<PathBuf>,
    /// Which member of --initial-cluster the directory is for.
    #[arg(long, default_value = "default", value_name = "string")]
    pub name: String,
    /// All members of the new cluster, as NAME=PEER-URL separated by commas.
    #[arg(long, default_value = "default=http://localhost:2380", value_name = "string")]
    pub initial_cluster: String,
    /// A text from which the new ids are derived; the same for all members.
    #[arg(long, default_value = "etcd-cluster", value_name = "string")]
    pub initial_cluster_token: String,
    /// The URLs at which the other members reach this one.
    #[arg(long, default_value = "http://localhost:2380", value_name = "string")]
    pub initial_advertise_peer_urls: String,
    /// Accept a file without a valid checksum at its end, such as etcd's member/snap/db.
    #[arg(long)]
    pub skip_hash_check: bool,
    /// Start at this revision, without history, so that all watchers notice the restore. Give all members the same
    /// value, from $(date +%s)0000. With 0, the file's revision stays.
    #[arg(
        long,
        default_value_t = 0,
        hide_default_value = true,
        value_name = "uint",
        conflicts_with = "bump_revision"
    )]
    pub start_revision: u64,
    /// The number of revisions to skip, so that clients never see the revision go back.
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "uint")]
    pub bump_revision: u64,
    /// Make all history unreadable. Always used together with --bump-revision.
    #[arg(long)]
    pub mark_compacted: bool,
    /// Has no effect: castd does not map its files into memory.
    #[arg(long, default_value_t = 0, hide = true)]
    #[allow(dead_code, reason = "accepted for scripts that set it")]
    pub initial_memory_map_size: u64,
}
