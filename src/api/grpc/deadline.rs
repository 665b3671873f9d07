//! Ends a call when its `grpc-timeout` expires. The server must do this, because not all clients
//! cancel the call themselves. A `Lock` call, for example, must not acquire the lock after its
//! client has stopped waiting.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Response};
use http_body::Frame;
use tokio::time::{Sleep, sleep};
use tonic::Status;
use tonic::body::Body;

/// Runs `call`, and ends it with `DeadlineExceeded` once `timeout` has passed. The deadline also
/// applies while the response's body is streamed.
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

/// A response body that ends with the status `DeadlineExceeded` when its deadline passes.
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
        let has_time_left = self.deadline.as_mut().poll(context).is_pending();
        if has_time_left || self.is_end_stream() {
            return Pin::new(&mut self.body).poll_frame(context);
        }
        // The deadline has passed: drop the rest of the body, and send the status as trailers.
        self.body = Body::empty();
        let mut trailers = HeaderMap::new();
        deadline_exceeded().add_header(&mut trailers)?;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}
