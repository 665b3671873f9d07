//! Commands for snapshot files, which `etcdctl snapshot save` fetches from castd or from etcd.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest::SHA256_OUTPUT_LEN;
use castd_actors::actor_system::data_dir::create;
use castd_bbolt::Database;
use castd_common::cli::{Column, Failure, Format, Progress, Restore, human_bytes, non_empty};
use castd_common::logging::{Json, plain_io_error as plain};
use castd_common::os::sync_parent;
use castd_common::restore::{start_above, start_for_bumped_file};
use castd_proto::mvccpb::KeyValue;
use castd_storage::block_file::{BlockFiles, MayWait};
use castd_storage::cluster::ClusterState;
use castd_storage::disk::{RealDisk, private_dir};
use castd_storage::etcd::{EtcdError, ImportedMember, ImportedStore, read_store};
use castd_storage::mvcc::Record;
use castd_storage::wal::{Identity, WalOptions};
use castd_storage::{LogIndex, Term};
use prost::Message;
use serde_json::{Value, json};

use crate::bootstrap::restored_cluster;
use crate::config::{self, Config, InitialCluster, Outcome};
use crate::data_dir::RESTORING;
use crate::data_dir::files::exists;

/// The size of a database file is a multiple of this number. So a snapshot file ends with a SHA-256
/// (32 bytes) if `length % SECTOR_BYTES == 32`.
const SECTOR_BYTES: u64 = 512;

/// Runs `castutl snapshot status`.
pub(super) fn status(filenames: &[PathBuf], format: Format) -> Result<(), Failure> {
    let status = SnapshotStatus::read(filenames)?;
    let mut columns = status.columns(status.keys);
    // Unlike `castctl`, `castutl` also prints the storage version.
    let value = json!(status.version);
    let text = status.version;
    columns.push(Column { title: "VERSION", field: "Version", json: "version", value, text });
    format.print(&columns)
}

/// The values that `snapshot status` prints.
pub(in crate::tools) struct SnapshotStatus {
    hash: u32,
    revision: i64,
    /// Number of keys that exist at the last revision.
    keys: usize,
    /// Number of entries in all bbolt buckets: revisions, members, users and so on.
    pub(in crate::tools) entries: usize,
    bytes: u64,
    version: String,
}

impl SnapshotStatus {
    /// Reads and checks a whole snapshot file. `filenames` must contain exactly one path.
    pub(in crate::tools) fn read(filenames: &[PathBuf]) -> Result<Self, Failure> {
        let [path] = filenames else {
            return Err(Failure::bad_arguments("snapshot status requires exactly one argument"));
        };
        if let Err(error) = fs::metadata(path) {
            // etcd keeps its database in `snap/db`. castd has a `manifest` in that directory.
            let is_in_castd_data_dir =
                path.ends_with("snap/db") && path.with_file_name("manifest").metadata().is_ok();
            let hint = if is_in_castd_data_dir {
                "; castd has no such file: save one with 'castutl snapshot save --data-dir'"
            } else {
                ""
            };
            let text = format!("stat {}: {}{hint}", path.display(), plain(&error));
            return Err(Failure::new(1, text));
        }
        let database = Database::open(path)?;
        let progress = Progress::new("reading", database.bytes());
        let mut hash = 0;
        let mut revision = 0;
        let mut version = String::new();
        let mut keys = HashSet::new();
        let mut entries = 0;
        for bucket in database.buckets()? {
            hash = crc32c::crc32c_append(hash, &bucket);
            let invalid = |reason: String| Failure::new(1, format!("{}: {reason}", path.display()));
            database.visit(&bucket, |key, value| {
                hash = crc32c::crc32c_append(hash, key);
                hash = crc32c::crc32c_append(hash, value);
                progress.add((key.len() + value.len()) as u64);
                entries += 1;
                match &bucket[..] {
                    b"meta" if key == b"storageVersion" => {
                        version = String::from_utf8_lossy(value).into_owned();
                    }
                    // This bucket is the history: it maps each revision to a key-value pair.
                    b"key" => {
                        let (record_revision, is_tombstone) = Record::parse_database_key(key)
                            .ok_or_else(|| invalid("invalid revision".into()))?;
                        revision = record_revision.main;
                        let pair =
                            KeyValue::decode(value).map_err(|error| invalid(error.to_string()))?;
                        if is_tombstone {
                            keys.remove(&pair.key);
                        } else {
                            keys.insert(pair.key);
                        }
                    }
                    _ => {}
                }
                Ok::<_, Failure>(())
            })?;
        }
        if has_hash(fs::metadata(path)?.len()) {
            let skip = false;
            check_hash(path, skip)?;
        } else {
            tracing::warn!("the values are not verified: the file has no SHA-256, or is truncated");
        }
        Ok(Self { hash, revision, keys: keys.len(), entries, bytes: database.bytes(), version })
    }

