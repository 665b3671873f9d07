//! The global allocator of the server.

use std::alloc::{GlobalAlloc, Layout};

use mimalloc::MiMalloc;

/// A multiple of every page size that Linux uses.
const PAGE_BYTES_MAX: usize = 64 << 10;
const TABLE_BYTES_MIN: usize = 2 << 20;

/// mimalloc, except that a large zeroed table occupies no memory until it is written.
///
/// For each volume of a checkpoint, sled allocates 6 MB of zeroed tables, and uses a few kilobytes
/// of them. mimalloc would write all those zeros, and a nearly empty member would peak at 41 MB
/// instead of 32.
#[derive(Debug)]
pub struct Allocator;

/// A buffer of bytes is no table: it is about to be filled, so page faults would only slow it down.
fn is_large_table(layout: Layout) -> bool {
    layout.size() >= TABLE_BYTES_MIN && layout.align() > 1
}

/// Zeroes a block by returning its whole pages to the kernel.
///
/// # Safety
/// The caller owns the block, which is private anonymous memory of at least twice [`PAGE_BYTES_MAX`].
unsafe fn zero_lazily(block: *mut u8, size: usize) {
    let head_bytes = block.addr().next_multiple_of(PAGE_BYTES_MAX) - block.addr();
    let tail_bytes = (size - head_bytes) % PAGE_BYTES_MAX;
    let page_bytes = size - head_bytes - tail_bytes;
    // SAFETY: the head, the pages and the tail together are the block.
    unsafe {
        let pages = block.add(head_bytes);
        block.write_bytes(0, head_bytes);
        pages.add(page_bytes).write_bytes(0, tail_bytes);
        // The kernel refuses the call for locked memory. Some emulators report success, and do nothing.
        pages.write(1);
        let is_zeroed = cfg!(target_os = "linux")
            && libc::madvise(pages.cast(), page_bytes, libc::MADV_DONTNEED) == 0
            && pages.read() == 0;
        if !is_zeroed {
            pages.write_bytes(0, page_bytes);
        }
    }
}

// SAFETY: mimalloc allocates and frees every block, under the caller's guarantees. It maps private
// anonymous memory.
unsafe impl GlobalAlloc for Allocator {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        unsafe { MiMalloc.alloc(layout) }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        if !is_large_table(layout) {
            return unsafe { MiMalloc.alloc_zeroed(layout) };
        }
        let block = unsafe { MiMalloc.alloc(layout) };
        if !block.is_null() {
            unsafe { zero_lazily(block, layout.size()) };
        }
        block
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        unsafe { MiMalloc.realloc(block, layout, new_size) }
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        unsafe { MiMalloc.dealloc(block, layout) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zeroing_covers_the_block_and_spares_its_neighbours() {
        let edges = [0, 1, 4096, PAGE_BYTES_MAX - 1];
        for is_locked in [false, true] {
            for (offset, extra) in edges.into_iter().flat_map(|a| edges.map(|b| (a, b))) {
                let mut memory = vec![7_u8; 6 * PAGE_BYTES_MAX];
                let start = memory.as_ptr().align_offset(PAGE_BYTES_MAX) + offset;
                let block = start..start + 2 * PAGE_BYTES_MAX + extra;
                let mut expected = memory.clone();
                expected[block.clone()].fill(0);
                unsafe {
                    let first = memory.as_mut_ptr().add(start);
                    let middle = first.add(PAGE_BYTES_MAX).cast();
                    if is_locked {
                        rustix::mm::mlock(middle, 1).unwrap();
                    }
                    zero_lazily(first, block.len());
                    rustix::mm::munlock(middle, 1).unwrap();
                }
                assert!(memory == expected, "{offset} {extra} {is_locked}");
            }
        }
    }
}
