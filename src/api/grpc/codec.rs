//! The codec of all calls: prost, with metrics of messages and bytes.

use std::marker::PhantomData;
use std::sync::Arc;

use bytes::Buf;
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

use crate::methods::Method;
use crate::metrics::Metrics;

/// Initial size of the buffers for requests and responses. Small, because each call has two and
/// most messages are.
const BUFFER_BYTES: usize = 1024;

/// Ready messages of a stream are sent together up to about this size.
const YIELD_BYTES: usize = 32 * 1024;

/// Decodes `D` and encodes `E` for one method.
pub(super) struct CountingCodec<E, D> {
    metrics: Arc<Metrics>,
    method: Method,
    messages: PhantomData<fn(D) -> E>,
}

impl<E, D> CountingCodec<E, D> {
    pub(super) fn new(metrics: &Arc<Metrics>, method: Method) -> Self {
        Self { metrics: Arc::clone(metrics), method, messages: PhantomData }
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
        Counting::new(&self.metrics, self.method)
    }

    fn decoder(&mut self) -> Counting<D> {
        Counting::new(&self.metrics, self.method)
    }
}

/// One direction of a [`CountingCodec`].
pub(super) struct Counting<M> {
    metrics: Arc<Metrics>,
    method: Method,
    /// Initial size of the buffer.
    buffer_bytes: usize,
    message: PhantomData<fn() -> M>,
}

impl<M> Counting<M> {
    fn new(metrics: &Arc<Metrics>, method: Method) -> Self {
        Self {
            metrics: Arc::clone(metrics),
            method,
            buffer_bytes: BUFFER_BYTES,
            message: PhantomData,
        }
    }

    /// For a stream that is idle most of the time. Allocates no buffer before the first message.
    pub(super) fn without_buffer(metrics: &Arc<Metrics>, method: Method) -> Self {
        Self { buffer_bytes: 0, ..Self::new(metrics, method) }
    }
}

impl<M: Message + 'static> Encoder for Counting<M> {
    type Item = M;
    type Error = Status;

    fn encode(&mut self, message: M, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let bytes = message.encoded_len();
        buffer.reserve(bytes);
        message.encode(buffer).map_err(|error| Status::internal(error.to_string()))?;
        self.metrics.calls.record_sent(self.method, bytes);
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
        self.metrics.calls.record_received(self.method, buffer.remaining());
        M::decode(buffer).map(Some).map_err(|error| {
            Status::internal(format!("grpc: error unmarshalling request: {error}"))
        })
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(self.buffer_bytes, YIELD_BYTES)
    }
}
