//! Tests of the log on a simulated disk.

mod damage;
mod history;
mod rules;
mod salvage;

use std::path::PathBuf;
use std::sync::Arc;

use raft::eraftpb::{Entry, HardState};

use super::{
    Append, Identity, Recovered, SegmentAllocator, SegmentPool, SnapshotMarker, Wal, WalError,
    WalOptions, create_on, open_at_snapshot_on, open_on,
};
use crate::sim::SimDisk;
use crate::{ClusterId, LogIndex, MemberId, Term};

const IDENTITY: Identity =
    Identity { cluster_id: ClusterId::new(0xc1), member_id: MemberId::new(0x11) };

fn options(segment_bytes: u64) -> WalOptions {
    WalOptions { segment_bytes, spare_segments: 2, ..WalOptions::new("/member/wal") }
}

fn allocate_directly(pool: SegmentPool) -> Result<Box<dyn SegmentAllocator>, WalError> {
    Ok(Box::new(pool))
}

fn create(disk: &SimDisk, segment_bytes: u64) -> Wal {
    create_on(Arc::new(disk.clone()), options(segment_bytes), IDENTITY, allocate_directly).unwrap()
}

fn try_open(disk: &SimDisk, after_index: u64) -> Result<(Wal, Recovered), WalError> {
    open_on(Arc::new(disk.clone()), options(4096), LogIndex::new(after_index), allocate_directly)
}

fn open(disk: &SimDisk, after_index: u64) -> (Wal, Recovered) {
    try_open(disk, after_index).unwrap()
}

fn open_at_snapshot(disk: &SimDisk, index: u64, term: u64) -> Result<(Wal, Recovered), WalError> {
    open_at_snapshot_on(
        Arc::new(disk.clone()),
        options(4096),
        &marker(index, term),
        allocate_directly,
    )
}

fn marker(index: u64, term: u64) -> SnapshotMarker {
    SnapshotMarker {
        index: LogIndex::new(index),
        term: Term::new(term),
        ..SnapshotMarker::default()
    }
}

fn entry(index: u64, term: u64, bytes: usize) -> Entry {
    let data = vec![(index % 251) as u8; bytes];
    Entry { index, term, data: data.into(), ..Entry::default() }
}

fn entries(indexes: std::ops::RangeInclusive<u64>, term: u64, bytes: usize) -> Vec<Entry> {
    indexes.map(|index| entry(index, term, bytes)).collect()
}

fn hard_state(term: u64, vote: u64, commit: u64) -> HardState {
    HardState { term, vote, commit }
}

/// Appends entries and a hard state, writes them, and makes them durable with a single sync.
fn put(wal: &mut Wal, entries: Vec<Entry>, state: Option<HardState>) {
    stage(wal, entries, state);
    wal.write().unwrap();
    wal.sync().unwrap();
}

/// Appends entries and a hard state to the log's buffer, without writing them.
fn stage(wal: &mut Wal, entries: Vec<Entry>, hard_state: Option<HardState>) {
    let request = Append { ready_number: 1, entries, hard_state, must_sync: true };
    wal.append(&request).unwrap();
}

fn indexes(recovered: &Recovered) -> Vec<u64> {
    recovered.entries.iter().map(|entry| entry.index).collect()
}

/// Returns the path of the segment file, for a log that has exactly one segment.
fn only_segment(disk: &SimDisk) -> PathBuf {
    let mut files = disk.files(".wal");
    assert_eq!(files.len(), 1);
    files.remove(0)
}
