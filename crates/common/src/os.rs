//! Calls of the operating system that the member, the proxies and the tools share.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;
use std::time::Duration;

/// How long a message waits for a service manager whose queue is full.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates a file that only this user can read. A file that is left at `path` is removed first, because
/// it would pass on its mode, its owner and its open readers.
pub fn create_private(path: &Path) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => File::options().write(true).create_new(true).mode(0o600).open(path),
    }
}

/// Makes a rename or a new file in the directory of `path` durable.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    File::open(parent.unwrap_or(Path::new("."))).and_then(|dir| dir.sync_all())
}

/// Tells the service manager that this process serves clients.
pub fn notify_ready() {
    notify("READY=1\n");
}

/// Tells the service manager that this process has begun to stop.
pub fn notify_stopping() {
    notify("STOPPING=1\n");
}

/// Asks the service manager to wait at least this much longer for the start.
pub fn extend_start_timeout(by: Duration) {
    notify(&format!("EXTEND_TIMEOUT_USEC={}\n", by.as_micros()));
}

/// Not by the crate `sd-notify`, which takes the name of an abstract socket for a path.
fn notify(state: &str) {
    let Some(name) = std::env::var_os("NOTIFY_SOCKET").filter(|it| !it.is_empty()) else { return };
    let send = || -> io::Result<usize> {
        let socket = UnixDatagram::unbound()?;
        socket.set_write_timeout(Some(NOTIFY_TIMEOUT))?;
        socket.send_to_addr(state.as_bytes(), &unix_address(&name)?)
    };
    if let Err(error) = send() {
        let socket = name.display();
        let state = state.trim_end();
        tracing::error!(%socket, state, %error, "failed to notify systemd");
    }
}

/// The address of a socket file, or of an abstract socket if the name begins with `@`.
fn unix_address(name: &OsStr) -> io::Result<SocketAddr> {
    match name.as_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => {
            use std::os::linux::net::SocketAddrExt;
            SocketAddr::from_abstract_name(name)
        }
        _ => SocketAddr::from_pathname(name),
    }
}

/// Raises the soft limit of open files to the hard limit, as the Go runtime does for etcd. Returns the new
/// limit; `None` is unlimited.
pub fn raise_open_files_limit() -> Option<u64> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current == maximum {
        return current;
    }
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => maximum,
        Err(error) => {
            tracing::warn!(%error, "failed to raise the limit of file descriptors");
            current
        }
    }
}
