//! Commands for the data directory of a stopped castd member.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use castd_actors::actor_system::data_dir::{Opened, open_stopped};
use castd_actors::messages::cluster_monitor::Quarantine;
use castd_common::cli::{Failure, Progress, non_empty};
use castd_common::outln;
use castd_storage::damage::WAYS_OUT;
use castd_storage::{EtcdVersion, wal};

use crate::data_dir::files::{exists, failed};
use crate::data_dir::owner::AsOwner;
use crate::data_dir::{DataDir, DataDirError};
use crate::migration::has_etcd_data;

/// The pause between two attempts to lock a data directory that is in use.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The paths of a stopped member's data.
pub(in crate::tools) struct StoppedMember {
    pub(super) data_dir: PathBuf,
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

    /// Runs `defrag`, which frees the disk space of compacted revisions.
    pub(in crate::tools) fn defragment(&self, timeout: Duration) -> Result<(), Failure> {
        let started = Instant::now();
        let (_lock, mut opened) = self.open(timeout).map_err(|error| {
            let dir = self.data_dir.display();
            Failure::new(1, format!("Failed to defragment etcd data[{dir}] ({})", error.text))
        })?;
        // New files get the same owner as the member's existing files.
        let _owner = AsOwner::of(&self.snap_dir)?;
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

    /// Runs `migrate`. castd's files never need a migration, so this only checks the `target`
    /// version and the data directory.
    pub(super) fn migrate(&self, target: &str) -> Result<(), Failure> {
        let Some((major, minor)) = parse_major_minor(target) else {
            let text = format!("wrong target version format, expected \"X.Y\", got {target:?}");
            return Err(Failure::bad_arguments(text));
        };
        if (major, minor) < (3, 5) {
            let text = format!("target version {target:?} not supported. Minimal \"3.5\"");
            return Err(Failure::bad_arguments(text));
        }
        let version = target.parse::<EtcdVersion>().map_err(|_| {
            Failure::new(1, format!("target version {target:?} not supported. Use 3.5 to 3.7"))
        })?;
        // An operator who asks for an older version wants to start an older etcd. If the directory
        // has castd's files, they must be exported instead.
        if version < EtcdVersion::V3_7
            && !has_etcd_data(&self.snap_dir)?
            && self.snap_dir.try_exists()?
        {
            let dir = self.data_dir.display();
            let text = format!(
                "etcd {target} cannot read the files of castd: run 'castutl export --in-place --data-dir \
                 {dir} --etcd-version {target}' instead. castd itself needs no migration"
            );
            return Err(Failure::new(1, text));
        }
        self.check()?;
        tracing::info!({ "storage-version" = target }, "storage version up-to-date");
        Ok(())
    }

    /// Runs `lift-quarantine`, which lets a quarantined member serve its data again.
    pub(super) fn lift_quarantine(&self, timeout: Duration) -> Result<(), Failure> {
        if !Quarantine::read(&self.snap_dir)?.withholds_data() {
            let text = format!("{} has no quarantined member", self.data_dir.display());
            return Err(Failure::new(1, text));
        }
        let data_dir = self.lock(timeout)?;
        // New files get the same owner as the member's existing files.
        let _owner = AsOwner::of(&self.snap_dir)?;
        Quarantine::Lifted.write(data_dir.disk(), &self.snap_dir)?;
        outln!("The member will serve its data, also if that differs from a majority")?;
        Ok(())
    }

    /// Checks that the data directory and the WAL directory contain a castd member's data.
    pub(super) fn check(&self) -> Result<(), Failure> {
        self.check_data_dir()?;
        if wal::exists(&self.wal_dir)? {
            return Ok(());
        }
        let mut text = format!(
            "{} has no log of castd; if the member has a dedicated WAL directory, add --wal-dir",
            self.wal_dir.display()
        );
        if exists(&self.snap_dir)? {
            text += &format!(". If the log is lost: {WAYS_OUT}");
        }
        Err(Failure::new(1, text))
    }

    /// Checks that the data directory exists, and does not belong to etcd.
    pub(super) fn check_data_dir(&self) -> Result<(), Failure> {
        if has_etcd_data(&self.snap_dir)? {
            let text = format!("{} belongs to etcd: use etcdutl", self.data_dir.display());
            return Err(Failure::new(1, text));
        }
        if !exists(&self.data_dir)? {
            return Err(Failure::new(1, format!("{} does not exist", self.data_dir.display())));
        }
        Ok(())
    }

    pub(super) fn warn_of_quarantine(&self) -> Result<(), Failure> {
        let quarantine =
            Quarantine::read(&self.snap_dir).map_err(failed("read", &self.snap_dir))?;
        if let Some(error) = quarantine.error() {
            tracing::warn!("{error}");
        }
        Ok(())
    }

    /// Locks the data directory, and opens the member's data. `timeout` limits the wait for the
    /// lock; zero means no limit.
    pub(super) fn open(&self, timeout: Duration) -> Result<(DataDir, Opened), Failure> {
        self.check()?;
        let lock = self.lock(timeout)?;
        self.warn_of_quarantine()?;
        // New files get the same owner as the member's existing files.
        let _owner = AsOwner::of(&self.snap_dir)?;
        let opened = open_stopped(lock.disk(), &self.snap_dir, &self.wal_dir)?;
        Ok((lock, opened))
    }

    /// Locks the data directory. If another process holds the lock, retries until `timeout` has
    /// passed. A `timeout` of zero means no time limit.
    pub(super) fn lock(&self, timeout: Duration) -> Result<DataDir, Failure> {
        let started = Instant::now();
        loop {
            match DataDir::open(&self.data_dir, &self.member_dir) {
                Err(DataDirError::InUse(_)) if timeout.is_zero() || started.elapsed() < timeout => {
                    std::thread::sleep(LOCK_RETRY_INTERVAL);
                }
                outcome => return Ok(outcome?),
            }
        }
    }
}

/// Parses a version of the form `X.Y` into its two numbers.
fn parse_major_minor(text: &str) -> Option<(u32, u32)> {
    let (major, minor) = text.split_once('.')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}
