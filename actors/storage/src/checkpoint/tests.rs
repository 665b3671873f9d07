//! Tests of the checkpoint store: a comparison with a model, the detection of damaged files, and
//! the limits on disk usage.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use castd_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest};
use proptest::prelude::*;

use super::dir::CheckpointDir;
use super::manifest::Found;
use super::*;
use crate::auth::Access;
use crate::block_file::{MayWait, ValueCache};
use crate::cluster::ClusterState;
use crate::disk::RealDisk;
use crate::mvcc::{HashKv, Store, StoreMeta};
use crate::{LogIndex, Term};

pub(super) fn real_dir(dir: &Path) -> CheckpointDir {
    CheckpointDir::new(Arc::new(RealDisk::default()), dir)
}

/// Pseudorandom bytes that differ between seeds.
fn value(seed: u64, length: usize) -> Bytes {
    let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    (0..length).map(|_| next()).collect()
}

fn put(store: &mut Store, keys: std::ops::Range<u64>, length: usize) {
    for number in keys {
        let key = format!("key/{number}").into();
        let value = value(number, length);
        let put = PutRequest { key, value, ..PutRequest::default() };
        store.put(put, &Access::unrestricted()).unwrap();
        store.finish_batch();
    }
}

fn filled(keys: u64, length: usize) -> Store {
    let mut store = Store::default();
    put(&mut store, 0..keys, length);
    store
}

fn compact(store: &mut Store) {
    let revision = store.revision();
    store.compact(&CompactionRequest { revision, physical: true }).unwrap();
    while !store.scrub(100).unwrap().done {}
}

fn meta(store: &Store) -> StoreMeta {
    let revision = store.revision();
    let compact_revision = store.compact_revision();
    StoreMeta { revision, compact_revision, ..StoreMeta::default() }
}

fn job(applied_index: u64, store: &mut Store) -> CheckpointJob {
    let applied_index = LogIndex::new(applied_index);
    let applied_term = Term::new(3);
    store.seal_blocks();
    CheckpointJob {
        applied_index,
        applied_term,
        meta: meta(store).to_bytes(),
        reclaim: Reclaim::Paced,
        is_urgent: false,
        is_optional: false,
        view: Arc::new(store.view(applied_index, applied_term, Arc::new(ClusterState::default()))),
    }
}

fn small_options() -> SledStoreOptions {
    SledStoreOptions { file_bytes: 64_000, rewrite_bytes: 64_000 }
}

fn try_open(dir: &Path) -> Result<SledStore, StoreError> {
    SledStore::open(
        &RealDisk::default(),
        dir,
        small_options(),
        Arc::new(ValueCache::without_metrics(2000)),
    )
}

fn open(dir: &Path) -> SledStore {
    try_open(dir).unwrap()
}

/// Writes a checkpoint, after which the store's values are on disk.
fn write(checkpoints: &mut SledStore, index: u64, store: &mut Store) -> CheckpointWritten {
    let written = checkpoints.write(&job(index, store)).unwrap();
    store.blocks_saved(&written.saved);
    written
}

fn load(checkpoints: &mut dyn CheckpointStore) -> Result<Option<(u64, Store)>, StoreError> {
    let Some(info) = checkpoints.current() else { return Ok(None) };
    let meta = StoreMeta::from_bytes(&info.meta).unwrap();
    let mut store = Store::default();
    checkpoints.load(&mut |block| {
        store.load(&block, meta.compact_revision);
        Ok(())
    })?;
    store.finish_load(&meta);
    Ok(Some((info.applied_index.get(), store)))
}

/// Computes the store's `HashKV`, which reads all its values.
fn hash(store: &Store) -> HashKv {
    let view = store.view(LogIndex::new(1), Term::new(1), Arc::new(ClusterState::default()));
    view.hash_kv(0, MayWait::writer()).unwrap()
}

