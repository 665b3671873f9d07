//! Calls that go to all members in turn, as those of etcd's Go client do.

use std::cell::Cell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use castd_client::Rpc;

use super::{CallError, Connection, Endpoint, FlowControl};

/// With failover, a call waits this long for a member, and is repeated at this interval.
const PATIENCE: Duration = Duration::from_secs(15);
const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// A connection to each member. The clients of one thread share it.
#[derive(Debug)]
pub(crate) struct Channel {
    connections: Vec<Rc<Connection>>,
    turn: Cell<usize>,
    /// Whether calls avoid members that are down. Otherwise such a member's share of the calls fails.
    fails_over: bool,
}

impl Channel {
    /// The first call goes to endpoint number `first`.
    pub(crate) async fn open(
        endpoints: &[Endpoint],
        first: usize,
        fails_over: bool,
    ) -> Result<Rc<Self>, CallError> {
        let mut connections = Vec::with_capacity(endpoints.len());
        for endpoint in endpoints {
            let opening = Connection::open_lasting(vec![endpoint.clone()], FlowControl::UNARY);
            connections.push(opening.await?);
        }
        Ok(Rc::new(Self { connections, turn: Cell::new(first), fails_over }))
    }

    /// The connection whose turn it is.
    pub(crate) fn pick(&self) -> &Rc<Connection> {
        let next =
            || &self.connections[self.turn.replace(self.turn.get() + 1) % self.connections.len()];
        let mut others = std::iter::repeat_with(next).take(self.connections.len() - 1);
        others.find(|it| !self.fails_over || it.is_connected()).unwrap_or_else(next)
    }

    /// A write that was sent is never repeated.
    pub(crate) async fn call<R: Rpc>(&self, request: &R) -> Result<R::Response, CallError> {
        let mut deadline = None;
        loop {
            match self.pick().call(request).await {
                Err(error) if self.waits_to_repeat(&error, R::IS_READ, &mut deadline).await => {}
                result => return result,
            }
        }
    }

    /// Returns whether a failed call is to be repeated, after a pause. `deadline` is `None` at its first failure.
    pub(super) async fn waits_to_repeat(
        &self,
        error: &CallError,
        is_repeatable: bool,
        deadline: &mut Option<Instant>,
    ) -> bool {
        let is_safe = is_repeatable || error.is_unsent();
        let is_repeated = self.fails_over
            && is_safe
            && error.is_unavailable()
            && Instant::now() < *deadline.get_or_insert_with(|| Instant::now() + PATIENCE);
        if is_repeated {
            Box::pin(tokio::time::sleep(RETRY_PAUSE)).await;
        }
        is_repeated
    }
}
