//! Tests of WalWriter, on real and simulated disks.

use std::path::Path;
use std::sync::Arc;
use std::task::Waker;
use std::thread::JoinHandle;
use std::time::Duration;

use castd_storage::disk::RealDisk;
use castd_storage::sim::SimDisk;
use castd_storage::wal::{
    Append, Identity, Recovered, SegmentAllocator, SegmentPool, Wal, WalError, WalOptions,
    create_on, exists, open_on,
};
use castd_storage::{ClusterId, LogIndex, MemberId};
use prometheus::Registry;
use raft::eraftpb::{Entry, HardState};

use super::*;
use crate::framework::{Driver, Inbox, MailboxRegistry, Runtime, SendError, ThreadMailbox};
use crate::messages::exit::{Exit, ExitReceiver, ExitSender};
use crate::messages::raft_node::RaftCompletion;
use crate::messages::wal_writer::WalMessage;

const IDENTITY: Identity =
    Identity { cluster_id: ClusterId::new(0xc1), member_id: MemberId::new(0x11) };
const SEGMENT_BYTES: u64 = 1 << 16;

/// The receiving ends of the mailboxes that WalWriter sends to.
struct Reports {
    raft: Inbox<RaftCompletion>,
    exits: ExitReceiver,
}

impl Reports {
    fn take_persisted(&mut self) -> Vec<u64> {
        let number = |completion| match completion {
            RaftCompletion::Persisted { ready } => ready,
            other => panic!("{other:?}"),
        };
        self.raft.try_take().unwrap_or_default().into_iter().map(number).collect()
    }

    fn has_failed(&mut self) -> bool {
        matches!(self.exits.try_next(), Some(Exit::Failed { actor: "wal_writer", .. }))
    }
}

fn writer(wal: Wal, registry: &Registry) -> (ThreadMailbox<WalMessage>, WalWriter, Reports) {
    let mailboxes = MailboxRegistry::default();
    let (mailbox, inbox) = mailboxes.thread_mailbox("wal_writer", 64);
    let (raft, raft_inbox) = mailboxes.mailbox("raft", 500);
    let (exit, exits) = ExitSender::new();
    let metrics = WalMetrics::new(registry).unwrap();
    let actor = WalWriter::new(wal, WalEdges { raft, exit }, inbox, metrics);
    (mailbox, actor, Reports { raft: raft_inbox, exits })
}

struct Running {
    handle: ThreadMailbox<WalMessage>,
    thread: JoinHandle<()>,
    reports: Reports,
    registry: Registry,
}

fn start(wal: Wal) -> Running {
    let registry = Registry::new();
    let (handle, actor, reports) = writer(wal, &registry);
    let thread = Runtime::default().spawn_on_thread("wal-writer", actor).unwrap();
    Running { handle, thread, reports, registry }
}

fn options_in(dir: &Path) -> WalOptions {
    WalOptions { segment_bytes: SEGMENT_BYTES, ..WalOptions::new(dir.join("wal")) }
}

fn allocate_directly(pool: SegmentPool) -> Result<Box<dyn SegmentAllocator>, WalError> {
    Ok(Box::new(pool))
}

fn create_simulated(disk: &SimDisk) -> Wal {
    let options = options_in(Path::new("/member"));
    create_on(Arc::new(disk.clone()), options, IDENTITY, allocate_directly).unwrap()
}

fn request(index: u64) -> WalMessage {
    sized_request(index, 2000)
}

fn sized_request(index: u64, bytes: usize) -> WalMessage {
    WalMessage::Append(Append {
        ready_number: index,
        entries: vec![Entry { index, term: 1, data: vec![7; bytes].into(), ..Entry::default() }],
        hard_state: Some(HardState { term: 1, vote: 1, commit: index }),
        must_sync: true,
    })
}

fn indexes(recovered: &Recovered) -> Vec<u64> {
    recovered.entries.iter().map(|entry| entry.index).collect()
}

