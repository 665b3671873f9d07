//! A free port for a server. The tests' launcher includes this file too.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// A loopback port that nothing but the server gets, also while the server is down.
///
/// It is taken by a socket that does not listen. Linux lets a server listen on the same port, as
/// both have `SO_REUSEADDR`, but no longer gives the port to others that ask for any free one.
#[derive(Debug)]
pub struct FreePort {
    address: SocketAddr,
    _socket: TcpSocket,
}

impl FreePort {
    /// Reserves a port.
    ///
    /// # Errors
    /// When the system has no free port or file descriptor.
    pub fn find() -> io::Result<Self> {
        let socket = TcpSocket::new_v4()?;
        socket.set_reuseaddr(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        Ok(Self { address: socket.local_addr()?, _socket: socket })
    }

    /// The address, for a server to listen on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The address with the scheme `http`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }
}
