//! Tests of the log's rules for appending, snapshots, releasing segments and recovering from
//! crashes.

use super::*;
use crate::sim::IoCounts;

#[test]
fn entries_and_hard_state_survive_restart() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 1 << 16);
    let mut special = entry(3, 2, 10);
    special.entry_type = 2;
    let written = [entries(1..=2, 1, 100), vec![special], vec![entry(4, 2, 0)]].concat();
    put(&mut wal, written[..2].to_vec(), Some(hard_state(1, 9, 0)));
    put(&mut wal, written[2..].to_vec(), Some(hard_state(2, 5, 3)));

    let (wal, recovered) = open(&disk, 0);
    assert_eq!(recovered.entries, written);
    assert_eq!(recovered.hard_state, hard_state(2, 5, 3));
    assert_eq!(recovered.identity, IDENTITY);
    assert_eq!((recovered.cut, recovered.segments), (None, 1));
    assert_eq!(wal.last_index().get(), 4);
}

#[test]
fn open_returns_entries_after_the_checkpoint_and_its_term() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 1 << 16);
    put(&mut wal, entries(1..=5, 3, 8), Some(hard_state(3, 1, 2)));
    let (_, recovered) = open(&disk, 4);
    assert_eq!(indexes(&recovered), [5]);
    assert_eq!(recovered.after_term, Some(Term::new(3)));
    assert_eq!(recovered.hard_state.commit, 4, "the checkpoint has committed entries only");
}

#[test]
fn entry_at_or_below_last_index_replaces_all_later_entries() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 4096);
    put(&mut wal, entries(1..=40, 1, 200), Some(hard_state(1, 1, 10)));
    put(&mut wal, entries(20..=22, 2, 50), Some(hard_state(2, 1, 10)));
    assert!(wal.segments() > 2);
    let (_, recovered) = open(&disk, 0);
    assert_eq!(indexes(&recovered), (1..=22).collect::<Vec<_>>());
    assert_eq!((recovered.entries[18].term, recovered.entries[19].term), (1, 2));
}

#[test]
fn group_that_replaces_its_own_entries_keeps_the_replacements() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 1 << 16);
    stage(&mut wal, entries(1..=5, 1, 10), Some(hard_state(1, 1, 0)));
    stage(&mut wal, entries(3..=3, 2, 10), Some(hard_state(2, 1, 0)));
    put(&mut wal, vec![], None);
    let (_, recovered) = open(&disk, 0);
    assert_eq!(recovered.entries, [entries(1..=2, 1, 10), entries(3..=3, 2, 10)].concat());
}

#[test]
fn append_that_violates_raft_rules_is_rejected() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 1 << 16);
    put(&mut wal, entries(1..=5, 1, 10), Some(hard_state(1, 1, 3)));
    let mut is_rejected = |entries, hard_state| {
        let request = Append { entries, hard_state, ..Append::default() };
        matches!(wal.append(&request), Err(WalError::OutOfOrder(_)))
    };
    assert!(is_rejected(entries(7..=7, 1, 1), None), "a gap");
    assert!(is_rejected(entries(3..=3, 2, 1), None), "a committed entry replaced");
    assert!(is_rejected(vec![], Some(hard_state(1, 1, 6))), "a commit index beyond the log");
    assert!(is_rejected(vec![], Some(hard_state(1, 1, 2))), "a lower commit index");
    assert!(is_rejected(vec![], Some(hard_state(0, 1, 3))), "a lower term");
    let old = marker(2, 0);
    assert!(matches!(wal.append_snapshot_marker(&old), Err(WalError::OutOfOrder(_))));
}

#[test]
fn log_that_ends_before_the_snapshot_is_restarted_once() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 4096);
    put(&mut wal, entries(1..=30, 2, 200), Some(hard_state(3, 9, 20)));
    drop(wal);
    let error = try_open(&disk, 50).err().expect("the log does not reach the checkpoint");
    assert!(matches!(error, WalError::EndsTooEarly { .. }), "{error}");
    let (mut wal, recovered) = open_at_snapshot(&disk, 50, 3).unwrap();
    assert_eq!(recovered.hard_state, hard_state(3, 9, 50), "the vote of the term is kept");
    assert_eq!((indexes(&recovered), recovered.after_term), (vec![], Some(Term::new(3))));
    put(&mut wal, entries(51..=53, 3, 10), Some(hard_state(3, 9, 52)));
    drop(wal);
    for (_, recovered) in [open_at_snapshot(&disk, 50, 3).unwrap(), open(&disk, 50)] {
        assert_eq!(indexes(&recovered), [51, 52, 53], "the log is not restarted again");
        assert_eq!(recovered.hard_state, hard_state(3, 9, 52));
    }
    assert!(try_open(&disk, 30).is_err(), "an older checkpoint does not match any more");
}

