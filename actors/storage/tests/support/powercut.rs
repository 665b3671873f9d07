//! Simulates power failures on a real file system. An ext4 file system on a loop device is shut
//! down without flushing its journal.
//!
//! Data that was fsynced before survives; other writes may be lost completely or in part. The loop
//! device itself loses nothing, so a disk that ignores cache flushes is not simulated.
//!
//! Needs root, loop devices and `mkfs.ext4`. Tests include this file with `#[path]`.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;

use tempfile::TempDir;

/// `EXT4_IOC_SHUTDOWN`, which is `_IOR('X', 125, u32)`.
const SHUTDOWN: libc::c_ulong = 0x8004_587D;
/// Flag for `SHUTDOWN`: flush neither the data nor the journal.
const WITHOUT_LOG_FLUSH: u32 = 2;

/// A mounted file system; unmounted and removed when dropped.
#[derive(Debug)]
pub(crate) struct Disk {
    dir: TempDir,
    mounted: bool,
}

impl Disk {
    /// Creates a sparse image with a file system, and mounts it in a private mount namespace. Only
    /// this thread, and the threads and processes that it starts, see the mount. A global mount
    /// would be copied into any new mount namespace, such as a container's, and that copy would
    /// keep the file system mounted after the power cut.
    ///
    /// # Errors
    /// When a tool is missing or fails, for example without root.
    pub(crate) fn make(bytes: u64) -> io::Result<Self> {
        // SAFETY: the call takes no pointer, and leaves the table of file descriptors shared.
        if unsafe { libc::unshare(libc::CLONE_NEWNS) } != 0 {
            return Err(io::Error::last_os_error());
        }
        run(Command::new("mount").args(["--make-rprivate", "/"]))?;
        let dir = tempfile::tempdir()?;
        File::create(dir.path().join("image"))?.set_len(bytes)?;
        std::fs::create_dir(dir.path().join("mount"))?;
        let mut disk = Self { dir, mounted: false };
        let lazy = "lazy_itable_init=0,lazy_journal_init=0";
        run(Command::new("mkfs.ext4").args(["-q", "-F", "-E", lazy]).arg(disk.image()))?;
        disk.mount()?;
        Ok(disk)
    }

    /// The mount point.
    #[must_use]
    pub(crate) fn path(&self) -> PathBuf {
        self.dir.path().join("mount")
    }

    fn image(&self) -> PathBuf {
        self.dir.path().join("image")
    }

    fn mount(&mut self) -> io::Result<()> {
        run(Command::new("mount").args(["-o", "loop"]).arg(self.image()).arg(self.path()))?;
        self.mounted = true;
        Ok(())
    }

    fn unmount(&mut self) -> io::Result<()> {
        run(Command::new("umount").arg(self.path()))?;
        self.mounted = false;
        Ok(())
    }

    /// Cuts the power. Processes that still use the file system get errors.
    ///
    /// # Errors
    /// When the kernel does not support the call, or the file system is not mounted.
    pub(crate) fn cut_power(&self) -> io::Result<()> {
        let root = File::open(self.path())?;
        if root.metadata()?.dev() == self.dir.path().metadata()?.dev() {
            // Without the mount, the ioctl below would shut down the host's own file system.
            return Err(io::Error::other("the disk is not mounted"));
        }
        let flags = WITHOUT_LOG_FLUSH;
        // SAFETY: the call reads one u32 through the pointer, which lives until it returns.
        let result = unsafe { libc::ioctl(root.as_raw_fd(), SHUTDOWN as _, &raw const flags) };
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    /// Unmounts and mounts the file system, as a restart of the machine would. No process may be
    /// using the file system during this call.
    ///
    /// # Errors
    /// When the file system is in use or cannot be mounted.
    pub(crate) fn power_on(&mut self) -> io::Result<()> {
        self.unmount()?;
        self.mount()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if self.mounted && self.unmount().is_err() {
            // The file system may still be in use, for example by a child process of a failed test.
            // A lazy unmount (`-l`) completes once it is no longer in use.
            let _ = run(Command::new("umount").arg("-l").arg(self.path()));
        }
    }
}

fn run(command: &mut Command) -> io::Result<()> {
    let name = command.get_program().to_string_lossy().into_owned();
    let failed = |text: String| io::Error::other(format!("{name}: {text}"));
    let output = command.output().map_err(|e| failed(e.to_string()))?;
    if output.status.success() {
        return Ok(());
    }
    Err(failed(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}
