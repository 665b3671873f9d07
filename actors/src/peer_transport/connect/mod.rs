//! Opens connections to other members.
//!
//! | module | job |
//! |---|---|
//! | `ways` | decides, without I/O, which protocol and URL to try next, and with which timeouts |
//! | `connector` | runs the connection attempts that `ways` schedules |
//! | `dialer` | sockets, TLS and HTTP/1.1 |
//! | `http2` | flow-control windows and keep-alives of HTTP/2 connections |

mod backoff;
pub(super) mod connector;
pub(super) mod dialer;
pub(super) mod error;
pub mod http2;
pub(super) mod ways;
