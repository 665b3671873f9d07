//! Decompresses requests before tonic reads them. Responses are never compressed.
//!
//! tonic's own gzip support is not used. It would decompress on the network thread, and would
//! bypass the pool of requests. A compressed request of 2 KiB can expand to 2 MiB, and
//! take several milliseconds to decompress.

use std::io::Read;

use bytes::{Buf, Bytes, BytesMut};
use castd_actors::framework::Pool;
use castd_common::go::too_large;
use flate2::bufread::MultiGzDecoder;
use futures_util::stream;
use http::{HeaderMap, HeaderName, Request};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;

use crate::api::received::Received;
use crate::services::{PREFIX_BYTES, grpc_message_header};

static ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");

/// The value of the compression flag (a message's first byte) if the message is compressed. Each
/// message has its own flag, because a client may leave some messages uncompressed.
const COMPRESSED: u8 = 1;

/// Limits the number of threads that decompress at the same time. A decompressed message is charged
/// to the memory budget for requests only once it is complete, so this also limits the memory that
/// is not charged yet.
static THREADS: Semaphore = Semaphore::const_new(2);

/// Whether the request declares a compression in its `grpc-encoding` header.
pub(super) fn is_compressed(headers: &HeaderMap) -> bool {
    headers.get(&ENCODING).is_some_and(|encoding| encoding != "identity")
}

/// Returns `request` with a body that decompresses each message. `max_bytes` limits a message's
/// size both before and after decompression. The stream counts in `pool`,
/// with the size of its longest message.
///
/// # Errors
/// `Unimplemented` for an encoding other than gzip.
pub(crate) fn decompress(
    mut request: Request<Body>,
    max_bytes: usize,
    pool: &Pool,
) -> Result<Request<Body>, Status> {
    let Some(encoding) = request.headers_mut().remove(&ENCODING) else { return Ok(request) };
    match encoding.as_bytes() {
        b"" | b"identity" => return Ok(request),
        b"gzip" => {}
        _ => {
            let text =
                format!("grpc: Decompressor is not installed for grpc-encoding {encoding:?}");
            return Err(Status::unimplemented(text));
        }
    }
    request.headers_mut().remove(http::header::CONTENT_LENGTH);
    Ok(request.map(|body| {
        let buffer = BytesMut::new();
        let pool = pool.clone();
        let received = Received::default();
        let messages = Messages { body, buffer, max_bytes, pool, received };
        Body::new(StreamBody::new(stream::try_unfold(messages, |mut messages| async {
            let message = messages.next().await?;
            Ok::<_, Status>(message.map(|message| (Frame::data(message), messages)))
        })))
    }))
}

/// Splits a request's body into messages, and decompresses them.
struct Messages {
    body: Body,
    /// Bytes that were received, and not yet returned as a message.
    buffer: BytesMut,
    max_bytes: usize,
    pool: Pool,
    /// Counts the largest message, because tonic keeps a buffer of that size while the stream is open.
    received: Received,
}

impl Messages {
    /// Returns the next message, decompressed if necessary, including its gRPC prefix. `None` at
    /// the end of the body.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(message) = self.receive().await? else { return Ok(None) };
        let compression_flag = message[0];
        if compression_flag != COMPRESSED {
            return Ok(Some(message));
        }
        let max_bytes = self.max_bytes;
        // The blocking task owns the permit, because the task keeps running even if the call is
        // canceled.
        let permit = THREADS.acquire().await.expect("the semaphore is never closed");
        let inflating = tokio::task::spawn_blocking(move || (inflate(&message, max_bytes), permit));
        let (inflated, _permit) =
            inflating.await.map_err(|error| Status::internal(format!("castd: {error}")))?;
        let message = inflated?;
        self.received.count(&self.pool, message.len())?;
        Ok(Some(message))
    }

    /// Reads the next message, including its gRPC prefix, without decompressing it. `None` at the
    /// end of the body.
    async fn receive(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            // The prefix is a compression flag of one byte, followed by the message's length.
            if let Some(mut length_field) = self.buffer.get(1..PREFIX_BYTES) {
                let length = length_field.get_u32() as usize;
                if length > self.max_bytes {
                    return Err(Status::resource_exhausted(too_large(length, self.max_bytes)));
                }
                if self.buffer.len() >= PREFIX_BYTES + length {
                    return Ok(Some(self.buffer.split_to(PREFIX_BYTES + length).freeze()));
                }
            }
            // Between two messages, a stream may be silent for any time.
            let frame = if self.buffer.is_empty() {
                self.body.frame().await
            } else {
                self.received.wait_for(self.body.frame()).await?
            };
            match frame.transpose()? {
                Some(frame) => {
                    if let Ok(data) = frame.into_data() {
                        self.buffer.extend_from_slice(&data);
                    }
                }
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(Status::internal("unexpected EOF")),
            }
            self.received.count(&self.pool, self.buffer.len())?;
        }
    }
}

/// Decompresses a message. Both `compressed` and the result begin with gRPC's message prefix.
fn inflate(compressed: &[u8], max_bytes: usize) -> Result<Bytes, Status> {
    let mut message = vec![0; PREFIX_BYTES];
    // Read one byte more than allowed, to detect a message that is too large.
    let length = MultiGzDecoder::new(&compressed[PREFIX_BYTES..])
        .take((max_bytes as u64).saturating_add(1))
        .read_to_end(&mut message)
        .map_err(|error| {
            Status::internal(format!("grpc: failed to decompress the message: {error}"))
        })?;
    if length > max_bytes {
        let text =
            format!("grpc: received message after decompression larger than max {max_bytes}");
        return Err(Status::resource_exhausted(text));
    }
    message[..PREFIX_BYTES].copy_from_slice(&grpc_message_header(length as u64)?);
    Ok(message.into())
}
