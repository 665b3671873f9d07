//! The client of all commands: gRPC messages are framed directly onto HTTP/2 streams.
//!
//! The generator shares its cores with the server it measures, so it avoids the layers of tonic's generated
//! clients: boxed bodies, an 8 KiB buffer for each call, a worker task for each channel.
//!
//! | type | use |
//! |---|---|
//! | [`Connection`] | one member: logs in, reconnects, and adds sockets at a limit of streams |
//! | [`Channel`] | measured calls: to all members in turn, with or without failover |
//! | [`Session`] | other calls: to a chosen member, with a timeout |
//! | [`WatchStream`], [`KeepAlives`] | watchers that resume; renewals of leases |
//! | [`Scrape`] | a member's `/metrics` |

mod batching;
mod channel;
mod connection;
mod endpoint;
mod error;
mod framing;
mod keep_alive;
mod link;
mod scrape;
mod session;
mod streams;
mod watch;
mod watch_response;

pub(crate) use channel::Channel;
pub(crate) use connection::Connection;
pub(crate) use endpoint::{Endpoint, Security};
pub(crate) use error::{CallError, Violation};
pub(crate) use keep_alive::{KeepAlives, LEASE_KEEP_ALIVE};
pub(crate) use link::FlowControl;
pub(crate) use scrape::Scrape;
pub(crate) use session::Session;
use streams::{RequestStream, ResponseStream};
pub(crate) use watch::{WatchRequests, WatchStream};
pub(crate) use watch_response::{Event, WatchResponse};
