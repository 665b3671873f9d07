//! Watches that continue after a connection was lost.

use std::time::Duration;

use castd_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use tokio::time::sleep;
use tonic::Status;

use crate::progress::is_progress;
use crate::status::{has_no_leader, is_quarantined};
use crate::task::Task;
use crate::watch_stream::WatchStream;
use crate::{Client, is_connection_lost};

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The responses of one watch, as the server sends them. Dropping it cancels the watch.
/// [`Client::follow`] also handles compactions, restores and silent members.
///
/// ```no_run
/// # async fn example(client: castd_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// use castd_client::proto::etcdserverpb::WatchCreateRequest;
///
/// let mut watcher = client.watch(WatchCreateRequest { key: "a".into(), ..Default::default() });
/// loop {
///     let response = watcher.next().await?;
///     if response.compact_revision != 0 {
///         return Err("the history was compacted".into());
///     }
///     if response.canceled {
///         return Err(response.cancel_reason.into());
///     }
///     println!("{:?}", response.events);
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct Watcher {
    client: Client,
    /// With the revision after the last response.
    request: WatchCreateRequest,
    stream: Option<WatchStream>,
    /// Opens the next stream.
    opening: Option<Task<Result<WatchStream, Status>>>,
    /// The server has accepted the token since the last login.
    is_token_accepted: bool,
}

impl Client {
    /// Watches keys. It is created by the first call of [`Watcher::next`].
    pub fn watch(&self, request: WatchCreateRequest) -> Watcher {
        let client = self.clone();
        Watcher { client, request, stream: None, opening: None, is_token_accepted: true }
    }
}

impl Watcher {
    /// The next response: the creation of the watch, events, or the end if `canceled` is set. After
    /// a lost connection the watch is created again, and continues after the last event or progress.
    /// Progress is returned only with `progress_notify`, or after [`Self::request_progress`].
    ///
    /// # Cancel safety
    /// Safe to cancel in `select!`. No response is lost, and an attempt to connect goes on.
    ///
    /// # Errors
    /// When the server refuses the stream. A refused or compacted watch is a response with `canceled`.
    pub async fn next(&mut self) -> Result<WatchResponse, Status> {
        loop {
            match self.receive().await {
                Ok(response) => {
                    if self.is_token_accepted && self.forget_rejected_token(&response) {
                        self.stream = None;
                        self.is_token_accepted = false;
                        continue;
                    }
                    self.is_token_accepted = true;
                    self.advance(&response);
                    if self.is_wanted(&response) {
                        return Ok(response);
                    }
                }
                Err(status) if self.client.needs_leader && has_no_leader(&status) => {
                    // Another member may have a leader. Opening a stream tries all of them.
                    let is_only_endpoint = self.client.balancer().endpoint_count() == 1;
                    if is_only_endpoint || self.stream.take().is_none() {
                        return Err(status);
                    }
                }
                Err(status) if is_connection_lost(&status) => {
                    if let Some(stream) = self.stream.take()
                        && is_quarantined(&status)
                    {
                        self.client.balancer().leave(&stream.route.dialer);
                    }
                    self.opening = Some(self.open_after(RETRY_PAUSE));
                }
                Err(status) => return Err(status),
            }
        }
    }

    /// Whether the watch has a stream. Without one, progress requests are lost.
    pub fn is_connected(&self) -> bool {
        self.stream.is_some()
    }

    /// The first revision whose events [`Self::next`] may still return; 0 before a watch without a start
    /// revision is created.
    pub fn next_revision(&self) -> i64 {
        self.request.start_revision
    }

    /// Asks for a response with the current revision, once all earlier events were sent. etcd before
    /// 3.4.31 and 3.5.13 may answer earlier, so its answer does not advance [`Self::next_revision`].
    pub fn request_progress(&self) {
        if let Some(stream) = &self.stream {
            stream.progress.request();
        }
    }

    async fn receive(&mut self) -> Result<WatchResponse, Status> {
        if let Some(stream) = &mut self.stream {
            return stream.message().await;
        }
        let opening = self.opening.take().unwrap_or_else(|| self.open_after(Duration::ZERO));
        let opened = self.opening.insert(opening).join().await;
        self.opening = None;
        self.stream.insert(opened?).message().await
    }

    fn open_after(&self, pause: Duration) -> Task<Result<WatchStream, Status>> {
        let client = self.client.clone();
        let request = self.request.clone();
        Task::spawn(async move {
            if !pause.is_zero() {
                sleep(pause).await;
            }
            WatchStream::open(&client, request).await
        })
    }

    fn forget_rejected_token(&self, response: &WatchResponse) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.forget_rejected_token(response))
    }

    fn is_wanted(&self, response: &WatchResponse) -> bool {
        !is_progress(response)
            || self.request.progress_notify
            || self.stream.as_ref().is_some_and(|stream| stream.progress.take_answer(response))
    }

    /// Moves the start of the next attempt after this response.
    fn advance(&mut self, response: &WatchResponse) {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        let Some(stream) = &self.stream else { return };
        let is_resumable = !response.canceled && stream.is_created_resumable;
        let last = match response.events.last().and_then(|event| event.kv.as_ref()) {
            // The rest of the revision follows.
            Some(_) if response.fragment => return,
            Some(kv) => kv.mod_revision,
            None if response.created && self.request.start_revision > 0 && !is_resumable => return,
            None if is_progress(response) && !stream.progress.is_trusted(response) => return,
            None => revision,
        };
        self.request.start_revision = self.request.start_revision.max(last + 1);
    }
}
