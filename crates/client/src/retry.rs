//! Calls with a timeout, which are repeated while that is safe.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::time::{Instant, sleep, timeout_at};

use crate::rpc::CallKind;
use crate::{Client, Error, Result, Rpc};

/// Longer than an election, and than the 7 s after which etcd gives up a request.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Longer timeouts and TTLs count as this long, so that their end can be computed.
const DURATION_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 3600);

impl Client {
    /// Sends a request within the client's timeout.
    pub(crate) async fn send<R: Rpc>(&self, message: R) -> Result<R::Response> {
        self.send_as(message.kind(), message).await
    }

    /// As [`Self::send`], for a write that has the same effect when it is repeated.
    pub(crate) async fn send_repeatable<R: Rpc>(&self, message: R) -> Result<R::Response> {
        self.send_as(CallKind::Repeatable, message).await
    }

    pub(crate) async fn send_as<R: Rpc>(&self, kind: CallKind, message: R) -> Result<R::Response> {
        let deadline = after(Instant::now(), self.timeout);
        // A member without a leader then refuses a write, instead of leaving its outcome unknown.
        let needs_leader = self.needs_leader || kind != CallKind::Sticky;
        let attempt = || async {
            // A failure of these two steps leaves no doubt about a write.
            let balancer = self.balancer();
            if balancer.current().endpoint.backoff.is_active() {
                balancer.reach_by(deadline).await?;
            }
            by_deadline(deadline, self.metadata()).await?;
            let call = self.call_once(kind, needs_leader, message.clone());
            match by_deadline(deadline, call).await {
                Err(error) if kind == CallKind::Write => Err(error.of_write()),
                result => result,
            }
        };
        repeat_until(deadline, attempt).await
    }
}

/// Repeats `attempt` after temporary errors. Returns the last error at the deadline.
pub(crate) async fn repeat_until<T, F: Future<Output = Result<T>>>(
    deadline: Instant,
    attempt: impl Fn() -> F,
) -> Result<T> {
    loop {
        match attempt().await {
            // The last attempt gets some time too.
            Err(error) if error.is_temporary() && Instant::now() + 2 * RETRY_PAUSE < deadline => {}
            result => return result,
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Not an `async fn`, whose future would hold `call` twice.
pub(crate) fn by_deadline<T, E: Into<Error>>(
    deadline: Instant,
    call: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T>> {
    timeout_at(deadline, call).map(|outcome| match outcome {
        Ok(result) => result.map_err(Into::into),
        Err(_) => Err(Error::ClientTimeout),
    })
}

pub(crate) fn after(start: Instant, duration: Duration) -> Instant {
    start + duration.min(DURATION_MAX)
}

/// Rounds a TTL up.
pub(crate) fn whole_seconds(ttl: Duration) -> u64 {
    ttl.as_secs().saturating_add(u64::from(ttl.subsec_nanos() > 0))
}

/// A number that differs between calls and between processes.
pub(crate) fn random() -> u32 {
    RandomState::new().hash_one(()) as u32
}
