//! The tonic codec for gRPC calls. It encodes and decodes with prost, and counts messages and bytes
//! for the metrics.

use std::marker::PhantomData;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::diagnostics::CallRecord;

/// Initial size of the buffers for requests and responses. Small, because each call has two buffers
/// and most messages are short.
const BUFFER_BYTES: usize = 1024;

/// Size limit for batching stream responses: tonic combines messages that are ready into one body
/// chunk, until the chunk reaches this size.
const YIELD_BYTES: usize = 32 * 1024;

/// The codec of one call. Decodes requests of type `D`, and encodes responses of type `E`.
pub(super) struct CountingCodec<E, D> {
    record: Arc<CallRecord>,
    messages: PhantomData<fn(D) -> E>,
}

impl<E, D> CountingCodec<E, D> {
    pub(super) fn new(record: &Arc<CallRecord>) -> Self {
        Self { record: Arc::clone(record), messages: PhantomData }
    }
}

impl<E, D> Codec for CountingCodec<E, D>
where
    E: Message + 'static,
    D: Message + Default + 'static,
{
    type Encode = E;
    type Decode = D;
    type Encoder = Counting<E>;
    type Decoder = Counting<D>;

    fn encoder(&mut self) -> Counting<E> {
        Counting::new(&self.record)
    }

    fn decoder(&mut self) -> Counting<D> {
        Counting::new(&self.record)
    }
}

/// The encoder or the decoder of a [`CountingCodec`], for messages of type `M`.
pub(super) struct Counting<M> {
    record: Arc<CallRecord>,
    /// Initial size of tonic's buffer for encoding or decoding messages.
    buffer_bytes: usize,
    message: PhantomData<fn() -> M>,
}

impl<M> Counting<M> {
    fn new(record: &Arc<CallRecord>) -> Self {
        Self { record: Arc::clone(record), buffer_bytes: BUFFER_BYTES, message: PhantomData }
    }

    /// Creates an encoder or decoder that allocates no buffer before the first message. This saves
    /// memory for streams that are idle most of the time.
    pub(super) fn without_buffer(record: &Arc<CallRecord>) -> Self {
        Self { buffer_bytes: 0, ..Self::new(record) }
    }
}

impl<M: Message + 'static> Encoder for Counting<M> {
    type Item = M;
    type Error = Status;

    fn encode(&mut self, message: M, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        // Encoding into a `Vec` and copying it is faster than encoding into tonic's buffer. prost
        // writes numbers byte by byte, and each write to tonic's buffer costs a function call.
        let bytes = message.encode_to_vec();
        buffer.put_slice(&bytes);
        self.record.sent(bytes.len());
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(self.buffer_bytes, YIELD_BYTES)
    }
}

impl<M: Message + Default> Decoder for Counting<M> {
    type Item = M;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<M>, Status> {
        self.record.received(buffer.remaining());
        M::decode(buffer).map(Some).map_err(|error| {
            Status::internal(format!("grpc: error unmarshalling request: {error}"))
        })
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(self.buffer_bytes, YIELD_BYTES)
    }
}