#[test]
fn many_small_checkpoints_leave_few_files_and_blocks() {
    let disk = crate::sim::SimDisk::new();
    let mut checkpoints = crate::sim::open_checkpoints(&disk, Path::new("/snap")).unwrap();
    let mut store = Store::default();
    for index in 1..=1000 {
        put(&mut store, index..index + 1, 1);
        store.merge_tiny_blocks();
        while !store.scrub(100).unwrap().done {}
        let written = checkpoints.write(&job(index, &mut store)).unwrap();
        store.blocks_saved(&written.saved);
        assert!(written.files < 32, "{} files at {index}", written.files);
    }
    let blocks = job(1000, &mut store).view.blocks().count();
    assert!(blocks < 64, "{blocks} blocks");
    let mut reopened = crate::sim::open_checkpoints(&disk, Path::new("/snap")).unwrap();
    let (_, loaded) = load(reopened.as_mut()).unwrap().unwrap();
    assert_eq!(hash(&loaded), hash(&store));
}

#[test]
fn defragmentation_right_after_a_compaction_frees_its_records() {
    let mut store = filled(3000, 100);
    for number in (0..3000).step_by(3) {
        put(&mut store, number..number + 1, 100);
    }
    store.compact(&CompactionRequest { revision: store.revision(), physical: false }).unwrap();
    store.defragment();
    while !store.scrub(100).unwrap().done {}
    let records: usize = job(1, &mut store).view.blocks().map(|entry| entry.block.len()).sum();
    assert_eq!(records, 3000);
}

#[test]
fn empty_directory_has_no_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    let mut checkpoints = open(&dir.path().join("member/snap"));
    assert!(load(&mut checkpoints).unwrap().is_none());
    assert_eq!(checkpoints.disk_bytes(), 0);
}

#[test]
fn previous_values_are_prefetched_once_and_only_if_the_store_fits_into_the_page_cache() {
    for (keys, prefetches) in [(100, 1), (1000, 0)] {
        let disk = crate::sim::SimDisk::new();
        let mut checkpoints = crate::sim::open_checkpoints(&disk, Path::new("/snap")).unwrap();
        let mut store = filled(keys, 100);
        let written = checkpoints.write(&job(1, &mut store)).unwrap();
        store.blocks_saved(&written.saved);
        let first_change = crate::Revision::start_of(store.revision() + 1);
        put(&mut store, 0..50, 1);
        let view = job(2, &mut store).view;
        for (record, number) in view.keys_from(first_change).zip(0..) {
            let previous = view.previous_record(&record, MayWait::writer()).unwrap().unwrap();
            assert_eq!(previous.value, value(number, 100));
        }
        assert_eq!(disk.prefetches(), prefetches);
    }
}

#[test]
fn write_with_prev_kv_prefetches_old_values() {
    let disk = crate::sim::SimDisk::new();
    let mut checkpoints = crate::sim::open_checkpoints(&disk, Path::new("/snap")).unwrap();
    let mut store = filled(100, 100);
    let written = checkpoints.write(&job(1, &mut store)).unwrap();
    store.blocks_saved(&written.saved);
    let request = PutRequest { key: "key/0".into(), prev_kv: true, ..PutRequest::default() };
    let response = store.put(request, &Access::unrestricted()).unwrap();
    assert_eq!(response.prev_kv.unwrap().value, value(0, 100));
    assert_eq!(disk.prefetches(), 1);
}

#[test]
fn checkpoint_is_loaded_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = filled(2000, 100);
    let written = write(&mut open(dir.path()), 50, &mut store);
    assert!(written.files >= 3, "{written:?}");
    assert_eq!(store.unsaved_bytes(), 0);
    let mut checkpoints = open(dir.path());
    let (index, loaded) = load(&mut checkpoints).unwrap().unwrap();
    assert_eq!((index, hash(&loaded)), (50, hash(&store)));
    assert_eq!(checkpoints.disk_bytes(), written.disk_bytes);
}

