//! The parts of a page.

/// Bytes before the elements of a page.
pub(crate) const HEADER_BYTES: usize = 16;

/// Bytes of an element of a leaf or branch page.
pub(crate) const ELEMENT_BYTES: usize = 16;

/// Kinds of pages.
pub(crate) const BRANCH: u16 = 0x01;
pub(crate) const LEAF: u16 = 0x02;
pub(crate) const META: u16 = 0x04;
pub(crate) const FREE_LIST: u16 = 0x10;

/// Flag of a leaf element whose value is a bucket.
pub(crate) const BUCKET: u32 = 1;

/// Bytes of a bucket in the directory: its root page and its sequence.
pub(crate) const BUCKET_BYTES: usize = 16;

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

/// Bytes of [`Meta`], and how many of them the checksum covers.
const META_BYTES: usize = 64;
const CHECKED_BYTES: usize = 56;

/// The bytes before a page's elements.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Header {
    pub(crate) number: u64,
    pub(crate) kind: u16,
    pub(crate) elements: u16,
    pub(crate) further_pages: u32,
}

impl Header {
    pub(crate) fn encode(self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(&self.number.to_le_bytes());
        bytes[8..10].copy_from_slice(&self.kind.to_le_bytes());
        bytes[10..12].copy_from_slice(&self.elements.to_le_bytes());
        bytes[12..].copy_from_slice(&self.further_pages.to_le_bytes());
        bytes
    }

    /// `None` when there are too few bytes.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let kind = u16::from_le_bytes(bytes.get(8..10)?.try_into().ok()?);
        let elements = u16::from_le_bytes(bytes.get(10..12)?.try_into().ok()?);
        let number = u64_at(bytes, 0)?;
        let further_pages = u32_at(bytes, 12)?;
        Some(Self { number, kind, elements, further_pages })
    }
}

/// What a meta page says of the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    pub(crate) page_bytes: u32,
    /// The root of the directory.
    pub(crate) root: u64,
    pub(crate) free_list: u64,
    /// Number of pages. The file may be longer.
    pub(crate) pages: u64,
    pub(crate) transaction: u64,
}

impl Meta {
    pub(crate) fn encode(&self) -> [u8; META_BYTES] {
        let mut bytes = [0; META_BYTES];
        bytes[..4].copy_from_slice(&MAGIC.to_le_bytes());
        bytes[4..8].copy_from_slice(&VERSION.to_le_bytes());
        bytes[8..12].copy_from_slice(&self.page_bytes.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.root.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.free_list.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.pages.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.transaction.to_le_bytes());
        let checksum = fnv1a(&bytes[..CHECKED_BYTES]);
        bytes[CHECKED_BYTES..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// `None` when the bytes are not a valid meta page.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let checksum = fnv1a(bytes.get(..CHECKED_BYTES)?);
        let is_valid = u32_at(bytes, 0)? == MAGIC
            && u32_at(bytes, 4)? == VERSION
            && u64_at(bytes, CHECKED_BYTES)? == checksum;
        let meta = Self {
            page_bytes: u32_at(bytes, 8)?,
            root: u64_at(bytes, 16)?,
            free_list: u64_at(bytes, 32)?,
            pages: u64_at(bytes, 40)?,
            transaction: u64_at(bytes, 48)?,
        };
        is_valid.then_some(meta)
    }
}

fn fnv1a(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    let bytes = bytes.get(at..)?.first_chunk()?;
    Some(u32::from_le_bytes(*bytes))
}

pub(crate) fn u64_at(bytes: &[u8], at: usize) -> Option<u64> {
    let bytes = bytes.get(at..)?.first_chunk()?;
    Some(u64::from_le_bytes(*bytes))
}
