//! A protobuf codec with smaller buffers than tonic's default.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::{BufferSettings, Codec};
use tonic_prost::{ProstDecoder, ProstEncoder};

/// The first size of each buffer. Most messages fit, and tonic's 8 KiB are much slower to allocate.
const BUFFER_BYTES: usize = 512;
/// tonic's default for the bytes that a stream collects before it sends them.
const YIELD_BYTES: usize = 32 * 1024;

/// Protobuf, with small buffers.
#[derive(Debug)]
pub struct SmallCodec<Request, Response>(PhantomData<(Request, Response)>);

impl<Request, Response> Default for SmallCodec<Request, Response> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<Request: Message + 'static, Response: Message + Default + 'static> Codec
    for SmallCodec<Request, Response>
{
    type Encode = Request;
    type Decode = Response;
    type Encoder = ProstEncoder<Request>;
    type Decoder = ProstDecoder<Response>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, YIELD_BYTES))
    }
}
