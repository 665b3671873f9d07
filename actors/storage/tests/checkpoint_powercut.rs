//! Tests the checkpoint store with power failures and with a full disk. Every checkpoint that was
//! reported as durable must be complete after a power failure.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castd_proto::etcdserverpb::{CompactionRequest, PutRequest};
use castd_storage::auth::Access;
use castd_storage::block_file::{MayWait, ValueCache};
use castd_storage::checkpoint::{
    CheckpointJob, CheckpointStore, Reclaim, SledStore, SledStoreOptions, StoreError,
};
use castd_storage::mvcc::{HashKv, Store, StoreMeta};
use castd_storage::{LogIndex, Term};
use rand::RngExt;

#[path = "support/powercut.rs"]
mod powercut;

use powercut::Disk;

const DIR_FOR_CHILD: &str = "CASTD_POWERCUT_CHILD_DIR";
const ROUNDS: &str = "CASTD_POWERCUT_ROUNDS";
const ROUNDS_DEFAULT: u32 = 3;

const PUTS_PER_INDEX: u64 = 100;
const KEYS: u64 = 1000;
const VALUE_BYTES: usize = 700;

/// A pseudo-random value (xorshift) that depends only on `number`.
fn value(number: u64) -> Bytes {
    let mut state = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut bytes = Vec::with_capacity(VALUE_BYTES);
    for _ in 0..VALUE_BYTES / 8 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend(state.to_le_bytes());
    }
    bytes.into()
}

/// Applies a generated log entry for `index`. The entry depends only on the index, so that the
/// parent and the child process compute the same state. Each entry overwrites some keys, and every
/// fourth entry compacts most of the history.
fn apply(store: &mut Store, index: u64) {
    for number in index * PUTS_PER_INDEX..(index + 1) * PUTS_PER_INDEX {
        let key = format!("key/{}", number % KEYS).into();
        let value = value(number);
        let put = PutRequest { key, value, ..PutRequest::default() };
        store.put(put, &Access::unrestricted()).expect("a put without a lease succeeds");
    }
    store.finish_batch();
    if index.is_multiple_of(4) {
        let revision = store.revision() - 300;
        // The result is ignored: the compaction fails as long as the store has too few revisions.
        let _ = store.compact(&CompactionRequest { revision, physical: false });
    }
}

fn state_at(index: u64) -> Store {
    let mut store = Store::default();
    for index in 1..=index {
        apply(&mut store, index);
    }
    store
}

#[expect(clippy::disallowed_methods, reason = "tests run no async tasks")]
fn hash(store: &Store) -> HashKv {
    let view = store.view(LogIndex::new(1), Term::new(1), Arc::default());
    view.hash_kv(0, MayWait::on_this_thread()).expect("the newest revision can be read")
}

fn open(dir: &Path) -> SledStore {
    let options = SledStoreOptions { file_bytes: 1 << 20, rewrite_bytes: 2 << 20 };
    let values = Arc::new(ValueCache::without_metrics(100_000));
    SledStore::open(&castd_storage::disk::RealDisk::default(), dir, options, values)
        .expect("the store opens after every power failure")
}

/// Loads the current checkpoint. Returns the store, and the index of its last applied entry.
fn load(checkpoints: &mut SledStore) -> (Store, u64) {
    let mut store = Store::default();
    let Some(info) = checkpoints.current() else { return (store, 0) };
    let meta = StoreMeta::from_bytes(&info.meta).expect("the state can be decoded");
    let visit = &mut |block| {
        store.load(&block, meta.compact_revision);
        Ok(())
    };
    checkpoints.load(visit).expect("the checkpoint can be read");
    store.finish_load(&meta);
    (store, info.applied_index.get())
}

fn write(
    checkpoints: &mut SledStore,
    store: &mut Store,
    applied_index: u64,
    reclaim: Reclaim,
) -> Result<(), StoreError> {
    let applied_index = LogIndex::new(applied_index);
    let applied_term = Term::new(1);
    store.seal_blocks();
    let revision = store.revision();
    let compact_revision = store.compact_revision();
    let written = checkpoints.write(&CheckpointJob {
        applied_index,
        applied_term,
        meta: StoreMeta { revision, compact_revision, ..StoreMeta::default() }.to_bytes(),
        reclaim,
        is_urgent: false,
        is_optional: false,
        view: Arc::new(store.view(applied_index, applied_term, Arc::default())),
    })?;
    store.blocks_saved(&written.saved);
    Ok(())
}

/// Checks that the checkpoint in `dir` contains the expected data for its applied index. Returns
/// that index.
fn check(dir: &Path) -> u64 {
    let (store, index) = load(&mut open(dir));
    assert_eq!(hash(&store), hash(&state_at(index)), "at index {index}");
    index
}

