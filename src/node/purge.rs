//! Returns freed memory to the operating system.

use std::time::Duration;

use mimalloc::sys;

use crate::memory::limit_bytes;
use crate::metrics::Memory;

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

/// Schedules purges, in which the allocator returns freed memory to the operating system.
///
/// Until it is purged, freed memory still counts against the process's memory limit, although the
/// budgets of the queues no longer count it. Purges therefore become more frequent as the process
/// nears its limit.
#[derive(Debug)]
pub struct PurgeSchedule {
    limit_bytes: Option<u64>,
}

impl PurgeSchedule {
    const PAUSE_MIN: Duration = Duration::from_millis(5);
    const PAUSE_MAX: Duration = Duration::from_millis(500);
    /// The fastest rate at which a member's memory use can grow, in bytes per millisecond.
    const GROWTH_BYTES_PER_MS: u64 = 4 << 20;

    /// Creates a schedule that is based on this process's memory limit.
    pub fn of_process() -> Self {
        Self { limit_bytes: limit_bytes() }
    }

    /// The time until the next purge.
    pub fn next_pause(&self) -> Duration {
        Memory::now().map_or(Self::PAUSE_MAX, |memory| self.pause_at(memory.anonymous))
    }

    /// The time until the next purge, given that `used_bytes` are in use. It is roughly the
    /// shortest time in which the member could allocate all remaining memory.
    fn pause_at(&self, used_bytes: u64) -> Duration {
        let left_bytes = self.limit_bytes.unwrap_or(u64::MAX).saturating_sub(used_bytes);
        // While over three quarters of the limit are free, purge rarely. Without this rule, a small
        // limit would cause frequent purges even in an idle member.
        let is_mostly_free = left_bytes / 3 > used_bytes;
        if is_mostly_free {
            return Self::PAUSE_MAX;
        }
        let until_full = Duration::from_millis(left_bytes / Self::GROWTH_BYTES_PER_MS);
        until_full.clamp(Self::PAUSE_MIN, Self::PAUSE_MAX)
    }
}

/// Periodically returns freed memory to the operating system.
///
/// mimalloc would do this by itself, one second after the memory was freed. But it does so only
/// during an allocation, and blocks the allocating thread for 0.2 seconds per gigabyte. A member
/// runs this task on its main thread instead, which serves no clients.
pub(crate) async fn purge_memory() {
    let schedule = PurgeSchedule::of_process();
    loop {
        tokio::time::sleep(schedule.next_pause()).await;
        mimalloc::collect(true);
    }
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

    #[test]
    fn purges_come_sooner_as_memory_runs_out() {
        let pause_ms = |limit_mib: Option<u64>, used_mib: u64| {
            let schedule = PurgeSchedule { limit_bytes: limit_mib.map(|mib| mib << 20) };
            schedule.pause_at(used_mib << 20).as_millis()
        };
        assert_eq!([20, 64, 152, 300].map(|used| pause_ms(Some(192), used)), [500, 32, 10, 5]);
        assert_eq!([pause_ms(Some(8192), 4096), pause_ms(None, 4096)], [500, 500]);
    }
}