#[test]
fn restarted_log_has_the_snapshots_term_and_no_old_entries() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 4096);
    // An old leader has left uncommitted entries up to index 40, past the snapshot's index 30.
    put(&mut wal, entries(1..=40, 2, 100), Some(hard_state(2, 9, 10)));
    drop(wal);
    let (wal, recovered) = open_at_snapshot(&disk, 30, 5).unwrap();
    assert_eq!(recovered.hard_state, hard_state(5, 0, 30), "no vote in the new term");
    assert_eq!((recovered.entries.len(), wal.last_index().get()), (0, 30));
    drop(wal);
    let (_, recovered) = open(&disk, 30);
    assert_eq!((recovered.after_term, recovered.entries.len()), (Some(Term::new(5)), 0));
}

#[test]
fn log_with_the_snapshots_entry_is_kept_and_committed_entries_are_never_dropped() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 4096);
    put(&mut wal, entries(1..=40, 2, 100), Some(hard_state(2, 9, 35)));
    drop(wal);
    let (wal, recovered) = open_at_snapshot(&disk, 30, 2).unwrap();
    assert_eq!(indexes(&recovered), (31..=40).collect::<Vec<_>>());
    drop(wal);
    assert!(open_at_snapshot(&disk, 30, 3).is_err(), "committed entries would be lost");
}

#[test]
fn snapshot_marker_restarts_the_log() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 1 << 16);
    put(&mut wal, entries(1..=5, 1, 10), Some(hard_state(1, 1, 3)));
    let marker = SnapshotMarker { conf_state: vec![1, 2, 3].into(), ..marker(90, 4) };
    wal.append_snapshot_marker(&marker).unwrap();
    put(&mut wal, entries(91..=92, 4, 10), Some(hard_state(4, 0, 90)));

    let (_, recovered) = open(&disk, 90);
    assert_eq!(indexes(&recovered), [91, 92]);
    assert_eq!(recovered.snapshot, Some(marker));
    assert_eq!(recovered.after_term, Some(Term::new(4)));
    let error = try_open(&disk, 5).err().unwrap();
    assert!(
        matches!(error, WalError::StartsTooLate { first, after, .. } if first.get() == 91 && after.get() == 5),
        "{error}"
    );
}

#[test]
fn configuration_above_the_decoding_limit_is_rejected() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 4096);
    let marker = |bytes| SnapshotMarker { conf_state: vec![3; bytes].into(), ..marker(9, 1) };
    assert!(matches!(
        wal.append_snapshot_marker(&marker((512 << 10) + 1)),
        Err(WalError::Encode(_))
    ));
    let mut wal = open(&disk, 0).0;
    wal.append_snapshot_marker(&marker(512 << 10)).unwrap();
    put(&mut wal, vec![], None);
    assert_eq!(open(&disk, 9).1.snapshot, Some(marker(512 << 10)));
}

#[test]
fn snapshot_marker_without_hard_state_raises_the_commit_index() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 1 << 16);
    wal.append_snapshot_marker(&marker(9, 1)).unwrap();
    put(&mut wal, vec![], None);
    assert_eq!(open(&disk, 9).1.hard_state.commit, 9);
}

#[test]
fn entry_larger_than_a_segment_gets_its_own_segment() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 4096);
    let written = vec![entry(1, 1, 10), entry(2, 1, 100_000), entry(3, 1, 10), entry(4, 1, 5_000)];
    put(&mut wal, written.clone(), None);
    put(&mut wal, entries(5..=6, 1, 10), None);
    let (mut wal, recovered) = open(&disk, 0);
    assert_eq!(recovered.entries[..4], written);
    assert_eq!(indexes(&recovered), [1, 2, 3, 4, 5, 6]);
    wal.release(LogIndex::new(6)).unwrap();
    assert!(disk.files(".spare").iter().all(|path| disk.content(path).unwrap().len() == 4096));
}

