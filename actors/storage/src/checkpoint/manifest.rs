//! The manifest: the file that describes the current checkpoint, and names its volumes (sled
//! databases).
//!
//! ```text
//!   "castdckp" │ format u32 LE │ payload, bincode │ crc32c u32 LE of everything before
//! ```
//! It is replaced atomically: write a temporary file, fsync it, rename it, fsync the directory.

use std::collections::BTreeSet;

use super::StoreError;
use super::dir::CheckpointDir;
use super::volume::VolumeEntry;
use crate::{LogIndex, Revision, Term, codec, format1};

const MAGIC: &[u8; 8] = b"castdckp";
/// The manifest format that this version of castd writes. In this format, the manifest lists one
/// volume (a sled database). That volume holds the [`Directory`] with the location of each block.
///
/// [`Directory`]: super::directory::Directory
const FORMAT: u32 = 3;
/// An older format that castd still reads. It has no block files: the blocks are stored in the sled
/// databases. Format 1 is read in the same way, because it differs only in the encoding of
/// [`Manifest::meta`].
const FORMAT_WITH_BLOCKS: u32 = 2;
const CRC_BYTES: usize = 4;
/// A sanity limit for the size of a manifest. Real manifests are far smaller.
const PAYLOAD_BYTES_MAX: usize = 1 << 30;
pub(super) const NAME: &str = "manifest";
const TEMPORARY_NAME: &str = "manifest.tmp";

/// A manifest that was read from the disk. The variant tells which format it has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Found {
    /// The current format, in which the blocks are in block files and sled stores their locations.
    WithDirectory(Manifest),
    /// An older format, in which the blocks themselves are stored in sled.
    WithBlocks(Manifest),
}

/// Describes a checkpoint.
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub(super) struct Manifest {
    pub(super) applied_index: LogIndex,
    pub(super) applied_term: Term,
    /// The last revision that the checkpoint includes.
    pub(super) last: Revision,
    /// The checkpoint's volumes (sled databases), ordered by revision. Their revision ranges do not
    /// overlap.
    pub(super) volumes: Vec<VolumeEntry>,
    /// In the older formats: the encoded state that is not in blocks, such as leases and members.
    /// Empty in the current format, which stores that state in sled.
    pub(super) meta: Vec<u8>,
}

/// Why a manifest file cannot be decoded.
enum Unreadable {
    Damaged(String),
    OtherFormat(u32),
}

fn encode(manifest: &Manifest) -> Result<Vec<u8>, String> {
    let mut out = MAGIC.to_vec();
    out.extend_from_slice(&FORMAT.to_le_bytes());
    codec::append(manifest, &mut out);
    if out.len() > PAYLOAD_BYTES_MAX {
        return Err(format!("a manifest of {} bytes is too long", out.len()));
    }
    let crc = crc32c::crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    Ok(out)
}

fn decode(file: &[u8]) -> Result<Found, Unreadable> {
    let damaged = |reason: &str| Unreadable::Damaged(reason.to_owned());
    let too_short = || damaged("it is too short");
    let (checksummed, crc) = file.split_last_chunk::<CRC_BYTES>().ok_or_else(too_short)?;
    let (magic, rest) = checksummed.split_first_chunk::<8>().ok_or_else(too_short)?;
    if magic != MAGIC {
        return Err(damaged("it is not a manifest"));
    }
    // Check the CRC first: a flipped bit in the format number must not look like another format.
    let expected = u32::from_le_bytes(*crc);
    let found = crc32c::crc32c(checksummed);
    if expected != found {
        let reason = format!("CRC mismatch: expected {expected:08x}, found {found:08x}");
        return Err(Unreadable::Damaged(reason));
    }
    let (format, payload) = rest.split_first_chunk::<4>().ok_or_else(too_short)?;
    let read_manifest = || decode_payload(payload).map_err(Unreadable::Damaged);
    match u32::from_le_bytes(*format) {
        FORMAT => read_manifest().map(Found::WithDirectory),
        FORMAT_WITH_BLOCKS | format1::VERSION => read_manifest().map(Found::WithBlocks),
        other => Err(Unreadable::OtherFormat(other)),
    }
}

fn decode_payload(payload: &[u8]) -> Result<Manifest, String> {
    let manifest: Manifest = codec::read(payload).map_err(|e| e.to_string())?;
    check(&manifest)?;
    Ok(manifest)
}

/// Checks that no volume is listed twice, that the volumes are in revision order, and that no
/// volume ends after the manifest's last revision.
fn check(manifest: &Manifest) -> Result<(), String> {
    let mut numbers = BTreeSet::new();
    let mut previous_end = None;
    for volume in &manifest.volumes {
        let number = volume.number;
        if !numbers.insert(number) {
            return Err(format!("volume {number:016x} is listed twice"));
        }
        let is_reversed = volume.from > volume.to;
        let overlaps_previous = previous_end.is_some_and(|end| volume.from <= end);
        if is_reversed || overlaps_previous {
            return Err(format!("volume {number:016x} is out of order"));
        }
        volume.check()?;
        previous_end = Some(volume.to);
    }
    match previous_end {
        Some(end) if end > manifest.last => Err("a volume ends after the last revision".into()),
        _ => Ok(()),
    }
}

