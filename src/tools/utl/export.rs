//! The `export` command. It converts a castd member's data to etcd's file format, so that etcd can
//! take over as the same member.

use std::fs;
use std::path::Path;
use std::time::Duration;

use castd_actors::actor_system::data_dir::Opened;
use castd_actors::messages::cluster_monitor::Quarantine;
use castd_common::cli::{Failure, Progress, human_bytes};
use castd_common::os::sync_parent;
use castd_common::outln;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_storage::EtcdVersion;
use castd_storage::etcd::{read_cluster, write_member};
use castd_storage::log_entry::decode_request;

use super::args::Export;
use super::stopped_member::StoppedMember;
use crate::data_dir::files::exists;
use crate::data_dir::owner::AsOwner;
use crate::migration::in_place_export::{ExportError, InPlaceExport};
use crate::migration::{has_etcd_data, log_program_to_start};

/// The quota that `export` recommends for etcd is the database size plus room for new writes. That
/// room is a quarter of the database size, but at least this many bytes.
const ROOM_BYTES_MIN: u64 = 16 << 20;

/// etcd's default of `--quota-backend-bytes`.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;

/// Runs `castutl export`. If an in-place export fails, logs whether etcd or castd can start on the
/// data directory.
pub(super) fn export(options: &Export, timeout: Duration) -> Result<(), Failure> {
    let member = StoppedMember::new(&options.data_dir, options.wal_dir.as_ref());
    let exported = export_member(&member, options, timeout);
    if exported.is_err() && options.in_place {
        log_program_to_start(&member.snap_dir, &member.wal_dir);
    }
    exported
}

/// Exports the member to `--output` or in place, and then prints the quota that etcd needs.
fn export_member(
    member: &StoppedMember,
    options: &Export,
    timeout: Duration,
) -> Result<(), Failure> {
    let progress = Progress::spinner("exporting");
    let snap_dir = match (&options.output, options.in_place) {
        (Some(output), false) => {
            export_to(member, output, options.etcd_version, timeout)?;
            output.join("member/snap")
        }
        (None, true) => {
            export_in_place(member, options.etcd_version, timeout)?;
            member.snap_dir.clone()
        }
        _ => return Err(Failure::bad_arguments("export needs either --output or --in-place")),
    };
    drop(progress);
    print_quota(fs::metadata(snap_dir.join("db"))?.len())?;
    Ok(())
}

/// Writes etcd's files to the new data directory `output`.
fn export_to(
    member: &StoppedMember,
    output: &Path,
    version: EtcdVersion,
    timeout: Duration,
) -> Result<(), Failure> {
    if output.as_os_str().is_empty() {
        return Err(Failure::new(1, "--output is empty"));
    }
    if exists(output)? {
        return Err(Failure::new(1, format!("{} exists", output.display())));
    }
    let (_lock, opened) = member.open(timeout)?;
    // Write under a temporary name, so that `output` never exists in an incomplete state.
    let partial = output.with_added_extension("partial");
    if exists(&partial)? {
        fs::remove_dir_all(&partial)?;
    }
    let snap_dir = partial.join("member/snap");
    let wal_dir = partial.join("member/wal");
    let written = write(opened, (&snap_dir, &wal_dir), version)
        .and_then(|()| Ok(sync_parent(&partial.join("member"))?));
    if let Err(error) = written {
        // An error is ignored, because the directory may not have been created.
        let _ = fs::remove_dir_all(&partial);
        return Err(error);
    }
    fs::rename(&partial, output)?;
    Ok(sync_parent(output)?)
}

/// Replaces castd's files with etcd's files in the member's own directories. The command can be
/// repeated after an interruption at any step.
fn export_in_place(
    member: &StoppedMember,
    version: EtcdVersion,
    timeout: Duration,
) -> Result<(), Failure> {
    let in_place = InPlaceExport::new(&member.snap_dir, &member.wal_dir)?;
    let is_interrupted = match InPlaceExport::check_complete(&member.snap_dir) {
        Ok(()) => false,
        Err(ExportError::Interrupted(_)) => true,
        Err(error) => return Err(error.into()),
    };
    if is_interrupted || has_etcd_data(&member.snap_dir)? {
        tracing::info!({ "data-dir" = %member.data_dir.display() }, "the files for etcd exist already");
        let _lock = member.lock(timeout)?;
        // New files get the same owner as the member's existing files.
        let _owner = AsOwner::of(&member.snap_dir)?;
        // Complete or clean up the earlier export.
        in_place.recover()?;
        return check_version(member, version);
    }
    let (_lock, opened) = member.open(timeout)?;
    if Quarantine::read(&member.snap_dir)?.withholds_data() {
        let text = "this member is quarantined, and etcd would serve its data: before you start it again, \
                    follow 'If the quarantined member is stopped' in QUARANTINE.md";
        return Err(Failure::new(1, text));
    }
    // New files get the same owner as the member's existing files.
    let _owner = AsOwner::of(&member.snap_dir)?;
    in_place.run(|dirs| write(opened, dirs, version))
}

