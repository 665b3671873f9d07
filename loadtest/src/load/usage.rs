//! CPU time, memory and disk writes of processes. Linux only: from `/proc` and from the kernel's
//! CPU clock of each process, which has nanoseconds and includes exited threads.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use procfs::ProcResult;
use procfs::process::Process;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Serialize;

use crate::error::LoadError;

/// Memory of a server, summed over its processes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Memory {
    pub(crate) rss_bytes: u64,
    /// The largest resident size since the process started.
    pub(crate) rss_peak_bytes: u64,
    /// Resident memory that is not backed by a file: mostly the heap.
    pub(crate) anon_bytes: u64,
}

impl Memory {
    pub(crate) fn of(pids: &[u32]) -> Result<Self, LoadError> {
        let mut sum = Self::default();
        for pid in pids {
            let status = read(*pid, Process::status)?;
            // Kernel threads and zombies have no memory.
            let bytes = |kib: Option<u64>| kib.unwrap_or(0) * 1024;
            sum.rss_bytes += bytes(status.vmrss);
            sum.rss_peak_bytes += bytes(status.vmhwm);
            sum.anon_bytes += bytes(status.rssanon);
        }
        Ok(sum)
    }
}

/// Resources used by the generator and by the server.
#[derive(Debug, Clone)]
pub(crate) struct Usage {
    pub(crate) generator_cpu: Duration,
    /// Sum over the server's processes; `None` if none is known.
    pub(crate) server: Option<ServerUsage>,
    /// CPU time of each of the server's processes.
    pub(crate) process_cpu: Vec<Duration>,
    /// CPU time of their threads, by process id and name.
    pub(crate) thread_cpu: BTreeMap<(u32, String), Duration>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ServerUsage {
    pub(crate) cpu: Duration,
    /// Bytes written to storage.
    pub(crate) written_bytes: u64,
    pub(crate) memory: Memory,
}

impl Usage {
    /// Reads the counters of this process and of the server's processes.
    pub(crate) fn sample(pids: &[u32]) -> Result<Self, LoadError> {
        let process_cpu: Vec<_> = pids.iter().copied().map(cpu_time).collect::<Result<_, _>>()?;
        let cpu = process_cpu.iter().sum();
        let server = if pids.is_empty() { None } else { Some(ServerUsage::sample(pids, cpu)?) };
        let generator_cpu = cpu_time(std::process::id())?;
        let thread_cpu = thread_cpu(pids);
        Ok(Self { generator_cpu, server, process_cpu, thread_cpu })
    }

    /// CPU time and writes since an earlier sample of the same processes; memory as it is now.
    pub(crate) fn since(&self, before: &Self) -> Self {
        let server = self.server.zip(before.server).map(|(now, before)| ServerUsage {
            cpu: now.cpu.saturating_sub(before.cpu),
            written_bytes: now.written_bytes.saturating_sub(before.written_bytes),
            memory: now.memory,
        });
        let processes = self.process_cpu.iter().zip(&before.process_cpu);
        let threads = self.thread_cpu.iter().filter_map(|(thread, now)| {
            Some((thread.clone(), now.saturating_sub(*before.thread_cpu.get(thread)?)))
        });
        Self {
            thread_cpu: threads.collect(),
            generator_cpu: self.generator_cpu.saturating_sub(before.generator_cpu),
            server,
            process_cpu: processes.map(|(now, before)| now.saturating_sub(*before)).collect(),
        }
    }

    /// Server CPU for each of `count` operations, in microseconds.
    pub(crate) fn server_us_per(&self, count: u64) -> Option<f64> {
        self.server.map(|server| us_per(server.cpu, count))
    }

