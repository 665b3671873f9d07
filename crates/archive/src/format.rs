//! The bytes of an object in archive format 1. Numbers are big-endian.
//!
//! | part | content |
//! |---|---|
//! | header | `castdarc`, the format (1 byte), 1 if encrypted (1), a salt (32), a check of the key (16), CRC-32C (4) |
//! | frames | each a length (4), a [`Chunk`], and the CRC-32C of the header's fields and all chunks so far (4) |
//!
//! A chunk is encoded as protobuf, compressed with zstd, and with a key sealed by AES-256-GCM. Each object has
//! its own key, derived from the salt with HKDF-SHA-256. The nonce is the number of the frame, from 1. The
//! check of the key is the tag of an empty frame 0. Only the last chunk has the object's name, so a
//! truncated or renamed object is detected.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use bytes::{Buf, Bytes, BytesMut};
use castd_proto::mvccpb::KeyValue;
use crc32c::{crc32c, crc32c_append};
use prost::Message;

use crate::{Damage, Error, Point, Timestamp};

const MAGIC: &[u8] = b"castdarc";
const FORMAT: u8 = 1;
const SALT_BYTES: usize = 32;
const TAG_BYTES: usize = 16;
pub(crate) const HEADER_BYTES: usize = MAGIC.len() + 2 + SALT_BYTES + TAG_BYTES + 4;
/// A chunk ends after the record that brings it to this size.
const CHUNK_BYTES: usize = 1 << 20;
const COMPRESSION_LEVEL: i32 = 1;
const KEY_BYTES_MIN: usize = 32;
const KEY_BYTES_MAX: usize = 4096;

/// A part of an object.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Chunk {
    /// In the order of their revisions. A deletion has version 0.
    #[prost(message, repeated, tag = "1")]
    pub(crate) changes: Vec<KeyValue>,
    /// In a base: the rest of the snapshot.
    #[prost(message, repeated, tag = "2")]
    pub(crate) entries: Vec<Entry>,
    #[prost(message, optional, tag = "3")]
    pub(crate) trailer: Option<Trailer>,
}

/// An entry of a bbolt bucket. An empty key only says that the bucket exists.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Entry {
    #[prost(string, tag = "1")]
    pub(crate) bucket: String,
    #[prost(bytes = "vec", tag = "2")]
    pub(crate) key: Vec<u8>,
    #[prost(bytes = "vec", tag = "3")]
    pub(crate) value: Vec<u8>,
}

/// The end of an object. A base sets only the name.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Trailer {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// Begins with the last mark of the previous segment.
    #[prost(message, repeated, tag = "2")]
    pub(crate) marks: Vec<Mark>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) leases: Vec<Lease>,
    /// The [`digest`] of all changes of the chain so far.
    #[prost(fixed64, tag = "4")]
    pub(crate) chain_digest: u64,
    /// The [`digest`] of each of the chain's last revisions, in order.
    #[prost(fixed64, repeated, tag = "5")]
    pub(crate) revision_digests: Vec<u64>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Mark {
    #[prost(int64, tag = "1")]
    pub(crate) revision: i64,
    #[prost(int64, tag = "2")]
    pub(crate) time_ms: i64,
}

impl Mark {
    pub(crate) fn point(&self) -> Point {
        Point { revision: self.revision, time: Timestamp(self.time_ms) }
    }
}

/// A lease as the archiver has learnt of it.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Lease {
    #[prost(int64, tag = "1")]
    pub(crate) id: i64,
    /// The granted TTL, or one of the two constants.
    #[prost(int64, tag = "2")]
    pub(crate) ttl_s: i64,
}

impl Lease {
    /// The cluster has not answered yet. The next segment has the lease again.
    pub(crate) const UNANSWERED: i64 = 0;
    /// The lease had ended when the archiver asked.
    pub(crate) const ENDED: i64 = -1;
}

/// The wrapping sum of a checksum of each change.
pub(crate) fn digest(changes: &[KeyValue]) -> u64 {
    let checksum = |it: &KeyValue| {
        let numbers =
            [it.mod_revision, it.create_revision, it.version, it.lease].map(i64::to_be_bytes);
        let key = crc32c_append(crc32c(numbers.as_flattened()), &it.key);
        u64::from(key) << 32 | u64::from(crc32c_append(key, &it.value))
    };
    changes.iter().map(checksum).fold(0, u64::wrapping_add)
}

/// The secret of an encrypted archive.
#[derive(Clone)]
pub struct Key(Arc<[u8]>);

impl Key {
    /// Reads a file. In a text, a byte order mark and white space at both ends do not count.
    ///
    /// # Errors
    /// When the file cannot be read, or is too short or too long.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let mut bytes = Vec::new();
        let file = File::open(path).map_err(Error::io(path))?;
        file.take(KEY_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).map_err(Error::io(path))?;
        let text =
            str::from_utf8(&bytes).map(|text| text.trim_start_matches('\u{feff}').trim_ascii());
        let secret = text.map_or(&bytes[..], str::as_bytes);
        if secret.len() < KEY_BYTES_MIN || bytes.len() > KEY_BYTES_MAX {
            return Err(Error::InvalidKey(path.to_path_buf()));
        }
        Ok(Self(secret.into()))
    }
}

