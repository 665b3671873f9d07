//! The encoding of a call with one response.

use std::marker::PhantomData;

use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

use crate::Rpc;

/// The first size of each buffer. Most messages fit, and tonic's 8 KiB are much slower to allocate.
const BUFFER_BYTES: usize = 512;
/// tonic's default for the bytes that a stream collects before it sends them.
const YIELD_BYTES: usize = 32 * 1024;

/// Protobuf, with small buffers.
pub(crate) struct UnaryCodec<R>(PhantomData<R>);

impl<R> Default for UnaryCodec<R> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<R: Rpc> Codec for UnaryCodec<R> {
    type Encode = R;
    type Decode = R::Response;
    type Encoder = ProstEncoder<R>;
    type Decoder = ProstDecoder<R::Response>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES))
    }
}
