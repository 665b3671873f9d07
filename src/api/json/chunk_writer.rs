//! Writes one HTTP/1.1 chunk in several pieces.
//!
//! hyper makes a chunk of each frame of a body, but some clients take a chunk for a whole response.
//! So the pieces of a long response bypass hyper. The body yields no frame meanwhile, and the
//! socket sends each piece when hyper flushes it, which hyper does after all its earlier output.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use parking_lot::Mutex;
use tokio::io::AsyncWrite;
use tokio::sync::oneshot;

use super::transcode::JsonPiece;

/// The unsent rest of a piece, and a sender that is dropped when the piece is sent.
type Unsent = (Bytes, oneshot::Sender<()>);

/// Connects a response body with the socket of its connection. The server puts it into the
/// extensions of each HTTP/1.1 request.
#[derive(Clone, Debug, Default)]
pub(crate) struct ChunkWriter(Arc<Mutex<Option<Unsent>>>);

impl ChunkWriter {
    /// Sends a piece of a chunk. Only a body that hyper polls may call this function.
    pub(super) async fn write(&self, piece: JsonPiece) {
        let head = piece.total_bytes.map(|length| format!("{length:X}\r\n")).unwrap_or_default();
        let end: &[u8] = if piece.is_last { b"\r\n" } else { b"" };
        let bytes = [head.as_bytes(), &piece.text, end].concat();
        drop(piece);
        let (sender, sent) = oneshot::channel();
        *self.0.lock() = Some((bytes.into(), sender));
        let _ = sent.await;
    }

    /// Writes the waiting piece to `socket`, if there is one. Must be called with each flush.
    pub(crate) fn poll_send(
        &self,
        socket: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        let mut unsent = self.0.lock();
        while let Some((bytes, _)) = &mut *unsent {
            match ready!(Pin::new(&mut *socket).poll_write(context, bytes))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count if count == bytes.len() => *unsent = None,
                count => bytes.advance(count),
            }
        }
        Poll::Ready(Ok(()))
    }
}
