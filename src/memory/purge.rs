//! Lets a purge return all freed memory to the operating system. mimalloc purges by itself, but only
//! during an allocation, and blocks the allocating thread. So the monitor purges instead.

use mimalloc::sys;

/// Disables transparent huge pages. With them, even a partially received request occupies 2 MiB,
/// and the event loop is blocked while the kernel zeroes those pages. The call fails on old
/// kernels, which is ignored.
pub(crate) fn disable_huge_pages() {
    // To keep huge pages whole, mimalloc would purge only free ranges of 2 MiB.
    mimalloc::option_set_enabled(sys::mi_option_allow_thp, false);
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::disable_transparent_huge_pages(true);
}

/// Lets a purge release memory that one thread has allocated and another has freed, even if the
/// first thread stays idle. Otherwise an idle proxy would keep the memory of clients that have
/// disconnected, and would count that memory against its limit.
pub(crate) fn release_memory_across_threads() {
    // A purge cannot release a mimalloc page that an idle thread owns. With this limit, a thread
    // reclaims an abandoned page only if it owns no other page of the same size class.
    mimalloc::option_set(sys::mi_option_page_max_reclaim, 0);
}

#[cfg(test)]
mod tests {
    use std::alloc::{GlobalAlloc, Layout};

    use super::*;
    use crate::allocator::Allocator;

    fn is_resident(buffer: *mut u8) -> bool {
        let page = buffer.map_addr(|address| address.next_multiple_of(64 << 10));
        let mut state = 0;
        assert_eq!(unsafe { libc::mincore(page.cast(), 1, &raw mut state) }, 0);
        state & 1 == 1
    }

    #[test]
    fn purge_returns_freed_large_buffers_between_live_ones() {
        disable_huge_pages();
        for bytes in [100_000, 240_000, 500_000, 1_000_000] {
            let layout = Layout::array::<u8>(bytes).unwrap();
            let buffers = [(); 32].map(|()| unsafe { Allocator.alloc(layout) });
            buffers.iter().for_each(|buffer| unsafe { buffer.write_bytes(1, bytes) });
            let freed = || buffers.iter().step_by(2);
            freed().for_each(|buffer| unsafe { Allocator.dealloc(*buffer, layout) });
            mimalloc::collect(true);
            let kept = freed().filter(|buffer| is_resident(**buffer)).count();
            assert_eq!(kept, 0, "buffers of {bytes} bytes");
        }
    }
}
