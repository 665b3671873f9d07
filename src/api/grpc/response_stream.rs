//! A stream of responses that can be ended from outside, for example when the member shuts down or
//! has no leader.

use std::pin::Pin;
use std::task::{Context, Poll};

use castd_storage::Error;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use tonic::{Code, Status};

use super::recorder::CallRecorder;
use crate::services::ServiceError;

/// Wraps a handler's stream of responses. Converts errors to gRPC statuses, and records how the
/// call ended. Ends the stream early if an outside event requires it, such as a shutdown.
pub(super) struct ResponseStream<S> {
    /// The handler's stream. It is dropped as soon as the call ends, to free its resources in the
    /// actors.
    responses: Option<S>,
    /// Resolves when the stream must end early, with the error to send to the client.
    interruption: BoxFuture<'static, Error>,
    recorder: Option<CallRecorder>,
}

impl<S> ResponseStream<S> {
    pub(super) fn new(
        responses: S,
        interruption: BoxFuture<'static, Error>,
        recorder: Option<CallRecorder>,
    ) -> Self {
        Self { responses: Some(responses), interruption, recorder }
    }

    /// Drops the handler's stream, and records that the call ended with `code`.
    fn end(&mut self, code: Code) {
        self.responses = None;
        if let Some(mut recorder) = self.recorder.take() {
            recorder.set_code(code);
        }
    }

    /// Ends the call with `error`, and returns the error as the stream's last item.
    fn fail<T>(&mut self, error: ServiceError) -> Poll<Option<Result<T, Status>>> {
        let status = Status::from(error);
        self.end(status.code());
        Poll::Ready(Some(Err(status)))
    }
}

impl<T, S: Stream<Item = Result<T, ServiceError>> + Unpin> Stream for ResponseStream<S> {
    type Item = Result<T, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        let Some(responses) = &mut this.responses else { return Poll::Ready(None) };
        match Pin::new(responses).poll_next(context) {
            Poll::Ready(Some(Ok(response))) => Poll::Ready(Some(Ok(response))),
            Poll::Ready(Some(Err(error))) => this.fail(error),
            Poll::Ready(None) => {
                this.end(Code::Ok);
                Poll::Ready(None)
            }
            // The interruption is polled only while no response is ready, to keep busy streams
            // fast.
            Poll::Pending => match this.interruption.as_mut().poll(context) {
                Poll::Ready(error) => this.fail(error.into()),
                Poll::Pending => Poll::Pending,
            },
        }
    }
}
