//! Reads DER (X.690) strictly: a value has one encoding, and all other encodings give `None`.

pub(super) const BOOLEAN: u8 = 0x01;
pub(crate) const INTEGER: u8 = 0x02;
pub(super) const BIT_STRING: u8 = 0x03;
pub(crate) const OCTET_STRING: u8 = 0x04;
pub(super) const OID: u8 = 0x06;
pub(crate) const SEQUENCE: u8 = 0x30;
pub(super) const SET: u8 = 0x31;

/// The tag `[number]` of a primitive value.
pub(super) const fn primitive(number: u8) -> u8 {
    0x80 | number
}

/// The tag `[number]` of a value that contains other values.
pub(super) const fn constructed(number: u8) -> u8 {
    0xa0 | number
}

/// The bytes that are not read yet.
pub(crate) struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Calls `read`, which must consume all bytes.
    pub(super) fn all<T>(bytes: &'a [u8], read: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        let mut reader = Self(bytes);
        read(&mut reader).filter(|_| reader.is_empty())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The tag and the contents of the next value.
    pub(crate) fn any(&mut self) -> Option<(u8, &'a [u8])> {
        let (tag, length, rest) = match *self.0 {
            [tag, low @ 0..=0x7f, ref rest @ ..]
            | [tag, 0x81, low @ 0x80..=0xff, ref rest @ ..] => (tag, [0, 0, 0, low], rest),
            [tag, 0x82, high @ 1..=0xff, low, ref rest @ ..] => (tag, [0, 0, high, low], rest),
            [tag, 0x83, top @ 1..=0xff, high, low, ref rest @ ..] => {
                (tag, [0, top, high, low], rest)
            }
            _ => return None,
        };
        let (contents, rest) = rest.split_at_checked(u32::from_be_bytes(length) as usize)?;
        self.0 = rest;
        // X.509 has no tags of several bytes.
        (tag & 0x1f != 0x1f).then_some((tag, contents))
    }

    /// The contents of the next value, which must have this tag.
    pub(crate) fn contents(&mut self, tag: u8) -> Option<&'a [u8]> {
        self.any().filter(|(found, _)| *found == tag).map(|(_, contents)| contents)
    }

    /// The next value with its tag and length.
    pub(crate) fn encoded(&mut self) -> Option<&'a [u8]> {
        let start = self.0;
        self.any()?;
        Some(&start[..start.len() - self.0.len()])
    }

    /// Calls `read` if the next value has this tag; `Some(None)` if it does not.
    pub(super) fn optional<T>(
        &mut self,
        tag: u8,
        read: impl FnOnce(&mut Self, u8) -> Option<T>,
    ) -> Option<Option<T>> {
        if self.0.first() == Some(&tag) { read(self, tag).map(Some) } else { Some(None) }
    }

    /// Reads the fields of the next value.
    pub(super) fn nested<T>(
        &mut self,
        tag: u8,
        read: impl FnOnce(&mut Self) -> Option<T>,
    ) -> Option<T> {
        Self::all(self.contents(tag)?, read)
    }

    /// Reads the items of the next value.
    pub(super) fn list<T>(
        &mut self,
        tag: u8,
        mut read: impl FnMut(&mut Self) -> Option<T>,
    ) -> Option<Vec<T>> {
        let mut items = Self(self.contents(tag)?);
        std::iter::from_fn(|| (!items.is_empty()).then(|| read(&mut items))).collect()
    }

    /// Reads a list whose items are sequences, calling `read` with the fields of each item.
    pub(super) fn records<T>(
        &mut self,
        tag: u8,
        read: impl Fn(&mut Self) -> Option<T>,
    ) -> Option<Vec<T>> {
        self.list(tag, |item| item.nested(SEQUENCE, &read))
    }

    /// A boolean that is false if it is absent.
    pub(super) fn flag(&mut self) -> Option<bool> {
        match self.optional(BOOLEAN, Self::contents)? {
            None | Some([0]) => Some(false),
            Some([0xff]) => Some(true),
            Some(_) => None,
        }
    }

    /// The big-endian bytes of an integer that is not negative.
    pub(super) fn unsigned(&mut self, tag: u8) -> Option<&'a [u8]> {
        match self.contents(tag)? {
            bytes @ [0, 0x80..=0xff, ..] => Some(&bytes[1..]),
            bytes @ ([0] | [1..=0x7f, ..]) => Some(bytes),
            _ => None,
        }
    }

    /// An integer from 0 to `i32::MAX`.
    pub(crate) fn number(&mut self, tag: u8) -> Option<usize> {
        let append = |number: i32, byte: &u8| Some(number.checked_mul(256)? + i32::from(*byte));
        self.unsigned(tag)?.iter().try_fold(0, append)?.try_into().ok()
    }

    /// A bit string, filled up with zeros.
    pub(super) fn bits(&mut self) -> Option<&'a [u8]> {
        let (&unused, bytes) = self.contents(BIT_STRING)?.split_first()?;
        let zeros = bytes.last().map_or(0, |last| last.trailing_zeros().min(7));
        (u32::from(unused) <= zeros).then_some(bytes)
    }

    /// A bit string of whole bytes.
    pub(super) fn aligned_bits(&mut self) -> Option<&'a [u8]> {
        self.contents(BIT_STRING)?.strip_prefix(&[0])
    }

    /// An object identifier with numbers of any size.
    pub(super) fn long_oid(&mut self) -> Option<&'a [u8]> {
        let oid = self.contents(OID)?;
        (*oid.last()? < 0x80 && arcs(oid).all(|arc| arc[0] != 0x80)).then_some(oid)
    }

    /// An object identifier with numbers of up to 31 bits, which is Go's limit.
    pub(super) fn oid(&mut self) -> Option<&'a [u8]> {
        self.long_oid().filter(|oid| arcs(oid).all(|arc| (arc.len(), arc[0]) < (5, 0x88)))
    }
}

/// The numbers of an object identifier, with seven bits in each byte.
fn arcs(oid: &[u8]) -> impl Iterator<Item = &[u8]> {
    oid.split_inclusive(|byte| *byte < 0x80)
}