#[test]
fn release_removes_only_segments_that_are_not_needed() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 4096);
    for index in 1..=40 {
        put(&mut wal, vec![entry(index, 1, 500)], Some(hard_state(1, 1, index)));
    }
    let all = wal.segments();
    assert!(all >= 6);
    wal.release(LogIndex::new(0)).unwrap();
    assert_eq!(wal.segments(), all);
    wal.release(LogIndex::new(20)).unwrap();
    let some = wal.segments();
    assert!(some < all && some > 1);
    let (mut wal, recovered) = open(&disk, 20);
    assert_eq!(indexes(&recovered), (21..=40).collect::<Vec<_>>());
    assert_eq!(recovered.segments, some);
    assert!(matches!(try_open(&disk, 0), Err(WalError::StartsTooLate { .. })));

    wal.release(LogIndex::new(40)).unwrap();
    assert_eq!(wal.segments(), 1);
    assert_eq!(disk.files(".spare").len(), 2, "as many spares as in the options");
    let (_, recovered) = open(&disk, 40);
    assert_eq!(recovered.entries, []);
    assert_eq!(recovered.hard_state, hard_state(1, 1, 40));
}

#[test]
fn replaced_entries_do_not_prevent_a_release() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 4096);
    put(&mut wal, entries(1..=40, 1, 500), Some(hard_state(1, 1, 5)));
    put(&mut wal, entries(6..=6, 2, 3000), Some(hard_state(2, 1, 6)));
    put(&mut wal, entries(7..=7, 2, 3000), Some(hard_state(2, 1, 7)));
    wal.release(LogIndex::new(6)).unwrap();
    assert!(wal.segments() <= 2);
    assert_eq!(indexes(&open(&disk, 6).1), [7]);
}

#[test]
fn entry_is_released_only_after_its_replacement_is_durable() {
    for seed in 0..20 {
        let disk = SimDisk::default();
        let mut wal = create(&disk, 4096);
        put(&mut wal, entries(1..=2, 1, 1500), Some(hard_state(1, 1, 1)));
        stage(&mut wal, entries(2..=2, 2, 1500), Some(hard_state(2, 1, 1)));
        assert_eq!(wal.segments(), 2);
        wal.release(LogIndex::new(1)).unwrap();
        disk.crash(seed);
        assert_eq!(open(&disk, 1).1.entries, entries(2..=2, 2, 1500));
    }
}

#[test]
fn torn_tail_is_overwritten_and_reported() {
    let mut cuts = 0;
    let seeds = 64;
    for seed in 0..seeds {
        let disk = SimDisk::default();
        let mut wal = create(&disk, 1 << 16);
        put(&mut wal, entries(1..=2, 1, 700), None);
        let end = open(&disk.fork(), 0).1.bytes as usize;
        for index in 3..=8 {
            stage(&mut wal, vec![entry(index, 1, 1300)], None);
            wal.write().unwrap();
        }
        disk.crash(seed);
        let (_, recovered) = open(&disk, 0);
        assert!(recovered.entries.len() >= 2);
        let Some(cut) = recovered.cut else { continue };
        cuts += 1;
        assert!(cut.offset as usize >= end && cut.bytes > 0);
        let content = disk.content(&cut.path).unwrap();
        // Opening the log has written a hard state record of 32 bytes where the torn tail began.
        // The rest of the tail must be zeroed.
        let end = (cut.offset + cut.bytes).max(cut.offset + 32) as usize;
        let zeroed = cut.offset as usize + 32..end;
        assert!(content[zeroed].iter().all(|&byte| byte == 0), "seed {seed}");
    }
    assert!(cuts > seeds / 4, "{cuts} cuts");
}

/// A torn write leaves the second half of a record. After a restart, another torn write leaves the
/// first half of a record at the same offset. The two halves must not form a valid record.
///
/// The test places the record across a page boundary. The restart rewrites the log's last page, so
/// the second half can survive only in the next page.
#[test]
fn remains_of_two_torn_writes_never_form_a_record() {
    for (padding, seed) in (0..40).flat_map(|p| (0..64).map(move |s| (p, s))) {
        let disk = SimDisk::default();
        let mut wal = create(&disk, 1 << 14);
        put(&mut wal, vec![entry(1, 1, 3800 + 8 * padding)], Some(hard_state(1, 7, 0)));
        let old = Entry { data: vec![b'a'; 9].into(), ..entry(2, 1, 0) };
        stage(&mut wal, vec![old.clone()], Some(hard_state(1, 8, 0)));
        wal.write().unwrap();
        disk.crash(seed);

        let (mut wal, recovered) = open(&disk, 0);
        if recovered.entries.contains(&old) {
            continue;
        }
        let new = Entry { data: vec![b'b'; 9].into(), ..entry(2, 1, 0) };
        stage(&mut wal, vec![new], None);
        wal.write().unwrap();
        disk.crash(seed + 1000);
        let (_, recovered) = open(&disk, 0);
        assert!(!recovered.entries.contains(&old), "padding {padding}, seed {seed}");
    }
}

