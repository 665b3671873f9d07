//! The protocols through which clients reach a member's [`services`](crate::services).
//!
//! | module | protocol |
//! |---|---|
//! | [`grpc`] | etcd's gRPC API |
//! | [`json`] | the gRPC methods as JSON over HTTP |
//! | `v2` | the v2 API |
//! | [`http`] | health checks, versions, metrics |

pub mod grpc;
pub mod http;
pub mod json;
mod plain;
mod received;
pub(crate) mod v2;
