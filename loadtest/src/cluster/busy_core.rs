//! A core that the members share with threads that never sleep.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use rustix::thread::{CpuSet, sched_getaffinity, sched_getcpu, sched_setaffinity};

use crate::error::LoadError;

/// The busy loops. They end when this is dropped.
#[derive(Debug, Default)]
pub(crate) struct BusyCore {
    stop: Arc<AtomicBool>,
    loops: Vec<JoinHandle<()>>,
}

impl BusyCore {
    /// Confines the processes that `start` creates to one core, and starts `loops` busy loops there.
    pub(crate) fn share<T>(
        loops: usize,
        start: impl FnOnce() -> Result<T, LoadError>,
    ) -> Result<(T, Self), LoadError> {
        let failed = |error: rustix::io::Errno| LoadError::Runtime(error.into());
        let all_cores = sched_getaffinity(None).map_err(failed)?;
        let mut one_core = CpuSet::new();
        one_core.set(sched_getcpu());
        // Threads and processes inherit the cores of the thread that starts them.
        sched_setaffinity(None, &one_core).map_err(failed)?;
        let started = start().map(|started| (started, Self::spin(loops)));
        sched_setaffinity(None, &all_cores).map_err(failed)?;
        started
    }

    fn spin(loops: usize) -> Self {
        let stop = Arc::<AtomicBool>::default();
        let spawn = |_| {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::black_box(());
                }
            })
        };
        Self { loops: (0..loops).map(spawn).collect(), stop }
    }
}

impl Drop for BusyCore {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.loops.drain(..).for_each(|thread| drop(thread.join()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn started_process_has_one_core_and_the_caller_keeps_all() {
        let before = sched_getaffinity(None).unwrap();
        let nproc = || std::process::Command::new("nproc").output().map_err(LoadError::Runtime);
        let (output, _core) = BusyCore::share(1, nproc).unwrap();
        assert_eq!(output.stdout, b"1\n");
        assert_eq!(sched_getaffinity(None).unwrap(), before);
    }
}
