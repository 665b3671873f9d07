//! etcd's services, independent of the protocol that carries them.
//!
//! A handler takes a `Call` (the shared services, and information about the caller) and a request,
//! and returns a response or a `ServiceError`. Messages are etcd's protobuf types, and streams are
//! plain [`futures_util::Stream`]s.
//!
//! Owns: validation, size limits, the space quota, timeouts, response headers, and the metrics
//! of requests. Receives: requests from [`grpc`](crate::api::grpc), health checks from
//! [`http`](crate::api::http). Sends: proposals, read indexes and watches to the
//! [`ActorSystem`](castd_actors::ActorSystem). Never does: decide anything that depends on the
//! order of the log, or keep state that a client can change.

pub(crate) mod activity;
pub(crate) mod auth;
mod call;
pub(crate) mod cluster;
mod contest;
mod duplicate_keys;
pub(crate) mod election;
mod encoder;
pub(crate) mod kv;
pub(crate) mod lease;
mod lease_ids;
pub(crate) mod lock;
pub(crate) mod maintenance;
mod pieces;
pub(crate) mod range_stream;
mod read;
mod read_threads;
mod read_time;
mod reply;
pub(crate) mod snapshot;
mod state;
mod validate;
pub(crate) mod version;
pub(crate) mod watch;

pub(crate) use crate::error::ServiceError;
pub(crate) use call::Call;
pub(crate) use pieces::PREVIEW_MARK;
pub(crate) use reply::{PREFIX_BYTES, Reply, SEND_BYTES_MAX, grpc_message_header};
pub(crate) use state::{LeaderMonitor, MESSAGE_OVERHEAD_BYTES, Phase};
pub use state::{ServiceOptions, Services};

use futures_util::stream::BoxStream;

/// The result of a handler that returns a single response, not a stream.
pub(crate) type ServiceResult<M> = Result<Reply<M>, ServiceError>;

/// The incoming requests of a streaming RPC.
pub(crate) type Requests<M> = BoxStream<'static, Result<M, ServiceError>>;

/// The outgoing responses of a streaming RPC.
pub(crate) type Responses<M> = BoxStream<'static, Result<M, ServiceError>>;
