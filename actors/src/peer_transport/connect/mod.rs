//! Opens connections to other members.
//!
//! | module | job |
//! |---|---|
//! | `ways` | the core, without I/O: which protocol and URL to try when, and with which timeouts |
//! | `connector` | makes the attempts that the core asks for |
//! | `dialer` | sockets, TLS and HTTP/1.1 |
//! | `grpc` | gRPC on a socket |
//! | `callback` | sockets that the peer opens |
//! | `http2` | windows and liveness of HTTP/2 connections |

mod backoff;
pub(super) mod callback;
pub(super) mod connector;
pub(super) mod dialer;
pub(super) mod error;
pub(super) mod grpc;
pub mod http2;
pub(super) mod ways;
