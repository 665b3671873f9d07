//! Damaged and inaccessible data directories: a member either fails to start with a clear error,
//! or starts with correct data.

use std::fs;
use std::path::{Path, PathBuf};

use castd_proto::etcdserverpb::{PutRequest, RangeRequest};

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

fn files_with_suffix(dir: &Path, suffix: &str) -> Vec<PathBuf> {
    let mut all: Vec<PathBuf> = fs::read_dir(dir)
        .expect("the directory is there")
        .map(|entry| entry.expect("it can be read").path())
        .filter(|path| path.to_string_lossy().ends_with(suffix))
        .collect();
    all.sort();
    all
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
