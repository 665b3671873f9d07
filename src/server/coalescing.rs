//! Combines small writes, so that fewer system calls are needed.
//!
//! If a socket supports vectored writes, h2 makes a separate system call for every DATA frame of
//! 256 bytes or more. Otherwise, h2 copies frames below a kilobyte into one buffer, and sends all
//! ready frames in one call. Most responses are that small, and the system call is most of their
//! cost. So [`CoalescingSocket`] claims not to support vectored writes. h2 then writes each larger
//! frame in two parts. This socket passes both parts to the kernel in one call, and does not copy
//! the second part if it is large.
//!
//! This socket also delays a flush if more data is likely to follow. The delay lasts until all
//! tasks that were ready have run. More data is likely in two cases.
//!
//! First, a watch event is often sent to many streams, one after the other. The delay lets a
//! connection send these small responses together. Second, a large response consists of many
//! frames, because Go's clients accept frames of at most 16 KiB, and h2 flushes after each frame.
//! The delay lets a connection send several frames together.

use std::cell::Cell;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::authority::PREFACE;
use super::pause::Pause;
use super::send_window::SendWindow;
use crate::api::grpc;

/// Size of the write buffer.
const BUFFER_BYTES: usize = 64 * 1024;

/// The write buffer may grow beyond `BUFFER_BYTES`, up to this size, if the TCP send window has
/// room for that much data. A full buffer plus one more frame of 16 KiB makes a write of 256 KiB.
const LARGE_BUFFER_BYTES: usize = 240 * 1024;

/// A write of at least this size is not copied into the buffer. It is sent at once, in the same
/// system call as the buffered data. For smaller writes, a copy costs less than a system call.
const DIRECT_BYTES: usize = 16 * 1024 + 1;

/// A write of at least this size indicates that h2 has just completed a frame of the maximum size,
/// so another frame is likely to follow. h2 writes such a frame in two parts, and this size
/// identifies the second part.
const FULL_FRAME_BYTES: usize = 14 * 1024;

/// After a connection has read this many bytes without having to wait, it yields, so that the tasks
/// that handle its requests can run. Otherwise the unprocessed input would pile up in memory.
const READ_BYTES: usize = 32 * 1024;

/// Limits the connections that delay a flush because they expect another frame. No memory budget
/// counts their write buffers, and thousands of buffers would fill the memory. Under a flood of large
/// events, a proxy in 128 MiB peaks at 108 MiB, and at 127 MiB without this limit.
static FRAME_WAITS: Semaphore = Semaphore::const_new(32);