/// Seals or opens the frames of one object, in order.
struct Cipher {
    key: LessSafeKey,
    frames: u64,
}

impl Cipher {
    fn new(key: &Key, salt: &[u8]) -> Self {
        let secret = Salt::new(HKDF_SHA256, salt).extract(&key.0);
        let derived = secret.expand(&[MAGIC], &AES_256_GCM).expect("HKDF yields 32 bytes");
        Self { key: LessSafeKey::new(derived.into()), frames: 0 }
    }

    fn next_nonce(&mut self) -> Nonce {
        let mut nonce = [0; NONCE_LEN];
        nonce[NONCE_LEN - 8..].copy_from_slice(&self.frames.to_be_bytes());
        self.frames += 1;
        Nonce::assume_unique_for_key(nonce)
    }

    fn seal(&mut self, mut bytes: Vec<u8>) -> Vec<u8> {
        let nonce = self.next_nonce();
        self.key
            .seal_in_place_append_tag(nonce, Aad::empty(), &mut bytes)
            .expect("a frame is below GCM's limit");
        bytes
    }

    fn open<'a>(&mut self, bytes: &'a mut [u8]) -> Option<&'a mut [u8]> {
        let nonce = self.next_nonce();
        self.key.open_in_place(nonce, Aad::empty(), bytes).ok()
    }
}

/// Writes an object.
pub(crate) struct Encoder<W> {
    output: W,
    cipher: Option<Cipher>,
    checksum: u32,
    /// The encoded fields of the next chunk.
    chunk: Vec<u8>,
}

impl<W: Write> Encoder<W> {
    pub(crate) fn new(mut output: W, key: Option<&Key>) -> io::Result<Self> {
        let salt: [u8; SALT_BYTES] = rand::random();
        let mut cipher = key.map(|key| Cipher::new(key, &salt));
        let check = cipher.as_mut().map_or(vec![0; TAG_BYTES], |cipher| cipher.seal(Vec::new()));
        let header = [MAGIC, &[FORMAT, key.is_some().into()], &salt, &check].concat();
        let checksum = crc32c(&header);
        output.write_all(&header)?;
        output.write_all(&checksum.to_be_bytes())?;
        Ok(Self { output, cipher, checksum, chunk: Vec::new() })
    }

    pub(crate) fn push_change(&mut self, change: KeyValue) -> io::Result<()> {
        self.push(&Chunk { changes: vec![change], ..Chunk::default() })
    }

    pub(crate) fn push_entry(&mut self, entry: Entry) -> io::Result<()> {
        self.push(&Chunk { entries: vec![entry], ..Chunk::default() })
    }

    pub(crate) fn finish(mut self, trailer: Trailer) -> io::Result<W> {
        self.push(&Chunk { trailer: Some(trailer), ..Chunk::default() })?;
        Ok(self.output)
    }

    /// Protobuf decodes concatenated messages as one.
    fn push(&mut self, part: &Chunk) -> io::Result<()> {
        part.encode(&mut self.chunk)?;
        if self.chunk.len() < CHUNK_BYTES && part.trailer.is_none() {
            return Ok(());
        }
        let mut frame = zstd::bulk::compress(&self.chunk, COMPRESSION_LEVEL)?;
        self.chunk.clear();
        if let Some(cipher) = &mut self.cipher {
            frame = cipher.seal(frame);
        }
        self.checksum = crc32c_append(self.checksum, &frame);
        self.output
            .write_all(&u32::try_from(frame.len()).map_err(io::Error::other)?.to_be_bytes())?;
        self.output.write_all(&frame)?;
        self.output.write_all(&self.checksum.to_be_bytes())
    }
}

/// Reads an object whose bytes arrive in pieces. The chunks are valid only if [`Self::finish`] succeeds.
pub(crate) struct Decoder {
    name: String,
    input: BytesMut,
    cipher: Option<Cipher>,
    checksum: u32,
    trailer: Option<Trailer>,
}

impl Decoder {
    /// `piece` is the start of the object, with the whole header.
    pub(crate) fn new(name: String, key: Option<&Key>, piece: &[u8]) -> Result<Self, Error> {
        let (header, rest) =
            piece.split_at_checked(HEADER_BYTES).ok_or_else(|| Damage::Truncated.of(&name))?;
        let (header, mut stored) = header.split_at(HEADER_BYTES - 4);
        let checksum = crc32c(header);
        let fields = header.strip_prefix(MAGIC).filter(|_| stored.get_u32() == checksum);
        let Some(&[format, is_encrypted, ref fields @ ..]) = fields else {
            return Err(Damage::Checksum.of(&name));
        };
        if format != FORMAT {
            return Err(Error::NewerFormat { object: name, format });
        }
        let (salt, check) = fields.split_at(SALT_BYTES);
        let mut cipher = key.map(|key| Cipher::new(key, salt));
        match (&mut cipher, is_encrypted) {
            (None, 0) => {}
            (None, _) => return Err(Error::KeyNeeded),
            (Some(_), 0) => return Err(Error::NotEncrypted(name)),
            (Some(cipher), _) => {
                cipher.open(&mut check.to_vec()).ok_or(Error::WrongKey)?;
            }
        }
        Ok(Self { name, input: rest.into(), cipher, checksum, trailer: None })
    }

