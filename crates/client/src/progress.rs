//! Progress requests. Their answers let a watch of quiet keys resume after a compaction.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use castd_proto::etcdserverpb::{MemberListRequest, StatusRequest, WatchResponse};
use futures_util::{Stream, stream};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Code, Status};

use crate::retry::random;
use crate::route::{Metadata, PROBE_TIMEOUT, Route};
use crate::status::{is_broken_stream, is_token_rejected};

/// By default, a member reports progress only every ten minutes on its own.
const INTERVAL: Duration = Duration::from_mins(1);

/// The most requests of the application that wait to be sent.
const REQUESTS_MAX: usize = 8;

/// The watch id in the answer to a progress request.
const ALL_WATCHES: i64 = -1;

/// How the server of a connection treats progress requests.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Server {
    /// The server answers a progress request only after it has sent all earlier events.
    is_trusted: bool,
    /// etcd's proxy refuses progress requests, and castd's proxy makes its own.
    is_proxy: bool,
}

impl Server {
    /// Asks once for each connection. Without an answer, only castd is trusted.
    pub(crate) async fn of(route: &Route, is_castd: bool) -> Self {
        Self::ask_once(route, is_castd)
            .await
            .unwrap_or(Self { is_trusted: is_castd, is_proxy: false })
    }

    pub(crate) fn is_proxy(self) -> bool {
        self.is_proxy
    }

    pub(crate) fn answers_progress(self) -> bool {
        self.is_trusted && !self.is_proxy
    }

    async fn ask_once(route: &Route, is_castd: bool) -> Option<Self> {
        let socket = route.link.socket()?;
        let known = socket.server.get_or_try_init(|| Box::pin(Self::ask(route, is_castd)));
        timeout(2 * PROBE_TIMEOUT, known).await.ok()?.ok().copied()
    }

    async fn ask(route: &Route, is_castd: bool) -> Result<Self, Status> {
        let is_proxy = match route.clone().unary(MemberListRequest::default()).await {
            Ok(list) => list.members.iter().all(|member| member.id == 0),
            Err(status) if is_token_rejected(&status) || is_broken_stream(&status) => {
                return Err(status);
            }
            // Only a proxy with `--resolver-prefix` needs a permission for this call.
            Err(status) => status.code() == Code::PermissionDenied,
        };
        if is_castd {
            return Ok(Self { is_trusted: true, is_proxy });
        }
        let is_trusted = match route.with(Metadata::default()).unary(StatusRequest {}).await {
            Ok(status) => !castd_proto::answers_progress_early(&status.version),
            // Only newer releases require a login or a role for this call.
            Err(status)
                if is_token_rejected(&status) || status.code() == Code::PermissionDenied =>
            {
                true
            }
            Err(status) => return Err(status),
        };
        Ok(Self { is_trusted, is_proxy })
    }
}

/// The progress requests of one watch stream: those of the application, and the automatic ones.
#[derive(Debug)]
pub(crate) struct Progress {
    requests: mpsc::Sender<()>,
    state: Arc<State>,
    is_trusted: bool,
}

#[derive(Debug, Default)]
struct State {
    follows_ticks: AtomicBool,
    /// Number of the application's requests without an answer.
    unanswered: AtomicUsize,
    is_newest_automatic: AtomicBool,
}

impl Progress {
    /// Also returns a stream with an item for each request to send. It ends when `Self` is dropped.
    pub(crate) fn new() -> (Self, impl Stream<Item = ()>) {
        let (requests, asked) = mpsc::channel(REQUESTS_MAX);
        let state = Arc::<State>::default();
        // Watches that begin together must not ask together.
        let tick_at = Instant::now() + INTERVAL.mul_f64(f64::from(random()) / f64::from(u32::MAX));
        let due = DueRequests { asked, tick_at, state: Arc::clone(&state) };
        (Self { requests, state, is_trusted: false }, stream::unfold(due, DueRequests::next))
    }

    pub(crate) fn set_server(&mut self, server: Server) {
        self.is_trusted = server.is_trusted;
        self.state.follows_ticks.store(server.answers_progress(), Relaxed);
    }

    pub(crate) fn request(&self) {
        // Fails when the connection was lost, or when earlier requests wait to be sent.
        if self.requests.try_send(()).is_ok() {
            self.state.unanswered.fetch_add(1, Relaxed);
        }
    }

    /// Whether the watch has had all events up to the revision of this progress response.
    pub(crate) fn is_trusted(&self, response: &WatchResponse) -> bool {
        self.is_trusted || response.watch_id != ALL_WATCHES
    }

    /// Returns whether the application has requested this progress response, and counts that request
    /// as answered. Call this once per response.
    pub(crate) fn take_answer(&self, response: &WatchResponse) -> bool {
        if response.watch_id != ALL_WATCHES {
            return false;
        }
        let counted = self.state.unanswered.try_update(Relaxed, Relaxed, |n| n.checked_sub(1));
        // The answer to an earlier automatic request may have been counted instead.
        counted.is_ok() || !self.state.is_newest_automatic.load(Relaxed)
    }
}

struct DueRequests {
    asked: mpsc::Receiver<()>,
    /// When the next automatic request is due.
    tick_at: Instant,
    state: Arc<State>,
}

impl DueRequests {
    async fn next(mut self) -> Option<((), Self)> {
        loop {
            let is_automatic = match timeout_at(self.tick_at, self.asked.recv()).await {
                Ok(asked) => asked.map(|()| false)?,
                Err(_) => {
                    self.tick_at = Instant::now() + INTERVAL;
                    true
                }
            };
            if !is_automatic || self.state.follows_ticks.load(Relaxed) {
                self.state.is_newest_automatic.store(is_automatic, Relaxed);
                return Some(((), self));
            }
        }
    }
}

/// Whether a response only reports a revision.
pub(crate) fn is_progress(response: &WatchResponse) -> bool {
    response.events.is_empty()
        && !response.created
        && !response.canceled
        && response.compact_revision == 0
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::StreamExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn watches_that_begin_together_ask_at_different_times() {
        let began = Instant::now();
        let first_request = || async {
            let (mut progress, due) = Progress::new();
            progress.set_server(Server { is_trusted: true, is_proxy: false });
            pin!(due).next().await;
            began.elapsed().as_secs()
        };
        let mut per_second = [0; 61];
        for second in futures_util::future::join_all((0..6000).map(|_| first_request())).await {
            per_second[second as usize] += 1;
        }
        assert!(per_second.iter().all(|count| *count < 200), "{per_second:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn only_trusted_members_are_asked_and_only_requested_answers_are_passed_on() {
        let answer = WatchResponse { watch_id: ALL_WATCHES, ..WatchResponse::default() };
        let (mut progress, due) = Progress::new();
        let mut due = pin!(due);
        for (is_trusted, is_proxy, is_asked) in
            [(false, false, false), (true, true, false), (true, false, true)]
        {
            progress.set_server(Server { is_trusted, is_proxy });
            assert_eq!(timeout(2 * INTERVAL, due.next()).await.is_ok(), is_asked);
            assert_eq!(progress.is_trusted(&answer), is_trusted);
            assert!(progress.is_trusted(&WatchResponse::default()));
        }
        assert!(!progress.take_answer(&answer));
        progress.request();
        assert!(!progress.take_answer(&WatchResponse::default()));
        assert!(progress.take_answer(&answer));
    }
}
