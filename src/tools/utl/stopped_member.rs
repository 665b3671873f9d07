//! Commands for the data directory of a castd that does not run.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use castd_actors::EtcdVersion;
use castd_actors::actor_system::{Opened, open_stopped};
use castd_actors::etcd::write_member;
use castd_actors::log_entry::decode_request;
use castd_actors::wal_writer::exists;
use castd_proto::etcdserverpb::internal_raft_request::Op;

use super::snapshot;
use crate::cli::{Failure, Progress, non_empty};
use crate::node::{DataDir, DataDirError, has_etcd_data};
use crate::os::sync_parent;

/// Interval of attempts to lock a data directory that is in use.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The data of a member that does not run.
pub(in crate::tools) struct StoppedMember {
    data_dir: PathBuf,
    member_dir: PathBuf,
    pub(super) snap_dir: PathBuf,
    pub(super) wal_dir: PathBuf,
}

impl StoppedMember {
    pub(in crate::tools) fn new(data_dir: &Path, wal_dir: Option<&PathBuf>) -> Self {
        let data_dir = data_dir.to_path_buf();
        let member_dir = data_dir.join("member");
        let wal_dir = non_empty(wal_dir).cloned().unwrap_or_else(|| member_dir.join("wal"));
        Self { snap_dir: member_dir.join("snap"), wal_dir, member_dir, data_dir }
    }

    /// `defrag`.
    pub(in crate::tools) fn defragment(&self, timeout: Duration) -> Result<(), Failure> {
        let started = Instant::now();
        let (_lock, mut opened) = self.open(timeout).map_err(|error| {
            let dir = self.data_dir.display();
            Failure::new(1, format!("Failed to defragment etcd data[{dir}] ({})", error.text))
        })?;
        let _progress = Progress::spinner("defragmenting");
        let before = opened.checkpoints.disk_bytes();
        opened.defragment()?;
        let after = opened.checkpoints.disk_bytes();
        tracing::info!(
            { "data-dir" = %self.data_dir.display(), before, after, took = ?started.elapsed() },
            "finished defragmenting directory"
        );
        Ok(())
    }

    /// `migrate`.
    pub(super) fn migrate(&self, target: &str) -> Result<(), Failure> {
        let number = |text: &str| text.parse::<u32>().ok();
        let numbers = target.split_once('.').map(|(major, minor)| (number(major), number(minor)));
        let Some((Some(major), Some(minor))) = numbers else {
            let text = format!("wrong target version format, expected \"X.Y\", got {target:?}");
            return Err(Failure::bad_arguments(text));
        };
        if (major, minor) < (3, 5) {
            let text = format!("target version {target:?} not supported. Minimal \"3.5\"");
            return Err(Failure::bad_arguments(text));
        }
        target.parse::<EtcdVersion>().map_err(|error| Failure::new(1, error))?;
        self.check()?;
        tracing::info!({ "storage-version" = target }, "storage version up-to-date");
        Ok(())
    }

    /// `export`.
    pub(super) fn export(
        &self,
        output: &Path,
        version: EtcdVersion,
        timeout: Duration,
    ) -> Result<(), Failure> {
        if output.as_os_str().is_empty() {
            return Err(Failure::new(1, "--output is empty"));
        }
        if output.exists() {
            return Err(Failure::new(1, format!("{} exists", output.display())));
        }
        let _progress = Progress::spinner("exporting");
        let (_lock, opened) = self.open(timeout)?;
        let identity = opened.identity;
        let (export, hard_state, entries) =
            opened.into_export().map_err(|reason| Failure::new(1, reason))?;
        let mut current = export.meta().cluster.minor_version().unwrap_or(version);
        let mut is_pending = false;
        // The commit index on disk lags, so the member may have applied these entries.
        for (_, op) in entries.iter().flat_map(|entry| decode_request(entry.data.clone())) {
            is_pending |= matches!(op, Op::V2(_));
            if let Op::ClusterVersionSet(set) = op {
                current = set.ver.parse().unwrap_or(current);
            }
        }
        let version = version.min(current);
        let is_v2_used = is_pending || export.meta().cluster.v2.0.has_keys();
        if is_v2_used && version >= EtcdVersion::V3_6 {
            let text = "the v2 API was used, which etcd has only before 3.6: add --etcd-version 3.5, or copy its \
                        keys to the v3 API, and move to etcd with 'castctl snapshot save' and 'etcdutl \
                        snapshot restore'";
            return Err(Failure::new(1, text));
        }
        if version < current {
            tracing::warn!(
                { from = %current, to = %version },
                "lowering the cluster version: stop and export all members before etcd starts, or run \
                 'castctl downgrade enable' before the export"
            );
        }
        // An incomplete directory must not look like a complete one.
        let mut partial = output.as_os_str().to_owned();
        partial.push(".partial");
        let partial = PathBuf::from(partial);
        if partial.exists() {
            fs::remove_dir_all(&partial)?;
        }
        write_member(&partial, identity, export, &hard_state, entries, version)?;
        fs::rename(&partial, output)?;
        sync_parent(output)?;
        tracing::info!({ "data-dir" = %output.display(), %version }, "wrote data directory for etcd");
        Ok(())
    }

    /// `snapshot save`. The file has its name only when it is complete.
    pub(super) fn save(&self, path: &Path, timeout: Duration) -> Result<(), Failure> {
        let (_lock, opened) = self.open(timeout)?;
        let export = opened.into_backup().map_err(|reason| Failure::new(1, reason))?;
        let part = path.with_added_extension("part");
        if let Err(error) = snapshot::write(&part, export).and_then(|()| fs::rename(&part, path)) {
            // Fails if the file was not created.
            let _ = fs::remove_file(&part);
            return Err(Failure::new(1, format!("{}: {error}", path.display())));
        }
        sync_parent(path)?;
        println!("Snapshot saved at {}", path.display());
        Ok(())
    }

    /// Checks that the directories have data of castd.
    pub(super) fn check(&self) -> Result<(), Failure> {
        if has_etcd_data(&self.snap_dir)? {
            let text = format!("{} belongs to etcd: use etcdutl", self.data_dir.display());
            return Err(Failure::new(1, text));
        }
        if !exists(&self.wal_dir)? {
            let text = format!(
                "{} has no log of castd; if the member has a dedicated WAL directory, add --wal-dir",
                self.wal_dir.display()
            );
            return Err(Failure::new(1, text));
        }
        Ok(())
    }

    /// Locks and opens the data. Waits while another process has locked it.
    pub(super) fn open(&self, timeout: Duration) -> Result<(DataDir, Opened), Failure> {
        self.check()?;
        let started = Instant::now();
        let lock = loop {
            match DataDir::open(&self.data_dir, &self.member_dir) {
                Err(DataDirError::InUse(_)) if timeout.is_zero() || started.elapsed() < timeout => {
                    std::thread::sleep(LOCK_RETRY_INTERVAL);
                }
                outcome => break outcome?,
            }
        };
        Ok((lock, open_stopped(&self.snap_dir, &self.wal_dir)?))
    }
}