/// Not a real test. `checkpoints_survive_power_failures` runs this function in a child process,
/// which writes checkpoints until the power is cut.
#[test]
#[ignore = "started by checkpoints_survive_power_failures"]
fn write_checkpoints_until_power_fails() {
    let Ok(dir) = std::env::var(DIR_FOR_CHILD) else { return };
    let dir = Path::new(&dir);
    let mut checkpoints = open(dir);
    let (mut store, mut index) = load(&mut checkpoints);
    println!("\nstarted");
    loop {
        for _ in 0..rand::rng().random_range(1..4) {
            index += 1;
            apply(&mut store, index);
        }
        while !store.scrub(1000).unwrap().done {}
        let reclaim = if index.is_multiple_of(16) { Reclaim::All } else { Reclaim::Paced };
        match write(&mut checkpoints, &mut store, index, reclaim) {
            Ok(()) => println!("\nwritten {index}"),
            Err(error) => {
                println!("\nfailed: {error}");
                return;
            }
        }
    }
}

fn start_child(dir: &Path) -> Child {
    Command::new(std::env::current_exe().expect("this program has a path"))
        .args(["--ignored", "--exact", "--nocapture", "write_checkpoints_until_power_fails"])
        .env(DIR_FOR_CHILD, dir)
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .expect("this program can start itself")
}

/// Starts a child process that writes checkpoints. Once the child has written the given number of
/// `checkpoints`, waits for `delay` and cuts the power. Returns the highest index that the child
/// reported as durable.
fn cut_power_while_writing(disk: &Disk, dir: &Path, checkpoints: usize, delay: Duration) -> u64 {
    let mut child = start_child(dir);
    let output = BufReader::new(child.stdout.take().expect("it is piped"));
    let mut lines = output.lines().map_while(Result::ok);
    assert!(lines.any(|line| line == "started"), "the child could not start");
    let mut reports = lines.filter_map(|line| line.strip_prefix("written ")?.parse::<u64>().ok());
    let before: Vec<u64> = reports.by_ref().take(checkpoints).collect();
    assert_eq!(before.len(), checkpoints, "the child stopped early");
    let reader = std::thread::spawn(move || reports.max());
    // This sleep only makes the power fail at a random time. It does not wait for any event.
    std::thread::sleep(delay);
    disk.cut_power().expect("the kernel cuts the power");
    child.kill().expect("the child is ours");
    child.wait().expect("the child ends");
    let after = reader.join().expect("the reader ends with its pipe");
    after.or(before.last().copied()).unwrap_or(0)
}

#[test]
#[ignore = "needs root, loop devices and mkfs.ext4"]
fn checkpoints_survive_power_failures() {
    let mut disk = Disk::make(1 << 30).unwrap();
    let rounds = std::env::var(ROUNDS).ok().and_then(|v| v.parse().ok()).unwrap_or(ROUNDS_DEFAULT);
    let dir = disk.path().join("member/snap");
    let mut indexes = Vec::new();
    for round in 1..=rounds {
        let checkpoints = if round == 1 { 1 } else { rand::rng().random_range(0..5) };
        let delay = Duration::from_micros(rand::rng().random_range(0..300_000));
        let reported = cut_power_while_writing(&disk, &dir, checkpoints, delay);
        disk.power_on().expect("the file system can be mounted again");
        let found = check(&dir);
        assert!(
            found >= reported,
            "round {round}, power cut {delay:?} after {checkpoints} checkpoints: index {reported} \
             was reported as durable, but the checkpoint is at index {found}"
        );
        indexes.push(found);
    }
    println!("{rounds} power failures; checkpoint index after each: {indexes:?}");
}

/// Fills the disk, leaving only `bytes` bytes free.
fn leave_free(disk: &Disk, bytes: u64) {
    let mut filler = File::create(disk.path().join("filler")).expect("an empty disk");
    let chunk = vec![1u8; 64 * 1024];
    while filler.write_all(&chunk).and_then(|()| filler.sync_data()).is_ok() {}
    let length = filler.metadata().expect("it is open").len();
    filler.set_len(length - bytes).expect("a file can be made shorter");
    filler.sync_all().expect("no more room is needed");
}

#[test]
#[ignore = "needs root, loop devices and mkfs.ext4"]
fn full_disk_is_an_error_and_keeps_the_last_checkpoint() {
    let disk = Disk::make(16 << 20).unwrap();
    leave_free(&disk, 2 << 20);
    let dir = disk.path().join("member/snap");
    let mut checkpoints = open(&dir);
    let mut store = Store::default();
    let mut index = 0;
    let (last, error) = loop {
        index += 1;
        assert!(index < 1000, "the disk does not get full");
        apply(&mut store, index);
        if let Err(error) = write(&mut checkpoints, &mut store, index, Reclaim::Paced) {
            break (index - 1, error);
        }
    };
    assert!(error.to_string().contains("No space left on device"), "{error}");
    assert!(error.to_string().contains(&dir.display().to_string()), "{error}");
    drop(checkpoints);
    assert_eq!(check(&dir), last);
}

#[test]
#[ignore = "needs root, loop devices and mkfs.ext4"]
fn disk_remounts_while_another_mount_namespace_exists() {
    let script = "read _; exec unshare --mount sh -c 'echo; read _'";
    let mut command = Command::new("sh");
    let mut other =
        command.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut disk = Disk::make(16 << 20).unwrap();
    writeln!(other.stdin.as_mut().unwrap()).unwrap();
    assert!(BufReader::new(other.stdout.take().unwrap()).lines().next().is_some());
    disk.cut_power().unwrap();
    disk.power_on().unwrap();
    File::create(disk.path().join("file")).unwrap();
    other.wait().unwrap();
}
