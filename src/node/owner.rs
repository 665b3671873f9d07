//! Lets root create files in a member's directory that belong to the member's user.
//!
//! A `chown` afterwards would not be enough: an interrupted command would leave files that the
//! member cannot use.

use std::marker::PhantomData;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use rustix::process::{getegid, geteuid};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use super::exchange::{FileError, failed, is_missing};

/// Until this is dropped, new files of the calling thread get the owner and group of a member's
/// files.
#[derive(Debug)]
pub(crate) struct AsOwner {
    _same_thread: PhantomData<*const ()>,
}

impl AsOwner {
    /// Switches to the owner of `dir`, the member's directory `snap`. Returns `None` if `dir` is
    /// missing, if `dir` and its data belong to root, or if the caller is not root.
    pub(crate) fn of(dir: &Path) -> Result<Option<Self>, FileError> {
        Self::switch(dir).map_err(failed("act as the owner of", dir))
    }

    fn switch(dir: &Path) -> io::Result<Option<Self>> {
        if !geteuid().is_root() {
            return Ok(None);
        }
        let Some(owner) = find_owner(dir)? else { return Ok(None) };
        let rights = capabilities(None)?;
        let needed = CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::DAC_OVERRIDE;
        if !rights.effective.contains(needed) {
            tracing::warn!(
                "new files will belong to root: afterwards run 'chown -R {}:{}' on the data and WAL directories",
                owner.uid(),
                owner.gid()
            );
            return Ok(None);
        }
        let switched = Self { _same_thread: PhantomData };
        set_file_system_ids(owner.uid(), owner.gid());
        // Changing the file system user has dropped root's access to all files.
        set_capabilities(None, rights)?;
        Ok(Some(switched))
    }
}

impl Drop for AsOwner {
    fn drop(&mut self) {
        set_file_system_ids(geteuid().as_raw(), getegid().as_raw());
    }
}

/// Finds a file of the member whose owner is not root. The files come first, because the directory
/// itself may belong to root and to the member's group.
fn find_owner(dir: &Path) -> io::Result<Option<fs::Metadata>> {
    for path in [&dir.join("manifest"), &dir.join("db"), dir] {
        match fs::metadata(path) {
            Ok(owner) if owner.uid() != 0 => return Ok(Some(owner)),
            Err(error) if !is_missing(&error) => return Err(error),
            _ => {}
        }
    }
    Ok(None)
}

fn set_file_system_ids(user: u32, group: u32) {
    // SAFETY: both calls take only numbers, and change only the calling thread.
    unsafe {
        libc::setfsgid(group);
        libc::setfsuid(user);
    }
}
