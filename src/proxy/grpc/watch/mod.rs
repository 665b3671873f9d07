//! Merges watches: all clients that watch the same keys share one watch of the cluster.
//!
//! A client that starts at a past revision, or reads its events too slowly, is behind the shared
//! watch. The proxy then opens a separate watch of the cluster for that client alone, called a
//! dedicated watch. The client returns to the shared watch once it has caught up.
//!
//! When the proxy's [memory](super::budget) runs short, a slow client loses its queued responses and
//! its dedicated watch. It keeps only its position.

mod catch_up;
mod dedicated;
mod feed;
mod hub;
mod outgoing;
mod resume;
mod session;
mod subscription;
mod upstream;

pub(super) use hub::WatchHub;
pub(super) use session::serve;
