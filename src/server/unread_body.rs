//! Reads the rest of a request body that its handler has not read.
//!
//! When an HTTP/2 body is dropped before its end, the server resets the stream after the response.
//! The protocol allows that, but curl then reports an error instead of the response.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Version};
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt, Limited};
use hyper::body::Incoming;

/// Maximum number of bytes to read and discard from a dropped request body. If more bytes remain,
/// or they take longer than `REST_TIMEOUT` to arrive, the stream is reset.
const REST_BYTES_MAX: usize = 1 << 20;
const REST_TIMEOUT: Duration = Duration::from_secs(2);

/// A request body that is read to its end in the background when it is dropped early.
#[derive(Debug)]
pub(crate) struct DrainedBody {
    /// Always `Some`, until `drop` takes the body out.
    body: Option<Incoming>,
    is_http2: bool,
}

impl DrainedBody {
    pub(super) fn wrap(request: Request<Incoming>) -> Request<Self> {
        let is_http2 = request.version() == Version::HTTP_2;
        request.map(|body| Self { body: Some(body), is_http2 })
    }
}

impl Body for DrainedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        let Some(body) = &mut self.body else { return Poll::Ready(None) };
        Pin::new(body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map_or_else(SizeHint::default, Incoming::size_hint)
    }
}

impl Drop for DrainedBody {
    fn drop(&mut self) {
        let Some(body) = self.body.take() else { return };
        if !self.is_http2 || body.is_end_stream() {
            return;
        }
        // There is no runtime while the member stops.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        runtime.spawn(async move {
            let mut rest = Limited::new(body, REST_BYTES_MAX);
            let discard = async { while let Some(Ok(_)) = rest.frame().await {} };
            let _ = tokio::time::timeout(REST_TIMEOUT, discard).await;
        });
    }
}