    /// Generator CPU for each of `count` operations, in microseconds.
    pub(crate) fn generator_us_per(&self, count: u64) -> f64 {
        us_per(self.generator_cpu, count)
    }
}

impl ServerUsage {
    fn sample(pids: &[u32], cpu: Duration) -> Result<Self, LoadError> {
        let mut written_bytes = 0;
        for pid in pids {
            written_bytes += read(*pid, Process::io)?.write_bytes;
        }
        Ok(Self { cpu, written_bytes, memory: Memory::of(pids)? })
    }
}

/// Allows as many connections as the hard limit of open files does.
pub(crate) fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    // If this fails, the connection that exceeds the limit reports it.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit });
}

pub(crate) fn us_per(time: Duration, count: u64) -> f64 {
    time.as_secs_f64() * 1e6 / count.max(1) as f64
}

/// User and system CPU time of all children of this process that have ended and were waited for.
pub(crate) fn children_cpu_time() -> Duration {
    // SAFETY: zeros are a valid rusage. The kernel writes one through a pointer to a local variable, and
    // cannot fail with these arguments.
    let usage = unsafe {
        let mut usage: libc::rusage = std::mem::zeroed();
        libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage);
        usage
    };
    let duration = |time: libc::timeval| {
        Duration::from_secs(time.tv_sec as u64) + Duration::from_micros(time.tv_usec as u64)
    };
    duration(usage.ru_utime) + duration(usage.ru_stime)
}

/// User and system CPU time of a process, exited threads included.
pub(crate) fn cpu_time(pid: u32) -> Result<Duration, LoadError> {
    let failed = |error| {
        LoadError::file("cannot read the CPU clock of process", Path::new(&pid.to_string()), error)
    };
    let process = libc::pid_t::try_from(pid)
        .map_err(|error| failed(io::Error::new(io::ErrorKind::InvalidInput, error)))?;
    let mut clock: libc::clockid_t = 0;
    // SAFETY: the kernel writes one clock id through a pointer to a local variable.
    let error = unsafe { libc::clock_getcpuclockid(process, &raw mut clock) };
    if error != 0 {
        return Err(failed(io::Error::from_raw_os_error(error)));
    }
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the kernel writes one timespec through a pointer to a local variable.
    if unsafe { libc::clock_gettime(clock, &raw mut time) } != 0 {
        return Err(failed(io::Error::last_os_error()));
    }
    let seconds = Duration::from_secs(u64::try_from(time.tv_sec).unwrap_or(0));
    Ok(seconds + Duration::from_nanos(u64::try_from(time.tv_nsec).unwrap_or(0)))
}

/// CPU time of the running threads. Threads of a process with the same name are added up.
fn thread_cpu(pids: &[u32]) -> BTreeMap<(u32, String), Duration> {
    let mut times = BTreeMap::new();
    for pid in pids {
        for task in read(*pid, Process::tasks).into_iter().flatten().flatten() {
            // The thread may have ended.
            let (Ok(stat), Ok(schedstat)) = (task.stat(), task.schedstat()) else { continue };
            let time = Duration::from_nanos(schedstat.sum_exec_runtime);
            *times.entry((*pid, stat.comm)).or_default() += time;
        }
    }
    times
}

fn read<T>(pid: u32, file: fn(&Process) -> ProcResult<T>) -> Result<T, LoadError> {
    Process::new(pid.cast_signed()).and_then(|process| file(&process)).map_err(|error| {
        LoadError::file("cannot read process", Path::new(&pid.to_string()), io::Error::other(error))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_counts_cpu_time_and_memory() {
        let own = [std::process::id()];
        let before = Usage::sample(&own).unwrap();
        while cpu_time(own[0]).unwrap() - before.generator_cpu < Duration::from_millis(20) {
            std::hint::spin_loop();
        }
        let usage = Usage::sample(&own).unwrap().since(&before);
        assert!(usage.generator_us_per(1) >= 20_000.0);
        assert!(usage.server.unwrap().memory.rss_peak_bytes > 0);
    }

    #[test]
    fn exited_process_is_an_error() {
        let mut child = std::process::Command::new("true").spawn().unwrap();
        child.wait().unwrap();
        assert!(Usage::sample(&[child.id()]).is_err());
    }
}