    pub(crate) fn push(&mut self, piece: &[u8]) {
        self.input.extend_from_slice(piece);
    }

    /// `None` when more bytes are needed, and at the end.
    pub(crate) fn next_chunk(&mut self) -> Result<Option<Chunk>, Error> {
        let length = self.input.first_chunk().map(|bytes| u32::from_be_bytes(*bytes) as usize);
        match length.filter(|length| self.trailer.is_none() && self.input.len() >= length + 8) {
            Some(length) => {
                self.decode(length).map(Some).ok_or_else(|| Damage::Checksum.of(&self.name))
            }
            None => Ok(None),
        }
    }

    fn decode(&mut self, length: usize) -> Option<Chunk> {
        self.input.advance(4);
        let mut frame = self.input.split_to(length);
        self.checksum = crc32c_append(self.checksum, &frame);
        if self.input.get_u32() != self.checksum {
            return None;
        }
        let compressed = match &mut self.cipher {
            Some(cipher) => cipher.open(&mut frame)?,
            None => &mut frame[..],
        };
        let size_bytes =
            u32::try_from(zstd::zstd_safe::get_frame_content_size(compressed).ok()??).ok()?;
        let bytes = zstd::bulk::decompress(compressed, size_bytes as usize).ok()?;
        let mut chunk = Chunk::decode(Bytes::from(bytes)).ok()?;
        self.trailer = chunk.trailer.take();
        Some(chunk)
    }

    pub(crate) fn finish(self) -> Result<Trailer, Error> {
        match self.trailer {
            Some(trailer) if trailer.name == self.name && self.input.is_empty() => Ok(trailer),
            Some(_) => Err(Damage::Content.of(&self.name)),
            None => Err(Damage::Truncated.of(&self.name)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes() -> Vec<KeyValue> {
        let change = |size| KeyValue {
            key: "secret".into(),
            value: vec![7; size].into(),
            ..KeyValue::default()
        };
        [0, CHUNK_BYTES, 3].map(change).into()
    }

    fn encode(key: Option<&Key>) -> Vec<u8> {
        let mut encoder = Encoder::new(Vec::new(), key).unwrap();
        for change in changes() {
            encoder.push_change(change).unwrap();
        }
        encoder.finish(Trailer { name: "a".into(), ..Trailer::default() }).unwrap()
    }

    fn decode(name: &str, key: Option<&Key>, bytes: &[u8]) -> Result<Vec<KeyValue>, Error> {
        let (header, rest) = bytes.split_at(HEADER_BYTES.min(bytes.len()));
        let mut decoder = Decoder::new(name.into(), key, header)?;
        let mut changes = Vec::new();
        for piece in rest.chunks(7) {
            decoder.push(piece);
            while let Some(chunk) = decoder.next_chunk()? {
                changes.extend(chunk.changes);
            }
        }
        decoder.finish().map(|_| changes)
    }

    #[test]
    fn object_with_any_change_is_damaged() {
        for key in [None, Some(&Key([1; 32].into()))] {
            let bytes = encode(key);
            assert!(decode("a", key, &bytes).unwrap() == changes());
            let is_damaged =
                |name, bytes: &[u8]| matches!(decode(name, key, bytes), Err(Error::Damaged { .. }));
            assert!(is_damaged("b", &bytes));
            assert!(is_damaged("a", &[&bytes[..], &[0]].concat()));
            for at in 0..bytes.len() {
                let mut changed = bytes.clone();
                changed[at] ^= 1;
                assert!(is_damaged("a", &changed) && is_damaged("a", &bytes[..at]), "{at}");
            }
        }
    }

    #[test]
    fn encrypted_object_needs_its_key() {
        let key = Key([1; 32].into());
        let other = Key([2; 32].into());
        let bytes = encode(Some(&key));
        assert!(!bytes.windows(6).any(|bytes| bytes == b"secret"));
        assert!(matches!(decode("a", None, &bytes), Err(Error::KeyNeeded)));
        assert!(matches!(decode("a", Some(&other), &bytes), Err(Error::WrongKey)));
        assert!(matches!(decode("a", Some(&key), &encode(None)), Err(Error::NotEncrypted(_))));
    }

    #[test]
    fn key_saved_by_an_editor_stays_the_same() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |text: String| {
            std::fs::write(&file, text).unwrap();
            Key::read(file.path()).ok().map(|key| key.0.to_vec())
        };
        assert_eq!(read(format!("\u{feff}{}\r\n", "k".repeat(32))), Some(vec![b'k'; 32]));
        assert_eq!(read("k".repeat(31) + "\n"), None);
        assert_eq!(read("k".repeat(KEY_BYTES_MAX + 1)), None);
    }
}