    /// The columns that both `castctl` and `castutl` print. `count` is the value for `TOTAL KEYS`.
    pub(in crate::tools) fn columns(&self, count: usize) -> Vec<Column> {
        // A column has three names: for the output formats `table`, `fields` and `json`.
        let column = |title, field, json, value, text| Column { title, field, json, value, text };
        let Self { hash, revision, bytes, .. } = *self;
        vec![
            column("HASH", "Hash", "hash", json!(hash), format!("{hash:x}")),
            column("REVISION", "Revision", "revision", json!(revision), revision.to_string()),
            column("TOTAL KEYS", "Keys", "totalKey", json!(count), count.to_string()),
            column("TOTAL SIZE", "Size", "totalSize", json!(bytes), human_bytes(bytes)),
        ]
    }
}

/// Runs `castutl hashkv`, which prints the hash of a snapshot's history up to `revision`.
#[expect(clippy::disallowed_methods, reason = "a tool has no async tasks")]
pub(super) fn hashkv(path: &Path, revision: i64, format: Format) -> Result<(), Failure> {
    let imported = read_with_progress(path, None)?;
    // The hash covers only the keys, so the view needs no raft position and no cluster state.
    let view = imported.store.view(LogIndex::ZERO, Term::ZERO, Arc::default());
    let found = view.hash_kv(revision, MayWait::on_this_thread()).map_err(|error| {
        let text = error.to_string();
        Failure::new(1, text.strip_prefix("etcdserver: ").unwrap_or(&text))
    })?;
    // A column has three names: for the output formats `table`, `fields` and `json`.
    let column = |title, field, json, value: i64| Column {
        title,
        field,
        json,
        value: json!(value),
        text: value.to_string(),
    };
    format.print(&[
        column("HASH", "Hash", "hash", i64::from(found.hash)),
        column("HASH REVISION", "Hash revision", "hashRevision", found.hash_revision),
        column("COMPACT REVISION", "Compact revision", "compactRevision", found.compact_revision),
    ])
}

/// Reads the store from the snapshot file at `path`, and shows a progress bar.
fn read_with_progress(
    path: &Path,
    files: Option<Arc<BlockFiles>>,
) -> Result<ImportedStore, EtcdError> {
    let file_bytes = fs::metadata(path).map_or(0, |metadata| metadata.len());
    let progress = Progress::new("reading", file_bytes);
    read_store(path, files, &|bytes| progress.add(bytes))
}

/// Runs `snapshot restore`, which creates a new data directory from a snapshot.
pub(in crate::tools) fn restore(options: &Restore) -> Result<(), Failure> {
    let [path] = &options.filenames[..] else {
        return Err(Failure::bad_arguments("snapshot restore requires exactly one argument"));
    };
    if options.start_revision == 0 && options.mark_compacted != (options.bump_revision > 0) {
        return Err(Failure::bad_arguments("--mark-compacted required if --revision-bump > 0"));
    }
    let restored = restore_file(path, options);
    if restored.is_err() {
        tracing::error!("nothing is restored: repeat the restore before castd starts");
    }
    restored
}

