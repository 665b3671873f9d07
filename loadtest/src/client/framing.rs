//! gRPC message framing: a compression flag (1 byte), a length (4 bytes, big endian), the
//! message.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::Message;

use super::CallError;

/// Compression flag and length.
const PREFIX_BYTES: usize = 5;
/// The largest message accepted from a server.
const MESSAGE_BYTES_MAX: usize = 1 << 30;

/// Encodes a message with its prefix in one allocation.
pub(super) fn encode<M: Message>(message: &M) -> Bytes {
    let length = message.encoded_len();
    let mut buffer = BytesMut::with_capacity(PREFIX_BYTES + length);
    buffer.put_u8(0);
    buffer.put_u32(u32::try_from(length).expect("requests are far below 4 GiB"));
    message.encode_raw(&mut buffer);
    buffer.freeze()
}

/// Returns the message of a unary response, whose body holds exactly one.
pub(super) fn unary_message(mut body: Bytes) -> Result<Bytes, CallError> {
    match framed_bytes(&body)? {
        Some(length) if length == body.len() => {
            body.advance(PREFIX_BYTES);
            Ok(body)
        }
        _ => Err(CallError::InvalidResponse(format!("{} bytes are not one message", body.len()))),
    }
}

/// Size of the first message in `buffer` with its prefix; `None` until the prefix is complete.
pub(super) fn framed_bytes(buffer: &[u8]) -> Result<Option<usize>, CallError> {
    let Some(length) = buffer.get(1..PREFIX_BYTES) else { return Ok(None) };
    let length = length.iter().fold(0, |sum, byte| (sum << 8) | usize::from(*byte));
    if buffer[0] != 0 {
        return Err(CallError::InvalidResponse("the message is compressed".into()));
    }
    if length > MESSAGE_BYTES_MAX {
        return Err(CallError::InvalidResponse(format!("the message has {length} bytes")));
    }
    Ok(Some(PREFIX_BYTES + length))
}

/// Splits a stream of DATA frames into messages. Only a message that spans several frames is
/// copied, so that a message costs neither an allocation nor a reference count.
#[derive(Debug, Default)]
pub(super) struct MessageReader {
    /// The beginning of a message whose end has not arrived.
    partial: Vec<u8>,
}

impl MessageReader {
    /// Takes the next chunk and calls `on_message` for each message that ends in it.
    pub(super) fn read(
        &mut self,
        mut chunk: &[u8],
        mut on_message: impl FnMut(&[u8]) -> Result<(), CallError>,
    ) -> Result<(), CallError> {
        while !self.partial.is_empty() {
            let wanted = framed_bytes(&self.partial)?.unwrap_or(PREFIX_BYTES);
            let (end, rest) = chunk.split_at((wanted - self.partial.len()).min(chunk.len()));
            self.partial.extend_from_slice(end);
            chunk = rest;
            if framed_bytes(&self.partial)? == Some(self.partial.len()) {
                on_message(&self.partial[PREFIX_BYTES..])?;
                self.partial.clear();
            } else if chunk.is_empty() {
                return Ok(());
            }
        }
        while let Some(end) = framed_bytes(chunk)?.filter(|end| *end <= chunk.len()) {
            on_message(&chunk[PREFIX_BYTES..end])?;
            chunk = &chunk[end..];
        }
        self.partial.extend_from_slice(chunk);
        Ok(())
    }

    /// Checks at the end of a stream that no message is incomplete.
    pub(super) fn finish(&self) -> Result<(), CallError> {
        if self.partial.is_empty() {
            Ok(())
        } else {
            Err(CallError::InvalidResponse("the stream ended within a message".into()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn framed(body: &[u8]) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend_from_slice(&u32::try_from(body.len()).unwrap().to_be_bytes());
        bytes.extend_from_slice(body);
        bytes
    }

    #[test]
    fn reader_returns_the_same_messages_for_all_chunk_sizes() {
        let bodies: [&[u8]; 4] = [b"first", b"", b"third message", b"x"];
        let stream: Vec<u8> = bodies.iter().flat_map(|body| framed(body)).collect();
        for chunk_bytes in 1..=stream.len() {
            let mut reader = MessageReader::default();
            let mut messages = Vec::new();
            for chunk in stream.chunks(chunk_bytes) {
                let keep = |message: &[u8]| {
                    messages.push(message.to_vec());
                    Ok(())
                };
                reader.read(chunk, keep).unwrap();
            }
            assert_eq!(messages, bodies, "chunks of {chunk_bytes} bytes");
            assert!(reader.finish().is_ok());
        }
    }

    #[test]
    fn incomplete_message_is_an_error_at_the_end() {
        let half = &framed(b"half")[..7];
        let mut reader = MessageReader::default();
        reader.read(half, |_| panic!("the message is incomplete")).unwrap();
        assert!(reader.finish().is_err());
        assert!(unary_message(Bytes::copy_from_slice(half)).is_err());
    }

    #[test]
    fn compressed_message_is_refused() {
        let compressed = [1, 0, 0, 0, 1, 9];
        let read = MessageReader::default().read(&compressed, |_| Ok(()));
        assert!(matches!(read, Err(CallError::InvalidResponse(_))));
        assert!(unary_message(Bytes::copy_from_slice(&compressed)).is_err());
    }

    #[test]
    fn encoded_message_has_a_prefix() {
        let encoded = encode(&"hi".to_owned());
        assert_eq!(&encoded[..5], &[0, 0, 0, 0, 4]);
        assert_eq!(unary_message(encoded).unwrap().len(), 4);
    }
}
