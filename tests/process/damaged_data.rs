//! Damaged and inaccessible data directories: a member either fails to start with a clear error,
//! or starts with correct data.

use std::fs;
use std::path::{Path, PathBuf};

use castd_proto::etcdserverpb::{PutRequest, RangeRequest};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::support::Member;

async fn put(member: &Member, key: &str, value: Vec<u8>) -> Result<i64, tonic::Status> {
    let key = key.to_owned().into();
    let request = PutRequest { key, value: value.into(), ..PutRequest::default() };
    let response = member.kv().await.put(request).await?.into_inner();
    Ok(response.header.expect("a reply has a header").revision)
}

async fn get(member: &Member, key: &str) -> Option<Vec<u8>> {
    let request = RangeRequest { key: key.to_owned().into(), ..RangeRequest::default() };
    let response = member.kv().await.range(request).await.expect("a read is answered");
    response.into_inner().kvs.into_iter().next().map(|kv| kv.value.to_vec())
}

/// Starts a member, writes some history, and kills it. Returns its data directory.
async fn killed_member_data(dir: &Path) -> PathBuf {
    let data = dir.join("data");
    let member = Member::start(&data);
    for n in 0..50 {
        put(&member, &format!("k{}", n % 10), n.to_string().into_bytes()).await.expect("it writes");
    }
    member.kill();
    data
}

fn files_with_suffix(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let mut all: Vec<PathBuf> = fs::read_dir(dir)
        .expect("the directory is there")
        .map(|entry| entry.expect("it can be read").path())
        .filter(|path| path.to_string_lossy().ends_with(suffix))
        .collect();
    all.sort();
    all
}

fn flip_bit(path: &Path, at: usize, bit: u8) {
    let mut bytes = fs::read(path).expect("the file is there");
    bytes[at] ^= 1 << bit;
    fs::write(path, bytes).expect("it can be written");
}

fn expect_start_error(data: &Path) -> String {
    Member::try_start(data, &[]).err().expect("the member must not start")
}

#[tokio::test(flavor = "multi_thread")]
async fn second_process_waits_until_first_exits() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let first = Member::start(&data);
    let (log, lines) = std::sync::mpsc::sync_channel(1024);
    let second = std::thread::spawn({
        let data = data.clone();
        move || {
            Member::try_start_with_log(&data, &[], move |line| drop(log.try_send(line.to_owned())))
        }
    });
    let mut lines = lines.iter();
    assert!(lines.any(|line| line.contains("is in use by another castd process")));
    put(&first, "k", b"still here".to_vec()).await.unwrap();
    first.kill();
    let second = second.join().unwrap().unwrap();
    assert_eq!(get(&second, "k").await, Some(b"still here".to_vec()));
}

#[tokio::test(flavor = "multi_thread")]
async fn flipped_bit_in_wal_is_rejected_or_harmless() {
    let dir = tempfile::tempdir().unwrap();
    let data = killed_member_data(dir.path()).await;
    let segment = files_with_suffix(&data.join("member/wal"), ".wal").remove(0);
    let whole = fs::read(&segment).unwrap();
    let used = whole.iter().rposition(|byte| *byte != 0).unwrap();
    let mut rng = StdRng::seed_from_u64(3);
    let mut rejected = 0;
    for _ in 0..12 {
        // Not in the last group, where damage looks like an unfinished write.
        let at = rng.random_range(0..used * 3 / 4);
        flip_bit(&segment, at, rng.random_range(0..8));
        match Member::try_start(&data, &[]) {
            Err(error) => {
                rejected += 1;
                assert!(error.contains(".wal"), "the error does not name the file: {error}");
            }
            Ok(member) => {
                // Padding between records may change without effect.
                for n in 40..50 {
                    let value = get(&member, &format!("k{}", n % 10)).await;
                    assert_eq!(value, Some(n.to_string().into_bytes()), "flipped at {at}");
                }
                member.kill();
            }
        }
        fs::write(&segment, &whole).unwrap();
    }
    assert!(rejected > 0, "damage to acknowledged records was never detected");
}

#[tokio::test(flavor = "multi_thread")]
async fn truncated_wal_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let data = killed_member_data(dir.path()).await;
    let segment = files_with_suffix(&data.join("member/wal"), ".wal").remove(0);
    let file = fs::OpenOptions::new().write(true).open(&segment).unwrap();
    file.set_len(8192).unwrap();
    let error = expect_start_error(&data);
    assert!(error.contains(".wal"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_checkpoint_manifest_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let data = killed_member_data(dir.path()).await;
    let manifest = data.join("member/snap/manifest");
    let whole = fs::read(&manifest).unwrap();
    for at in [0, 9, whole.len() / 2, whole.len() - 1] {
        flip_bit(&manifest, at, 3);
        let error = expect_start_error(&data);
        assert!(error.contains("manifest"), "{error}");
        fs::write(&manifest, &whole).unwrap();
    }
    fs::remove_file(&manifest).unwrap();
    let error = expect_start_error(&data);
    assert!(error.contains("no checkpoint"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_wal_is_rejected_when_checkpoint_needs_it() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let member = Member::start(&data);
    // Enough for more than one checkpoint.
    for n in 0..80 {
        put(&member, &format!("k{n}"), vec![b'v'; 1 << 20]).await.unwrap();
    }
    // A checkpoint is durable once the segments before it are removed.
    let first = files_with_suffix(&data.join("member/wal"), ".wal").remove(0);
    let mut n = 0;
    while files_with_suffix(&data.join("member/wal"), ".wal").contains(&first) {
        put(&member, "more", vec![b'v'; 1 << 20]).await.unwrap();
        n += 1;
        assert!(n < 500, "no WAL segment was removed");
    }
    member.kill();
    let member = Member::start(&data);
    assert_eq!(get(&member, "k79").await.map(|value| value.len()), Some(1 << 20));
    member.kill();
    fs::remove_dir_all(data.join("member/wal")).unwrap();
    let error = expect_start_error(&data);
    assert!(error.contains("there is no log"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn error_names_data_directory_that_cannot_be_created() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    fs::write(&data, "a file is in the way").unwrap();
    let error = expect_start_error(&data);
    assert!(error.contains("cannot access data directory"), "{error}");
}
