//! Keeps the connection to one endpoint: makes it again after a failure, and replaces it when its member
//! cannot serve.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::backoff::{DELAY_MAX, with_jitter};
use crate::endpoint::Endpoint;
use crate::link::Link;
use crate::route::{Metadata, PROBE_TIMEOUT, Route};
use crate::status::is_broken_stream;
use crate::{ClientOptions, ConnectError, connect_error};

type Attempt = Shared<BoxFuture<'static, Result<(), ConnectError>>>;

#[derive(Debug)]
pub(crate) struct Dialer {
    pub(crate) endpoint: Arc<Endpoint>,
    /// The link for new requests.
    link: Mutex<Arc<Link>>,
    /// The newest attempt to reach the endpoint. Concurrent requests wait for the same attempt.
    attempt: Mutex<Option<Attempt>>,
    next_replacement_at: Mutex<Instant>,
}

impl Dialer {
    pub(crate) fn new(endpoint: Endpoint, options: &ClientOptions) -> Result<Self, String> {
        let endpoint = Arc::new(endpoint);
        Ok(Self {
            link: Mutex::new(Link::new(Arc::clone(&endpoint), options)?),
            endpoint,
            attempt: Mutex::default(),
            next_replacement_at: Mutex::new(Instant::now()),
        })
    }

    pub(crate) fn link(&self) -> Arc<Link> {
        Arc::clone(&self.link.lock())
    }

    pub(crate) fn route(self: &Arc<Self>, metadata: Metadata) -> Route {
        Route { dialer: Arc::clone(self), link: self.link(), metadata }
    }

    /// Succeeds if the link is connected, or if a server answers once the back-off has passed.
    pub(crate) async fn reach(self: &Arc<Self>) -> Result<(), ConnectError> {
        if self.link().is_connected() { Ok(()) } else { self.join_or_start_attempt().await }
    }

    fn join_or_start_attempt(self: &Arc<Self>) -> Attempt {
        let mut newest = self.attempt.lock();
        if let Some(running) = &*newest
            && running.peek().is_none()
        {
            return running.clone();
        }
        let attempt = Arc::clone(self).try_to_reach().boxed().shared();
        // On a slow network, the attempt may take longer than each request waits.
        tokio::spawn(attempt.clone());
        newest.insert(attempt).clone()
    }

    async fn try_to_reach(self: Arc<Self>) -> Result<(), ConnectError> {
        if !self.endpoint.backoff.is_active() {
            return self.endpoint.check().await;
        }
        self.endpoint.backoff.wait().await;
        // Probe on the link's own connection: a load balancer may send a separate one to another member.
        let route = self.route(Metadata::default());
        match timeout(self.attempt_timeout(), route.clone().probe()).await {
            Ok(Err(status)) => match connect_error(&status) {
                Some(error) => Err(error.clone()),
                // `check` gives a clearer error, such as a TLS mismatch.
                None if is_broken_stream(&status) => self.endpoint.check().await,
                None => Ok(()),
            },
            Err(_) if !route.link.is_connected() => {
                self.install(&route.link, route.link.successor());
                Err(self.endpoint.fail(&ErrorKind::TimedOut.into()))
            }
            _ => Ok(()),
        }
    }

    /// Tries a new connection in the background, because the address may lead to other members too.
    /// `old` stays in use unless that connection serves: a full server would accept no further one.
    pub(crate) fn start_replacement(self: &Arc<Self>, old: &Arc<Link>) {
        let now = Instant::now();
        let mut next_at = self.next_replacement_at.lock();
        if now < *next_at || old.is_replaced() {
            return;
        }
        *next_at = now + with_jitter(DELAY_MAX);
        let old = Arc::clone(old);
        let new = Route {
            dialer: Arc::clone(self),
            link: old.successor(),
            metadata: Metadata::WITH_LEADER,
        };
        tokio::spawn(async move {
            let probe = timeout(new.dialer.attempt_timeout(), new.clone().probe_keys());
            if matches!(probe.await, Ok(Ok(()))) {
                new.dialer.install(&old, new.link);
            }
        });
    }

    /// Running requests keep `old`, which closes when they have ended.
    fn install(&self, old: &Link, new: Arc<Link>) {
        let mut current = self.link.lock();
        if !old.is_replaced() {
            old.mark_replaced();
            *current = new;
        }
    }

    fn attempt_timeout(&self) -> Duration {
        self.endpoint.connect_timeout.saturating_add(PROBE_TIMEOUT)
    }
}