/// Creates the data directory from the snapshot file at `path`.
fn restore_file(path: &Path, options: &Restore) -> Result<(), Failure> {
    let (identity, cluster) = cluster(options)?;
    let default_dir = || format!("{}.etcd", options.name).into();
    let data_dir = non_empty(options.data_dir.as_ref()).cloned().unwrap_or_else(default_dir);
    let wal_dir = non_empty(options.wal_dir.as_ref()).map(PathBuf::as_path);
    let target = Target::prepare(&data_dir, wal_dir)?;
    let from = path.display();
    let to = data_dir.display();
    tracing::info!({ path = %from, "data-dir" = %to }, "restoring snapshot");
    let is_dir_new = !exists(&data_dir)?;
    let files = BlockFiles::for_import(&RealDisk::default(), &target.restoring.join("snap"))?;
    // A second thread checks the hash while this thread reads the snapshot.
    let imported = std::thread::scope(|scope| {
        let checking = scope.spawn(|| check_hash(path, options.skip_hash_check));
        let imported = read_with_progress(path, Some(files));
        let hash_result = checking.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        // Report a wrong hash before a read error, because the wrong hash explains the read error.
        hash_result?;
        raise_revision(imported?, options)
    });
    if imported.is_err() {
        // If this fails, the next restore removes the directory.
        let _ = fs::remove_dir_all(&target.restoring);
        if is_dir_new {
            let _ = fs::remove_dir(&data_dir);
        }
    }
    let imported = imported?;
    for member in cluster.members.values() {
        tracing::info!(
            {
                "cluster-id" = %identity.cluster_id,
                "added-peer-id" = %member.id,
                "added-peer-peer-urls" = Json::of(&member.peer_urls).field(),
            },
            "added member"
        );
    }
    target.create(imported.into_new_member(identity, cluster))?;
    tracing::info!({ path = %from, "data-dir" = %to }, "restored snapshot");
    Ok(())
}

/// Raises the revision of the restored store, as `--start-revision` or `--bump-revision` asks.
fn raise_revision(
    mut imported: ImportedStore,
    options: &Restore,
) -> Result<ImportedStore, Failure> {
    let revision = imported.store.revision();
    let (flag, value, start) = match options.start_revision {
        0 => {
            let amount = options.bump_revision;
            ("--bump-revision", amount, revision.saturating_add_unsigned(amount))
        }
        wanted => {
            let wanted_start = i64::try_from(wanted).unwrap_or(i64::MAX);
            let start = if imported.store.ends_with_bump() {
                start_for_bumped_file(revision, wanted_start)
            } else {
                start_above(revision, wanted_start)
            };
            ("--start-revision", wanted, start)
        }
    };
    // The next write needs a higher revision.
    if start == i64::MAX {
        let text = format!("{flag} {value} is too large: revisions end at {}", i64::MAX);
        return Err(Failure::bad_arguments(text));
    }
    if start > revision {
        imported.bump_revision(start - revision);
    }
    tracing::info!(revision = start, "saved-revision" = revision, "chose the start revision");
    Ok(imported)
}

/// Derives the identity and the membership of the restored cluster from `options`. The options are
/// parsed by the server's own configuration code, because they mean the same as its flags.
fn cluster(options: &Restore) -> Result<(Identity, ClusterState), Failure> {
    let initial_cluster =
        InitialCluster::parse(&options.initial_cluster).map_err(|error| Failure::new(1, error))?;
    let flags = [
        ("name", &options.name),
        ("initial-cluster", &options.initial_cluster),
        ("initial-cluster-token", &options.initial_cluster_token),
        ("initial-advertise-peer-urls", &options.initial_advertise_peer_urls),
    ];
    let flag_args = flags.iter().map(|(flag, value)| format!("--{flag}={value}").into());
    let args = std::iter::once("castutl".into()).chain(flag_args);
    let no_environment = std::iter::empty();
    let mut config: Config = match config::load(args, no_environment) {
        Outcome::Run(config) => *config,
        Outcome::Exit(exit) => {
            // The options are invalid. Report the last `error` field of the log lines (`notices`).
            // If there is none, report the text for standard error.
            let mut fields = exit.notices.iter().rev().flat_map(|notice| &notice.fields);
            let text = match fields.find(|(name, _)| *name == "error") {
                Some((_, error)) => text_of(error),
                None => exit.stderr.clone(),
            };
            return Err(Failure::new(1, text.trim()));
        }
    };
    // The server replaces a default `--initial-cluster` with a value derived from `--name`. A
    // restore must use the option exactly as given.
    config.initial_cluster = initial_cluster;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(restored_cluster(&config)).map_err(|error| Failure::new(1, error))
}

