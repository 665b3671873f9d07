//! The connection to one endpoint, and what is known about its member.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;
use tokio_util::io::InspectReader;
use tonic::transport::Channel;
use tower::service_fn;

use crate::endpoint::{Endpoint, HTTP2, Socket};
use crate::progress::Server;
use crate::stream_links::{StreamLinks, Streams};
use crate::supervisor::Supervisor;
use crate::{ClientOptions, ConnectError};

/// The most bytes of responses that wait to be read: as many as HTTP/2 allows. Each stream has a limit of
/// its own, so that watches that are not read do not stop other requests. With a small window, h2 would also
/// close the connection during a burst of tiny responses.
const CONNECTION_WINDOW: u32 = i32::MAX as u32;

/// etcd closes the connections of clients that ping much more often. Go clients have the same minimum.
const KEEPALIVE_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// The shortest time between two probes of one member.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// What is known about one socket. The socket owns this value.
#[derive(Debug, Default)]
pub(crate) struct SocketState {
    /// When the server has last sent a byte.
    received_at: Mutex<Option<Instant>>,
    pub(crate) server: OnceCell<Server>,
}

/// A channel that connects when it is used, and only to one endpoint.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) channel: Channel,
    settings: Arc<tonic::transport::Endpoint>,
    pub(crate) max_response_bytes: usize,
    pub(crate) streams: Streams,
    pub(crate) supervisor: Mutex<Weak<Supervisor>>,
    pub(crate) stream_links: StreamLinks,
    /// Belongs to the channel's newest socket, and is gone once that is closed.
    socket: Arc<Mutex<Weak<SocketState>>>,
    /// Shared with `stream_links`.
    is_replaced: Arc<AtomicBool>,
    next_probe_at: Mutex<Instant>,
    /// The member has passed its last probe, and has not failed since.
    has_passed_probe: AtomicBool,
}

impl Link {
    pub(crate) fn new(
        endpoint: Arc<Endpoint>,
        options: &ClientOptions,
    ) -> Result<Arc<Self>, String> {
        let settings = Arc::new(channel_settings(&endpoint, options)?);
        Ok(Arc::new(Self::with_settings(endpoint, settings, options.max_response_bytes)))
    }

    fn with_settings(
        endpoint: Arc<Endpoint>,
        settings: Arc<tonic::transport::Endpoint>,
        max_response_bytes: usize,
    ) -> Self {
        let socket = Arc::default();
        let connector = service_fn({
            let endpoint = Arc::clone(&endpoint);
            let socket = Arc::clone(&socket);
            move |_| connect(Arc::clone(&endpoint), Arc::clone(&socket))
        });
        Self {
            channel: settings.connect_with_connector_lazy(connector),
            endpoint,
            settings,
            max_response_bytes,
            streams: Streams::default(),
            supervisor: Mutex::default(),
            stream_links: StreamLinks::default(),
            socket,
            is_replaced: Arc::default(),
            next_probe_at: Mutex::new(Instant::now()),
            has_passed_probe: AtomicBool::new(false),
        }
    }

    /// A new link to the same endpoint.
    pub(crate) fn successor(&self) -> Arc<Self> {
        let endpoint = Arc::clone(&self.endpoint);
        let settings = Arc::clone(&self.settings);
        Arc::new(Self::with_settings(endpoint, settings, self.max_response_bytes))
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced.load(Ordering::Relaxed)
    }

    pub(crate) fn mark_replaced(&self) {
        self.is_replaced.store(true, Ordering::Relaxed);
    }

    /// Another link to the same endpoint. With `window_bytes`, its streams have that flow control window.
    pub(crate) fn for_streams(&self, window_bytes: Option<usize>) -> Arc<Self> {
        let window_bytes = window_bytes.map(|bytes| bytes as u32);
        let settings = (*self.settings).clone().initial_stream_window_size(window_bytes);
        let endpoint = Arc::clone(&self.endpoint);
        Arc::new(Self {
            // A successor is for calls.
            settings: Arc::clone(&self.settings),
            is_replaced: Arc::clone(&self.is_replaced),
            ..Self::with_settings(endpoint, Arc::new(settings), self.max_response_bytes)
        })
    }

    pub(crate) fn socket(&self) -> Option<Arc<SocketState>> {
        self.socket.lock().upgrade()
    }

    /// Whether the channel has a socket on which a server has spoken.
    pub(crate) fn is_connected(&self) -> bool {
        self.received_at().is_some()
    }

    pub(crate) fn received_at(&self) -> Option<Instant> {
        *self.socket()?.received_at.lock()
    }

    /// Returns false if the last probe is recent, or if a probe would connect during the back-off.
    pub(crate) fn take_probe_turn(&self) -> bool {
        let now = Instant::now();
        let mut next_probe_at = self.next_probe_at.lock();
        let must_back_off = !self.is_connected() && self.endpoint.backoff.retry_at().is_some();
        if now < *next_probe_at || must_back_off {
            return false;
        }
        *next_probe_at = now + PROBE_INTERVAL;
        true
    }

    /// Whether round-robin may use this member.
    pub(crate) fn is_in_rotation(&self) -> bool {
        self.has_passed_probe.load(Ordering::Relaxed) && self.is_connected()
    }

    pub(crate) fn set_in_rotation(&self, has_passed_probe: bool) {
        self.has_passed_probe.store(has_passed_probe, Ordering::Relaxed);
    }
}

async fn connect(
    endpoint: Arc<Endpoint>,
    newest: Arc<Mutex<Weak<SocketState>>>,
) -> Result<TokioIo<impl Socket>, ConnectError> {
    let state = Arc::<SocketState>::default();
    // The previous socket takes no more requests, even if it is still open.
    *newest.lock() = Arc::downgrade(&state);
    let socket = endpoint.connect(HTTP2).await?;
    let record = move |bytes: &[u8]| {
        let mut received_at = state.received_at.lock();
        if received_at.is_none() {
            endpoint.read_settings(bytes);
        }
        *received_at = (!bytes.is_empty()).then(Instant::now);
    };
    Ok(TokioIo::new(InspectReader::new(socket, record)))
}

/// The settings of a channel to `endpoint`.
pub(crate) fn channel_settings(
    endpoint: &Endpoint,
    options: &ClientOptions,
) -> Result<tonic::transport::Endpoint, String> {
    let scheme = if endpoint.tls.is_some() { "https" } else { "http" };
    let host = endpoint.authority();
    let invalid = |error| format!("endpoint {host}: {error}");
    // With `https` here, tonic would start TLS itself if any crate enables one of its TLS features.
    let settings = Channel::from_shared(format!("http://{host}"))
        .map_err(invalid)?
        .origin(format!("{scheme}://{host}").parse().map_err(invalid)?)
        // A late response to a canceled call counts as an error, and 1,024 would end all streams.
        .http2_max_local_error_reset_streams(None)
        .initial_connection_window_size(CONNECTION_WINDOW);
    if options.keepalive_interval.is_zero() {
        return Ok(settings);
    }
    Ok(settings
        .http2_keep_alive_interval(options.keepalive_interval.max(KEEPALIVE_INTERVAL_MIN))
        .keep_alive_timeout(options.keepalive_timeout)
        .keep_alive_while_idle(options.keepalive_while_idle))
}
