//! Records: header, checksums, and the payload of each kind.

use bytes::Bytes;
use raft::eraftpb::{Entry, HardState};

use super::{WalError, codec};
use crate::{ClusterId, LogIndex, MemberId, Term, format1};

/// The member that a log belongs to. Written into every segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The cluster's id.
    pub cluster_id: ClusterId,
    /// The member's id.
    pub member_id: MemberId,
}

/// A record that discards all earlier entries, so that the log continues at `index + 1`. It is
/// written when a snapshot from another member replaces the log, and not for local checkpoints.
///
/// To install a snapshot, first save it as a checkpoint with
/// [`Origin::Installed`](crate::mvcc::Origin). Then write this marker and the next `Append`. If the
/// member crashes before the marker is written, the log does not reach the checkpoint's index. The
/// member then writes the missing marker when it restarts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SnapshotMarker {
    /// Last index in the snapshot.
    pub index: LogIndex,
    /// Term of the last entry in the snapshot.
    pub term: Term,
    /// The encoded raft configuration at the snapshot's index; at most 512 KiB.
    pub conf_state: Bytes,
}

/// Size of the header that precedes each payload.
pub(super) const HEADER_BYTES: usize = 24;
/// Number of leading header bytes that the header's checksum covers. The checksum itself follows
/// these bytes.
const HEADER_CHECKED_BYTES: usize = 20;
/// Each record starts at a file offset that is a multiple of this number of bytes.
pub(super) const ALIGN: usize = 8;
/// The WAL format version that this program writes. In this version, the data of entries is encoded
/// as in etcd. The program can also read version 1.
pub(super) const FORMAT_VERSION: u32 = 2;

/// The kind of a payload. The discriminants are part of the file format.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Metadata = 1,
    Entries = 2,
    HardState = 3,
    Snapshot = 4,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Self> {
        match byte {
            1 => Some(Self::Metadata),
            2 => Some(Self::Entries),
            3 => Some(Self::HardState),
            4 => Some(Self::Snapshot),
            _ => None,
        }
    }
}

/// The first record of a segment.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub(super) struct Metadata {
    /// The format version. It must stay the first field, so that older programs can read it from
    /// newer formats.
    pub(super) version: u32,
    pub(super) cluster_id: ClusterId,
    pub(super) member_id: MemberId,
    pub(super) sequence: u64,
    /// A checksum over the checksums of all records in the previous segment. 0 in the log's first
    /// segment.
    pub(super) previous_chain: u32,
    /// The log's last index plus one, at the time when the segment was created.
    pub(super) first_index: LogIndex,
    /// Size of the segment's file. If recovery finds a shorter file, the file was truncated.
    pub(super) segment_bytes: u64,
}

#[derive(bincode::Encode, bincode::Decode)]
struct HardStateRecord {
    term: u64,
    vote: u64,
    commit: u64,
}

#[derive(bincode::Encode, bincode::Decode)]
struct SnapshotRecord {
    index: LogIndex,
    term: Term,
    conf_state: Vec<u8>,
}

/// Precedes each entry's data in a record. The index follows from the entry's position, and castd
/// does not use the remaining fields of raft's `Entry`.
#[derive(bincode::Encode, bincode::Decode)]
struct EntryHeader {
    entry_type: i32,
    term: u64,
    data_bytes: u32,
}

/// Upper bound of the encoded size of an [`EntryHeader`]. Also used as the upper bound for the
/// encoded index at the start of an entries record.
pub(super) const ENTRY_HEADER_BYTES_MAX: usize = 32;

/// Maximum size of the raft configuration in a snapshot marker. It is half of the memory that the
/// decoder may allocate, so that every written marker can be decoded again.
const CONF_STATE_BYTES_MAX: usize = 512 << 10;

/// Rounds up to the next offset at which a record may start.
pub(super) fn align(bytes: usize) -> usize {
    bytes.next_multiple_of(ALIGN)
}

/// Computes the checksum of a record's header. It also covers the record's position: the segment's
/// `sequence` and the file `offset`. The header itself contains the payload's checksum.
fn header_checksum(sequence: u64, offset: u64, header: &[u8; HEADER_BYTES]) -> u32 {
    let mut input = [0u8; 16 + HEADER_CHECKED_BYTES];
    input[..8].copy_from_slice(&sequence.to_le_bytes());
    input[8..16].copy_from_slice(&offset.to_le_bytes());
    input[16..].copy_from_slice(&header[..HEADER_CHECKED_BYTES]);
    crc32c::crc32c(&input)
}