/// Reads the manifest; `None` if it does not exist.
pub(super) fn read(dir: &CheckpointDir) -> Result<Option<Found>, StoreError> {
    let Some(file) = dir.read(NAME)? else { return Ok(None) };
    let path = dir.path(NAME);
    decode(&file).map(Some).map_err(|e| match e {
        Unreadable::Damaged(reason) => StoreError::ManifestDamaged { path, reason },
        Unreadable::OtherFormat(found) => {
            StoreError::OtherFormat { path, found, supported: FORMAT }
        }
    })
}

/// Writes and syncs the next manifest as a temporary file, and returns its content.
pub(super) fn write_temporary(dir: &CheckpointDir, next: &Manifest) -> Result<Vec<u8>, StoreError> {
    let bytes = encode(next).map_err(StoreError::Caller)?;
    dir.remove(TEMPORARY_NAME)?;
    dir.write(TEMPORARY_NAME, &bytes)?;
    Ok(bytes)
}

/// Renames the temporary file to be the manifest, and syncs the directory to make that durable.
pub(super) fn install_temporary(dir: &CheckpointDir) -> Result<(), StoreError> {
    dir.rename(TEMPORARY_NAME, NAME)?;
    dir.sync()
}

/// Removes the temporary file that a crash may have left.
pub(super) fn remove_temporary(dir: &CheckpointDir) -> Result<(), StoreError> {
    dir.remove(TEMPORARY_NAME)
}

/// Fuzz target: decodes arbitrary bytes, first as a whole manifest file, and then as just the
/// payload, which bypasses the CRC check. Must not panic or hang for any input. A manifest that is
/// accepted must stay the same when it is encoded and decoded again.
pub fn fuzz_manifest(data: &[u8]) {
    let _ = decode(data);
    if let Ok(manifest) = decode_payload(data) {
        let again = encode(&manifest).ok().and_then(|bytes| decode(&bytes).ok());
        let expected = Some(Found::WithDirectory(manifest));
        assert_eq!(again, expected, "a manifest must survive its own encoding");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checkpoint::tests::real_dir;
    use crate::checkpoint::volume::Checksum;

    const PREFIX_BYTES: usize = MAGIC.len() + 4;

    fn example() -> Manifest {
        let volume = |number, from: i64, to: i64| VolumeEntry {
            number,
            from: Revision { main: from, sub: 0 },
            to: Revision { main: to, sub: 3 },
            compact_revision: 30,
            pieces: 2,
            block_bytes: 4000,
            segment_bytes: 16384,
            db: Checksum { length: 32768, crc: 7 },
            conf: Checksum { length: 60, crc: 9 },
        };
        Manifest {
            applied_index: LogIndex::new(12),
            applied_term: Term::new(2),
            last: Revision { main: 90, sub: 3 },
            volumes: vec![volume(4, 1, 40), volume(2, 41, 90)],
            meta: b"leases and members".to_vec(),
        }
    }

    #[test]
    fn manifest_is_read_after_it_was_installed() {
        let temp = tempfile::tempdir().unwrap();
        let dir = real_dir(temp.path());
        assert_eq!(read(&dir).unwrap(), None);
        write_temporary(&dir, &example()).unwrap();
        assert_eq!(read(&dir).unwrap(), None, "the temporary file does not count");
        install_temporary(&dir).unwrap();
        assert_eq!(read(&dir).unwrap(), Some(Found::WithDirectory(example())));
    }

    #[test]
    fn flipped_bit_and_truncation_are_detected() {
        let bytes = encode(&example()).unwrap();
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(decode(&flipped), Err(Unreadable::Damaged(_))), "bit {bit}");
        }
        for length in 0..bytes.len() {
            assert!(decode(&bytes[..length]).is_err(), "{length} bytes");
        }
    }

    #[test]
    fn older_format_is_read() {
        let mut bytes = encode(&example()).unwrap();
        bytes.truncate(bytes.len() - CRC_BYTES);
        bytes[MAGIC.len()] = 2;
        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        assert!(matches!(decode(&bytes), Ok(Found::WithBlocks(found)) if found == example()));
    }

    #[test]
    fn other_format_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let mut bytes = encode(&example()).unwrap();
        bytes.truncate(bytes.len() - CRC_BYTES);
        bytes[MAGIC.len()] = 9;
        let crc = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&crc.to_le_bytes());
        std::fs::write(dir.path().join(NAME), bytes).unwrap();
        let error = read(&real_dir(dir.path())).unwrap_err();
        assert!(matches!(error, StoreError::OtherFormat { found: 9, .. }), "{error}");
    }

    #[test]
    fn overlapping_and_repeated_volumes_are_rejected() {
        let mut overlapping = example();
        overlapping.volumes[1].from.main = 40;
        let mut repeated = example();
        repeated.volumes[1].number = 4;
        let mut beyond = example();
        beyond.last.main = 50;
        for wrong in [overlapping, repeated, beyond] {
            assert!(decode(&encode(&wrong).unwrap()).is_err(), "{wrong:?}");
        }
    }

    proptest::proptest! {
        #[test]
        fn decoding_random_bytes_never_panics(data: Vec<u8>) {
            fuzz_manifest(&data);
        }

        #[test]
        fn decoding_a_changed_payload_never_panics(
            at: proptest::sample::Index, byte: u8,
        ) {
            let bytes = encode(&example()).unwrap();
            let mut payload = bytes[PREFIX_BYTES..bytes.len() - CRC_BYTES].to_vec();
            let at = at.index(payload.len());
            payload[at] = byte;
            fuzz_manifest(&payload);
        }
    }
}
