//! The protocols in which a member serves its [`services`](crate::services).
//!
//! | module | protocol |
//! |---|---|
//! | [`grpc`] | etcd's gRPC API |
//! | [`json`] | the same methods with JSON over HTTP |
//! | `v2` | the v2 API |
//! | [`http`] | health checks, versions, metrics |

pub mod grpc;
pub mod http;
pub mod json;
mod plain;
pub(crate) mod v2;