/// Where a record is written. Each field is stored in the record's header, or covered by the
/// header's checksum.
#[derive(Clone, Copy, Debug)]
pub(super) struct Position {
    /// The segment's sequence number.
    pub(super) sequence: u64,
    /// Number of times that the segment was opened before the record was written.
    pub(super) epoch: u32,
    /// The record's offset in the file.
    pub(super) offset: u64,
    /// File offset of the first record in this record's group. A group consists of the records that
    /// one sync makes durable.
    pub(super) group_start: u64,
}

/// Fills in the header, which is the first `HEADER_BYTES` bytes of `record`. The payload must
/// already follow it. Returns the header's checksum.
pub(super) fn write_header(
    record: &mut [u8],
    kind: Kind,
    position: Position,
) -> Result<u32, WalError> {
    let Position { sequence, epoch, offset, group_start } = position;
    let too_large = |what: &str| WalError::Encode(format!("{what} is too large for a record"));
    let payload_bytes = record.len() - HEADER_BYTES;
    let length = u32::try_from(payload_bytes).map_err(|_| too_large("payload"))?;
    // The header stores `group_start` in units of `ALIGN` bytes.
    let group = u32::try_from(group_start / ALIGN as u64).map_err(|_| too_large("offset"))?;
    let payload_crc = crc32c::crc32c(&record[HEADER_BYTES..]);
    // The docs of the `wal` module have a table of the header's fields.
    let mut header = [0u8; HEADER_BYTES];
    header[..4].copy_from_slice(&length.to_le_bytes());
    header[4] = kind as u8;
    header[5..8].copy_from_slice(&sequence.to_le_bytes()[..3]);
    header[8..12].copy_from_slice(&epoch.to_le_bytes());
    header[12..16].copy_from_slice(&group.to_le_bytes());
    header[16..20].copy_from_slice(&payload_crc.to_le_bytes());
    let crc = header_checksum(sequence, offset, &header);
    header[20..].copy_from_slice(&crc.to_le_bytes());
    record[..HEADER_BYTES].copy_from_slice(&header);
    Ok(crc)
}

/// A record with valid checksums.
#[derive(Debug)]
pub(super) struct Record<'a> {
    /// `None` for an unknown kind.
    pub(super) kind: Option<Kind>,
    pub(super) epoch: u32,
    pub(super) group_start: u64,
    pub(super) payload: &'a [u8],
    pub(super) crc: u32,
    /// Offset of the next record.
    pub(super) next: u64,
}

/// Why there is no valid record at an offset.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NoRecord {
    /// No current record was written at this offset. The offset is at the end of the file, or it
    /// holds zeros, or it holds stale bytes from before the segment was reused or reopened.
    Unwritten,
    /// The header has this segment's sequence number, but the header's checksum is wrong.
    BrokenHeader,
    /// A valid header with a payload that does not match the header.
    BrokenPayload {
        /// The payload's length according to the header.
        length: usize,
    },
}

/// Reads the record at `offset` of a segment. A record whose epoch is below `epoch_min` counts as
/// unwritten, because it is left over from a torn write that happened before the log was reopened.
pub(super) fn read_at(
    segment: &[u8],
    sequence: u64,
    epoch_min: u32,
    offset: u64,
) -> Result<Record<'_>, NoRecord> {
    let at = usize::try_from(offset).map_err(|_| NoRecord::Unwritten)?;
    let Some(header) = segment.get(at..).and_then(|rest| rest.first_chunk::<HEADER_BYTES>()) else {
        return Err(NoRecord::Unwritten);
    };
    // The docs of the `wal` module have a table of the header's fields.
    let u32_at =
        |i: usize| u32::from_le_bytes([header[i], header[i + 1], header[i + 2], header[i + 3]]);
    let length = u32_at(0) as usize;
    let epoch = u32_at(8);
    let kind_byte = header[4];
    let sequence_low_bytes = &header[5..8];
    // No record has kind 0. A record with another sequence number is left over from an earlier use
    // of this file.
    if kind_byte == 0 || *sequence_low_bytes != sequence.to_le_bytes()[..3] || epoch < epoch_min {
        return Err(NoRecord::Unwritten);
    }
    let crc = u32_at(20);
    if crc != header_checksum(sequence, offset, header) {
        return Err(NoRecord::BrokenHeader);
    }
    let group_start = u64::from(u32_at(12)) * ALIGN as u64;
    let start = at + HEADER_BYTES;
    let Some(payload) = start.checked_add(length).and_then(|end| segment.get(start..end)) else {
        return Err(NoRecord::BrokenPayload { length });
    };
    let payload_crc = u32_at(16);
    if crc32c::crc32c(payload) != payload_crc || group_start > offset {
        return Err(NoRecord::BrokenPayload { length });
    }
    let next = (start + align(length)) as u64;
    Ok(Record { kind: Kind::from_byte(kind_byte), epoch, group_start, payload, crc, next })
}

