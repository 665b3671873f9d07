//! The further connections to an endpoint that carry its watches, so that calls do not wait behind
//! them. The proxy also has such connections for calls whose responses may stay unread.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::Client;
use crate::link::Link;
use crate::relay::{SharedWindow, WINDOW_BYTES_MAX};
use crate::route::{Metadata, PROBE_TIMEOUT, Route};
use crate::rpc::CallKind;
use crate::status::{has_no_leader, is_connection_lost};
use crate::task::Task;

/// The streams of the first connection. Each further connection gets four times as many, up to
/// [`STREAMS_MAX`].
const FIRST_STREAMS: usize = 8;
const STREAMS_MAX: usize = 4096;
/// Stands for the limit of a server that has not told it.
const ASSUMED_STREAMS_MAX: usize = 64;
/// The streams that a connection keeps free for probes, if the server limits its streams.
const PROBE_STREAMS: usize = 2;

const WINDOW_BYTES_MIN: usize = 16 << 10;
/// With the n-th stream, windows get the budget divided by n and by this number. So the windows of
/// tens of thousands of streams together stay within the budget.
const WINDOW_DIVISOR: usize = 8;

/// How often a connection asks whether its member has a leader.
const LEADER_INTERVAL: Duration = Duration::from_secs(2);

/// The connections for streams that belong to one link.
#[derive(Debug, Default)]
pub(crate) struct StreamLinks {
    shared_window: Mutex<Option<Arc<StreamLink>>>,
    watches: Mutex<Vec<Arc<StreamLink>>>,
    calls: Mutex<Vec<Arc<StreamLink>>>,
}

/// Selects the connections for a stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A watch whose responses are read at once; see [`SharedWindow`].
    PromptWatch,
    Watch,
    Call,
}

#[derive(Debug)]
struct StreamLink {
    link: Arc<Link>,
    /// Cancelled when the streams must leave this connection.
    retired: CancellationToken,
    /// Runs while a stream holds it.
    supervisor: Mutex<Weak<Task<()>>>,
}

/// The place of one stream on a connection.
#[derive(Debug)]
pub struct StreamPermit {
    /// The holders of this `Arc` are the connection's streams, and the list of connections.
    shared: Arc<StreamLink>,
    supervisor: Option<Arc<Task<()>>>,
}

impl StreamLink {
    fn new(link: Arc<Link>) -> Arc<Self> {
        Arc::new(Self { link, retired: CancellationToken::new(), supervisor: Mutex::default() })
    }
}

impl StreamLinks {
    /// Takes a place on the first connection that has room. `streams_max` is the server's limit.
    fn reserve(
        &self,
        base: &Link,
        purpose: Purpose,
        streams_max: usize,
        windows_bytes: usize,
    ) -> StreamPermit {
        let allowed = streams_max.saturating_sub(PROBE_STREAMS).max(1);
        if purpose == Purpose::PromptWatch {
            let SharedWindow { connection_bytes, stream_bytes } = SharedWindow::new(windows_bytes);
            let open = || StreamLink::new(base.for_streams(stream_bytes, Some(connection_bytes)));
            let mut link = self.shared_window.lock();
            if let Some(permit) = take_place(link.get_or_insert_with(open), allowed, open) {
                return permit;
            }
        }
        let mut links =
            if purpose == Purpose::Call { self.calls.lock() } else { self.watches.lock() };
        let mut capacity = FIRST_STREAMS.min(allowed);
        let mut total = 0;
        for position in 0.. {
            total += capacity;
            let window_bytes =
                (windows_bytes / WINDOW_DIVISOR / total).clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
            let open = || StreamLink::new(base.for_streams(window_bytes, None));
            if position == links.len() {
                links.push(open());
            }
            if let Some(permit) = take_place(&mut links[position], capacity, open) {
                return permit;
            }
            capacity = (4 * capacity).min(allowed).min(STREAMS_MAX);
        }
        unreachable!("a new connection has room")
    }
}

/// `None` if the connection is full. `open` replaces a retired connection.
fn take_place(
    shared: &mut Arc<StreamLink>,
    capacity: usize,
    open: impl FnOnce() -> Arc<StreamLink>,
) -> Option<StreamPermit> {
    if shared.retired.is_cancelled() {
        *shared = open();
    }
    let has_room = Arc::strong_count(shared) <= capacity;
    has_room.then(|| StreamPermit { shared: Arc::clone(shared), supervisor: None })
}

impl Route {
    /// A route to the same endpoint on a connection for streams, and the place of one stream.
    pub(crate) async fn apart(
        self,
        purpose: Purpose,
        windows_bytes: usize,
    ) -> Result<(Self, StreamPermit), Status> {
        if self.link.endpoint.streams_max().is_none() {
            // The connection of the calls learns the limit.
            let probed = self.with(Metadata::default()).probe().await;
            if let Err(status) = probed
                && is_connection_lost(&status)
            {
                return Err(status);
            }
        }
        Ok(self.apart_at_once(purpose, windows_bytes))
    }

    /// As [`Self::apart`], without waiting for the server's limit of streams.
    pub(crate) fn apart_at_once(
        &self,
        purpose: Purpose,
        windows_bytes: usize,
    ) -> (Self, StreamPermit) {
        let streams_max = self.link.endpoint.streams_max().unwrap_or(ASSUMED_STREAMS_MAX);
        let permit =
            self.link.stream_links.reserve(&self.link, purpose, streams_max, windows_bytes);
        (Self { link: Arc::clone(&permit.shared.link), ..self.clone() }, permit)
    }
}

impl StreamPermit {
    /// Retires the connection of `route` once its member has no leader, and another member has one.
    /// Unlike streams that require a leader, its streams go on while no member has a leader.
    pub(crate) fn supervise(&mut self, client: &Client, route: &Route) {
        let mut running = self.shared.supervisor.lock();
        let supervisor = running.upgrade().unwrap_or_else(|| {
            let client = client.with_token(None).require_leader();
            let route = route.with(Metadata::WITH_LEADER);
            let retired = self.shared.retired.clone();
            Arc::new(Task::spawn(async move {
                wait_for_leader_elsewhere(&client, &route).await;
                retired.cancel();
            }))
        });
        *running = Arc::downgrade(&supervisor);
        self.supervisor = Some(supervisor);
    }

    pub(crate) async fn retired(&self) {
        self.shared.retired.cancelled().await;
    }
}

async fn wait_for_leader_elsewhere(client: &Client, route: &Route) {
    // Only the member's own answer counts. A slow member may have a leader.
    let is_leaderless = || async {
        let answer = timeout(PROBE_TIMEOUT, route.clone().probe()).await;
        matches!(answer, Ok(Err(status)) if has_no_leader(&status))
    };
    let mut was_leaderless = false;
    loop {
        sleep(LEADER_INTERVAL).await;
        // An election is usually over by the second probe.
        if was_leaderless {
            let search = client.on_healthy_member(CallKind::Sticky, Route::probe);
            let is_found = matches!(timeout(3 * PROBE_TIMEOUT, search).await, Ok(Ok(())));
            if is_found && is_leaderless().await {
                return;
            }
        }
        was_leaderless = is_leaderless().await;
    }
}
