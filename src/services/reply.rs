//! Responses, and the encoding of large ones.

use bytes::Bytes;
use castd_actors::{Chunk, Code};
use futures::future::ready;
use futures::{StreamExt, TryStreamExt, stream};
use prost::Message;

use super::budget::ResponseBudget;
use super::encoder::Encoder;
use super::{Responses, ServiceError};

/// The longest message that is sent, in bytes: gRPC clients cannot receive longer messages.
pub(crate) const SEND_BYTES_MAX: usize = i32::MAX as usize;

/// Responses up to this size need no budget: they take about as much memory as their stream.
pub(super) const SMALL_RESPONSE_BYTES: usize = 16 << 10;

/// Bytes that gRPC puts before each message: a compression flag and the length.
pub(crate) const PREFIX_BYTES: usize = 5;

/// A response.
pub(crate) enum Reply<M> {
    /// A message that the protocol encodes.
    Message(M),
    /// One large message in pieces, encoded and framed as gRPC sends it. Another protocol has to
    /// decode it.
    Encoded(Responses<Chunk>),
}

impl<M: Message + Default> Reply<M> {
    /// Encodes a message unless it is small, and counts it in the budget until it is sent.
    ///
    /// # Errors
    /// As [`prefix`].
    pub(super) fn counted(message: M, budget: &ResponseBudget) -> Result<Self, ServiceError> {
        let length = message.encoded_len();
        if length <= SMALL_RESPONSE_BYTES {
            return Ok(Self::Message(message));
        }
        let mut frame = prefix(length as u64)?;
        frame.reserve_exact(length);
        let mut encoder = Encoder::new(frame);
        message.encode_raw(&mut encoder);
        let chunk = Chunk::new(encoder.into_parts(budget), 1);
        Ok(Self::Encoded(stream::once(ready(Ok(chunk))).boxed()))
    }

    /// The message, decoded if necessary.
    ///
    /// # Errors
    /// When a piece cannot be read.
    pub(super) async fn into_message(self) -> Result<M, ServiceError> {
        match self {
            Self::Message(message) => Ok(message),
            Self::Encoded(chunks) => {
                let parts: Vec<Bytes> = chunks.map_ok(|chunk| chunk.parts).try_concat().await?;
                M::decode(parts.concat().get(PREFIX_BYTES..).unwrap_or_default())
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

/// The bytes that gRPC puts before an uncompressed message of this length.
///
/// # Errors
/// `ResourceExhausted` when the message is longer than [`SEND_BYTES_MAX`].
pub(crate) fn prefix(length: u64) -> Result<Vec<u8>, ServiceError> {
    if length > SEND_BYTES_MAX as u64 {
        let text =
            format!("grpc: trying to send message larger than max ({length} vs. {SEND_BYTES_MAX})");
        return Err(ServiceError::new(Code::ResourceExhausted, text));
    }
    Ok([&[0][..], &(length as u32).to_be_bytes()].concat())
}