/// Whether the bytes at `offset` are a record's header, which looks unwritten only because its kind,
/// sequence or epoch is damaged.
pub(super) fn is_damaged_header(segment: &[u8], sequence: u64, epoch: u32, offset: u64) -> bool {
    let rest = segment.get(offset as usize..).unwrap_or_default();
    let Some(mut header) = rest.first_chunk::<HEADER_BYTES>().copied() else { return false };
    header[5..8].copy_from_slice(&sequence.to_le_bytes()[..3]);
    header[8..12].copy_from_slice(&epoch.to_le_bytes());
    [Kind::Entries, Kind::HardState, Kind::Snapshot].into_iter().any(|kind| {
        header[4] = kind as u8;
        header.ends_with(&header_checksum(sequence, offset, &header).to_le_bytes())
    })
}

/// Returns `chain` extended by one record's checksum. A segment's chain is a checksum over the
/// checksums of all its records.
pub(super) fn extend_chain(chain: u32, crc: u32) -> u32 {
    crc32c::crc32c_append(chain, &crc.to_le_bytes())
}

pub(super) fn encode_metadata(metadata: &Metadata, out: &mut Vec<u8>) -> Result<(), WalError> {
    codec::encode(metadata, out)
}

/// Why the metadata of a segment cannot be decoded.
#[derive(Debug)]
pub(super) enum MetadataError {
    /// The segment's format version is not supported. The field is that version.
    OtherFormat(u32),
    /// The payload is invalid. The string gives the reason.
    Damaged(String),
}

/// Decodes a segment's metadata.
pub(super) fn decode_metadata(payload: &[u8]) -> Result<Metadata, MetadataError> {
    // Check the version first, because another format may have different fields after it.
    let (version, _): (u32, _) = codec::decode_front(payload).map_err(MetadataError::Damaged)?;
    if version != FORMAT_VERSION && version != format1::VERSION {
        return Err(MetadataError::OtherFormat(version));
    }
    codec::decode(payload).map_err(MetadataError::Damaged)
}

pub(super) fn encode_hard_state(state: &HardState, out: &mut Vec<u8>) -> Result<(), WalError> {
    let HardState { term, vote, commit } = *state;
    codec::encode(&HardStateRecord { term, vote, commit }, out)
}

pub(super) fn decode_hard_state(payload: &[u8]) -> Result<HardState, String> {
    let HardStateRecord { term, vote, commit } = codec::decode(payload)?;
    Ok(HardState { term, vote, commit })
}

pub(super) fn encode_snapshot(marker: &SnapshotMarker, out: &mut Vec<u8>) -> Result<(), WalError> {
    if marker.conf_state.len() > CONF_STATE_BYTES_MAX {
        return Err(WalError::Encode("the configuration is larger than 512 KiB".into()));
    }
    let conf_state = marker.conf_state.to_vec();
    codec::encode(&SnapshotRecord { index: marker.index, term: marker.term, conf_state }, out)
}

pub(super) fn decode_snapshot(payload: &[u8]) -> Result<SnapshotMarker, String> {
    let SnapshotRecord { index, term, conf_state } = codec::decode(payload)?;
    Ok(SnapshotMarker { index, term, conf_state: conf_state.into() })
}

/// Starts the payload of an entries record with the index of the first entry. The entries follow
/// up to the end of the payload.
pub(super) fn encode_batch_start(first_index: LogIndex, out: &mut Vec<u8>) -> Result<(), WalError> {
    codec::encode(&first_index, out)
}

/// Appends one entry to the payload of an entries record. The entry's index is not stored, because
/// it follows from the entry's position in the record.
pub(super) fn encode_entry(entry: &Entry, out: &mut Vec<u8>) -> Result<(), WalError> {
    let data_bytes = u32::try_from(entry.data.len())
        .map_err(|_| WalError::Encode("entry of 4 GiB or more".into()))?;
    let header = EntryHeader { entry_type: entry.entry_type, term: entry.term, data_bytes };
    codec::encode(&header, out)?;
    out.extend_from_slice(&entry.data);
    Ok(())
}

