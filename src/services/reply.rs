//! The result type of handlers, and the encoding of large responses.

use bytes::Bytes;
use castd_actors::framework::UnsentBytes;
use castd_actors::messages::watch_hub::Chunk;
use castd_storage::Code;
use futures_util::future::ready;
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;

use super::encoder::Encoder;
use super::{Responses, ServiceError};

/// The maximum size of a response message. gRPC clients cannot receive longer messages.
pub(crate) const SEND_BYTES_MAX: usize = i32::MAX as usize;

/// Responses up to this size are not counted as unsent, because their HTTP/2 stream
/// needs about as much memory anyway.
pub(super) const SMALL_RESPONSE_BYTES: usize = 16 << 10;

/// Bytes that gRPC puts before each message: a compression flag and the length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The value of gRPC's compression flag for a message that is not compressed.
const UNCOMPRESSED: u8 = 0;

/// A handler's response: either a message, or its already encoded bytes.
pub(crate) enum Reply<M> {
    /// A message that the protocol layer still has to encode.
    Message(M),
    /// One large message as a stream of chunks, already encoded and framed for gRPC. A caller that
    /// does not speak gRPC has to decode the message again.
    Encoded(Responses<Chunk>),
}

impl<M: Message + Default> Reply<M> {
    /// Turns `message` into a reply. A small message stays as it is. A large message is encoded
    /// now, and its bytes count in `unsent` until they are sent.
    ///
    /// # Errors
    /// `ResourceExhausted` when the message is too long for gRPC.
    pub(super) fn counted(message: M, unsent: &UnsentBytes) -> Result<Self, ServiceError> {
        let length = message.encoded_len();
        if length <= SMALL_RESPONSE_BYTES {
            return Ok(Self::Message(message));
        }
        let mut frame = grpc_message_header(length as u64)?;
        frame.reserve_exact(length);
        let mut encoder = Encoder::new(frame);
        message.encode_raw(&mut encoder);
        let response_count = 1;
        let chunk = Chunk::new(encoder.into_parts(unsent), response_count);
        Ok(Self::Encoded(stream::once(ready(Ok(chunk))).boxed()))
    }

    /// The message, decoded if necessary.
    ///
    /// # Errors
    /// When a part of a large message cannot be read from the store.
    pub(super) async fn into_message(self) -> Result<M, ServiceError> {
        match self {
            Self::Message(message) => Ok(message),
            Self::Encoded(chunks) => {
                let parts: Vec<Bytes> = chunks.map_ok(|chunk| chunk.parts).try_concat().await?;
                let frame = parts.concat();
                let without_prefix = frame.get(PREFIX_BYTES..).unwrap_or_default();
                M::decode(without_prefix)
                    .map_err(|error| ServiceError::new(Code::Internal, format!("castd: {error}")))
            }
        }
    }
}

impl<M: Message> From<M> for Reply<M> {
    fn from(message: M) -> Self {
        Self::Message(message)
    }
}

/// Builds the gRPC message header for an uncompressed message of `length` bytes: the compression
/// flag, followed by the length as a big-endian `u32`.
///
/// # Errors
/// `ResourceExhausted` when the message is longer than [`SEND_BYTES_MAX`].
pub(crate) fn grpc_message_header(length: u64) -> Result<Vec<u8>, ServiceError> {
    if length > SEND_BYTES_MAX as u64 {
        let text =
            format!("grpc: trying to send message larger than max ({length} vs. {SEND_BYTES_MAX})");
        return Err(ServiceError::new(Code::ResourceExhausted, text));
    }
    let mut header = Vec::with_capacity(PREFIX_BYTES);
    header.push(UNCOMPRESSED);
    header.extend_from_slice(&(length as u32).to_be_bytes());
    Ok(header)
}