#[test]
fn empty_store_is_loaded_after_restart() {
    let dir = tempfile::tempdir().unwrap();
    write(&mut open(dir.path()), 1, &mut Store::default());
    let (index, loaded) = load(&mut open(dir.path())).unwrap().unwrap();
    assert_eq!((index, loaded.revision()), (1, 1));
}

#[test]
fn checkpoint_writes_only_new_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let mut checkpoints = open(dir.path());
    let mut store = filled(2000, 100);
    write(&mut checkpoints, 50, &mut store);
    let before = block_files_in(dir.path());
    put(&mut store, 2000..2100, 100);
    assert_eq!(write(&mut checkpoints, 60, &mut store).files_written, 1);
    let unchanged = write(&mut checkpoints, 70, &mut store);
    assert_eq!(unchanged.files_written, 0);
    assert!(before.iter().all(|file| block_files_in(dir.path()).contains(file)));
}

#[test]
fn disk_space_shrinks_after_compaction() {
    let dir = tempfile::tempdir().unwrap();
    let mut checkpoints = open(dir.path());
    let mut store = filled(3000, 100);
    let full = write(&mut checkpoints, 10, &mut store);
    for number in (0..3000).filter(|number| number % 4 > 0) {
        let key = format!("key/{number}").into();
        let request = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        store.delete_range(&request, &Access::unrestricted()).unwrap();
    }
    store.finish_batch();
    compact(&mut store);
    for index in 11..20 {
        write(&mut checkpoints, index, &mut store);
    }
    let last = write(&mut checkpoints, 20, &mut store);
    assert_eq!(last.files_written, 0, "no endless rewriting");
    assert!(last.disk_bytes * 2 < full.disk_bytes, "{full:?} {last:?}");
    let (_, loaded) = load(&mut open(dir.path())).unwrap().unwrap();
    assert_eq!(hash(&loaded), hash(&store));
}

/// A crash at any point leaves either the old or the new state.
#[test]
fn replacing_the_state_is_atomic() {
    let mut old = filled(300, 300);
    let mut new = filled(400, 200);
    let old_hash = hash(&old);
    let new_hash = hash(&new);
    let mut crash_points = 0;
    loop {
        let dir = tempfile::tempdir().unwrap();
        let mut checkpoints = open(dir.path());
        checkpoints.write(&job(4, &mut old)).unwrap();
        checkpoints.0.crash_after = Some(crash_points);
        let written = checkpoints.write(&job(9, &mut new));
        let (index, loaded) = load(&mut open(dir.path())).unwrap().unwrap();
        let expected = if index == 9 { new_hash } else { old_hash };
        assert_eq!(hash(&loaded), expected, "after {crash_points} crash points");
        let Ok(written) = written else {
            crash_points += 1;
            continue;
        };
        assert_eq!((index, written.files), (9, written.files_written));
        assert_eq!(block_files_in(dir.path()).len(), written.files);
        assert!(crash_points > 5, "{crash_points} crash points");
        return;
    }
}

/// A member that is stopping may request a checkpoint before its `Store` has learned where the
/// previous checkpoint moved the blocks. The request then still refers to the old block files,
/// which have been removed.
#[test]
fn checkpoint_of_blocks_in_removed_files_is_complete() {
    let dir = tempfile::tempdir().unwrap();
    let mut checkpoints = open(dir.path());
    let mut store = Store::default();
    for index in 1..=8 {
        put(&mut store, index * 10..index * 10 + 10, 100);
        write(&mut checkpoints, index, &mut store);
    }
    let merging = job(9, &mut store);
    assert_eq!(checkpoints.write(&merging).unwrap().files, 1, "small files are merged");
    // Overwrite all keys of one small file. The remaining files are then too few to be merged
    // again.
    put(&mut store, 10..20, 100);
    compact(&mut store);
    write(&mut checkpoints, 10, &mut store);
    let (index, loaded) = load(&mut open(dir.path())).unwrap().unwrap();
    assert_eq!((index, hash(&loaded)), (10, hash(&store)));
}

