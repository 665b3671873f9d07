//! Tests with damaged logs: flipped bits, truncated files, missing files, and a newer format.
//! Opening such a log must either fail, or lose at most the last group. A group is a batch of
//! records that were synced together.

use super::*;
use crate::wal::record::{self, Kind, Position};

/// Writes entries 1-2, 3-4 and 5-6 into one segment, as three separately synced groups. The second
/// group has commit index 2. Returns the disk, the segment's path, and the offset at which each
/// group ends.
fn three_groups() -> (SimDisk, PathBuf, [u64; 3]) {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 4096);
    let mut end = |entries, state| {
        put(&mut wal, entries, state);
        open(&disk.fork(), 0).1.bytes
    };
    let ends = [
        end(entries(1..=2, 1, 30), Some(hard_state(1, 7, 0))),
        end(entries(3..=4, 1, 30), Some(hard_state(1, 7, 2))),
        end(entries(5..=6, 1, 30), None),
    ];
    let path = only_segment(&disk);
    (disk, path, ends)
}

/// Checks that opening a damaged log either reports the damage, or loses at most the last synced
/// group of records. The log was written by `three_groups`, and is damaged at `offset`. Its last
/// group starts at offset `last_group`.
fn check_damaged(disk: &SimDisk, offset: u64, last_group: u64, what: &str) {
    let fork = disk.fork();
    match try_open(&fork, 0) {
        Ok((_, recovered)) => {
            let kept = indexes(&recovered);
            let all: Vec<u64> = (1..=6).collect();
            assert!(all.starts_with(&kept), "{what}: {kept:?}");
            assert!(kept.len() >= 4, "{what}: an earlier group is lost: {kept:?}");
            for entry in &recovered.entries {
                assert_eq!(*entry, super::entry(entry.index, 1, 30), "{what}");
            }
            assert!(kept == all || offset >= last_group, "{what}");
            assert_eq!(recovered.hard_state, hard_state(1, 7, 2), "{what}");
            let (_, again) = open(&fork, 0);
            assert_eq!((indexes(&again), again.cut), (kept, None), "{what}: truncated once");
        }
        Err(WalError::Damaged { path, offset: reported, .. }) => {
            assert_eq!(path, only_segment(disk), "{what}");
            assert!(reported <= offset, "{what}: reported {reported}");
            assert!(offset < last_group, "{what}: a torn tail is not an error");
        }
        Err(other) => panic!("{what}: {other}"),
    }
}

#[test]
fn flipped_bit_is_an_error_or_drops_the_last_group() {
    let (disk, path, [_, second, third]) = three_groups();
    let good = disk.content(&path).unwrap();
    for offset in 0..third + 64 {
        for bit in 0..8 {
            let mut bytes = good.clone();
            bytes[offset as usize] ^= 1 << bit;
            disk.set_content(&path, bytes).unwrap();
            check_damaged(&disk, offset, second, &format!("bit {bit} of byte {offset}"));
        }
    }
}

#[test]
fn truncated_file_is_an_error() {
    let (disk, path, _) = three_groups();
    let good = disk.content(&path).unwrap();
    for length in 0..good.len() {
        disk.set_content(&path, good[..length].to_vec()).unwrap();
        match try_open(&disk, 0).err().unwrap() {
            WalError::Damaged { path: reported, offset, .. } => {
                assert_eq!(reported, path);
                assert!(offset <= length as u64);
            }
            other => panic!("length {length}: {other}"),
        }
    }
}

#[test]
fn zeros_at_the_end_drop_at_most_the_last_group() {
    let (disk, path, [_, second, third]) = three_groups();
    let good = disk.content(&path).unwrap();
    for from in 0..third {
        let mut bytes = good.clone();
        bytes[from as usize..].fill(0);
        disk.set_content(&path, bytes).unwrap();
        // If the zeros begin at a record boundary, the log looks as if it ended there. The loss is
        // detected only if the lost entries are needed. Here, the checkpoint needs the entries up
        // to index 4.
        match try_open(&disk.fork(), 4) {
            Ok((wal, recovered)) => {
                assert_eq!(recovered.after_term, Some(Term::new(1)), "zeros from {from}");
                assert!(wal.last_index().get() >= 4);
            }
            Err(WalError::Damaged { .. }) => assert!(from < second),
            Err(WalError::EndsTooEarly { last, needed, .. }) if needed.get() == 4 => {
                assert!(from < second && last < needed, "{from}: {last}");
            }
            Err(other) => panic!("zeros from {from}: {other}"),
        }
    }
}

