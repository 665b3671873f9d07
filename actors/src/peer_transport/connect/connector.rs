//! Runs the attempts to connect to a peer. [`Ways`] decides which protocol and URL to try, and
//! when. Each of a link's three lanes (urgent, bulk and snapshot) has its own [`Connector`].

use std::time::Instant;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use tokio::sync::watch;
use tokio::time::sleep_until;

use super::error::LinkError;
use super::ways::{Attempt, Ending, Outage, Way, Ways};
use crate::framework::timer_now;
use crate::peer_transport::link::context::LinkContext;
use crate::peer_transport::messages::Notice;

/// A connection that a [`Connector`] can open.
pub(crate) trait Connection: Sized + Send + 'static {
    /// Data that the lane passes to each of its connection attempts.
    type Shared: Clone + Send + 'static;

    /// Connects with the attempt's protocol and URL, and checks that the peer answers.
    fn open(
        context: &LinkContext,
        shared: Self::Shared,
        attempt: &Attempt,
    ) -> impl Future<Output = Result<Self, LinkError>> + Send;

    /// Whether the lane should keep trying to open a better kind of connection while it uses this
    /// connection. For example, gRPC is better than etcd's protocol.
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

/// Opens connections to the peer for one lane, and retries until an attempt succeeds.
pub(crate) struct Connector<C: Connection> {
    context: LinkContext,
    shared: C::Shared,
    ways: Ways,
    /// Signals that the connector must read the peer's URLs again, and retry without waiting for
    /// the backoff delay.
    retries: watch::Receiver<()>,
    attempts: FuturesUnordered<BoxFuture<'static, (Attempt, Result<C, LinkError>)>>,
    /// The last error from dialling one of the peer's URLs, reported in [`DialFailure`].
    /// [`LinkError::NoMember`] is not stored, because it gives no details.
    last_error: Option<LinkError>,
}

impl<C: Connection> Connector<C> {
    pub(crate) fn new(context: LinkContext, shared: C::Shared) -> Self {
        let timeouts = context.settings.timeouts();
        let delays = context.settings.backoff;
        let ways = Ways::new(timeouts, delays, rand::random(), timer_now());
        let mut retries = context.retries.subscribe();
        // Makes the first call of `next` read the peer's URLs.
        retries.mark_changed();
        Self { context, shared, ways, retries, attempts: FuturesUnordered::new(), last_error: None }
    }

    /// Waits for a new connection. If the lane already has a connection, waits for a better kind of
    /// connection. After a [`DialFailure`], call this again to keep trying. Cancel safe.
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
                // The peer's URLs have changed, or the peer is known to be running.
                Ok(()) = self.retries.changed() => {
                    self.ways.set_urls(&self.context.dial_urls.get());
                    self.ways.wake(timer_now());
                }
                () = wait_until(next_at) => self.start_attempt(),
            }
        }
    }

    /// Records that the lane's current connection has ended. The lane must call this, so that the
    /// connector starts new attempts.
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

    /// Starts the attempt that is due, if any. If the peer refuses this member, the attempt also
    /// reports that to PeerTransport.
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

    /// Records a failed attempt. Returns an error if [`Ways`] now concludes that the peer cannot be
    /// dialled.
    fn record_failure(&mut self, attempt: &Attempt, error: LinkError) -> Result<(), DialFailure> {
        let outage = self.ways.failed(attempt, error.failure(), timer_now());
        // A failed callback says nothing about the peer's URLs, and `NoMember` gives no details.
        let is_informative = attempt.way != Way::Callback && !matches!(error, LinkError::NoMember);
        if is_informative {
            self.last_error = Some(error);
        }
        let Some(outage) = outage else { return Ok(()) };
        let error = self.last_error.clone().unwrap_or(LinkError::NoMember);
        Err(DialFailure { outage, error })
    }
}

/// Waits until `time`, or forever if it is `None`. Returns at once for a time in the past, because
/// even an expired tokio timer can take a millisecond, which would delay a failover.
async fn wait_until(time: Option<Instant>) {
    match time {
        Some(time) if time <= timer_now() => {}
        Some(time) => sleep_until(time.into()).await,
        None => std::future::pending().await,
    }
}