#[test]
fn older_checkpoint_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let mut checkpoints = open(dir.path());
    let mut store = filled(10, 10);
    write(&mut checkpoints, 50, &mut store);
    let error = checkpoints.write(&job(49, &mut store)).unwrap_err();
    assert!(matches!(error, StoreError::Caller(_)), "{error}");
}

#[test]
fn error_contains_path_of_unusable_directory() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("snap");
    std::fs::write(&file, b"not a directory").unwrap();
    let error = try_open(&file).unwrap_err();
    assert!(error.to_string().contains(file.to_str().unwrap()), "{error}");
}

#[test]
fn loading_does_not_change_files() {
    let dir = tempfile::tempdir().unwrap();
    write(&mut open(dir.path()), 5, &mut filled(300, 100));
    let before = files_in(dir.path());
    for _ in 0..3 {
        load(&mut open(dir.path())).unwrap();
    }
    assert_eq!(files_in(dir.path()), before);
}

#[test]
fn files_without_manifest_are_kept_until_the_next_checkpoint() {
    let dir = tempfile::tempdir().unwrap();
    write(&mut open(dir.path()), 5, &mut filled(100, 100));
    std::fs::remove_file(dir.path().join("manifest")).unwrap();
    let orphans = block_files_in(dir.path());
    let mut checkpoints = open(dir.path());
    assert!(load(&mut checkpoints).unwrap().is_none());
    assert_eq!(block_files_in(dir.path()), orphans);
    write(&mut checkpoints, 6, &mut filled(10, 100));
    assert!(orphans.iter().all(|orphan| !orphan.try_exists().unwrap()));
}

fn files_in(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.metadata().unwrap().is_dir() {
            files.extend(files_in(&path));
        } else {
            let content = std::fs::read(&path).unwrap();
            files.insert(path, content);
        }
    }
    files
}

fn block_files_in(dir: &Path) -> Vec<PathBuf> {
    let is_block_file = |path: &PathBuf| path.to_string_lossy().contains("/blocks-");
    files_in(dir).into_keys().filter(is_block_file).collect()
}

/// Opens and loads a checkpoint that may be damaged, and reads all values. Asserts that this either
/// gives a store with the `expected` hash, or fails with a helpful error. The error must name a
/// path in `dir`, and say how to recover.
fn check_damaged(dir: &Path, expected: HashKv) -> Result<(), String> {
    let loaded = try_open(dir).and_then(|mut checkpoints| load(&mut checkpoints));
    let checked = match loaded {
        Ok(None) => panic!("the checkpoint was not found"),
        Err(error) => Err(error.to_string()),
        Ok(Some((_, loaded))) => {
            let view = loaded.view(LogIndex::new(1), Term::new(1), Arc::default());
            view.hash_kv(0, MayWait::writer()).map_err(|error| error.to_string())
        }
    };
    match checked {
        Ok(found) => assert_eq!(found, expected),
        Err(text) => {
            assert!(text.contains(dir.to_str().unwrap()), "{text}");
            assert!(text.contains(crate::damage::WAYS_OUT), "{text}");
            return Err(text);
        }
    }
    Ok(())
}

#[test]
fn damage_to_any_file_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = filled(100, 100);
    write(&mut open(dir.path()), 5, &mut store);
    let expected = hash(&store);
    for (path, content) in files_in(dir.path()) {
        for at in (0..content.len()).step_by(content.len().div_ceil(40)) {
            let mut flipped = content.clone();
            flipped[at] ^= 1 << (at % 8);
            std::fs::write(&path, flipped).unwrap();
            check_damaged(dir.path(), expected).expect_err("a flipped bit");
            std::fs::write(&path, &content[..at]).unwrap();
            check_damaged(dir.path(), expected).expect_err("a truncated file");
        }
        if !path.ends_with("manifest") {
            std::fs::remove_file(&path).unwrap();
            check_damaged(dir.path(), expected).expect_err("a missing file");
        }
        std::fs::write(&path, &content).unwrap();
        check_damaged(dir.path(), expected).unwrap();
    }
}