thread_local! {
    /// A write buffer that all connections of this thread reuse. A connection takes it when it has
    /// data to buffer, and returns it once the data is sent. So idle connections hold no buffer.
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A socket that buffers small writes until it is flushed.
#[derive(Debug)]
pub(super) struct CoalescingSocket<S> {
    socket: S,
    /// Data that was written to this socket, and waits to be sent. An empty buffer holds no
    /// allocation.
    buffer: Vec<u8>,
    /// Number of bytes at the start of `buffer` that have already been sent.
    sent: usize,
    window: SendWindow,
    /// The cached result of [`SendWindow::room_bytes`]. It is cleared when the buffer has been
    /// sent.
    room_bytes: Option<usize>,
    /// The socket has refused a part of `buffer`. The buffer then takes no further data.
    is_blocked: bool,
    /// Set while flushes are being delayed.
    flush_delay: Option<Arc<Pause>>,
    frame_wait: Option<SemaphorePermit<'static>>,
    /// Whether the most recent write completed a frame of the maximum size, so that another frame
    /// is likely to follow. A flush resets this flag.
    expects_frame: bool,
    /// Number of bytes read since the connection last yielded or had to wait for input.
    read_since_pause: usize,
    /// Whether the first bytes read were the start of the HTTP/2 preface; `None` before the first
    /// read.
    ///
    /// Only HTTP/2 connections delay their flushes, because h2 flushes again when the delay ends,
    /// whereas a WebSocket does not. If the first read returns only one byte, the value is false,
    /// and the only effect is that flushes are not delayed.
    is_http2: Option<bool>,
}

impl<S: AsyncWrite + Unpin> CoalescingSocket<S> {
    pub(super) fn new(socket: S) -> Self {
        Self {
            socket,
            buffer: Vec::new(),
            sent: 0,
            window: SendWindow::default(),
            room_bytes: None,
            is_blocked: false,
            flush_delay: None,
            frame_wait: None,
            expects_frame: false,
            read_since_pause: 0,
            is_http2: None,
        }
    }

    /// Lets the buffer grow beyond `BUFFER_BYTES` whenever the TCP send `window` has room for the
    /// data.
    pub(super) fn with_window(self, window: SendWindow) -> Self {
        Self { window, ..self }
    }

    /// Whether the buffer may grow to this size.
    fn has_room(&mut self, size_bytes: usize) -> bool {
        if self.is_blocked {
            return false;
        }
        if size_bytes <= BUFFER_BYTES {
            return true;
        }
        if size_bytes > LARGE_BUFFER_BYTES {
            return false;
        }
        let room_bytes = *self.room_bytes.get_or_insert_with(|| self.window.room_bytes());
        size_bytes <= room_bytes
    }

    /// Handles a write that would block, and always returns `Pending`.
    ///
    /// Shrinks the buffer to the size of the unsent data. Otherwise a client that has stopped
    /// reading could hold that memory for a long time.
    fn shrink_and_wait<T>(&mut self) -> Poll<T> {
        let unsent_bytes = self.buffer.len() - self.sent;
        if self.buffer.capacity() > 2 * unsent_bytes {
            self.buffer = self.buffer[self.sent..].to_vec();
            self.sent = 0;
        }
        self.is_blocked = true;
        Poll::Pending
    }

    /// Decides whether to skip the current flush, because more writes are expected soon. Starts or
    /// ends the delay as needed.
    fn delays_flush(&mut self, context: &Context<'_>) -> bool {
        let expects_frame = std::mem::take(&mut self.expects_frame);
        match &self.flush_delay {
            Some(delay) if delay.is_over() => {
                self.flush_delay = None;
                self.frame_wait = None;
                false
            }
            Some(delay) => {
                // If the connection has moved to another task, restart the delay, so that its end
                // wakes the new task.
                if !delay.connection.will_wake(context.waker()) {
                    self.flush_delay = Some(Pause::start(context));
                }
                true
            }
            None => {
                if self.is_http2 != Some(true) || self.buffer.is_empty() {
                    return false;
                }
                let delays = if expects_frame {
                    self.frame_wait = FRAME_WAITS.try_acquire().ok();
                    self.frame_wait.is_some()
                } else {
                    grpc::is_fanning_out()
                };
                if delays {
                    self.flush_delay = Some(Pause::start(context));
                }
                delays
            }
        }
    }

    /// Sends the buffer.
    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.buffer.len() {
            let rest = &self.buffer[self.sent..];
            let written = Pin::new(&mut self.socket).poll_write(context, rest)?;
            let Poll::Ready(count) = written else {
                return self.shrink_and_wait();
            };
            match count {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.sent += count,
            }
        }
        self.release_buffer();
        Poll::Ready(Ok(()))
    }

    /// Sends the whole buffer, followed by as much of `bytes` as the kernel accepts. Returns how
    /// many bytes of `bytes` were sent.
    fn poll_send_with(
        &mut self,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        loop {
            let rest = &self.buffer[self.sent..];
            let buffered_bytes = rest.len();
            let slices = [IoSlice::new(rest), IoSlice::new(bytes)];
            let slices = if buffered_bytes == 0 { &slices[1..] } else { &slices[..] };
            let written = Pin::new(&mut self.socket).poll_write_vectored(context, slices)?;
            let Poll::Ready(count) = written else {
                return self.shrink_and_wait();
            };
            match count {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                // Only buffered data was sent, so write again.
                count if count <= buffered_bytes => self.sent += count,
                // The whole buffer was sent, and at least a part of `bytes`.
                count => {
                    self.release_buffer();
                    return Poll::Ready(Ok(count - buffered_bytes));
                }
            }
        }
    }

    /// Clears the buffer after all of it was sent, and puts its allocation back into the thread's
    /// `SPARE_BUFFER`.
    fn release_buffer(&mut self) {
        self.buffer.clear();
        self.room_bytes = None;
        self.is_blocked = false;
        self.sent = 0;
        if self.buffer.capacity() > 0 {
            SPARE_BUFFER.set(std::mem::take(&mut self.buffer));
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = &mut *self;
        // After a long run of reads, yield, so that the request handlers can run.
        if this.read_since_pause >= READ_BYTES {
            this.read_since_pause = 0;
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let start = buffer.filled().len();
        let result = Pin::new(&mut this.socket).poll_read(context, buffer);
        let new_bytes = &buffer.filled()[start..];
        let count = new_bytes.len();
        if this.is_http2.is_none() && count > 0 {
            // Two bytes are enough to distinguish the HTTP/2 preface (`PRI`) from `POST`, `PUT` and
            // `PATCH`.
            this.is_http2 = Some(new_bytes.starts_with(&PREFACE[..2]));
        }
        this.read_since_pause = if result.is_ready() { this.read_since_pause + count } else { 0 };
        result
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        let size_bytes = this.buffer.len() + bytes.len();
        if bytes.len() >= DIRECT_BYTES || !this.has_room(size_bytes) {
            return this.poll_send_with(context, bytes);
        }
        if this.buffer.capacity() == 0 {
            this.buffer = SPARE_BUFFER.take();
        }
        let capacity = if size_bytes > BUFFER_BYTES { LARGE_BUFFER_BYTES } else { BUFFER_BYTES };
        this.buffer.reserve_exact(capacity - this.buffer.len());
        this.buffer.extend_from_slice(bytes);
        this.expects_frame = bytes.len() >= FULL_FRAME_BYTES;
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // While flushes are delayed, report success without sending anything. The data is not
        // stuck: the end of the delay wakes the connection's task, which then flushes again.
        if self.delays_flush(context) {
            return Poll::Ready(Ok(()));
        }
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(context))?;
        Pin::new(&mut self.socket).poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        false
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn writes_are_sent_together_on_flush() {
        let (server, mut client) = tokio::io::duplex(1024);
        let mut socket = CoalescingSocket::new(server);
        assert!(!socket.is_write_vectored());
        socket.write_all(b"head").await.unwrap();
        socket.write_all(b"payload").await.unwrap();
        let mut buffer = [0; 64];
        assert!(futures_util::poll!(Box::pin(client.read(&mut buffer))).is_pending());
        socket.flush().await.unwrap();
        let read = client.read(&mut buffer).await.unwrap();
        assert_eq!(&buffer[..read], b"headpayload");
        assert_eq!(socket.buffer.capacity(), 0, "an idle connection keeps a buffer");
    }

    #[tokio::test]
    async fn writes_of_any_size_arrive_in_order() {
        let (server, mut client) = tokio::io::duplex(1000);
        let mut socket = CoalescingSocket::new(server);
        let mut sizes = vec![1, 999, DIRECT_BYTES - 1, DIRECT_BYTES, 5, 50_000, DIRECT_BYTES, 3000];
        sizes.extend([BUFFER_BYTES / 8 + 1; 20]);
        let writes: Vec<Vec<u8>> =
            (0..).zip(sizes).map(|(number, size)| vec![number; size]).collect();
        let expected = writes.concat();
        let writing = async move {
            for bytes in &writes {
                socket.write_all(bytes).await.unwrap();
            }
            socket.shutdown().await.unwrap();
        };
        let mut received = Vec::new();
        let (_, read) = tokio::join!(writing, client.read_to_end(&mut received));
        read.unwrap();
        assert!(received == expected, "the data differs");
    }

    #[tokio::test]
    async fn large_buffer_shrinks_when_the_socket_is_full() {
        let (server, mut client) = tokio::io::duplex(3 * BUFFER_BYTES);
        let mut socket =
            CoalescingSocket { room_bytes: Some(usize::MAX), ..CoalescingSocket::new(server) };
        let expected: Vec<u8> = (0..=250).cycle().take(3 * BUFFER_BYTES + 1000).collect();
        for frame in expected.chunks(FULL_FRAME_BYTES) {
            socket.write_all(frame).await.unwrap();
        }
        assert_eq!(socket.buffer.len(), expected.len());
        assert!(futures_util::poll!(Box::pin(socket.flush())).is_pending());
        assert!(socket.buffer.capacity() <= BUFFER_BYTES);
        let mut received = Vec::new();
        tokio::try_join!(socket.shutdown(), client.read_to_end(&mut received)).unwrap();
        assert!(received == expected, "the data differs");
    }

    fn http2<S: AsyncWrite + Unpin>(socket: S) -> CoalescingSocket<S> {
        CoalescingSocket { is_http2: Some(true), ..CoalescingSocket::new(socket) }
    }

    #[tokio::test]
    async fn only_http2_connections_wait_during_fan_out() {
        for (first, is_delayed) in [(&b"PRI * HTTP/2.0"[..], true), (b"POST", false)] {
            let (server, mut client) = tokio::io::duplex(1024);
            let mut socket = CoalescingSocket::new(server);
            client.write_all(first).await.unwrap();
            socket.read_exact(&mut vec![0; first.len()]).await.unwrap();
            grpc::begin_fan_out();
            socket.write_all(b"one").await.unwrap();
            socket.flush().await.unwrap();
            let mut buffer = [0; 64];
            let read = futures_util::poll!(Box::pin(client.read(&mut buffer)));
            assert_eq!(read.is_pending(), is_delayed, "{}", first.escape_ascii());
        }
    }

    #[tokio::test]
    async fn flush_waits_during_fan_out() {
        let (server, mut client) = tokio::io::duplex(1024);
        let mut socket = http2(server);
        let mut buffer = [0; 64];
        for piece in [b"one", b"two"] {
            grpc::begin_fan_out();
            socket.write_all(piece).await.unwrap();
            socket.flush().await.unwrap();
        }
        assert!(futures_util::poll!(Box::pin(client.read(&mut buffer))).is_pending());
        tokio::task::yield_now().await;
        socket.flush().await.unwrap();
        let read = client.read(&mut buffer).await.unwrap();
        assert_eq!(&buffer[..read], b"onetwo");
        grpc::end_fan_out();
        socket.write_all(b"three").await.unwrap();
        socket.flush().await.unwrap();
        let read = futures_util::poll!(Box::pin(client.read(&mut buffer)));
        assert!(matches!(read, Poll::Ready(Ok(5))), "flush waited without a fan-out");
    }

    #[tokio::test]
    async fn full_frames_are_sent_together_with_the_last_frame() {
        let (server, mut client) = tokio::io::duplex(BUFFER_BYTES);
        let mut socket = http2(server);
        let mut buffer = vec![0; BUFFER_BYTES];
        for length in [FULL_FRAME_BYTES, FULL_FRAME_BYTES, 10] {
            socket.write_all(&vec![1; length]).await.unwrap();
            socket.flush().await.unwrap();
            assert!(futures_util::poll!(Box::pin(client.read(&mut buffer))).is_pending());
        }
        tokio::task::yield_now().await;
        socket.flush().await.unwrap();
        assert_eq!(client.read(&mut buffer).await.unwrap(), 2 * FULL_FRAME_BYTES + 10);
    }

    #[tokio::test]
    async fn end_of_flush_delay_wakes_connection() {
        let (server, mut client) = tokio::io::duplex(1024);
        let mut socket = http2(server);
        let connection = tokio::spawn(async move {
            grpc::begin_fan_out();
            socket.write_all(b"one").await.unwrap();
            std::future::poll_fn(|context| {
                assert!(Pin::new(&mut socket).poll_flush(context).is_ready());
                Poll::<()>::Pending
            })
            .await;
        });
        let mut buffer = [0; 64];
        let read = client.read(&mut buffer).await.unwrap();
        assert_eq!(&buffer[..read], b"one");
        connection.abort();
    }

    #[tokio::test]
    async fn connection_yields_after_reading_much() {
        let (server, mut client) = tokio::io::duplex(4 * READ_BYTES);
        client.write_all(&vec![1; 3 * READ_BYTES]).await.unwrap();
        let mut socket = CoalescingSocket::new(server);
        let mut buffer = vec![0; READ_BYTES];
        for _ in 0..3 {
            let read = Box::pin(socket.read_exact(&mut buffer));
            assert!(futures_util::poll!(read).is_ready(), "less than the limit");
            let mut one = [0];
            let more = Box::pin(socket.read(&mut one));
            assert!(futures_util::poll!(more).is_pending(), "no pause");
        }
        // Reading continues after the third pause too.
        drop(client);
        assert_eq!(socket.read(&mut buffer).await.unwrap(), 0);
    }
}
