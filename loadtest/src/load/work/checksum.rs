//! Ties each value of a run to its key: the last bytes of a value are a checksum of both.

use std::hash::BuildHasher;
use std::ops::RangeInclusive;

use foldhash::quality::FixedState;

use super::watch::STAMP_BYTES;
use crate::client::{CallError, Event};

const CHECKSUM_BYTES: usize = 4;

/// Writes and checks the checksums of one workload's values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ValueCheck {
    /// The sizes that are put.
    sizes: RangeInclusive<usize>,
    /// A shorter value has no room for a checksum.
    checked_bytes_min: usize,
}

impl ValueCheck {
    /// A watched value begins with a stamp, and is at least as long.
    pub(crate) fn new(sizes: &RangeInclusive<usize>, is_watched: bool) -> Self {
        let stamp_bytes = if is_watched { STAMP_BYTES } else { 0 };
        Self {
            sizes: *sizes.start()..=stamp_bytes.max(*sizes.end()),
            checked_bytes_min: stamp_bytes + CHECKSUM_BYTES,
        }
    }

    /// The size below which values have no checksum. `None` if all values have one.
    pub(crate) fn unchecked_below_bytes(&self) -> Option<usize> {
        (*self.sizes.start() < self.checked_bytes_min).then_some(self.checked_bytes_min)
    }

    /// Replaces the end of the value by its checksum.
    pub(super) fn write(&self, key: &[u8], value: &mut [u8]) {
        if value.len() >= self.checked_bytes_min
            && let Some((content, end)) = value.split_last_chunk_mut()
        {
            *end = checksum(key, content);
        }
    }

    pub(super) fn is_right(&self, key: &[u8], value: &[u8]) -> bool {
        match value.split_last_chunk() {
            Some((content, end)) if value.len() >= self.checked_bytes_min => {
                *end == checksum(key, content)
            }
            _ => self.sizes.contains(&value.len()),
        }
    }
}

/// Checks the events of one thread. Many watchers get the same event in a row, and comparing it with the
/// last right one takes a fraction of the time of its checksum.
#[derive(Debug)]
pub(super) struct EventCheck {
    check: ValueCheck,
    last_key: Vec<u8>,
    last_value: Vec<u8>,
}

impl EventCheck {
    pub(super) fn new(check: ValueCheck) -> Self {
        Self { check, last_key: Vec::new(), last_value: Vec::new() }
    }

    /// Counts the event's value and its previous value.
    pub(super) fn count_wrong_values(&mut self, event: &Event<'_>) -> Result<u64, CallError> {
        let is_wrong = event.is_put && !self.is_right(event.key, event.value);
        let is_previous_wrong = event
            .previous()?
            .is_some_and(|old| old.key != event.key || !self.check.is_right(old.key, old.value));
        Ok(u64::from(is_wrong) + u64::from(is_previous_wrong))
    }

    fn is_right(&mut self, key: &[u8], value: &[u8]) -> bool {
        if value == self.last_value && key == self.last_key {
            return true;
        }
        let is_right = self.check.is_right(key, value);
        if is_right {
            key.clone_into(&mut self.last_key);
            value.clone_into(&mut self.last_value);
        }
        is_right
    }
}

/// A 24-bit hash of key and content, as four printable characters.
fn checksum(key: &[u8], content: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let hash = FixedState::default().hash_one((key, content)) as u32;
    hash.to_le_bytes().map(|byte| b'0' + byte % 64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_changed_byte_size_or_key_is_wrong() {
        for size in [4, 5, 16, 20, 21, 300] {
            let check = ValueCheck::new(&(size..=size), false);
            let mut value = vec![b'v'; size];
            check.write(b"key", &mut value);
            assert!(check.is_right(b"key", &value) && !check.is_right(b"kez", &value));
            assert!(!check.is_right(b"key", &[&value[..], b"v"].concat()));
            for at in 0..size {
                let mut changed = value.clone();
                changed[at] ^= 1;
                assert!(!check.is_right(b"key", &changed), "byte {at} of {size}");
                assert!(!check.is_right(b"key", &value[..at]), "{at} of {size} bytes");
            }
        }
    }

    #[test]
    fn repeated_event_is_right_only_with_its_key_and_value() {
        let check = ValueCheck::new(&(30..=30), true);
        let mut value = vec![b'v'; 30];
        check.write(b"key", &mut value);
        let mut events = EventCheck::new(check);
        let other = vec![b'v'; 30];
        let pairs = [
            (b"key", &value),
            (b"key", &value),
            (b"kez", &value),
            (b"key", &other),
            (b"key", &other),
        ];
        assert_eq!(
            pairs.map(|(key, value)| events.is_right(key, value)),
            [true, true, false, false, false]
        );
    }

    #[test]
    fn checksum_never_replaces_a_stamp() {
        let check = ValueCheck::new(&(0..=100), true);
        for size in STAMP_BYTES..100 {
            let mut value = vec![b'v'; size];
            check.write(b"key", &mut value);
            assert!(check.is_right(b"key", &value) && value.starts_with(&[b'v'; STAMP_BYTES]));
        }
        assert_eq!(check.unchecked_below_bytes(), Some(20));
        assert_eq!(ValueCheck::new(&(4..=100), false).unchecked_below_bytes(), None);
    }
}