/// Decodes an entries record, and keeps only the entries after `after_index`. The kept entries
/// share one copy of `payload` for their data. `version` is the segment's format version.
pub(super) fn decode_entries(
    payload: &[u8],
    version: u32,
    after_index: LogIndex,
) -> Result<EntryBatch, String> {
    let (first, mut rest): (LogIndex, _) = codec::decode_front(payload)?;
    let mut batch = EntryBatch { first, last: first, after_term: None, entries: Vec::new() };
    // A copy of `payload`, made when the first entry is kept.
    let mut shared: Option<Bytes> = None;
    let mut index = first;
    while !rest.is_empty() {
        let (header, body): (EntryHeader, _) = codec::decode_front(rest)?;
        // Format 1 also stored raft's `context` after the entry's data. The context is skipped.
        let (context_bytes, body): (u32, _) = match version {
            format1::VERSION => codec::decode_front(body)?,
            _ => (0, body),
        };
        let data_bytes = header.data_bytes as usize;
        let end = data_bytes.saturating_add(context_bytes as usize);
        if body.len() < end {
            return Err(format!("entry {index} exceeds its record"));
        }
        if index == after_index {
            batch.after_term = Some(Term::new(header.term));
        }
        if index > after_index {
            let payload_copy = shared.get_or_insert_with(|| Bytes::copy_from_slice(payload));
            let start = payload.len() - body.len();
            batch.entries.push(Entry {
                entry_type: header.entry_type,
                term: header.term,
                index: index.get(),
                data: payload_copy.slice(start..start + data_bytes),
                ..Entry::default()
            });
        }
        batch.last = index;
        if index == LogIndex::MAX {
            return Err("an entry has the highest possible index".into());
        }
        index += 1;
        rest = &body[end..];
    }
    let is_empty = index == first;
    if first == LogIndex::ZERO || is_empty {
        return Err("a batch of entries is empty or begins at index 0".into());
    }
    if version == format1::VERSION {
        for entry in &mut batch.entries {
            format1::convert_entry(entry).map_err(|error| {
                format!("entry {} of format 1 is invalid: {error}", entry.index)
            })?;
        }
    }
    Ok(batch)
}

/// A decoded entries record.
#[derive(Debug)]
pub(super) struct EntryBatch {
    /// Index of the first entry in the record.
    pub(super) first: LogIndex,
    /// Index of the last entry in the record.
    pub(super) last: LogIndex,
    /// Term of the entry at the `after_index` passed to [`decode_entries`], if the record contains
    /// that entry.
    pub(super) after_term: Option<Term>,
    /// The entries after the `after_index` passed to [`decode_entries`].
    pub(super) entries: Vec<Entry>,
}

#[cfg(test)]
mod tests {
    use super::*;

    const POSITION: Position = Position { sequence: 5, epoch: 3, offset: 8, group_start: 8 };

    /// A segment of 64 bytes with one record at offset 8.
    fn segment() -> Vec<u8> {
        let mut record = vec![0u8; HEADER_BYTES];
        record.extend([9; 13]);
        write_header(&mut record, Kind::Snapshot, POSITION).unwrap();
        let mut segment = vec![0u8; 64];
        segment[8..8 + record.len()].copy_from_slice(&record);
        segment
    }

    #[test]
    fn record_is_valid_in_its_own_position_only() {
        let segment = segment();
        let record = read_at(&segment, 5, 3, 8).unwrap();
        assert_eq!((record.kind, record.epoch, record.next), (Some(Kind::Snapshot), 3, 48));
        assert_eq!((record.payload, record.group_start), (&[9u8; 13][..], 8));

        let mut moved = segment.clone();
        moved.copy_within(8..48, 16);
        assert_eq!(read_at(&moved, 5, 3, 16).unwrap_err(), NoRecord::BrokenHeader);
        assert_eq!(read_at(&segment, 6, 3, 8).unwrap_err(), NoRecord::Unwritten);
        let far = 5 + (1 << 24);
        assert_eq!(read_at(&segment, far, 3, 8).unwrap_err(), NoRecord::BrokenHeader);
        assert_eq!(read_at(&segment, 5, 4, 8).unwrap_err(), NoRecord::Unwritten);
    }

    #[test]
    fn flipped_bit_of_header_or_payload_is_detected() {
        let good = segment();
        for bit in 8 * 8..8 * (8 + HEADER_BYTES + 13) {
            let mut bytes = good.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert!(read_at(&bytes, 5, 0, 8).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn entries_survive_encoding() {
        let entries: Vec<Entry> = (7..10u8)
            .map(|i| Entry {
                index: u64::from(i),
                term: 1 << 40,
                entry_type: i32::from(i % 3),
                data: vec![i; usize::from(i) * 100].into(),
                ..Entry::default()
            })
            .collect();
        let mut payload = Vec::new();
        encode_batch_start(LogIndex::new(7), &mut payload).unwrap();
        for entry in &entries {
            encode_entry(entry, &mut payload).unwrap();
        }
        let batch = decode_entries(&payload, FORMAT_VERSION, LogIndex::new(8)).unwrap();
        assert_eq!((batch.first.get(), batch.last.get()), (7, 9));
        assert_eq!(batch.after_term, Some(Term::new(1 << 40)));
        assert_eq!(batch.entries, entries[2..]);
        for length in 0..payload.len() {
            let count = decode_entries(&payload[..length], FORMAT_VERSION, LogIndex::ZERO)
                .map_or(0, |b| b.entries.len());
            assert!(count < 3, "truncated to {length}");
        }
    }
}
