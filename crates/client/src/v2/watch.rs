//! Watches of the v2 API: one request for each change.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::{Stream, StreamExt};
use http::Method;
use tokio::time::sleep;

use super::Response;
use super::transport::{Request, Transport};
use crate::Result;
use crate::retry::RETRY_PAUSE;
use crate::task::Task;

/// A [`Stream`] of changes. It continues at another member when its own member fails, is silent or has no quorum.
/// It ends after a refusal, such as [`HISTORY_CLEARED`](super::ApiError::HISTORY_CLEARED).
///
/// ```no_run
/// # async fn example(client: castd_client::v2::Client) -> castd_client::Result<()> {
/// let config = client.get("/config").recursive().await?;
/// let mut changes = client.watch("/config", config.index);
/// while let Some(change) = changes.next().await {
///     println!("{:?}", change?.node);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "it begins when it is polled"]
pub struct Watcher {
    transport: Arc<Transport>,
    key: String,
    /// The index of the last change that was returned.
    index: u64,
    waiting: Option<Task<Result<Response>>>,
    is_ended: bool,
}

impl Watcher {
    pub(super) fn new(transport: Arc<Transport>, key: &str, index: u64) -> Self {
        Self { transport, key: key.to_owned(), index, waiting: None, is_ended: false }
    }

    /// The next change. `None` only after an error.
    ///
    /// # Cancel safety
    /// Safe to cancel in `select!`. No change is lost.
    pub async fn next(&mut self) -> Option<Result<Response>> {
        StreamExt::next(self).await
    }

    fn start(&self) -> Task<Result<Response>> {
        let mut request = Request::new(Method::GET, &self.key);
        request.parameters.insert("wait", true.to_string());
        request.parameters.insert("recursive", true.to_string());
        request.parameters.insert("waitIndex", self.index.saturating_add(1).to_string());
        let transport = Arc::clone(&self.transport);
        Task::spawn(async move {
            loop {
                match transport.read(&request).await {
                    Err(error) if error.is_temporary() => sleep(RETRY_PAUSE).await,
                    result => return result,
                }
            }
        })
    }
}

impl Stream for Watcher {
    type Item = Result<Response>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.is_ended {
            return Poll::Ready(None);
        }
        let waiting = self.waiting.take().unwrap_or_else(|| self.start());
        let mut result = ready!(self.waiting.insert(waiting).poll_join(context));
        self.waiting = None;
        match &mut result {
            Ok(change) => {
                change.index = change.node.modified_index;
                self.index = change.index;
            }
            Err(_) => self.is_ended = true,
        }
        Poll::Ready(Some(result))
    }
}
