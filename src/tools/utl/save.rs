//! `snapshot save`, which writes a snapshot from the files of a stopped or running member. It only
//! reads these files.

use std::fs;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256};
use castd_actors::actor_system::data_dir::{MemberFiles, OpenError, Salvaged};
use castd_common::cli::{Failure, Progress};
use castd_common::os::{create_private, raise_open_files_limit, sync_parent};
use castd_storage::EtcdVersion;
use castd_storage::checkpoint::StoreError;
use castd_storage::damage::SALVAGE_ADVICE;
use castd_storage::etcd::EtcdDatabase;
use castd_storage::mvcc::DamagedValues;
use castd_storage::snapshot::Export;

use super::stopped_member::StoppedMember;
use crate::data_dir::files::failed;

/// The exit code of a salvage that has saved a snapshot, in which keys or writes may be missing.
const PARTIAL: u8 = 3;

/// Saves the member's whole state, or fails.
pub(super) fn save(member: &StoppedMember, path: &Path) -> Result<(), Failure> {
    member.check()?;
    let export = prepare(member, path)?.read()?;
    write_atomically(path, export, DamagedValues::default())
}

/// Saves the newest state that is readable, and prints what is lost.
pub(super) fn salvage(member: &StoppedMember, path: &Path) -> Result<(), Failure> {
    member.check_data_dir()?;
    let files = prepare(member, path)?;
    let progress = Progress::spinner("reading");
    let salvaged = files.salvage().map_err(|error| refusal(&error))?;
    drop(progress);
    let report = describe(&salvaged).join("\n");
    let Salvaged { export, damaged, lost_keys, lost_writes, is_rebuilt, .. } = salvaged;
    write_atomically(path, export, damaged)?;
    writeln!(io::stdout(), "{report}")?;
    if lost_keys.is_empty() && lost_writes.is_none() && !is_rebuilt {
        writeln!(io::stdout(), "The state is whole, as far as the files show")?;
        Ok(())
    } else {
        writeln!(io::stdout(), "The state is partial")?;
        Err(Failure::new(PARTIAL, ""))
    }
}

fn prepare<'a>(member: &'a StoppedMember, output: &'a Path) -> Result<MemberFiles<'a>, Failure> {
    // All block files are open at the same time.
    raise_open_files_limit();
    member.warn_of_quarantine()?;
    let scratch_dir = output.parent().unwrap_or(output);
    Ok(MemberFiles { snap_dir: &member.snap_dir, wal_dir: &member.wal_dir, scratch_dir })
}

fn refusal(error: &OpenError) -> Failure {
    let cause = error.to_string().replace(SALVAGE_ADVICE, "");
    let text = match error {
        OpenError::Checkpoint(StoreError::OtherFormat { .. }) => cause,
        OpenError::Checkpoint(StoreError::Io { source, .. })
            if source.kind() == io::ErrorKind::PermissionDenied =>
        {
            cause
        }
        OpenError::Checkpoint(_) | OpenError::State { .. } => {
            format!("the members, users or keys cannot be read: {cause}")
        }
        OpenError::Wal(_) | OpenError::Mismatch(_) => cause,
    };
    Failure::new(1, format!("nothing is salvaged: {text}"))
}

fn describe(salvaged: &Salvaged) -> Vec<String> {
    let view = salvaged.export.view();
    let revision = view.revision();
    let mut lines = vec![format!("Reached revision {revision}")];
    for file in &salvaged.damaged.files {
        lines.push(format!("Damaged values in {}", file.display()));
    }
    if salvaged.has_lost_history {
        lines.push(format!("Lost: the history before revision {revision}"));
    }
    if salvaged.is_rebuilt {
        lines.push(
            "May be lost: keys from a restore, because all keys were rebuilt from the log".into(),
        );
    }
    for key in &salvaged.lost_keys {
        lines.push(format!("Lost: key \"{}\"", key.escape_ascii()));
    }
    if let Some(cause) = &salvaged.lost_writes {
        let verdict = if cause.is_certain() { "Lost" } else { "May be lost" };
        lines.push(format!("{verdict}: all later writes, because {cause}"));
        let state = if view.cluster().auth.is_enabled() { "on" } else { "OFF" };
        lines.push(format!("Check users, passwords and roles after the restore: authentication is {state} in this snapshot"));
    }
    lines
}

/// The file gets its final name only when it is complete.
fn write_atomically(path: &Path, export: Export, damaged: DamagedValues) -> Result<(), Failure> {
    let part = path.with_added_extension("part");
    let failed_file = |error: io::Error| Failure::new(1, format!("{}: {error}", path.display()));
    let written = write(&part, export, damaged, failed_file);
    if let Err(failure) = written.and_then(|()| fs::rename(&part, path).map_err(failed_file)) {
        // An error is ignored, because the file may not have been created.
        let _ = fs::remove_file(&part);
        return Err(failure);
    }
    sync_parent(path).map_err(failed("sync the directory of", path))?;
    Ok(writeln!(io::stdout(), "Snapshot saved at {}", path.display())?)
}

/// Writes a snapshot, with its SHA-256 at the end, and syncs it. `failed_file` describes an error
/// of the new file.
fn write(
    path: &Path,
    export: Export,
    damaged: DamagedValues,
    failed_file: impl Fn(io::Error) -> Failure,
) -> Result<(), Failure> {
    let version = export.meta().cluster.version.clone().unwrap_or_default();
    // Use the format of etcd 3.7, or of the cluster version if that is lower.
    let database =
        EtcdDatabase::writer_without(export, EtcdVersion::V3_7.limit(&version), damaged)?;
    let progress = Progress::new("saving", database.bytes());
    let file = create_private(path).map_err(&failed_file)?;
    let mut file = BufWriter::with_capacity(1 << 20, file);
    let mut digest = Context::new(&SHA256);
    database.write(|bytes| {
        digest.update(bytes);
        progress.add(bytes.len() as u64);
        file.write_all(bytes).map_err(&failed_file)
    })?;
    file.write_all(digest.finish().as_ref()).map_err(&failed_file)?;
    file.flush().map_err(&failed_file)?;
    file.get_ref().sync_all().map_err(failed_file)
}
