//! Facts about the machine that explain the results.

use std::path::Path;

use procfs::{CpuInfo, Current, LoadAverage, Meminfo, MountEntry};
use serde::Serialize;

use super::binary::Binary;
use crate::report::build_note;

#[derive(Debug, Serialize)]
pub(super) struct Facts {
    cpu: String,
    cores: usize,
    memory_kib: u64,
    kernel: String,
    file_system: String,
    load_before: String,
    load_after: String,
    /// Names and versions.
    servers: Vec<(String, String)>,
    command: String,
}

/// Shortens each path in an argument, which may be a list. The place of a file does not affect the results.
fn without_directories(argument: &str) -> String {
    let items = argument.split_inclusive([',', '=']).map(|item| match item.rsplit_once('/') {
        Some((_, name)) if !name.is_empty() => name,
        _ => item,
    });
    items.collect()
}

impl Facts {
    /// To be called at the end. `load_before` is the [`load_average`] of the start.
    pub(super) fn new(binaries: &[Binary], dir: &Path, load_before: String) -> Self {
        let cpu = CpuInfo::current().ok();
        let server = |binary: &Binary| (binary.name.clone(), binary.program.version.clone());
        Self {
            cpu: cpu.as_ref().and_then(|cpu| cpu.model_name(0)).unwrap_or_default().to_owned(),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_kib: Meminfo::current().map_or(0, |memory| memory.mem_total / 1024),
            kernel: rustix::system::uname().release().to_string_lossy().into_owned(),
            file_system: file_system(procfs::mounts().unwrap_or_default(), dir),
            load_before,
            load_after: load_average(),
            servers: binaries.iter().map(server).collect(),
            command: std::env::args()
                .map(|word| without_directories(&word))
                .collect::<Vec<_>>()
                .join(" "),
        }
    }

    /// The machine, the servers, the command and the load, one line each.
    pub(super) fn lines(&self) -> Vec<String> {
        let Self { cpu, cores, kernel, file_system, load_before, load_after, .. } = self;
        let gib = self.memory_kib as f64 / f64::from(1 << 20);
        let mut lines = vec![format!(
            "Machine: {cpu}, {cores} cores, {gib:.1} GiB, Linux {kernel}, data on {file_system}"
        )];
        lines.extend(self.servers.iter().map(|(name, version)| format!("{name}: {version}")));
        lines.push(format!("Command: `{}`", self.command));
        lines.push(format!("Load average: {load_before} before, {load_after} after"));
        lines.extend(build_note());
        lines
    }
}

/// The load average of the last minute: what else the machine does.
pub(super) fn load_average() -> String {
    LoadAverage::current().map(|load| format!("{:.2}", load.one)).unwrap_or_default()
}

/// The type of the file system that contains `dir`.
fn file_system(mounts: Vec<MountEntry>, dir: &Path) -> String {
    let containing = mounts.into_iter().filter(|mount| dir.starts_with(&mount.fs_file));
    let innermost = containing.max_by_key(|mount| mount.fs_file.len());
    innermost.map_or_else(|| "an unknown file system".into(), |mount| mount.fs_vfstype)
}

#[cfg(test)]
#[test]
fn file_system_is_that_of_the_innermost_mount() {
    assert_eq!(file_system(procfs::mounts().unwrap(), Path::new("/proc/1")), "proc");
}
