//! Sockets in memory, with bounded buffers. They need no I/O, so a test can pause tokio's clock.
//!
//! The crate turmoil is not suitable for these tests, because its buffers count segments instead of
//! bytes, and it never retransmits.

use std::cell::RefCell;
use std::net::SocketAddr;

use tokio::io::{DuplexStream, duplex};
use tokio::sync::mpsc;

/// The size of a socket's buffer. It is far below an HTTP/2 window, so that the socket fills before
/// the window does.
const BUFFER_BYTES: usize = 64 << 10;

thread_local! {
    static LISTENERS: RefCell<Vec<(String, mpsc::Sender<DuplexStream>)>> = const { RefCell::new(Vec::new()) };
}

pub(super) type Listener = mpsc::Receiver<DuplexStream>;

/// Listens at a new address, which exists only for this thread.
pub(super) fn listen() -> (SocketAddr, Listener) {
    LISTENERS.with_borrow_mut(|listeners| {
        let address = SocketAddr::from(([127, 0, 0, 2], listeners.len() as u16 + 1));
        let (sender, listener) = mpsc::channel(1024);
        listeners.push((format!("http://{address}"), sender));
        (address, listener)
    })
}

/// Connects to the in-memory listener at `url`. Returns `None` if [`listen`] has not created that
/// address.
pub(in crate::peer_transport) fn dial(url: &str) -> Option<DuplexStream> {
    LISTENERS.with_borrow(|listeners| {
        let (_, listener) = listeners.iter().find(|(known, _)| known == url)?;
        let (client, server) = duplex(BUFFER_BYTES);
        // If the listener was dropped, `server` is dropped too, so the connection ends at once.
        let _ = listener.try_send(server);
        Some(client)
    })
}
