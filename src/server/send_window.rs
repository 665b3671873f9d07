//! Asks the kernel how many bytes a TCP connection can send without waiting for the client.

use std::os::fd::{AsRawFd, RawFd};

use super::socket::Socket;

/// A handle for querying the send window of a socket. The socket must stay open while the handle is
/// used. The default value has no socket, and always reports 0 bytes of room.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SendWindow(Option<RawFd>);

impl SendWindow {
    /// Creates the handle for `socket`. For a TLS or Unix socket, the handle always reports 0 bytes
    /// of room. With TLS, a large write would gain nothing, because rustls splits it anyway.
    pub(super) fn of(socket: &Socket) -> Self {
        Self(if let Socket::Tcp(socket) = socket { Some(socket.as_raw_fd()) } else { None })
    }

    /// The number of bytes that can be sent right now: the smaller of the congestion window and the
    /// client's receive window, minus the bytes that are already queued. Always 0 before Linux 5.4,
    /// because older kernels do not report the receive window in `TCP_INFO`.
    pub(super) fn room_bytes(self) -> usize {
        let Some(socket) = self.0 else { return 0 };
        // SAFETY: `tcp_info` contains only integers, so all zeros is a valid value.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut length = size_of_val(&info) as libc::socklen_t;
        // SAFETY: the kernel writes at most `length` bytes to `info`.
        let info_result = unsafe {
            libc::getsockopt(
                socket,
                libc::IPPROTO_TCP,
                libc::TCP_INFO,
                (&raw mut info).cast(),
                &raw mut length,
            )
        };
        if info_result != 0 {
            return 0;
        }
        let mut queued_bytes: libc::c_int = 0;
        // SAFETY: the kernel writes one integer to `queued_bytes`.
        let queue_result = unsafe { libc::ioctl(socket, libc::TIOCOUTQ, &raw mut queued_bytes) };
        if queue_result != 0 {
            return 0;
        }
        let congestion_window_bytes = info.tcpi_snd_cwnd.saturating_mul(info.tcpi_snd_mss);
        let window_bytes = info.tcpi_snd_wnd.min(congestion_window_bytes);
        window_bytes.saturating_sub(queued_bytes.cast_unsigned()) as usize
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    #[tokio::test]
    async fn socket_has_room_until_its_client_stalls() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (socket, _) = listener.accept().await.unwrap();
        let window = SendWindow(Some(socket.as_raw_fd()));
        assert!(window.room_bytes() > 0);
        socket.writable().await.unwrap();
        while socket.try_write(&[0; 8192]).is_ok() {}
        assert_eq!(window.room_bytes(), 0);
    }
}