/// Formats a JSON value as text, without quotes if the value is a string.
fn text_of(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

fn has_hash(file_bytes: u64) -> bool {
    file_bytes % SECTOR_BYTES == SHA256_OUTPUT_LEN as u64
}

/// Checks the SHA-256 at the end of the file. If `skip` is set, only checks that the file can be
/// opened.
fn check_hash(path: &Path, skip: bool) -> Result<(), Failure> {
    let failed =
        |error: io::Error| Failure::new(1, format!("open {}: {}", path.display(), plain(&error)));
    let length = File::open(path).map_err(failed)?.metadata()?.len();
    if skip {
        return Ok(());
    }
    if !has_hash(length) {
        return Err(Failure::new(1, "snapshot missing hash but --skip-hash-check=false"));
    }
    let (expected, found) = castd_archive::snapshot_hashes(path)?;
    if found == expected {
        return Ok(());
    }
    // Formats bytes as Go does, for example `[1 2 3]`.
    let format_bytes = |bytes: &[u8]| {
        let numbers: Vec<String> = bytes.iter().map(u8::to_string).collect();
        format!("[{}]", numbers.join(" "))
    };
    let expected = format_bytes(&expected);
    let found = format_bytes(&found);
    Err(Failure::new(1, format!("expected sha256 {expected}, got {found} in {}", path.display())))
}

/// A marker file in a new `--wal-dir`. It exists until the restore is complete.
const INCOMPLETE: &str = "restoring";

/// The data directory that a restore creates. The `member` subdirectory is written under a
/// temporary name, and is renamed once all files are durable.
struct Target {
    /// The final path of the `member` directory.
    member: PathBuf,
    /// The temporary path of the `member` directory.
    restoring: PathBuf,
    /// The directory to which the WAL is written.
    wal: PathBuf,
}

impl Target {
    /// Removes the remains of an interrupted restore, and then checks that `data_dir` is empty or
    /// absent, and that `wal_dir` is absent.
    fn prepare(data_dir: &Path, wal_dir: Option<&Path>) -> Result<Self, Failure> {
        let restoring = data_dir.join(RESTORING);
        // If `restoring` exists, an earlier restore was interrupted. Only in that case may an
        // existing WAL be removed. Any other WAL may belong to a real member.
        if exists(&restoring)? {
            remove_interrupted_restore(data_dir, &restoring, wal_dir)?;
        }
        if exists(data_dir)? && !is_empty_dir(data_dir) {
            let dir = data_dir.display().to_string();
            return Err(Failure::new(
                1,
                format!("data-dir {dir:?} not empty or could not be read"),
            ));
        }
        if let Some(dir) = wal_dir
            && exists(dir)?
        {
            return Err(Failure::new(1, format!("wal-dir {:?} exists", dir.display().to_string())));
        }
        let member = data_dir.join("member");
        let wal = wal_dir.map_or_else(|| member.join("wal"), Path::to_path_buf);
        // A WAL inside `member` is written under the temporary name too, and is renamed with it.
        let wal = match resolve_existing(&wal)?.strip_prefix(resolve_existing(&member)?) {
            Ok(relative) => restoring.join(relative),
            Err(_) => wal,
        };
        Ok(Self { member, restoring, wal })
    }

    /// Writes the member's files, and then gives the `member` directory its final name.
    fn create(&self, member: ImportedMember) -> Result<(), Failure> {
        fs::create_dir_all(&self.restoring)?;
        sync_parent(&self.restoring)?;
        // A separate WAL directory has no temporary name, so a file marks it as incomplete.
        let is_wal_separate = !self.wal.starts_with(&self.restoring);
        let marker = is_wal_separate.then(|| self.wal.join(INCOMPLETE));
        if let Some(file) = &marker {
            private_dir().recursive(true).create(&self.wal)?;
            File::create(file)?;
            sync_parent(file)?;
            sync_parent(&self.wal)?;
        }
        let _progress = Progress::spinner("writing");
        create(
            &RealDisk::default(),
            WalOptions::new(&self.wal),
            &self.restoring.join("snap"),
            member,
        )?;
        fs::rename(&self.restoring, &self.member)?;
        // Make the rename durable, and only then remove the marker.
        let mut finished = sync_parent(&self.member);
        if finished.is_ok()
            && let Some(file) = marker
        {
            finished = fs::remove_file(file);
        }
        if finished.is_err() {
            // Undo the rename, so that the failed restore can be repeated.
            fs::rename(&self.member, &self.restoring)?;
        }
        Ok(finished?)
    }
}

/// Removes the files that an interrupted restore has left. `restoring` is the temporary path of its
/// `member` directory.
fn remove_interrupted_restore(
    data_dir: &Path,
    restoring: &Path,
    wal_dir: Option<&Path>,
) -> Result<(), Failure> {
    match wal_dir {
        Some(dir) if exists(&dir.join(INCOMPLETE))? => fs::remove_dir_all(dir)?,
        // Without the marker file, the WAL directory is removed only if it is empty.
        Some(dir) => drop(fs::remove_dir(dir)),
        None => {}
    }
    // If the WAL directory is inside `data_dir`, also remove its empty parent directories.
    let wal_ancestors = wal_dir.into_iter().flat_map(Path::ancestors);
    for dir in wal_ancestors.take_while(|dir| dir.starts_with(data_dir)) {
        let _ = fs::remove_dir(dir);
    }
    if exists(restoring)? {
        fs::remove_dir_all(restoring)?;
    }
    Ok(())
}

/// Whether `dir` is a readable directory without entries.
fn is_empty_dir(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut files| files.next().is_none())
}

