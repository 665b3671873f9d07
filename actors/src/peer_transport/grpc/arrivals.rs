//! Detects that the receiver of a stream is starved: it waits for bytes, and none arrive.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use axum::body::Body;
use axum::extract::Request;
use futures_util::{StreamExt, stream};

/// State of [`Arrivals`]: bytes have arrived, and the receiver is not waiting for more yet.
const BUSY: u8 = 0;
/// State of [`Arrivals`]: the receiver began to wait for bytes after the last call of
/// [`Arrivals::check_starved`].
const WAITING: u8 = 1;
/// State of [`Arrivals`]: the receiver was already waiting for bytes at the last call of
/// [`Arrivals::check_starved`].
const STARVED: u8 = 2;

/// Lets a request's handler check whether bytes of the request body are still arriving. Tracking
/// whole parcels (batches of raft messages) would be too coarse, because one parcel can take many
/// seconds on a slow network.
#[derive(Clone, Debug, Default)]
pub(super) struct Arrivals {
    /// One of [`BUSY`], [`WAITING`] and [`STARVED`].
    state: Arc<AtomicU8>,
}

impl Arrivals {
    /// Wraps the request's body so that arriving bytes are tracked. The handler finds the
    /// [`Arrivals`] in the request's extensions.
    pub(super) fn watch(mut request: Request) -> Request {
        let arrivals = Self::default();
        let state = Arc::clone(&arrivals.state);
        request.extensions_mut().insert(arrivals);
        request.map(|body| {
            let mut pieces = body.into_data_stream();
            Body::from_stream(stream::poll_fn(move |context| {
                let next = pieces.poll_next_unpin(context);
                if next.is_ready() {
                    state.store(BUSY, Relaxed);
                } else {
                    // The states are ordered `BUSY` < `WAITING` < `STARVED`. So this turns `BUSY`
                    // into `WAITING`, and leaves `STARVED` unchanged.
                    state.fetch_max(WAITING, Relaxed);
                }
                next
            }))
        })
    }

    /// Whether the receiver has waited for bytes during the whole time since the previous call of
    /// this function, without receiving any.
    pub(super) fn check_starved(&self) -> bool {
        match self.state.compare_exchange(WAITING, STARVED, Relaxed, Relaxed) {
            // The wait began after the previous call, so it is too early to tell.
            Ok(_) => false,
            // An earlier call has set `STARVED`, and any byte since then would have reset it.
            Err(state) => state == STARVED,
        }
    }
}
