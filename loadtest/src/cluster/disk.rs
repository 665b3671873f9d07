//! A small file system for one member, in an image file: it can be filled and stalled.

use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use rustix::mount::MountPropagationFlags;
use rustix::thread::UnshareFlags;

use super::program::run_command;

/// The image is sparse, and filling it only reserves blocks: it takes little space. Nothing is
/// compacted, and a swap of programs keeps up to three copies of the data.
const DISK_BYTES: u64 = 4 << 30;
/// The file that fills the disk.
const FILLER: &str = "filler";
/// The disk is filled in steps down to this size.
const FILL_BYTES_MIN: u64 = 4096;

/// A mounted file system. Only the thread that created it and the processes it starts see the
/// mount, which ends with the last of them.
#[derive(Debug)]
pub(super) struct Disk {
    mount_point: PathBuf,
    /// The process that stalls the disk.
    stall: Option<Child>,
}

impl Disk {
    /// Creates the file system in `image` and mounts it in a new mount namespace of the calling
    /// thread. Needs root, `mkfs.ext4` and `mount`.
    pub(super) fn create(image: &Path, mount_point: &Path) -> io::Result<Self> {
        // SAFETY: file descriptors stay shared. The thread gets its own mounts and working
        // directory, and nothing relies on the latter.
        unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNS) }?;
        let private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
        rustix::mount::mount_change("/", private)?;
        File::create(image)?.set_len(DISK_BYTES)?;
        // No power is cut here, so a journal would only cost writes.
        let flags = ["-q", "-F", "-m", "0", "-O", "^has_journal"];
        run_command(Command::new("mkfs.ext4").args(flags).arg(image))?;
        run_command(Command::new("mount").args(["-o", "loop"]).arg(image).arg(mount_point))?;
        Ok(Self { mount_point: mount_point.to_owned(), stall: None })
    }

    /// Uses all free space.
    pub(super) fn fill(&self) -> io::Result<()> {
        let path = self.mount_point.join(FILLER);
        let file = File::options().create(true).append(true).open(path)?;
        let mut size = file.metadata()?.len();
        let mut step = DISK_BYTES / 4;
        while step >= FILL_BYTES_MIN {
            match rustix::fs::fallocate(&file, FallocateFlags::empty(), size, step) {
                Ok(()) => size += step,
                Err(Errno::NOSPC) => step /= 2,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Frees the space that [`Disk::fill`] used.
    pub(super) fn free(&self) -> io::Result<()> {
        std::fs::remove_file(self.mount_point.join(FILLER))
    }

    /// Lets all writes and fsyncs hang. Another process does this, so that the stall ends even
    /// if this one is killed.
    pub(super) fn stall(&mut self, duration: Duration) -> io::Result<()> {
        let script = "fsfreeze -f \"$0\" && sleep \"$1\"; fsfreeze -u \"$0\"";
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(&self.mount_point).arg(duration.as_secs_f64().to_string());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        // Ctrl-C signals the whole process group, and would leave the disk frozen.
        command.process_group(0);
        self.stall = Some(command.spawn()?);
        Ok(())
    }

    /// Waits for the end of a stall.
    pub(super) fn wait_stall(&mut self) -> io::Result<()> {
        match self.stall.take().map(|mut stall| stall.wait()).transpose()? {
            Some(status) if !status.success() => Err(io::Error::other("fsfreeze failed")),
            _ => Ok(()),
        }
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // Processes that wait for a stalled disk cannot be killed.
        let _ = self.wait_stall();
    }
}
