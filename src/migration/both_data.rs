//! Describes a directory that has the data of both castd and etcd, as after etcd's old files were
//! copied back over castd's files. Only the operator knows which data is wanted.

use std::path::{Path, PathBuf};

use castd_actors::actor_system::data_dir::MemberFiles;
use castd_storage::disk::RealDisk;
use castd_storage::etcd::read_revision;
use castd_storage::wal::is_segment;

use super::{is_etcd_file, kept_files};
use crate::data_dir::files::{FileError, failed, list};

/// etcd keeps a log file that it cannot read under this suffix, and then overwrites the original.
const BROKEN: &str = ".broken";

/// The files of each program. A `*` in a name stands for several files.
#[derive(Default)]
struct Files {
    castd: Vec<PathBuf>,
    etcd: Vec<PathBuf>,
    /// castd's log files that have the suffix [`BROKEN`].
    set_aside: Vec<PathBuf>,
}

/// Tells the revision of each program's data, and the way to keep it.
pub(crate) fn describe_both(snap_dir: &Path, wal_dir: &Path) -> String {
    let etcd_revision = match read_revision(snap_dir) {
        Ok(revision) => format!("revision {revision}"),
        Err(error) => format!("an unknown revision ({error})"),
    };
    let ways = match sort_files(snap_dir, wal_dir) {
        Ok(files) => describe_ways(&files),
        Err(error) => error.to_string(),
    };
    format!(
        "{} has both castd's data, at {}, and etcd's data, at {etcd_revision}. Each may have writes \
         that the other lacks. {ways}",
        snap_dir.display(),
        castd_revision(snap_dir, wal_dir)
    )
}

fn castd_revision(snap_dir: &Path, wal_dir: &Path) -> String {
    let files = MemberFiles { snap_dir, wal_dir, scratch_dir: snap_dir };
    if let Ok(export) = files.read() {
        return format!("revision {}", export.view().revision());
    }
    match files.checkpoint_revision() {
        Ok(revision) => format!("revision {revision} and any later writes in its log"),
        Err(error) => format!("an unknown revision ({error})"),
    }
}

fn describe_ways(files: &Files) -> String {
    let names = |paths: &[PathBuf]| {
        let names: Vec<String> = paths.iter().map(|path| path.display().to_string()).collect();
        names.join(" ")
    };
    let mut text = format!(
        "To keep etcd's data, move these to another place: {} ; to keep castd's data, move these instead: {}",
        names(&files.castd),
        names(&files.etcd)
    );
    if !files.set_aside.is_empty() {
        text += &format!(
            " ; for castd's data, then remove {BROKEN} from the name of {}",
            names(&files.set_aside)
        );
    }
    text
}

fn sort_files(snap_dir: &Path, wal_dir: &Path) -> Result<Files, FileError> {
    let mut files = Files::default();
    for pattern in ["manifest", "vol-*", "blocks-*"] {
        let prefix = pattern.trim_end_matches('*');
        if !list(snap_dir, |name| name.starts_with(prefix))?.is_empty() {
            files.castd.push(snap_dir.join(pattern));
        }
    }
    // The next migration needs these names.
    files.castd.extend(kept_files(snap_dir, wal_dir)?);
    files.etcd.extend(list(snap_dir, is_etcd_file)?.iter().map(|name| snap_dir.join(name)));
    for name in list(wal_dir, |name| name.trim_end_matches(BROKEN).ends_with(".wal"))? {
        let path = wal_dir.join(&name);
        let sequence = name.get(..16).and_then(|digits| u64::from_str_radix(digits, 16).ok());
        let Some(sequence) = sequence else { continue };
        if !is_segment(&RealDisk::default(), &path, sequence).map_err(failed("read", &path))? {
            files.etcd.push(path);
            continue;
        }
        if name.ends_with(BROKEN) {
            files.set_aside.push(path.clone());
        }
        files.castd.push(path);
    }
    Ok(files)
}
