//! Counts the bytes of a large request while they arrive.
//!
//! The streams of a connection share its flow control window, so a stream that waited for memory could
//! block the streams that have it. Without memory the request is refused instead.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame};
use parking_lot::Mutex;
use tonic::Status;
use tonic::codegen::StdError;

use crate::services::uploads::Received;
use crate::services::{ServiceError, Services};

/// The body of a call with one request.
pub(super) struct Upload<B> {
    body: B,
    services: Arc<Services>,
    received: Arc<Mutex<Received>>,
}

impl<B> Upload<B> {
    pub(super) fn new(body: B, services: Arc<Services>, received: Arc<Mutex<Received>>) -> Self {
        Self { body, services, received }
    }
}

impl<B: Body<Data = Bytes, Error: Into<StdError>> + Unpin> Body for Upload<B> {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let Self { body, services, received } = self.get_mut();
        Poll::Ready(ready!(Pin::new(body).poll_frame(context)).map(|frame| {
            let frame = frame.map_err(Into::into)?;
            let counted = services
                .uploads
                .count(&mut received.lock(), frame.data_ref().map_or(0, Bytes::len));
            counted.map_err(|error| Status::from(ServiceError::from(error)))?;
            Ok(frame)
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
