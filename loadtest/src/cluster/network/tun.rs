//! A network namespace for the calling thread, with one TUN device.

use std::fs::File;
use std::io;
use std::mem;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use rustix::net::{AddressFamily, SocketType};
use rustix::thread::UnshareFlags;

const DEVICE: &[u8] = b"chaos0";
const LOOPBACK: &[u8] = b"lo";
/// Larger than an Ethernet frame: large messages need fewer system calls.
pub(super) const PACKET_BYTES_MAX: usize = 9000;
/// All nodes are in one subnet.
const NETMASK: Ipv4Addr = Ipv4Addr::new(255, 255, 255, 0);

/// Moves the calling thread into a new network namespace in which it has `address`. Packets that
/// it sends to the subnet are read from the returned file, and packets written there reach it.
/// Threads and processes that it starts inherit the namespace, which ends with the last of them.
/// Needs root.
pub(crate) fn enter_namespace(address: Ipv4Addr) -> io::Result<File> {
    // SAFETY: file descriptors stay shared; only the network namespace is replaced.
    unsafe { rustix::thread::unshare_unsafe(UnshareFlags::NEWNET) }?;
    let tun = File::options().read(true).write(true).open("/dev/net/tun")?;
    let mut request = request(DEVICE);
    request.ifr_ifru.ifru_flags = flag_bits(libc::IFF_TUN | libc::IFF_NO_PI);
    control(tun.as_fd(), libc::TUNSETIFF, &mut request)?;
    rustix::io::ioctl_fionbio(&tun, true)?;
    let socket = rustix::net::socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    set_address(&socket, libc::SIOCSIFADDR, address)?;
    set_address(&socket, libc::SIOCSIFNETMASK, NETMASK)?;
    let mut request = self::request(DEVICE);
    request.ifr_ifru.ifru_mtu = PACKET_BYTES_MAX as libc::c_int;
    control(socket.as_fd(), libc::SIOCSIFMTU, &mut request)?;
    bring_up(&socket, DEVICE)?;
    bring_up(&socket, LOOPBACK)?;
    Ok(tun)
}

fn bring_up(socket: &OwnedFd, device: &[u8]) -> io::Result<()> {
    let mut request = request(device);
    request.ifr_ifru.ifru_flags = flag_bits(libc::IFF_UP | libc::IFF_RUNNING);
    control(socket.as_fd(), libc::SIOCSIFFLAGS, &mut request)
}

/// All flags used here fit into the 16 bits of the request.
fn flag_bits(flags: libc::c_int) -> libc::c_short {
    flags as libc::c_short
}

fn set_address(socket: &OwnedFd, command: libc::Ioctl, address: Ipv4Addr) -> io::Result<()> {
    let internet = libc::sockaddr_in {
        sin_family: libc::AF_INET as libc::sa_family_t,
        sin_port: 0,
        sin_addr: libc::in_addr { s_addr: u32::from(address).to_be() },
        sin_zero: [0; 8],
    };
    let mut request = request(DEVICE);
    // SAFETY: both are C structures of 16 bytes without padding. The kernel reads the address
    // according to its family.
    request.ifr_ifru.ifru_addr =
        unsafe { mem::transmute::<libc::sockaddr_in, libc::sockaddr>(internet) };
    control(socket.as_fd(), command, &mut request)
}

fn request(device: &[u8]) -> libc::ifreq {
    // SAFETY: zeros are valid for this C structure of integers.
    let mut request: libc::ifreq = unsafe { mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(device) {
        *to = *from as libc::c_char;
    }
    request
}

fn control(
    file: BorrowedFd<'_>,
    command: libc::Ioctl,
    request: &mut libc::ifreq,
) -> io::Result<()> {
    // SAFETY: all requests used here take a pointer to an `ifreq`, which is valid during the
    // call.
    match unsafe { libc::ioctl(file.as_raw_fd(), command, std::ptr::from_mut(request)) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}
