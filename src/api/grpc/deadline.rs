//! Ends a call at its `grpc-timeout`. Not all clients cancel the call themselves, and a lock must
//! not go to a client that has stopped waiting.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::Frame;
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;

/// Drops `call`, or later the body of its response, when `timeout` has passed.
pub(crate) async fn with_deadline(
    timeout: Option<Duration>,
    call: impl Future<Output = Response<Body>>,
) -> Response<Body> {
    let Some(timeout) = timeout else { return call.await };
    let mut deadline = Box::pin(sleep(timeout));
    tokio::select! {
        biased;
        () = &mut deadline => deadline_exceeded().into_http(),
        response = call => response.map(|body| Body::new(DeadlineBody { body, deadline })),
    }
}

pub(crate) fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

struct DeadlineBody {
    body: Body,
    deadline: Pin<Box<Sleep>>,
}

impl http_body::Body for DeadlineBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.deadline.as_mut().poll(context).is_pending() || self.is_end_stream() {
            return Pin::new(&mut self.body).poll_frame(context);
        }
        self.body = Body::empty();
        let mut trailers = HeaderMap::new();
        deadline_exceeded().add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
