//! A minimal gRPC client: messages are framed directly onto HTTP/2 streams.
//!
//! Owns: connections to the servers under load, and the framing of calls.
//! Receives: prost messages from the workloads.
//! Sends: HTTP/2 frames through `h2`.
//! Never: repeats a call that may have had an effect, balances or sets deadlines. The generator
//! shares its cores with the server it measures, so it avoids the layers of tonic's generated
//! clients: boxed bodies, an 8 KiB buffer for each call, a worker task for each channel.

mod batching;
mod client;
mod connection;
mod error;
mod framing;
pub(crate) mod methods;

pub(crate) use client::{GrpcClient, Method, RequestStream, ResponseChunks, ResponseStream};
pub(crate) use connection::{Connection, Endpoint, FlowControl, Security};
pub(crate) use error::CallError;
pub(crate) use framing::MessageReader;