/// Fails if the member's files were already exported for an etcd that is newer than `version`.
fn check_version(member: &StoppedMember, version: EtcdVersion) -> Result<(), Failure> {
    let (_, cluster) = read_cluster(&member.snap_dir, &member.wal_dir)?;
    match cluster.minor_version() {
        Some(written) if written > version => {
            let text = format!(
                "{} has files for etcd {written} already: for etcd {version}, start castd on them, stop \
                 it, and export again",
                member.data_dir.display()
            );
            Err(Failure::new(1, text))
        }
        _ => Ok(()),
    }
}

/// Writes etcd's files to `dirs`, which are the snapshot directory and the WAL directory. The files
/// are for etcd `version`, or for the cluster version if that is lower.
fn write(opened: Opened, dirs: (&Path, &Path), version: EtcdVersion) -> Result<(), Failure> {
    let identity = opened.identity;
    let (export, hard_state, entries) = opened.into_export()?;
    let mut cluster_version = export.meta().cluster.minor_version().unwrap_or(version);
    let mut has_v2_entry = false;
    // `entries` are the log entries after the commit index that is stored on disk. That index can
    // lag, so the member may already have applied them. So check them too for v2 requests and for
    // changes of the cluster version.
    let requests = entries.iter().flat_map(|entry| decode_request(entry.data.clone()));
    for (_, op) in requests {
        has_v2_entry |= matches!(op, Op::V2(_));
        if let Op::ClusterVersionSet(request) = op {
            cluster_version = request.ver.parse().unwrap_or(cluster_version);
        }
    }

    let version = version.min(cluster_version);
    let v2_store = &export.meta().cluster.v2.0;
    let is_v2_used = has_v2_entry || v2_store.has_keys();
    if is_v2_used && version >= EtcdVersion::V3_6 {
        let text = "the v2 API was used, which etcd has only before 3.6: add --etcd-version 3.5, or copy its \
                    keys to the v3 API, and move to etcd with 'castctl snapshot save' and 'etcdutl \
                    snapshot restore'";
        return Err(Failure::new(1, text));
    }
    if is_v2_used {
        tracing::warn!("the v2 API was used: etcd 3.6 and later refuse files that have its keys");
    }
    if version < cluster_version {
        tracing::warn!(
            { from = %cluster_version, to = %version },
            "lowering the cluster version: stop and export all members before etcd starts, or run \
             'castctl downgrade enable' before the export"
        );
    }
    let cluster = &export.meta().cluster;
    let learners = cluster.members.len() - cluster.voters().count();
    write_member(dirs, identity, export, &hard_state, entries, version)?;
    tracing::info!(%version, "wrote data directory for etcd");
    if learners > 1 {
        outln!(
            "The cluster has {learners} learners. etcd needs --max-learners={learners} or more in order to start, and its learners serve no clients."
        )?;
    }
    Ok(())
}

/// Prints the `--quota-backend-bytes` that etcd needs. The quota that was configured for castd may
/// be too small, because the same data can have twice the `dbSize` in etcd.
fn print_quota(database_bytes: u64) -> Result<(), Failure> {
    let room_bytes = (database_bytes / 4).max(ROOM_BYTES_MIN);
    let quota = database_bytes + room_bytes;
    let verdict = if quota <= DEFAULT_QUOTA_BYTES { "is enough" } else { "is too small" };
    outln!(
        "etcd's database has {database_bytes} bytes ({}). With room for writes, etcd needs \
         --quota-backend-bytes={quota} or more; its default {verdict}.",
        human_bytes(database_bytes)
    )
}
