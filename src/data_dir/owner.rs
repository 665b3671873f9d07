//! Keeps the ownership of a member's files when root runs a command on its directory: new files
//! belong to the member's user, not to root.
//!
//! Running `chown` at the end would not be enough: an interrupted command would leave files that
//! belong to root, and that the member cannot use.

use std::marker::PhantomData;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use rustix::process::{getegid, geteuid};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use super::files::{FileError, failed, is_missing};

const ROOT_UID: u32 = 0;

/// While this guard exists, files that the calling thread creates get the same owner and group as
/// the member's existing files.
#[derive(Debug)]
pub(crate) struct AsOwner {
    /// Makes the guard `!Send`, because it must be dropped on the thread that created it.
    _same_thread: PhantomData<*const ()>,
}

impl AsOwner {
    /// Makes the calling thread create files as the owner of the member's data. `dir` is the
    /// member's `snap` directory.
    ///
    /// Returns `None` and changes nothing if `dir` is missing, if `dir` and its data belong to
    /// root, or if the process is not root or lacks the capabilities to switch users.
    pub(crate) fn of(dir: &Path) -> Result<Option<Self>, FileError> {
        Self::switch(dir).map_err(failed("act as the owner of", dir))
    }

    /// Switches the calling thread's file system user and group to the owner of the data in `dir`.
    /// Returns `None` if no switch is needed or possible.
    fn switch(dir: &Path) -> io::Result<Option<Self>> {
        if !geteuid().is_root() {
            return Ok(None);
        }
        let Some(owner) = find_owner(dir)? else { return Ok(None) };
        // `None` selects the calling thread.
        let original_capabilities = capabilities(None)?;
        let needed = CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::DAC_OVERRIDE;
        if !original_capabilities.effective.contains(needed) {
            tracing::warn!(
                "new files will belong to root: afterwards run 'chown -R {}:{}' on the data and WAL directories",
                owner.uid(),
                owner.gid()
            );
            return Ok(None);
        }
        let guard = Self { _same_thread: PhantomData };
        set_file_system_ids(owner.uid(), owner.gid());
        // When the file system user changes, Linux drops the capabilities that let root access all
        // files. Restore them.
        set_capabilities(None, original_capabilities)?;
        Ok(Some(guard))
    }
}

impl Drop for AsOwner {
    fn drop(&mut self) {
        set_file_system_ids(geteuid().as_raw(), getegid().as_raw());
    }
}

/// Finds the owner of the member's data. Checks `dir/manifest`, `dir/db` and `dir` in this order,
/// and returns the metadata of the first path that does not belong to root. The files come first,
/// because the directory may belong to root and give the member access only through its group.
fn find_owner(dir: &Path) -> io::Result<Option<fs::Metadata>> {
    for path in [&dir.join("manifest"), &dir.join("db"), dir] {
        match fs::metadata(path) {
            Ok(metadata) if metadata.uid() != ROOT_UID => return Ok(Some(metadata)),
            Err(error) if !is_missing(&error) => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}

/// Sets the user and group that own the files which the calling thread creates.
fn set_file_system_ids(user: u32, group: u32) {
    // SAFETY: both calls take only integer arguments, and affect only the calling thread.
    unsafe {
        libc::setfsgid(group);
        libc::setfsuid(user);
    }
}