#[test]
fn log_that_ends_before_the_checkpoint_is_an_error() {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 1 << 16);
    put(&mut wal, entries(1..=3, 1, 30), Some(hard_state(1, 1, 3)));
    assert!(try_open(&disk, 3).is_ok());
    let error = try_open(&disk, 4).err().unwrap();
    let text = error.to_string();
    assert!(
        matches!(error, WalError::EndsTooEarly { last, needed, .. } if last.get() == 3 && needed.get() == 4),
        "{text}"
    );
    assert!(text.contains("0000000000000001-0000000000000001.wal"), "{text}");
}

/// Writes 10 entries to a log of several segments. Returns the disk and the segments' paths.
fn segments() -> (SimDisk, Vec<PathBuf>) {
    let disk = SimDisk::default();
    let mut wal = create(&disk, 4096);
    for index in 1..=10 {
        put(&mut wal, vec![entry(index, 1, 1500)], None);
    }
    let files = disk.files(".wal");
    assert!(files.len() >= 4);
    (disk, files)
}

#[test]
fn damage_in_any_but_the_last_segment_is_an_error() {
    let (disk, files) = segments();
    let good = disk.content(&files[1]).unwrap();
    let end = good.iter().rposition(|&b| b != 0).unwrap();
    for offset in (0..=end).rev().step_by(13) {
        let mut bytes = good.clone();
        bytes[offset] ^= 0x10;
        disk.set_content(&files[1], bytes.clone()).unwrap();
        let flipped = match try_open(&disk, 0) {
            Err(error) => Some(error),
            Ok((_, recovered)) => {
                assert_eq!(recovered.entries.len(), 10, "only the padding has no checksum");
                None
            }
        };
        bytes[offset & !7..].fill(0);
        let changed = std::iter::zip(&bytes, &good).position(|(a, b)| a != b).unwrap() as u64;
        disk.set_content(&files[1], bytes).unwrap();
        let zeroed = try_open(&disk, 0).err();
        assert!(zeroed.is_some());
        for error in flipped.into_iter().chain(zeroed) {
            match error {
                WalError::Damaged { path, offset: reported, .. } => {
                    assert_eq!(path, files[1]);
                    let first = changed.max(offset as u64);
                    assert!(reported <= first, "offset {offset}: reported {reported}");
                }
                other => panic!("offset {offset}: {other}"),
            }
        }
    }
}

#[test]
fn missing_segment_is_an_error() {
    let (disk, files) = segments();
    let fork = disk.fork();
    crate::disk::Disk::remove(&fork, &files[1]).unwrap();
    let error = try_open(&fork, 0).err().unwrap();
    assert!(matches!(error, WalError::MissingSegment { sequence: 2, .. }), "{error}");

    let fork = disk.fork();
    crate::disk::Disk::remove(&fork, &files[0]).unwrap();
    let error = try_open(&fork, 0).err().unwrap();
    assert!(matches!(error, WalError::StartsTooLate { after: LogIndex::ZERO, .. }), "{error}");
}

#[test]
fn segment_of_another_member_is_an_error() {
    let (disk, files) = segments();
    let other = SimDisk::default();
    let identity = Identity { member_id: MemberId::new(0x22), ..IDENTITY };
    let mut wal =
        create_on(Arc::new(other.clone()), options(4096), identity, allocate_directly).unwrap();
    for index in 1..=10 {
        put(&mut wal, vec![entry(index, 1, 1500)], None);
    }
    disk.set_content(&files[2], other.content(&files[2]).unwrap()).unwrap();
    let text = try_open(&disk, 0).err().unwrap().to_string();
    assert!(text.contains("belongs to member 22 of cluster c1"), "{text}");
}