/// Makes `path` absolute, and resolves symbolic links. Unlike `canonicalize`, this also works if
/// the last components of the path do not exist yet.
fn resolve_existing(path: &Path) -> io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    match path.canonicalize() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        resolved => return resolved,
    }
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) => Ok(resolve_existing(parent)?.join(name)),
        _ => Ok(path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interrupted_restore_with_its_log_in_the_data_directory_is_repeated() {
        for wal in ["", "a/b"] {
            let dir = tempfile::tempdir().unwrap();
            let data_dir = dir.path().join("data");
            let wal_dir = dir.path().join("data").join(wal);
            fs::create_dir_all(data_dir.join(RESTORING)).unwrap();
            fs::create_dir_all(&wal_dir).unwrap();
            File::create(wal_dir.join(INCOMPLETE)).unwrap();
            assert!(Target::prepare(&data_dir, Some(&wal_dir)).is_ok(), "{wal}");
        }
    }

    #[test]
    fn only_the_log_of_an_interrupted_restore_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        let data_dir = dir.path().join("data");
        let wal_dir = dir.path().join("wal");
        fs::create_dir(&wal_dir).unwrap();
        File::create(wal_dir.join(INCOMPLETE)).unwrap();
        assert!(Target::prepare(&data_dir, Some(&wal_dir)).is_err());
        assert!(wal_dir.try_exists().unwrap());
        fs::create_dir_all(data_dir.join(RESTORING)).unwrap();
        assert!(Target::prepare(&data_dir, Some(&wal_dir)).is_ok());
        assert!(!wal_dir.try_exists().unwrap());
    }
}