/// The test damages the database file, and then updates the file's checksum to match, so sled gets
/// to read the damaged database. sled may fail or panic. Any damage that sled does not notice must
/// be caught by the CRC inside each stored value.
#[test]
fn damage_with_valid_file_checksum_is_detected() {
    let dir = tempfile::tempdir().unwrap();
    let mut store = filled(60, 100);
    write(&mut open(dir.path()), 5, &mut store);
    let db = files_in(dir.path()).into_keys().find(|path| path.ends_with("db")).unwrap();
    let content = std::fs::read(&db).unwrap();
    let expected = hash(&store);
    let mut errors = 0;
    let step = content.len().div_ceil(150);
    for at in (0..content.len()).step_by(step) {
        let mut flipped = content.clone();
        flipped[at] ^= 1 << (at % 8);
        std::fs::write(&db, &flipped).unwrap();
        update_file_crc(dir.path(), &flipped);
        errors += u32::from(check_damaged(dir.path(), expected).is_err());
    }
    assert!(errors > 10, "{errors}");
}

fn update_file_crc(dir: &Path, db: &[u8]) {
    let found = manifest::read(&real_dir(dir)).unwrap().unwrap();
    let Found::WithDirectory(mut manifest) = found else { panic!("an old format") };
    manifest.volumes[0].db.crc = crc32c::crc32c(db);
    manifest::write_temporary(&real_dir(dir), &manifest).unwrap();
    manifest::install_temporary(&real_dir(dir)).unwrap();
}

#[derive(Clone, Debug)]
enum Event {
    Put { from: u64, count: u64, length: usize },
    Delete { from: u64, count: u64 },
    Compact,
    Scrub,
    Checkpoint { reclaim: Reclaim, crash_after: Option<u32> },
    Reopen,
}

fn any_event() -> impl Strategy<Value = Event> {
    let reclaim = prop_oneof![4 => Just(Reclaim::Paced), 1 => Just(Reclaim::All)];
    let crash_after = proptest::option::weighted(0.4, 0u32..9);
    prop_oneof![
        3 => (0u64..50, 1u64..60, 1usize..2000)
            .prop_map(|(from, count, length)| Event::Put { from, count, length }),
        2 => (0u64..50, 1u64..60).prop_map(|(from, count)| Event::Delete { from, count }),
        1 => Just(Event::Compact),
        2 => Just(Event::Scrub),
        3 => (reclaim, crash_after)
            .prop_map(|(reclaim, crash_after)| Event::Checkpoint { reclaim, crash_after }),
        1 => Just(Event::Reopen),
    ]
}

/// The state of the model test: a key-value store, its checkpoint store, and the results that
/// loading the checkpoint is allowed to give.
struct Model {
    dir: tempfile::TempDir,
    checkpoints: SledStore,
    store: Store,
    index: u64,
    /// The applied index and hash of each checkpoint that may be the current one. Normally there is
    /// one entry. After a crash during a write, both the old and the new checkpoint are possible.
    possible: Vec<Option<(u64, HashKv)>>,
}

