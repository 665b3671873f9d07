//! Merges watches: all clients that watch the same keys share one watch of the cluster.
//!
//! A client that begins in the past, or has received its events too slowly, has a watch of its own
//! until it has reached the others.

mod feed;
mod hub;
mod outgoing;
mod resume;
mod session;
mod subscription;

pub(super) use hub::WatchHub;
pub(super) use session::serve;
