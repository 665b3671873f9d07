//! The connections of a client.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use parking_lot::Mutex;
use tonic::transport::Channel;
use tower::service_fn;

use super::ClientOptions;
use super::endpoint::{self, Address, Endpoint};

/// The most bytes of responses that wait to be read: as many as HTTP/2 allows. Each stream has a limit of
/// its own, so that watches that are not read do not stop other requests.
const CONNECTION_WINDOW: u32 = i32::MAX as u32;

/// etcd closes the connections of clients that ping much more often. Go clients have the same minimum.
const KEEPALIVE_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// A channel for each endpoint, at least one. A channel connects when it is first used: to its endpoint,
/// or to a later one if that fails.
#[derive(Debug)]
pub(crate) struct Channels {
    pub(crate) options: ClientOptions,
    all: Vec<Channel>,
    /// Position of the channel for new requests.
    pub(crate) current: usize,
}

impl Channels {
    pub(crate) fn new(mut options: ClientOptions) -> Result<Self, String> {
        if options.connect_timeout.is_zero() {
            options.connect_timeout = ClientOptions::default().connect_timeout;
        }
        if options.keepalive_timeout.is_zero() {
            options.keepalive_timeout = ClientOptions::default().keepalive_timeout;
        }
        let parse = |text: &String| Endpoint::parse(text, options.tls.as_ref());
        let endpoints: Arc<[Endpoint]> =
            options.endpoints.iter().map(parse).collect::<Result<_, _>>()?;
        if endpoints.is_empty() {
            return Err("no endpoint".to_owned());
        }
        let all =
            (0..endpoints.len()).map(|first| channel(&options, Arc::clone(&endpoints), first));
        let all = all.collect::<Result<_, _>>()?;
        tracing::debug!(endpoints = options.endpoints.join(","), "using endpoints");
        Ok(Self { options, all, current: 0 })
    }

    pub(crate) fn channel(&self) -> Channel {
        self.all[self.current].clone()
    }

    pub(crate) fn select(&mut self, position: usize) {
        self.current = position % self.all.len();
    }

    /// Moves on to the next channel, unless another request has left the one at `position` already.
    pub(crate) fn leave(&mut self, position: usize) {
        if self.current == position {
            self.select(position + 1);
        }
    }
}

/// A guard that moves new requests on to the next channel when it is dropped, unless it was cancelled.
pub(crate) struct Departure<'a> {
    channels: &'a Mutex<Channels>,
    /// `None` once it is cancelled.
    position: Option<usize>,
}

impl<'a> Departure<'a> {
    pub(crate) fn new(channels: &'a Mutex<Channels>, position: usize) -> Self {
        Self { channels, position: Some(position) }
    }

    pub(crate) fn cancel(mut self) {
        self.position = None;
    }
}

impl Drop for Departure<'_> {
    fn drop(&mut self) {
        if let Some(position) = self.position {
            self.channels.lock().leave(position);
        }
    }
}

fn channel(
    options: &ClientOptions,
    endpoints: Arc<[Endpoint]>,
    first: usize,
) -> Result<Channel, String> {
    let scheme = if endpoints[first].tls.is_some() { "https" } else { "http" };
    let host = match &endpoints[first].address {
        Address::Tcp(address) => address,
        Address::Unix(_) => "localhost",
    };
    let mut builder = Channel::from_shared(format!("{scheme}://{host}"))
        .map_err(|error| format!("endpoint {host}: {error}"))?
        // A late response to a canceled call counts as an error, and 1,024 would end all streams.
        .http2_max_local_error_reset_streams(None)
        .initial_connection_window_size(CONNECTION_WINDOW);
    let has_pings = !options.keepalive_interval.is_zero();
    // As in Go's client, the timeout of pings applies to all sent data.
    let ack_timeout = has_pings.then_some(options.keepalive_timeout);
    if has_pings {
        builder = builder
            .http2_keep_alive_interval(options.keepalive_interval.max(KEEPALIVE_INTERVAL_MIN))
            .keep_alive_timeout(options.keepalive_timeout)
            .keep_alive_while_idle(options.keepalive_while_idle);
    }
    let (newest, timeout) = (Arc::new(AtomicUsize::new(first)), options.connect_timeout);
    Ok(builder.connect_with_connector_lazy(service_fn(move |_| {
        let (endpoints, newest) = (Arc::clone(&endpoints), Arc::clone(&newest));
        async move { endpoint::connect(&endpoints, &newest, timeout, ack_timeout).await }
    })))
}
