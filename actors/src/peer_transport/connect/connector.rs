//! Runs the connection attempts that [`Ways`] schedules. Each of the three lanes has a
//! [`Connector`].

use std::time::Instant;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::sleep_until;

use super::error::LinkError;
use super::ways::{Attempt, Ending, Outage, Way, Ways};
use crate::framework::timer_now;
use crate::peer_transport::link::context::LinkContext;
use crate::peer_transport::messages::Notice;

/// A connection that a [`Connector`] can open.
pub(crate) trait Connection: Sized + Send + 'static {
    /// What all attempts of a lane share.
    type Shared: Clone + Send + 'static;

    /// Connects with the attempt's protocol and URL, and checks that the peer answers.
    fn open(
        context: &LinkContext,
        shared: Self::Shared,
        attempt: &Attempt,
    ) -> impl Future<Output = Result<Self, LinkError>> + Send;

    /// Whether the lane keeps trying preferred kinds of connection while it uses this connection.
    fn may_upgrade(&self) -> bool {
        false
    }
}

/// Reports that this member cannot dial its peer. The [`Connector`] keeps trying.
#[derive(Debug)]
pub(crate) struct DialFailure {
    pub(crate) outage: Outage,
    pub(crate) error: LinkError,
}

pub(crate) struct Connector<C: Connection> {
    context: LinkContext,
    shared: C::Shared,
    ways: Ways,
    retries: watch::Receiver<()>,
    attempts: FuturesUnordered<BoxFuture<'static, (Attempt, Result<C, LinkError>)>>,
    /// The last error that says why a URL does not work.
    last_error: Option<LinkError>,
}

impl<C: Connection> Connector<C> {
    pub(crate) fn new(context: LinkContext, shared: C::Shared) -> Self {
        let timeouts = context.settings.timeouts();
        let delays = context.settings.backoff;
        let ways = Ways::new(timeouts, delays, rand::random(), timer_now());
        let mut retries = context.retries.subscribe();
        retries.mark_changed();
        Self { context, shared, ways, retries, attempts: FuturesUnordered::new(), last_error: None }
    }

    /// Waits for a new connection. If the lane is connected, waits for a preferred kind of
    /// connection. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<(Way, C), DialFailure> {
        loop {
            let next_at = self.ways.next_at();
            tokio::select! {
                biased;
                Some((attempt, result)) = self.attempts.next() => match result {
                    Ok(connection) => {
                        self.attempts.clear();
                        let may_upgrade = connection.may_upgrade();
                        self.ways.connected(attempt.way.clone(), may_upgrade, timer_now());
                        return Ok((attempt.way, connection));
                    }
                    Err(error) => self.record_failure(&attempt, error)?,
                },
                Ok(()) = self.retries.changed() => {
                    self.ways.set_urls(&self.context.dial_urls.get());
                    self.ways.wake(timer_now());
                }
                () = wait_until(next_at) => self.start_attempt(),
            }
        }
    }

    /// Must be called when the connection in use has ended.
    pub(crate) fn disconnected(&mut self, ending: Ending) {
        self.attempts.clear();
        self.last_error = None;
        self.ways.disconnected(ending, timer_now());
    }

    /// Cancels the running attempts.
    pub(crate) fn give_up(&mut self) {
        self.attempts.clear();
        self.ways.cancel_attempts();
    }

    fn start_attempt(&mut self) {
        let Some(attempt) = self.ways.next_attempt(timer_now()) else { return };
        let context = self.context.clone();
        let shared = self.shared.clone();
        self.attempts.push(Box::pin(async move {
            let result = C::open(&context, shared, &attempt).await;
            if let Err(LinkError::Refused(refusal)) = result {
                context.notify(Notice::Refused { peer: context.peer, refusal }).await;
            }
            (attempt, result)
        }));
    }

    fn record_failure(&mut self, attempt: &Attempt, error: LinkError) -> Result<(), DialFailure> {
        let outage = self.ways.failed(attempt, error.failure(), timer_now());
        if attempt.way != Way::Callback && !matches!(error, LinkError::NoMember) {
            self.last_error = Some(error);
        }
        let Some(outage) = outage else { return Ok(()) };
        let error = self.last_error.clone().unwrap_or(LinkError::NoMember);
        Err(DialFailure { outage, error })
    }
}

/// Waits until `time`, or forever if it is `None`. A time in the past needs no timer, which would
/// add up to a millisecond to a failover.
async fn wait_until(time: Option<Instant>) {
    match time {
        Some(time) if time <= timer_now() => {}
        Some(time) => sleep_until(time.into()).await,
        None => std::future::pending().await,
    }
}
