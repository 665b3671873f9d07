//! Writes one HTTP/1.1 chunk in several pieces.
//!
//! Some clients assume that each chunk is one whole response. But hyper turns each frame of a body
//! into a separate chunk, so a long response that is produced in pieces would become many chunks.
//!
//! Therefore such pieces bypass hyper. The body hands each piece to a [`ChunkWriter`] instead of
//! yielding a frame. The socket writes the piece when hyper next flushes the socket. hyper flushes
//! only after it has written all its earlier output, so the bytes stay in order.

use std::io;
use std::sync::Arc;
use std::task::{Poll, ready};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::transcode::JsonPiece;

/// Bytes that are waiting to be written to the socket, and a completion signal. Dropping the
/// `oneshot::Sender` tells [`ChunkWriter::write`] that all bytes are written.
type Unsent = (Bytes, oneshot::Sender<()>);

/// Lets a response body write directly to the connection's socket, bypassing hyper, so that one
/// HTTP chunk can be sent in several pieces. The server adds a `ChunkWriter` to the extensions of
/// each HTTP/1.1 request.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChunkWriter(Arc<Mutex<Option<Unsent>>>);

impl ChunkWriter {
    /// Hands a piece of a chunk to the socket, and waits until it is sent. Call this only from a
    /// response body that hyper is polling, because the piece is sent during hyper's next flush.
    pub(super) async fn write(&self, piece: JsonPiece) {
        // A chunk is its length in hex, CRLF, the data, and CRLF. Only the first piece has
        // `total_bytes`.
        let head = piece.total_bytes.map(|length| format!("{length:X}\r\n")).unwrap_or_default();
        let end: &[u8] = if piece.is_last { b"\r\n" } else { b"" };
        let bytes = [head.as_bytes(), &piece.text, end].concat();
        drop(piece);
        self.send(bytes.into()).await;
    }

    /// As [`Self::write`], for a whole chunk that many connections share. hyper would copy it.
    pub(crate) async fn write_shared(&self, chunk: Bytes) {
        self.send(format!("{:X}\r\n", chunk.len()).into()).await;
        self.send(chunk).await;
        self.send(Bytes::from_static(b"\r\n")).await;
    }

    async fn send(&self, bytes: Bytes) {
        let (sender, sent) = oneshot::channel();
        *self.0.lock() = Some((bytes, sender));
        let _ = sent.await;
    }

    /// Writes the bytes that `write` has queued, if any, to `socket`. Must be called each time the
    /// socket is flushed.
    pub(crate) fn poll_send(
        &self,
        mut write: impl FnMut(&[u8]) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<()>> {
        let mut unsent = self.0.lock();
        while let Some((bytes, _)) = &mut *unsent {
            match ready!(write(bytes))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                // All bytes are written. This drops the sender, which wakes `write`.
                count if count == bytes.len() => *unsent = None,
                count => bytes.advance(count),
            }
        }
        Poll::Ready(Ok(()))
    }
}
