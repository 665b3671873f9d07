//! Asks the kernel how much a TCP connection can send, and what waits for its client.

use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::time::{Duration, Instant};

use super::socket::Socket;

/// A handle for querying the send window of a socket. The socket must stay open while the handle is
/// used. The default value has no socket, and always reports 0 bytes of room.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SendWindow(Option<RawFd>);

/// The data that a socket keeps until the client acknowledges it.
#[derive(Clone, Copy, Debug)]
pub(super) struct SendQueue {
    pub(super) bytes: u64,
    /// Whether data waits for room in a window, or was lost. Data on its way does not wait.
    pub(super) is_blocked: bool,
    pub(super) last_progress: Instant,
}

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
        let (Some(socket), Some(info)) = (self.0, self.tcp_info()) else { return 0 };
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

    /// The socket's queue; `None` if the kernel does not count its bytes, as under gVisor.
    pub(super) fn queue(self, now: Instant) -> Option<SendQueue> {
        let info = self.tcp_info().filter(|info| info.tcpi_bytes_acked > 0)?;
        let in_flight_bytes = u64::from(info.tcpi_unacked) * u64::from(info.tcpi_snd_mss);
        // A retransmission is no progress, and neither is the acknowledgement of a closed window.
        let is_lost = info.tcpi_retransmits > 0;
        let idle_ms = if is_lost { info.tcpi_last_ack_recv } else { info.tcpi_last_data_sent };
        Some(SendQueue {
            bytes: in_flight_bytes + u64::from(info.tcpi_notsent_bytes),
            is_blocked: is_lost || info.tcpi_notsent_bytes > 0,
            last_progress: now - Duration::from_millis(idle_ms.into()),
        })
    }

    /// Makes the kernel drop the queue when the socket is closed, instead of retrying for minutes.
    pub(super) fn reset_on_close(self) {
        let Some(socket) = self.0 else { return };
        // SAFETY: the socket is open while the handle is used.
        let socket = unsafe { BorrowedFd::borrow_raw(socket) };
        let _ = socket2::SockRef::from(&socket).set_linger(Some(Duration::ZERO));
    }

    fn tcp_info(self) -> Option<libc::tcp_info> {
        // SAFETY: `tcp_info` contains only integers, so all zeros is a valid value.
        let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
        let mut length = size_of_val(&info) as libc::socklen_t;
        let target = (&raw mut info).cast();
        // SAFETY: the kernel writes at most `length` bytes to `info`.
        let result = unsafe {
            libc::getsockopt(self.0?, libc::IPPROTO_TCP, libc::TCP_INFO, target, &raw mut length)
        };
        (result == 0).then_some(info)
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
        assert!(window.queue(Instant::now()).is_some_and(|it| it.is_blocked && it.bytes > 0));
        assert_eq!(window.room_bytes(), 0);
    }
}
