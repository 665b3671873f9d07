//! One file of a simulated disk.

use std::collections::BTreeMap;

use rand::RngExt;
use rand::rngs::StdRng;

const SECTOR: usize = 512;

/// The current content of a file, and the durable content that is sure to survive a power failure.
/// The two differ only in length and in the sectors listed in `dirty`.
#[derive(Default)]
pub(super) struct Inode {
    current: Vec<u8>,
    durable: Vec<u8>,
    /// The sectors written since the last sync, by sector number. Each has a list of versions: its
    /// content after each write, oldest first.
    dirty: BTreeMap<usize, Vec<Box<[u8]>>>,
    /// Number of open handles.
    handles: u32,
}

/// The position of a bit that was flipped.
pub(super) struct FlippedBit {
    /// Offset of the byte in the file.
    pub(super) offset: usize,
    /// Number of the bit in the byte.
    pub(super) bit: u32,
}

/// Sector `number` of `content`. The last sector may be short, and sectors beyond the end are
/// empty.
fn sector(content: &[u8], number: usize) -> &[u8] {
    let start = (number * SECTOR).min(content.len());
    &content[start..(start + SECTOR).min(content.len())]
}

impl Inode {
    pub(super) fn open(&mut self) {
        self.handles += 1;
    }

    pub(super) fn close(&mut self) {
        self.handles -= 1;
    }

    pub(super) fn is_open(&self) -> bool {
        self.handles > 0
    }

    /// A copy without open handles.
    pub(super) fn copy(&self) -> Self {
        Self {
            current: self.current.clone(),
            durable: self.durable.clone(),
            dirty: self.dirty.clone(),
            handles: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.current.len()
    }

    pub(super) fn content(&self) -> &[u8] {
        &self.current
    }

    /// Replaces the content, durably.
    pub(super) fn replace(&mut self, bytes: Vec<u8>) {
        self.durable.clone_from(&bytes);
        self.current = bytes;
        self.dirty.clear();
    }

    /// Writes `bytes` at `offset`. Returns the number of bytes by which the file has grown.
    pub(super) fn write(&mut self, bytes: &[u8], offset: usize) -> u64 {
        let old_len = self.current.len();
        let end = offset + bytes.len();
        if old_len < end {
            self.current.resize(end, 0);
        }
        self.current[offset..end].copy_from_slice(bytes);
        // Remember the new version of each written sector, because a crash may keep any version.
        let written_sectors = offset / SECTOR..end.div_ceil(SECTOR);
        for number in written_sectors {
            let content = sector(&self.current, number);
            let versions = self.dirty.entry(number).or_default();
            let is_new_version = versions.last().is_none_or(|last| **last != *content);
            if is_new_version {
                versions.push(content.into());
            }
        }
        (self.current.len() - old_len) as u64
    }

    /// Makes the content durable. Copies dirty sectors only.
    pub(super) fn sync(&mut self) {
        self.durable.resize(self.current.len(), 0);
        for number in std::mem::take(&mut self.dirty).into_keys() {
            let content = sector(&self.current, number);
            let start = number * SECTOR;
            self.durable[start..start + content.len()].copy_from_slice(content);
        }
    }

    /// Simulates a power failure. For each dirty sector, a random choice keeps either the durable
    /// content, or the content after one of the unsynced writes.
    pub(super) fn crash(&mut self, rng: &mut StdRng) {
        let dirty = std::mem::take(&mut self.dirty);
        for (number, versions) in &dirty {
            let pick = rng.random_range(0..=versions.len());
            // 0 stands for the durable content.
            if pick == 0 {
                continue;
            }
            let content = &versions[pick - 1];
            let start = number * SECTOR;
            let end = start + content.len();
            if self.durable.len() < end {
                self.durable.resize(end, 0);
            }
            self.durable[start..end].copy_from_slice(content);
        }
        // Reset the current content to the content that has survived.
        self.current.truncate(self.durable.len());
        for number in dirty.into_keys() {
            let content = sector(&self.durable, number);
            let start = (number * SECTOR).min(self.current.len());
            self.current[start..start + content.len()].copy_from_slice(content);
        }
    }

    /// Flips a random bit. The file must not be empty. With a probability of 3/4, the bit is in a
    /// non-zero byte, if the file has one.
    pub(super) fn flip_bit(&mut self, rng: &mut StdRng) -> FlippedBit {
        let from = rng.random_range(0..self.current.len());
        let bit = rng.random_range(0..8);
        let is_not_zero = |offset: &usize| self.current[*offset] != 0;
        // Search forward from `from`, and wrap around at the end of the file.
        let next_non_zero = (from..self.current.len()).chain(0..from).find(is_not_zero);
        let offset = if rng.random_ratio(3, 4) { next_non_zero.unwrap_or(from) } else { from };
        for content in [&mut self.current, &mut self.durable] {
            if let Some(byte) = content.get_mut(offset) {
                *byte ^= 1 << bit;
            }
        }
        FlippedBit { offset, bit }
    }
}
