//! Resets the connections between one member and its peers, as a firewall or a proxy does.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;

use procfs::process::Process;
use rustix::net::{connect_unspec, getpeername, getsockname};
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

/// Resets all connections of a child process that have one of `ports` at either end. Returns their number.
pub(crate) fn reset_connections(pid: u32, ports: &[u16]) -> io::Result<usize> {
    let id = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
    let process = pidfd_open(id, PidfdFlags::empty())?;
    let mut count = 0;
    let files = Process::new(id.as_raw_pid()).and_then(|process| process.fd());
    for file in files.map_err(io::Error::other)?.flatten() {
        let socket = match pidfd_getfd(&process, file.fd, PidfdGetfdFlags::empty()) {
            // It was closed meanwhile.
            Err(rustix::io::Errno::BADF) => continue,
            socket => socket?,
        };
        let is_chosen =
            ports_of(&socket).is_some_and(|ends| ends.iter().any(|it| ports.contains(it)));
        // Dissolving a TCP connection sends a reset, and fails the owner's reads.
        count += usize::from(is_chosen && connect_unspec(&socket).is_ok());
    }
    Ok(count)
}

/// The ports at both ends of a connection; `None` for listeners and other files.
fn ports_of(socket: &OwnedFd) -> Option<[u16; 2]> {
    let local = SocketAddr::try_from(getsockname(socket).ok()?).ok()?;
    let remote = SocketAddr::try_from(getpeername(socket).ok()??).ok()?;
    Some([local.port(), remote.port()])
}
