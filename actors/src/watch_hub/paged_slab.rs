//! A slab that stores its entries in pages of a fixed size.
//!
//! An ordinary slab is one vector, which is copied whenever it grows. With a hundred thousand
//! entries, the copying stalls the shard, and the allocator keeps the memory of the old vector.
//! Pages avoid both problems: adding a page copies no entries, and an empty page is freed.

use std::ops::{Index, IndexMut};

use slab::Slab;

/// Number of entries in a full page.
const PAGE_ENTRIES: usize = 1024;

/// Stores entries under integer keys, called slots. The slot of a removed entry is reused.
#[derive(Debug)]
pub(super) struct PagedSlab<T> {
    pages: Vec<Slab<T>>,
    /// Indexes of the pages that are not full, without duplicates.
    open: Vec<usize>,
    len: usize,
}

impl<T> PagedSlab<T> {
    pub(super) fn new() -> Self {
        Self { pages: Vec::new(), open: Vec::new(), len: 0 }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Picks a free slot, stores `make(slot)` in it, and returns the slot.
    pub(super) fn insert_with(&mut self, make: impl FnOnce(u32) -> T) -> u32 {
        let page = self.page_with_room();
        let entries = &mut self.pages[page];
        let entry = entries.vacant_entry();
        let slot = page * PAGE_ENTRIES + entry.key();
        let slot = u32::try_from(slot).expect("memory ends before 2^32 entries");
        entry.insert(make(slot));
        if entries.len() == PAGE_ENTRIES {
            // The page is full now. It is the last page in the list of pages with room.
            self.open.pop();
        }
        self.len += 1;
        slot
    }

    /// Returns the index of a page with room: the last page listed in `open`. Adds a page if all
    /// pages are full.
    fn page_with_room(&mut self) -> usize {
        if let Some(page) = self.open.last() {
            return *page;
        }
        // The first page grows on demand, so that small slabs stay small.
        let capacity = if self.pages.is_empty() { 0 } else { PAGE_ENTRIES };
        self.pages.push(Slab::with_capacity(capacity));
        self.open.push(self.pages.len() - 1);
        self.pages.len() - 1
    }

    /// Removes the entry in `slot`. Panics if there is none.
    pub(super) fn remove(&mut self, slot: u32) -> T {
        let Location { page, key } = Location::of(slot);
        let entries = &mut self.pages[page];
        if entries.len() == PAGE_ENTRIES {
            // The page was full, and is about to have room again.
            self.open.push(page);
        }
        let removed = entries.remove(key);
        if entries.is_empty() {
            // Free the page's memory.
            *entries = Slab::new();
        }
        self.len -= 1;
        removed
    }

    pub(super) fn get(&self, slot: u32) -> Option<&T> {
        let Location { page, key } = Location::of(slot);
        self.pages.get(page)?.get(key)
    }

    pub(super) fn get_mut(&mut self, slot: u32) -> Option<&mut T> {
        let Location { page, key } = Location::of(slot);
        self.pages.get_mut(page)?.get_mut(key)
    }

    /// All slots and their entries, in the order of the slots.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u32, &T)> {
        let first_slots = (0..).step_by(PAGE_ENTRIES);
        first_slots.zip(&self.pages).flat_map(|(first_slot, entries)| {
            entries.iter().map(move |(key, entry)| (first_slot + key as u32, entry))
        })
    }
}

/// Where the entry of a slot is stored.
struct Location {
    /// Index of the page.
    page: usize,
    /// Key in the page's slab.
    key: usize,
}

impl Location {
    fn of(slot: u32) -> Self {
        Self { page: slot as usize / PAGE_ENTRIES, key: slot as usize % PAGE_ENTRIES }
    }
}

impl<T> Index<u32> for PagedSlab<T> {
    type Output = T;

    fn index(&self, slot: u32) -> &T {
        let Location { page, key } = Location::of(slot);
        &self.pages[page][key]
    }
}

impl<T> IndexMut<u32> for PagedSlab<T> {
    fn index_mut(&mut self, slot: u32) -> &mut T {
        let Location { page, key } = Location::of(slot);
        &mut self.pages[page][key]
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn slab_matches_a_map(
            steps in prop::collection::vec((any::<bool>(), 0usize..1500), 1..20),
        ) {
            let mut slab = PagedSlab::new();
            let mut model = BTreeMap::new();
            for (inserts, count) in steps {
                for _ in 0..count {
                    if inserts {
                        let slot = slab.insert_with(|slot| slot * 3);
                        prop_assert_eq!(model.insert(slot, slot * 3), None);
                    } else if let Some((slot, entry)) = model.pop_first() {
                        prop_assert_eq!(slab.get(slot), Some(&entry));
                        prop_assert_eq!(slab.remove(slot), entry);
                        prop_assert_eq!(slab.get(slot), None);
                    }
                }
                let all: Vec<(u32, u32)> = slab.iter().map(|(at, entry)| (at, *entry)).collect();
                prop_assert_eq!(&all, &model.clone().into_iter().collect::<Vec<_>>());
                prop_assert_eq!(slab.is_empty(), model.is_empty());
                let last = model.last_key_value().map_or(0, |(slot, _)| *slot as usize);
                prop_assert!(slab.pages.iter().all(|page| page.capacity() <= PAGE_ENTRIES));
                let used_pages = last / PAGE_ENTRIES + 1;
                prop_assert!(slab.pages.iter().skip(used_pages).all(|p| p.capacity() == 0));
            }
        }
    }

    #[test]
    fn slab_when_emptied_frees_its_pages_and_reuses_them() {
        let mut slab = PagedSlab::new();
        let slots: Vec<u32> = (0..10 * PAGE_ENTRIES).map(|_| slab.insert_with(|_| 0u8)).collect();
        assert_eq!((slab.pages.len(), slab.open.len()), (10, 0));
        for slot in slots {
            assert_eq!(slab.remove(slot), 0);
        }
        assert!(slab.pages.iter().all(|page| page.capacity() == 0));
        let again: Vec<u32> = (0..10 * PAGE_ENTRIES).map(|_| slab.insert_with(|_| 0)).collect();
        assert!(again.iter().all(|slot| (*slot as usize) < 10 * PAGE_ENTRIES));
        assert_eq!((slab.pages.len(), slab.open.len()), (10, 0));
    }
}