#[test]
fn thread_reports_requests_in_order_and_log_survives() {
    let temp = tempfile::tempdir().unwrap();
    let wal = create(&RealDisk::default(), options_in(temp.path()), IDENTITY).unwrap();
    assert!(exists(&options_in(temp.path()).dir).unwrap());
    let mut running = start(wal);
    for index in 1..=300 {
        running.handle.send_blocking(request(index));
        if index % 100 == 0 {
            running.handle.send_blocking(WalMessage::Release { index: LogIndex::new(index - 50) });
        }
    }
    running.handle.send_blocking(WalMessage::Stop);
    running.thread.join().unwrap();
    let persisted = running.reports.take_persisted();
    assert!(persisted.is_sorted());
    assert_eq!(persisted.last(), Some(&300));
    assert!(!running.reports.has_failed());

    let families = running.registry.gather();
    let fsyncs = families.iter().find(|f| f.name() == "etcd_disk_wal_fsync_duration_seconds");
    let count = fsyncs.unwrap().get_metric()[0].get_histogram().get_sample_count();
    assert_eq!(count, persisted.len() as u64, "one fsync for each group");

    let (wal, recovered) =
        open(&RealDisk::default(), options_in(temp.path()), LogIndex::new(250)).unwrap();
    assert_eq!(indexes(&recovered), (251..=300).collect::<Vec<_>>());
    assert_eq!(recovered.segments, wal.segments());
    assert!(wal.segments() <= 3, "{} segments", wal.segments());
}

#[test]
fn turn_handles_one_group_without_a_thread() {
    let disk = SimDisk::new();
    let (handle, actor, mut reports) = writer(create_simulated(&disk), &Registry::new());
    let mut driver = Driver::new(actor, &Runtime::default());
    for index in 1..=3 {
        handle.send_blocking(request(index));
    }
    let syncs = disk.syncs_and_writes().syncs;
    driver.turn(Waker::noop());
    assert_eq!(disk.syncs_and_writes().syncs, syncs + 1);
    assert_eq!(reports.take_persisted(), [3]);
    handle.send_blocking(WalMessage::Stop);
    handle.send_blocking(request(4));
    driver.turn(Waker::noop());
    assert!(driver.is_stopped() && !reports.has_failed());
    drop(driver);
    disk.crash(1);
    let options = options_in(Path::new("/member"));
    let (_, recovered) =
        open_on(Arc::new(disk), options, LogIndex::ZERO, allocate_directly).unwrap();
    assert_eq!(indexes(&recovered), [1, 2, 3]);
}

#[test]
fn large_entries_share_a_sync_after_a_costly_sync_and_survive_any_power_cut() {
    for operations in 0.. {
        let disk = SimDisk::new();
        let options = || WalOptions { segment_bytes: 8 << 20, ..options_in(Path::new("/member")) };
        let wal =
            create_on(Arc::new(disk.clone()), options(), IDENTITY, allocate_directly).unwrap();
        let (handle, mut actor, mut reports) = writer(wal, &Registry::new());
        actor.last_sync_time = Duration::from_secs(600);
        for index in 1..=3 {
            handle.send_blocking(sized_request(index, 1 << 20));
        }
        disk.fail_after(operations);
        Driver::new(actor, &Runtime::default()).turn(Waker::noop());
        disk.crash(operations);
        let (_, recovered) =
            open_on(Arc::new(disk), options(), LogIndex::ZERO, allocate_directly).unwrap();
        if !reports.has_failed() {
            assert_eq!(reports.take_persisted(), [3]);
            assert_eq!(indexes(&recovered), [1, 2, 3]);
            break;
        }
        assert!(reports.take_persisted().is_empty());
        assert!([1, 2, 3].starts_with(&indexes(&recovered)));
    }
}

#[test]
fn thread_reports_first_failure_and_ends() {
    let disk = SimDisk::default();
    let mut running = start(create_simulated(&disk));
    disk.fail_after(0);
    running.handle.send_blocking(request(1));
    running.thread.join().unwrap();
    assert!(running.reports.has_failed());
    assert!(running.reports.take_persisted().is_empty(), "nothing was written");
    assert!(matches!(running.handle.try_send(request(2)), Err(SendError::Closed(_))));
}

#[test]
fn error_contains_path_of_unwritable_directory() {
    let temp = tempfile::tempdir().unwrap();
    let file = temp.path().join("file");
    std::fs::write(&file, b"x").unwrap();
    let error = create(&RealDisk::default(), options_in(&file), IDENTITY).err().unwrap();
    assert!(error.to_string().contains("file/wal"), "{error}");
}
