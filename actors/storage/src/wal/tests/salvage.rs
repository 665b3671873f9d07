//! Tests of reading around damage: left-over segments at the start, and the salvage.

use super::*;
use crate::EntryId;
use crate::disk::Disk;
use crate::wal::{LogLoss, SalvagedLog, salvage_on};

/// Writes ten entries, two to a segment. Also returns the first segment as it was after one entry.
fn five_segments() -> (SimDisk, Vec<PathBuf>, Vec<u8>) {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 4096);
    put(&mut wal, vec![entry(1, 1, 1500)], Some(hard_state(1, 1, 0)));
    let early_copy = disk.content(&only_segment(&disk)).unwrap();
    for index in 2..=10 {
        put(&mut wal, vec![entry(index, 1, 1500)], Some(hard_state(1, 1, index - 1)));
    }
    let files = disk.files(".wal");
    assert_eq!(files.len(), 5);
    (disk, files, early_copy)
}

fn salvage(disk: &SimDisk, after_index: u64) -> SalvagedLog {
    let checkpoint = EntryId { index: LogIndex::new(after_index), term: Term::new(1) };
    salvage_on(disk, &options(4096).dir, IDENTITY, checkpoint).unwrap()
}

#[test]
fn left_over_segment_is_ignored_only_if_the_newest_run_continues_the_checkpoint() {
    for released in [1, 2] {
        let (disk, files, early_copy) = five_segments();
        disk.set_content(&files[0], early_copy).unwrap();
        for file in &files[1..released] {
            disk.remove(file).unwrap();
        }
        let covered = 2 * released as u64;
        for after_index in (0..covered).chain([11]) {
            assert!(try_open(&disk, after_index).is_err(), "{after_index}");
            assert!(open_at_snapshot(&disk, after_index, 1).is_err(), "{after_index}");
        }
        let (mut wal, recovered) = open(&disk, covered);
        assert_eq!(recovered.entries, entries(covered + 1..=10, 1, 1500));
        assert_eq!(disk.files(".wal")[0], files[0]);
        wal.remove_left_overs();
        assert_eq!(disk.files(".wal"), files[released..]);
    }
}

#[test]
fn damaged_newest_segment_is_not_replaced_by_an_older_run() {
    let (disk, files, _) = five_segments();
    disk.set_content(&files[4], vec![0; 4096]).unwrap();
    assert!(matches!(try_open(&disk, 2), Err(WalError::Damaged { path, .. }) if path == files[4]));
}

#[test]
fn salvage_steps_over_covered_damage_and_ends_before_a_needed_entry() {
    let (disk, files, _) = five_segments();
    for index in 1..=10 {
        let disk = disk.fork();
        let file = &files[(index as usize - 1) / 2];
        let mut bytes = disk.content(file).unwrap();
        let at = bytes.windows(100).position(|data| data == [index as u8; 100]).unwrap();
        bytes[at + 50] ^= 1;
        disk.set_content(file, bytes).unwrap();
        let log = salvage(&disk, 3);
        let last = if index <= 3 { 10 } else { index - 1 };
        assert_eq!(log.entries, entries(4..=last, 1, 1500));
        assert_eq!(log.doubtful_from, None);
        match log.loss {
            None => assert!(index <= 3),
            Some(LogLoss::Entries { first, .. }) => assert_eq!(first.get(), index),
            Some(_) => assert_eq!(index, 10),
        }
    }
}

#[test]
fn salvage_reports_any_cut_and_vouches_for_no_replaced_entry_after_a_flip() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 4096);
    put(&mut wal, entries(1..=5, 1, 9), Some(hard_state(1, 1, 3)));
    put(&mut wal, entries(4..=5, 2, 9), Some(hard_state(2, 2, 3)));
    put(&mut wal, entries(6..=6, 2, 9), None);
    let truth = [entries(3..=3, 1, 9), entries(4..=6, 2, 9)].concat();
    let path = only_segment(&disk);
    let good = disk.content(&path).unwrap();
    for offset in 0..open(&disk.fork(), 0).1.bytes as usize {
        let mut bytes = good.clone();
        bytes[offset] ^= 0x10;
        disk.set_content(&path, bytes).unwrap();
        let SalvagedLog { mut entries, doubtful_from, loss } = salvage(&disk, 2);
        entries.retain(|entry| doubtful_from.is_none_or(|from| entry.index < from.get()));
        assert!(truth.starts_with(&entries), "flip at {offset}");
        assert!(entries == truth || loss.is_some() || doubtful_from.is_some(), "flip at {offset}");

        disk.set_content(&path, good[..offset].to_vec()).unwrap();
        assert!(salvage(&disk, 2).loss.is_some(), "cut at {offset}");
    }
}

#[test]
fn runs_of_two_histories_are_refused() {
    let (disk, files, _) = five_segments();
    let restored = SimDisk::default();
    put(&mut create(&restored, 4096), entries(1..=7, 1, 9), Some(hard_state(1, 1, 7)));
    disk.set_content(&files[0], restored.content(&files[0]).unwrap()).unwrap();
    disk.remove(&files[1]).unwrap();
    assert!(matches!(try_open(&disk, 6), Err(WalError::MissingSegment { .. })));
    let checkpoint = EntryId { index: LogIndex::new(1), term: Term::new(1) };
    let salvaged = salvage_on(&disk, &options(4096).dir, IDENTITY, checkpoint);
    assert!(matches!(salvaged, Err(WalError::TwoHistories(path)) if path == files[2]));
}