impl Model {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let checkpoints = open(dir.path());
        Self { dir, checkpoints, store: Store::default(), index: 0, possible: vec![None] }
    }

    fn run(&mut self, event: &Event) {
        match *event {
            Event::Put { from, count, length } => put(&mut self.store, from..from + count, length),
            Event::Delete { from, count } => {
                for number in from..from + count {
                    let key = format!("key/{number}").into();
                    let request = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
                    self.store.delete_range(&request, &Access::unrestricted()).unwrap();
                }
                self.store.finish_batch();
            }
            Event::Compact => {
                let revision = self.store.revision();
                // Ignore the error if the revision is compacted already.
                let _ = self.store.compact(&CompactionRequest { revision, physical: false });
            }
            Event::Scrub => drop(self.store.scrub(30)),
            Event::Checkpoint { reclaim, crash_after } => {
                self.write_checkpoint(reclaim, crash_after);
            }
            Event::Reopen => {
                self.checkpoints = open(self.dir.path());
                self.check();
            }
        }
    }

    fn write_checkpoint(&mut self, reclaim: Reclaim, crash_after: Option<u32>) {
        self.index += 1;
        let job = CheckpointJob { reclaim, ..job(self.index, &mut self.store) };
        let attempted = Some((self.index, hash(&self.store)));
        self.checkpoints.0.crash_after = crash_after;
        match self.checkpoints.write(&job) {
            Ok(written) => {
                self.checkpoints.0.crash_after = None;
                self.store.blocks_saved(&written.saved);
                self.possible = vec![attempted];
            }
            Err(StoreError::Crash) => {
                self.possible.push(attempted);
                self.checkpoints = open(self.dir.path());
                self.check();
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// Loads the checkpoint, and checks that it matches an entry of `self.possible`. The test then
    /// continues from the loaded state.
    fn check(&mut self) {
        let loaded = load(&mut self.checkpoints).unwrap();
        let found = loaded.as_ref().map(|(index, store)| (*index, hash(store)));
        assert!(self.possible.contains(&found), "unexpected checkpoint {found:?}");
        self.possible = vec![found];
        self.store = loaded.map(|(_, store)| store).unwrap_or_default();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, max_shrink_iters: 200, ..Default::default() })]

    #[test]
    fn checkpoint_is_complete_after_any_history(
        events in proptest::collection::vec(any_event(), 1..25),
    ) {
        let mut model = Model::new();
        for event in &events {
            model.run(event);
        }
        model.run(&Event::Reopen);
    }

    #[test]
    fn decoding_random_pieces_never_panics(data: Vec<u8>) {
        fuzz_block(&data);
    }
}

/// The simulated disk does not report its free space. So the checkpoint runs into a full disk
/// without warning, as if another process had filled the disk.
#[test]
fn checkpoint_gives_up_rewriting_when_the_disk_gets_full() {
    let mut abandoned = 0;
    let mut without_rewriting = 0;
    for (free_bytes, is_optional) in (0..40).flat_map(|n| [(n * 1000, true), (n * 1000, false)]) {
        let disk = crate::sim::SimDisk::new();
        let dir = Path::new("/snap");
        let mut checkpoints = crate::sim::open_checkpoints(&disk, dir).unwrap();
        let mut store = Store::default();
        for key in 0..60 {
            put(&mut store, key..key + 1, 500);
            store.seal_blocks();
        }
        let first = checkpoints.write(&job(1, &mut store)).unwrap();
        store.blocks_saved(&first.saved);
        for key in 0..20 {
            put(&mut store, 3 * key..3 * key + 1, 1);
        }
        store.compact(&CompactionRequest { revision: store.revision(), physical: true }).unwrap();
        while store.is_marking() {
            store.scrub(1000).unwrap();
        }
        let second = checkpoints.write(&job(2, &mut store)).unwrap();
        store.blocks_saved(&second.saved);

        disk.limit_bytes(free_bytes);
        let job = CheckpointJob { reclaim: Reclaim::Stepwise, is_optional, ..job(3, &mut store) };
        let Ok(written) = checkpoints.write(&job) else {
            assert!(!is_optional, "an optional checkpoint fails with {free_bytes} bytes");
            continue;
        };
        abandoned += u32::from(written.is_abandoned);
        without_rewriting += u32::from(!is_optional && !written.saved.has_moved_blocks());
        drop(checkpoints);
        disk.lift_limit();
        disk.crash(free_bytes);
        let mut reopened = crate::sim::open_checkpoints(&disk, dir).unwrap();
        let (index, loaded) = load(&mut *reopened).unwrap().unwrap();
        assert_eq!((index, hash(&loaded)), (written.applied_index.get(), hash(&store)));
    }
    assert!(abandoned > 0 && without_rewriting > 0, "{abandoned}, {without_rewriting}");
}