#[test]
fn copy_of_another_segment_is_an_error() {
    let (disk, files) = segments();
    disk.set_content(&files[2], disk.content(&files[1]).unwrap()).unwrap();
    let error = try_open(&disk, 0).err().unwrap();
    assert!(matches!(&error, WalError::Damaged { offset: 0, path, .. } if *path == files[2]));
}

#[test]
fn other_format_is_reported() {
    let (disk, path, _) = three_groups();
    let mut bytes = disk.content(&path).unwrap();
    // Build a metadata record of an unknown format version (250), followed by arbitrary bytes.
    let mut metadata = vec![0u8; record::HEADER_BYTES];
    metadata.extend([250, 1, 2, 3, 4, 5, 6, 7]);
    let position = Position { sequence: 1, epoch: 0, offset: 0, group_start: 0 };
    record::write_header(&mut metadata, Kind::Metadata, position).unwrap();
    bytes[..metadata.len()].copy_from_slice(&metadata);
    disk.set_content(&path, bytes).unwrap();
    let text = try_open(&disk, 0).err().unwrap().to_string();
    assert!(text.contains("format version 250") && text.contains("reads version 2"), "{text}");
}

/// Appends a record with the given payload and valid checksums to a log. Returns the error from
/// opening that log.
fn open_with_record(kind: Kind, payload: &[u8]) -> WalError {
    let (disk, path, [_, _, end]) = three_groups();
    let mut bytes = disk.content(&path).unwrap();
    let mut record = vec![0u8; record::HEADER_BYTES];
    record.extend(payload);
    let position = Position { sequence: 1, epoch: 0, offset: end, group_start: end };
    record::write_header(&mut record, kind, position).unwrap();
    bytes[end as usize..end as usize + record.len()].copy_from_slice(&record);
    disk.set_content(&path, bytes).unwrap();
    try_open(&disk, 0).err().unwrap()
}

#[test]
fn invalid_record_with_valid_checksum_is_an_error() {
    let batch = |first: u64, count: u64| {
        let mut payload = Vec::new();
        record::encode_batch_start(LogIndex::new(first), &mut payload).unwrap();
        for index in first..first + count {
            record::encode_entry(&entry(index, 1, 3), &mut payload).unwrap();
        }
        payload
    };
    let mut state = Vec::new();
    record::encode_hard_state(&hard_state(1, 7, 99), &mut state).unwrap();
    let truncated = batch(7, 1)[..4].to_vec();
    let cases = [
        ("a gap", Kind::Entries, batch(8, 1)),
        ("a committed entry", Kind::Entries, batch(2, 1)),
        ("an empty batch", Kind::Entries, batch(7, 0)),
        ("index 0", Kind::Entries, batch(0, 1)),
        ("a truncated batch", Kind::Entries, truncated),
        ("a commit index beyond the log", Kind::HardState, state.clone()),
        ("trailing bytes", Kind::HardState, [&state[..], &[0]].concat()),
        ("metadata", Kind::Metadata, vec![1]),
        ("an empty snapshot", Kind::Snapshot, vec![]),
    ];
    for (what, kind, payload) in cases {
        let error = open_with_record(kind, &payload);
        assert!(matches!(error, WalError::Damaged { .. }), "{what}: {error}");
    }
}

#[test]
fn failed_open_changes_nothing() {
    let (disk, path, _) = three_groups();
    let mut bytes = disk.content(&path).unwrap();
    bytes[200] ^= 1;
    disk.set_content(&path, bytes.clone()).unwrap();
    assert!(try_open(&disk, 0).is_err());
    assert!(try_open(&disk, 50).is_err());
    assert!(disk.content(&path).unwrap() == bytes);
}

#[test]
fn reading_random_bytes_never_panics() {
    use proptest::prelude::*;
    let (disk, path, _) = three_groups();
    let good = disk.content(&path).unwrap();
    proptest!(ProptestConfig::with_cases(300), |(
        noise in prop::collection::vec(any::<u8>(), 0..600),
        at in 0usize..700,
    )| {
        crate::wal::fuzz_segment(&noise);
        let mut bytes = good.clone();
        bytes[at..at + noise.len()].copy_from_slice(&noise);
        crate::wal::fuzz_segment(&bytes);
        disk.set_content(&path, bytes).unwrap();
        let _ = try_open(&disk, 0);
    });
}
