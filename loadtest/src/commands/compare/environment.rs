//! Facts about the machine that explain the results.

use std::path::Path;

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
        let memory = field(&read("/proc/meminfo"), "MemTotal").unwrap_or_default();
        let server = |binary: &Binary| (binary.name.clone(), binary.program.version.clone());
        Self {
            cpu: field(&read("/proc/cpuinfo"), "model name").unwrap_or_default(),
            cores: std::thread::available_parallelism().map_or(1, usize::from),
            memory_kib: memory.trim_end_matches(" kB").parse().unwrap_or(0),
            kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
            file_system: file_system(&read("/proc/self/mounts"), dir),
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
    read("/proc/loadavg").split(' ').next().unwrap_or_default().to_owned()
}

fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

/// The value in a line such as `name : value`.
fn field(text: &str, name: &str) -> Option<String> {
    let mut lines = text.lines().filter_map(|line| line.split_once(':'));
    lines.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim().to_owned())
}

/// The type of the file system that contains `dir`.
fn file_system(mounts: &str, dir: &Path) -> String {
    let parsed = mounts.lines().filter_map(|line| {
        let mut words = line.split(' ').skip(1);
        Some((words.next()?, words.next()?))
    });
    parsed
        .filter(|(mount_point, _)| dir.starts_with(mount_point))
        .max_by_key(|(mount_point, _)| mount_point.len())
        .map_or_else(|| "an unknown file system".into(), |(_, kind)| kind.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_files_are_parsed() {
        let info = "processor\t: 0\nmodel name\t: A: CPU\nmodel name\t: second\n";
        assert_eq!(field(info, "model name").as_deref(), Some("A: CPU"));
        assert_eq!(field(info, "flags"), None);
        let mounts = "/dev/a / ext4 rw 0 0\ntmpfs /tmp tmpfs rw 0 0\n/dev/b /tmp/x xfs rw 0 0\n";
        assert_eq!(file_system(mounts, Path::new("/home")), "ext4");
        assert_eq!(file_system(mounts, Path::new("/tmp/y")), "tmpfs");
        assert_eq!(file_system(mounts, Path::new("/tmp/x/y")), "xfs");
    }
}
