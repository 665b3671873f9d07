//! Detects that the receiver of a stream is starved: it waits for bytes, and none arrive.

use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

use axum::body::Body;
use axum::extract::Request;
use futures::{StreamExt, stream};

/// Bytes have arrived, and the receiver has not asked for more.
const BUSY: u8 = 0;
/// The receiver began to wait after the last check.
const WAITING: u8 = 1;
/// The receiver was already waiting at the last check.
const STARVED: u8 = 2;

/// Tracks the arrival of a request body's bytes, for the request's handler. Tracking whole parcels
/// would be too coarse: on a slow network, one parcel takes many seconds.
#[derive(Clone, Debug, Default)]
pub(super) struct Arrivals(Arc<AtomicU8>);

impl Arrivals {
    /// Watches the body of a request, and adds the [`Arrivals`] to its extensions.
    pub(super) fn watch(mut request: Request) -> Request {
        let Self(state) = Self::default();
        request.extensions_mut().insert(Self(Arc::clone(&state)));
        request.map(|body| {
            let mut pieces = body.into_data_stream();
            Body::from_stream(stream::poll_fn(move |context| {
                let next = pieces.poll_next_unpin(context);
                if next.is_ready() {
                    state.store(BUSY, Relaxed);
                } else {
                    state.fetch_max(WAITING, Relaxed);
                }
                next
            }))
        })
    }

    /// Whether the receiver has been waiting since the last call, and no byte has arrived.
    pub(super) fn check_starved(&self) -> bool {
        self.0.compare_exchange(WAITING, STARVED, Relaxed, Relaxed) == Err(STARVED)
    }
}
