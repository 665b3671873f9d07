//! Lets root create files in a member's directory that belong to the member's user.
//!
//! Changing the owner afterwards would not do: an interrupted command would leave files that the member cannot use.

use std::marker::PhantomData;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::{fs, io};

use rustix::process::{getegid, geteuid};
use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

use super::exchange::{FileError, failed, is_missing};

/// Until this is dropped, new files of the calling thread get the owner and group of a directory.
#[derive(Debug)]
pub(crate) struct AsOwner {
    _same_thread: PhantomData<*const ()>,
}

impl AsOwner {
    /// `None` if the directory is missing or belongs to the caller, or if the caller is not root.
    pub(crate) fn of(dir: &Path) -> Result<Option<Self>, FileError> {
        Self::switch(dir).map_err(failed("act as the owner of", dir))
    }

    fn switch(dir: &Path) -> io::Result<Option<Self>> {
        if !geteuid().is_root() {
            return Ok(None);
        }
        let owner = match fs::metadata(dir) {
            Ok(owner) if owner.uid() != 0 => owner,
            Err(error) if !is_missing(&error) => return Err(error),
            _ => return Ok(None),
        };
        let rights = capabilities(None)?;
        let needed = CapabilitySet::SETUID | CapabilitySet::SETGID | CapabilitySet::DAC_OVERRIDE;
        if !rights.effective.contains(needed) {
            tracing::warn!(dir = %dir.display(), "new files will belong to root, not to the owner");
            return Ok(None);
        }
        let switched = Self { _same_thread: PhantomData };
        set_file_system_ids(owner.uid(), owner.gid());
        // The switch has dropped root's access to all files.
        set_capabilities(None, rights)?;
        Ok(Some(switched))
    }
}

impl Drop for AsOwner {
    fn drop(&mut self) {
        set_file_system_ids(geteuid().as_raw(), getegid().as_raw());
    }
}

fn set_file_system_ids(user: u32, group: u32) {
    // SAFETY: both calls take only numbers, and change only the calling thread.
    unsafe {
        libc::setfsgid(group);
        libc::setfsuid(user);
    }
}
