//! Calls of the operating system that the member, the proxies and the tools share.

use std::fs::File;
use std::io;
use std::path::Path;

/// Makes a rename or a new file in the directory of `path` durable.
pub(crate) fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new("."))).and_then(|dir| dir.sync_all())
}

/// Tells the service manager that this process serves clients.
pub(crate) fn notify_ready() {
    // Fails when no service manager has started this process.
    let _ = sd_notify::notify(false, &[sd_notify::NotifyState::Ready]);
}
