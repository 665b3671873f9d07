//! Responses, and the encoding of large ones.

use castd_actors::{Chunk, Code};
use prost::Message;

use super::ServiceError;
use super::send_quota::ReservedQuota;

/// The longest message that is sent, in bytes: gRPC clients cannot receive longer ones.
pub(crate) const SEND_BYTES_MAX: usize = i32::MAX as usize;

/// Bytes that gRPC puts before each message: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// A response.
pub(crate) enum Reply<M> {
    /// A message that the protocol encodes.
    Message(M),
    /// One large message, encoded and framed as gRPC sends it. Another protocol has to decode it.
    Encoded(Chunk),
}

impl<M: Message + Default> Reply<M> {
    /// The message, decoded if necessary.
    pub(super) fn into_message(self) -> M {
        match self {
            Self::Message(message) => message,
            Self::Encoded(chunk) => {
                let frame = chunk.parts.concat();
                M::decode(&frame[PREFIX_BYTES..]).expect("`encode` has encoded it")
            }
        }
    }
}

impl<M: Message> From<M> for Reply<M> {
    fn from(message: M) -> Self {
        Self::Message(message)
    }
}

/// The error for a response of this many bytes.
pub(super) fn too_large(bytes: u64) -> ServiceError {
    let text = match bytes > SEND_BYTES_MAX as u64 {
        true => {
            format!("grpc: trying to send message larger than max ({bytes} vs. {SEND_BYTES_MAX})")
        }
        false => format!(
            "castd: a response of {bytes} bytes needs too much of this member's memory: read the keys \
             in several requests with a low limit"
        ),
    };
    ServiceError::new(Code::ResourceExhausted, text)
}

/// Encodes and frames a response. `quota` is returned when all of it is sent or dropped.
///
/// # Errors
/// `ResourceExhausted` when the response is longer than [`SEND_BYTES_MAX`].
pub(super) fn encode(message: &impl Message, quota: ReservedQuota) -> Result<Chunk, ServiceError> {
    let length = message.encoded_len();
    if length > SEND_BYTES_MAX {
        return Err(too_large(length as u64));
    }
    let mut frame = Vec::with_capacity(PREFIX_BYTES + length);
    // Not compressed.
    frame.push(0);
    frame.extend_from_slice(&(length as u32).to_be_bytes());
    message.encode_raw(&mut frame);
    Ok(Chunk { parts: vec![quota.hold(frame)], responses: 1 })
}
