//! The programs that a member can run, and what a change from one to another takes.

use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::process::version;
use crate::error::LoadError;

/// A castd or etcd binary.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Program {
    pub(crate) path: PathBuf,
    /// One line of the output of `--version`.
    pub(crate) version: String,
    /// Further flags of its members.
    pub(crate) flags: Vec<String>,
}

impl Program {
    pub(crate) fn new(path: &Path) -> Result<Self, LoadError> {
        Ok(Self { path: path.to_owned(), version: version(path)?, flags: Vec::new() })
    }

    /// Such as `etcd 3.7.1`.
    pub(crate) fn name(&self) -> String {
        self.version.replace(" Version:", "")
    }

    /// Such as `3.7`; `None` for castd.
    pub(crate) fn etcd_release(&self) -> Option<&str> {
        let number = self.version.strip_prefix("etcd Version: ")?;
        number.match_indices('.').nth(1).map(|(end, _)| &number[..end])
    }

    pub(crate) fn is_etcd(&self) -> bool {
        self.etcd_release().is_some()
    }

    /// Whether the program has `castd join` and replicas.
    pub(crate) fn can_join(&self) -> bool {
        !self.is_etcd()
    }

    /// Fails unless [`Program::utl`] can be run.
    pub(crate) fn check_utl(&self) -> Result<(), LoadError> {
        check_tool(&self.utl())
    }

    /// Fails unless [`Program::ctl`] can be run.
    pub(crate) fn check_ctl(&self) -> Result<(), LoadError> {
        check_tool(&self.ctl())
    }

    /// Makes the data directory of a stopped member readable for `next`. Only the way from castd
    /// to etcd takes a conversion: castd reads etcd's directories.
    pub(crate) fn hand_over(&self, data_dir: &Path, next: &Self) -> io::Result<()> {
        let (None, Some(release)) = (self.etcd_release(), next.etcd_release()) else {
            return Ok(());
        };
        let exported = data_dir.with_extension("exported");
        let mut export = Command::new(self.utl());
        export.args(["export", "--etcd-version", release]);
        run_command(export.arg("--data-dir").arg(data_dir).arg("--output").arg(&exported))?;
        std::fs::remove_dir_all(data_dir)?;
        std::fs::rename(exported, data_dir)
    }

    /// The `castutl` or `etcdutl` beside the program. That of `etcd-3.7` is `etcdutl-3.7`.
    pub(crate) fn utl(&self) -> PathBuf {
        self.tool("etcdutl", "castutl")
    }

    /// As [`Program::utl`], for `castctl` or `etcdctl`.
    pub(crate) fn ctl(&self) -> PathBuf {
        self.tool("etcdctl", "castctl")
    }

    fn tool(&self, etcd_tool: &str, castd_tool: &str) -> PathBuf {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        self.path.with_file_name(if self.is_etcd() {
            format!("{etcd_tool}{}", name.strip_prefix("etcd").unwrap_or_default())
        } else {
            castd_tool.to_owned()
        })
    }
}

fn check_tool(path: &Path) -> Result<(), LoadError> {
    run_command(Command::new(path).arg("version"))
        .map_err(|error| LoadError::file("cannot run", path, error))
}

/// Runs a command to its end. The error of a failed command contains its standard error.
pub(crate) fn run_command(command: &mut Command) -> io::Result<()> {
    let output = command.stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(());
    }
    let program = command.get_program().to_string_lossy().into_owned();
    let text = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{program}: {}", text.trim())))
}
