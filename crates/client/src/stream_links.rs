//! The further connections to an endpoint that carry its watches, so that calls do not wait behind
//! them.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::Client;
use crate::link::Link;
use crate::route::{Metadata, PROBE_TIMEOUT, Route};
use crate::rpc::CallKind;
use crate::status::{has_no_leader, is_connection_lost};
use crate::task::Task;

/// The streams of the first connection. Each further connection gets twice as many, up to
/// [`STREAMS_MAX`].
const FIRST_STREAMS: usize = 64;
const STREAMS_MAX: usize = 4096;
/// The streams that a connection keeps free for probes, if the server limits its streams.
const PROBE_STREAMS: usize = 2;

const WINDOW_BYTES_MIN: usize = 16 << 10;
const WINDOW_BYTES_MAX: usize = 2 << 20;
/// With the n-th stream, windows get the budget divided by n and by this number. So the windows of
/// tens of thousands of streams together stay within the budget.
const WINDOW_DIVISOR: usize = 8;

/// How often a connection asks whether its member has a leader.
const LEADER_INTERVAL: Duration = Duration::from_secs(2);

/// The connections for streams that belong to one link.
#[derive(Debug, Default)]
pub(crate) struct StreamLinks(Mutex<Vec<Arc<StreamLink>>>);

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

impl StreamLinks {
    /// Takes a place on the first connection that has room. `streams_max` is the server's limit.
    fn reserve(&self, base: &Link, streams_max: usize, windows_bytes: usize) -> StreamPermit {
        let allowed = streams_max.saturating_sub(PROBE_STREAMS).clamp(1, STREAMS_MAX);
        let mut links = self.0.lock();
        let mut capacity = FIRST_STREAMS.min(allowed);
        let mut total = 0;
        for position in 0.. {
            total += capacity;
            let open = || {
                let window_bytes = windows_bytes / WINDOW_DIVISOR / total;
                Arc::new(StreamLink {
                    link: base.for_streams(window_bytes.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX)),
                    retired: CancellationToken::new(),
                    supervisor: Mutex::default(),
                })
            };
            if position == links.len() {
                links.push(open());
            }
            let shared = &mut links[position];
            if Arc::strong_count(shared) > capacity {
                capacity = allowed.min(2 * capacity);
                continue;
            }
            if shared.retired.is_cancelled() {
                *shared = open();
            }
            return StreamPermit { shared: Arc::clone(shared), supervisor: None };
        }
        unreachable!("a new connection has room")
    }
}

impl Route {
    /// A route to the same endpoint on a connection for streams, and the place of one stream.
    pub(crate) async fn apart(self, windows_bytes: usize) -> Result<(Self, StreamPermit), Status> {
        let endpoint = &self.link.endpoint;
        if endpoint.streams_max().is_none() {
            // The connection of the calls learns the limit.
            let probed = self.with(Metadata::default()).probe().await;
            if let Err(status) = probed
                && is_connection_lost(&status)
            {
                return Err(status);
            }
        }
        let streams_max = endpoint.streams_max().unwrap_or(FIRST_STREAMS);
        let permit = self.link.stream_links.reserve(&self.link, streams_max, windows_bytes);
        Ok((Self { link: Arc::clone(&permit.shared.link), ..self }, permit))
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
