//! File names of segments, and the search for records after a damaged record.

use super::record::{self, ALIGN, NoRecord};
use crate::LogIndex;

/// The page size. Segments are written in whole pages, so that the kernel never has to read a page
/// in order to change a part of it. A segment's size is a multiple of this size.
pub(super) const PAGE_BYTES: u64 = 4096;

/// Suffix of segments that are part of the log.
const SUFFIX: &str = ".wal";
/// File name suffix of spare segments: preallocated files that are not part of the log yet.
pub(super) const SPARE_SUFFIX: &str = ".spare";
/// File name suffix of files that are still being created.
pub(super) const TEMPORARY_SUFFIX: &str = ".tmp";

/// File name of a segment.
pub(super) fn name(sequence: u64, first_index: LogIndex) -> String {
    format!("{sequence:016x}-{:016x}{SUFFIX}", first_index.get())
}

/// The numbers in a segment's file name.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct SegmentName {
    /// The segment's sequence number. Segments are numbered consecutively, starting at 1.
    pub(super) sequence: u64,
    /// The log's last index plus one, at the time when the segment was created.
    pub(super) first_index: LogIndex,
}

/// Parses a segment's file name; `None` for other files.
pub(super) fn parse_name(name: &str) -> Option<SegmentName> {
    let (sequence, first_index) = name.strip_suffix(SUFFIX)?.split_once('-')?;
    Some(SegmentName {
        sequence: parse_hex(sequence)?,
        first_index: LogIndex::new(parse_hex(first_index)?),
    })
}

/// Parses exactly 16 hexadecimal digits.
fn parse_hex(digits: &str) -> Option<u64> {
    if digits.len() != 16 || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return None;
    }
    u64::from_str_radix(digits, 16).ok()
}

/// Summarizes the valid records that follow a damaged record.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct LaterRecords {
    /// File offset at which the latest group with a valid record starts. A group is a batch of
    /// records that were synced together. `None` if no valid record was found.
    pub(super) group_start_max: Option<u64>,
    /// File offset just after the last valid record; 0 if no valid record was found.
    pub(super) end: u64,
    /// Whether the search gave up, because too many valid headers had invalid payloads. A torn
    /// write cannot cause this; only deliberately crafted data can.
    pub(super) undecided: bool,
}

/// Searches `segment` for valid records after `damaged_offset`, by trying every aligned offset.
/// Ignores records whose epoch (the number of times that the segment was reopened) is below
/// `epoch_min`.
///
/// The search takes linear time. Most offsets are rejected by a cheap check of the header. But a
/// valid header with a damaged payload costs a checksum of the whole payload. So the search gives
/// up once such payloads add up to eight times the segment's size. A torn write leaves only a few
/// such headers, and stays below this limit.
pub(super) fn find_later_records(
    segment: &[u8],
    sequence: u64,
    epoch_min: u32,
    damaged_offset: u64,
) -> LaterRecords {
    let mut found = LaterRecords::default();
    let mut budget_bytes = segment.len().saturating_mul(8);
    let mut at = damaged_offset as usize + ALIGN;
    while let Some(header) = segment.get(at..).and_then(|rest| rest.first_chunk::<8>()) {
        // No record has kind 0, so zero-filled space is skipped quickly.
        let kind_byte = header[4];
        if kind_byte == 0 {
            at += ALIGN;
            continue;
        }
        match record::read_at(segment, sequence, epoch_min, at as u64) {
            Ok(record) => {
                found.group_start_max = found.group_start_max.max(Some(record.group_start));
                found.end = record.next;
                at = record.next as usize;
            }
            Err(NoRecord::BrokenPayload { length }) => {
                let cost_bytes = length.min(segment.len());
                let Some(left_bytes) = budget_bytes.checked_sub(cost_bytes) else {
                    found.undecided = true;
                    return found;
                };
                budget_bytes = left_bytes;
                at += ALIGN;
            }
            Err(NoRecord::Unwritten | NoRecord::BrokenHeader) => at += ALIGN,
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::record::{Kind, Position};

    #[test]
    fn names_sort_by_sequence_and_can_be_parsed() {
        let names = [
            name(1, LogIndex::new(900)),
            name(2, LogIndex::new(5)),
            name(16, LogIndex::new(1)),
            name(u64::MAX, LogIndex::new(0)),
        ];
        assert!(names.is_sorted());
        assert_eq!(
            parse_name(&names[0]),
            Some(SegmentName { sequence: 1, first_index: LogIndex::new(900) })
        );
        assert_eq!(
            parse_name(&names[3]),
            Some(SegmentName { sequence: u64::MAX, first_index: LogIndex::new(0) })
        );
    }

    #[test]
    fn other_names_are_not_parsed() {
        for other in ["", "x.wal", "1-2.wal", "0000000000000001.spare", "lost+found"] {
            assert_eq!(parse_name(other), None, "{other}");
        }
        assert_eq!(parse_name(&(name(1, LogIndex::new(1)) + ".tmp")), None);
        assert_eq!(parse_name("+000000000000001-0000000000000001.wal"), None);
    }

    #[test]
    fn search_of_forged_headers_takes_linear_time() {
        let mut bytes = vec![0u8; 1 << 16];
        for offset in (0..1 << 15).step_by(record::HEADER_BYTES) {
            let position = Position { sequence: 1, epoch: 0, offset, group_start: 0 };
            let mut forged = vec![0u8; 1 << 15];
            record::write_header(&mut forged, Kind::Entries, position).unwrap();
            let at = offset as usize;
            bytes[at..at + record::HEADER_BYTES].copy_from_slice(&forged[..record::HEADER_BYTES]);
        }
        bytes[1 << 15..].fill(1);
        assert!(find_later_records(&bytes, 1, 0, 0).undecided);
    }
}
