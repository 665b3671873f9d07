//! Tells the watches of a connection when they should leave a member without a leader. Unlike watches
//! that require a leader, they go on while no member has one.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::Client;
use crate::route::{Metadata, PROBE_TIMEOUT, Route};
use crate::rpc::CallKind;
use crate::status::has_no_leader;
use crate::task::Task;

/// How often a connection asks whether its member has a leader.
const LEADER_INTERVAL: Duration = Duration::from_secs(2);

/// Runs while a watch stream holds it.
#[derive(Debug)]
pub(crate) struct Supervisor {
    retired: CancellationToken,
    _task: Task<()>,
}

impl Supervisor {
    /// The supervisor of the connection of `route`.
    pub(crate) fn of(client: &Client, route: &Route) -> Arc<Self> {
        let mut newest = route.link.supervisor.lock();
        if let Some(running) = newest.upgrade()
            && !running.retired.is_cancelled()
        {
            return running;
        }
        let client = client.with_token(None).require_leader();
        let route = route.with(Metadata::WITH_LEADER);
        let retired = CancellationToken::new();
        let retiring = retired.clone();
        let _task = Task::spawn(async move {
            wait_for_leader_elsewhere(&client, &route).await;
            retiring.cancel();
        });
        let supervisor = Arc::new(Self { retired, _task });
        *newest = Arc::downgrade(&supervisor);
        supervisor
    }

    pub(crate) async fn retired(&self) {
        self.retired.cancelled().await;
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