#[test]
fn log_continues_after_each_restart() {
    let disk = SimDisk::default();
    drop(create(&disk, 4096));
    for index in 1..=60 {
        let (mut wal, recovered) = open(&disk, 0);
        assert_eq!(recovered.entries.len() as u64, index - 1);
        assert_eq!(recovered.cut, None);
        put(&mut wal, vec![entry(index, 1, (index * 37 % 900) as usize)], None);
    }
}

#[test]
fn records_of_a_recycled_segment_are_never_read() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 4096);
    for index in 1..=200 {
        put(&mut wal, vec![entry(index, 1, 500)], Some(hard_state(1, 1, index)));
        wal.release(LogIndex::new(index)).unwrap();
        let (_, recovered) = open(&disk, index);
        assert_eq!((recovered.entries.len(), recovered.cut), (0, None), "after {index}");
        assert_eq!(wal.last_index().get(), index);
    }
    let files = disk.files("");
    assert!(files.len() <= 4, "segments are recycled: {files:?}");
}

#[test]
fn commit_index_is_written_without_a_sync() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 1 << 16);
    put(&mut wal, entries(1..=3, 1, 10), Some(hard_state(1, 1, 0)));
    let IoCounts { syncs, writes } = disk.syncs_and_writes();
    stage(&mut wal, vec![], Some(hard_state(1, 1, 3)));
    wal.write().unwrap();
    assert!(wal.is_dirty());
    assert_eq!(disk.syncs_and_writes(), IoCounts { syncs, writes: writes + 1 });
    assert_eq!(open(&disk, 0).1.hard_state, hard_state(1, 1, 3));
}

#[test]
fn group_takes_one_write_and_one_sync() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 1 << 20);
    let IoCounts { syncs, writes } = disk.syncs_and_writes();
    for index in 1..=256 {
        stage(&mut wal, vec![entry(index, 1, 300)], Some(hard_state(1, 1, index)));
    }
    put(&mut wal, vec![], None);
    assert_eq!(disk.syncs_and_writes(), IoCounts { syncs: syncs + 1, writes: writes + 1 });
    let (_, recovered) = open(&disk, 0);
    assert_eq!(recovered.entries.len(), 256);
    assert!(recovered.bytes < 256 * 312 + 400, "{} bytes", recovered.bytes);
}

#[test]
fn create_fails_with_a_log_and_open_fails_without() {
    let disk = SimDisk::default();
    assert!(matches!(try_open(&disk, 0), Err(WalError::NotFound(_))));
    drop(create(&disk, 4096));
    let again = create_on(Arc::new(disk), options(4096), IDENTITY, allocate_directly);
    assert!(matches!(again, Err(WalError::Exists(_))));
}

#[test]
fn crash_during_creation_leaves_a_complete_log_or_none() {
    for operations in 0..40 {
        for seed in 0..8 {
            let disk = SimDisk::default();
            disk.fail_after(operations);
            let created =
                create_on(Arc::new(disk.clone()), options(8192), IDENTITY, allocate_directly)
                    .is_ok();
            disk.crash(seed);
            match try_open(&disk, 0) {
                Ok((_, recovered)) => assert_eq!(recovered.identity, IDENTITY),
                Err(WalError::NotFound(_)) => {
                    assert!(!created, "operations {operations}, seed {seed}");
                    drop(create(&disk, 8192));
                }
                Err(other) => panic!("operations {operations}, seed {seed}: {other}"),
            }
        }
    }
}

#[test]
fn error_reports_a_full_disk() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 4096);
    disk.limit_bytes(4096);
    let request = Append { entries: entries(1..=40, 1, 500), ..Append::default() };
    let error = wal.append(&request).unwrap_err();
    assert!(error.to_string().starts_with("no space left on device"), "{error}");
}
