//! Key prefixes. The statistics on requests, events and stored bytes are grouped by prefix.

use std::fmt;

/// Only this many bytes at the start of a key determine its prefix.
const BYTES_MAX: usize = 62;

/// Maximum number of separators in a prefix. A separator at the start of the key does not count.
const SEPARATORS_MAX: usize = 3;

/// The beginning of a key, used to group related keys in statistics.
///
/// | key | prefix |
/// |---|---|
/// | `/registry/pods/default/web/x` | `/registry/pods/default/`: up to the third `/` or `:` |
/// | `user:17` | `user:` |
/// | `key00017` | `key`: without a separator, the text before the first digit |
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyPrefix {
    /// The prefix, padded with zeros.
    bytes: [u8; BYTES_MAX],
    length: u8,
}

impl KeyPrefix {
    /// The prefix of a key.
    pub fn of(key: &[u8]) -> Self {
        let key = &key[..key.len().min(BYTES_MAX)];
        let is_printable_non_digit = |byte: &&u8| byte.is_ascii_graphic() && !byte.is_ascii_digit();
        let last_separator_end = separator_ends(key).take(SEPARATORS_MAX).last();
        let end = match last_separator_end {
            Some(end) => end,
            // Without a separator, the prefix is the text before the first digit.
            None => key.iter().take_while(is_printable_non_digit).count(),
        };
        Self::new(&key[..end])
    }

    fn new(prefix: &[u8]) -> Self {
        let mut bytes = [0; BYTES_MAX];
        bytes[..prefix.len()].copy_from_slice(prefix);
        Self { bytes, length: prefix.len() as u8 }
    }

    /// The prefix one level up, such as `/a/` for `/a/b/`. `None` for the empty prefix.
    pub fn parent(&self) -> Option<Self> {
        // Drop the last byte, so that a trailing separator is not found again.
        let (_, shorter) = self.as_bytes().split_last()?;
        let end = separator_ends(shorter).last().unwrap_or(0);
        Some(Self::new(&shorter[..end]))
    }

    /// Number of [`Self::parent`] steps from this prefix to the empty prefix. At most 3.
    pub fn depth(&self) -> usize {
        let separators = separator_ends(self.as_bytes()).count();
        // A prefix without a separator, such as `key`, still has the empty prefix as its parent.
        let depth_min = usize::from(self.length > 0);
        separators.max(depth_min)
    }

    /// The bytes of the prefix.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes[..usize::from(self.length)]
    }
}

/// The position after each separator of a key. A separator at the start of the key is ignored.
fn separator_ends(key: &[u8]) -> impl Iterator<Item = usize> {
    let separator_positions = (1..key.len()).filter(|at| matches!(key[*at], b'/' | b':'));
    separator_positions.map(|at| at + 1)
}

impl std::hash::Hash for KeyPrefix {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        state.write(self.as_bytes());
    }
}

/// Escapes all bytes that are not printable ASCII.
impl fmt::Display for KeyPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_bytes().escape_ascii().fmt(f)
    }
}

impl fmt::Debug for KeyPrefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{self}\"")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ancestors(key: &[u8]) -> String {
        let all = std::iter::successors(Some(KeyPrefix::of(key)), KeyPrefix::parent);
        assert_eq!(all.clone().count(), KeyPrefix::of(key).depth() + 1);
        all.map(|prefix| format!("{prefix:?}")).collect()
    }

    #[test]
    fn prefix_ends_at_a_separator_or_a_digit() {
        assert_eq!(ancestors(b"/a/b/c/d/e"), r#""/a/b/c/""/a/b/""/a/""""#);
        assert_eq!(ancestors(b"user:17"), r#""user:""""#);
        assert_eq!(ancestors(b"key00017"), r#""key""""#);
        assert_eq!(ancestors(b"/top"), r#""/top""""#);
        assert_eq!(ancestors(b"\xff\x00"), r#""""#);
        assert_eq!(KeyPrefix::of(&[b'k'; 1000]).as_bytes().len(), BYTES_MAX);
    }
}
