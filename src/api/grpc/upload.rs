//! Receives the message of a unary call, and counts it in the pool of requests as it arrives.
//!
//! A request that does not fit into the pool is refused instead of waiting. All streams of a
//! connection share one flow control window. A waiting request could use up that window, and so
//! block the requests that must finish to free the memory.
//!
//! The message is collected in small blocks, and tonic gets it once it is complete. tonic would
//! allocate the whole length at once, and the allocator is slow to reuse such large buffers. tonic
//! would also wait until the client ends its stream, whereas grpc-go answers at once.

use bytes::Bytes;
use castd_actors::framework::Pool;
use futures_util::stream;
use http_body::{Body, Frame};
use http_body_util::{BodyExt, StreamBody};
use smallvec::SmallVec;
use tonic::Status;
use tonic::codegen::StdError;

use super::decoded_size::lists_bytes;
use crate::api::received::Received;
use crate::methods::Method;
use crate::services::{PREFIX_BYTES, ServiceError};

const BLOCK_BYTES: usize = 32 << 10;

type Blocks = SmallVec<Bytes, 1>;

/// Returns the body for tonic, which also reports any error, and the request's share of `pool`.
pub(crate) async fn receive<B: Body<Data = Bytes, Error: Into<StdError>> + Unpin>(
    body: &mut B,
    method: Option<Method>,
    pool: &Pool,
    length_max: usize,
) -> (impl Body<Data = Bytes, Error = StdError> + Send + use<B>, Received) {
    let mut received = Received::default();
    let mut blocks = Blocks::new();
    let collecting = async {
        let mut block = Vec::new();
        let mut arrived_bytes = 0;
        while let Some(frame) = received.wait_for(body.frame()).await? {
            let Ok(data) = frame.map_err(Into::into)?.into_data() else { break };
            arrived_bytes += data.len();
            received.count(pool, arrived_bytes)?;
            if arrived_bytes == data.len() && is_ready(&data, arrived_bytes, length_max) {
                blocks.push(data);
                break;
            }
            if block.len() >= PREFIX_BYTES && block.len() + data.len() > BLOCK_BYTES {
                blocks.push(std::mem::replace(&mut block, Vec::with_capacity(BLOCK_BYTES)).into());
            }
            block.extend_from_slice(&data);
            if is_ready(blocks.first().map_or(&block, |first| first), arrived_bytes, length_max) {
                break;
            }
        }
        if !block.is_empty() {
            blocks.push(block.into());
        }
        if arrived_bytes <= length_max.saturating_add(PREFIX_BYTES) {
            let decoded_bytes = lists_bytes(method, &blocks, pool)
                .map_err(|error| Status::from(ServiceError::from(error)))?;
            received.count(pool, arrived_bytes + decoded_bytes)?;
        }
        Ok::<_, StdError>(())
    };
    let error = collecting.await.err();
    if error.is_some() {
        blocks.clear();
    }
    let frames = blocks.into_iter().map(|block| Ok(Frame::data(block))).chain(error.map(Err));
    (StreamBody::new(stream::iter(frames)), received)
}

/// Whether a message is complete, or announces more than `length_max`, so that tonic will refuse it.
/// `start` is its beginning, and `arrived_bytes` includes its prefix.
fn is_ready(start: &[u8], arrived_bytes: usize, length_max: usize) -> bool {
    let Some(&[_compression_flag, length @ ..]) = start.first_chunk::<PREFIX_BYTES>() else {
        return false;
    };
    let length = u32::from_be_bytes(length) as usize;
    length > length_max || arrived_bytes - PREFIX_BYTES >= length
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;

    use super::*;

    #[tokio::test]
    async fn message_is_passed_on_with_its_last_byte_in_frames_of_any_size() {
        let length = 3 * BLOCK_BYTES + 7;
        let mut message = vec![0];
        message.extend((length as u32).to_be_bytes());
        message.extend((0..length).map(|n| n as u8));
        for frame_bytes in [1, 4, 5, 16_384, BLOCK_BYTES + 1, length, message.len()] {
            let frames = message.chunks(frame_bytes).map(Bytes::copy_from_slice).map(Frame::data);
            let frames = stream::iter(frames).chain(stream::pending()).map(Ok::<_, Status>);
            let pool = Pool::new(1 << 20);
            let (body, received) = receive(&mut StreamBody::new(frames), None, &pool, length).await;
            assert!(body.collect().await.unwrap().to_bytes() == message, "{frame_bytes}");
            assert!(pool.used() > 0);
            drop(received);
        }
    }
}
