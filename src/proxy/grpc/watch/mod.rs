//! Merges watches: all clients that watch the same keys share one watch of the cluster.
//!
//! A client that starts at a past revision, or reads its events too slowly, gets a dedicated watch
//! until it has caught up with the shared watch.

mod feed;
mod hub;
mod outgoing;
mod resume;
mod session;
mod subscription;

pub(super) use hub::WatchHub;
pub(super) use session::serve;
