//! HTTP/1.1 requests to one member.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use castd_proto::castdpb::Parcel;
use castd_storage::mixed::Program;
use futures_util::{Stream, StreamExt};
use http::{Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::timeout;

use super::protocol::{PROBING_PATH, add_headers, failure, request};
use super::slots::RequestSlots;
use crate::framework::timer_now;
use crate::peer_transport::connect::dialer::{HttpConnection, Timeouts, within};
use crate::peer_transport::connect::error::LinkError;
use crate::peer_transport::link::context::LinkContext;
use crate::peer_transport::link::queue::Batch;
use crate::peer_transport::wire::PARCEL_PATH;

/// The slowest transfer rate that a POST request tolerates. The request's timeout is extended by
/// the time that its body takes at this rate.
const SLOW_LINK_BYTES_PER_SECOND: u64 = 64 << 10;
/// If a batch of raft messages is larger than this, its messages are posted one by one. etcd posts
/// only one message per request, so a proxy that was configured for etcd may reject larger request
/// bodies.
const PARCEL_BYTES_MAX: usize = 512 << 10;

/// Sends requests to one URL, and keeps their connections for further requests.
pub(super) struct Client {
    pub(super) context: LinkContext,
    pub(super) url: String,
    pub(super) program: Program,
    idle: Mutex<Vec<HttpConnection>>,
    slots: RequestSlots,
}

impl Client {
    pub(super) fn new(context: LinkContext, url: String, program: Program) -> Self {
        let slots = RequestSlots::new(&context.settings.etcd);
        Self { context, url, program, idle: Mutex::default(), slots }
    }

    /// Returns unneeded file descriptors to the pool for client connections, from which they were
    /// borrowed. Closes one idle connection for each returned descriptor.
    pub(super) fn close_unneeded(&self) {
        let descriptors = self.slots.take_unneeded(timer_now());
        let mut idle = self.idle.lock();
        let count = descriptors.len().min(idle.len());
        // Close the connections first. `descriptors` goes back to the pool when it is dropped.
        idle.drain(..count);
    }

    /// Sends a request. Waits while too many requests are in flight.
    pub(super) async fn fetch(&self, request: Request<Body>) -> io::Result<Response<Bytes>> {
        let _slot = self.slots.acquire().await;
        self.fetch_now(request).await
    }

    /// Posts raft messages in order. Small batches for a castd peer are sent in one request;
    /// otherwise each message gets its own request. The limit on concurrent requests does not
    /// apply.
    pub(super) async fn post(&self, Batch { messages, bytes }: Batch) -> Result<(), LinkError> {
        let parcel = |messages| Parcel { messages, ..Parcel::default() };
        if self.program == Program::Castd && bytes <= PARCEL_BYTES_MAX {
            return self.post_parcel(parcel(messages)).await;
        }
        for message in messages {
            match self.program {
                Program::Castd => self.post_parcel(parcel(vec![message])).await?,
                Program::Etcd(_) => self.post_body("/raft", message.encode_to_vec()).await?,
            }
        }
        Ok(())
    }

    pub(super) async fn post_parcel(&self, parcel: Parcel) -> Result<(), LinkError> {
        self.post_body(PARCEL_PATH, parcel.encode_to_vec()).await
    }

    /// Posts `body`, and fails unless the peer answers with success. The timeout grows with the
    /// size of the body.
    async fn post_body(&self, path: &str, body: Vec<u8>) -> Result<(), LinkError> {
        let transfer_time = Duration::from_secs(body.len() as u64 / SLOW_LINK_BYTES_PER_SECOND);
        let limit = self.context.settings.etcd.write_timeout + transfer_time;
        let posting = self.fetch_now(request(Method::POST, path, body));
        let Ok(result) = timeout(limit, posting).await else {
            return Err(LinkError::Timeout { url: self.url.clone() });
        };
        let response = result?;
        if !response.status().is_success() {
            return Err(failure(&response));
        }
        Ok(())
    }

    /// Sends a request on an idle or a new connection, ignoring the limit on concurrent requests.
    async fn fetch_now(&self, mut request: Request<Body>) -> io::Result<Response<Bytes>> {
        add_headers(&mut request, &self.context);
        let mut connection = match self.take_idle() {
            Some(connection) => connection,
            None => self.context.settings.connect_http(&self.url).await?,
        };
        let response = connection.fetch(request).await?;
        self.idle.lock().push(connection);
        Ok(response)
    }

    /// Takes the most recently used idle connection that is still open.
    fn take_idle(&self) -> Option<HttpConnection> {
        loop {
            let connection = self.idle.lock().pop()?;
            if !connection.is_closed() {
                return Some(connection);
            }
        }
    }
}

/// Opens a connection, and checks it with a probe request. Returns the connection, and the HTTP
/// status of the probe's response.
pub(in crate::peer_transport) async fn connect(
    context: &LinkContext,
    url: &str,
    timeouts: Timeouts,
) -> Result<(HttpConnection, StatusCode), LinkError> {
    let open = || async {
        let opened = context.settings.dialer.open_http(url, timeouts).await;
        opened.map_err(|error| LinkError::connecting(url, &error))
    };
    let mut connection = open().await?;
    let probing = async {
        let response = connection.fetch(request(Method::GET, PROBING_PATH, ())).await?;
        let status = response.status();
        let is_reusable = connection.is_reusable().await;
        Ok((status, is_reusable))
    };
    let probed = within(timeouts.answer, "response", probing).await;
    let (status, is_reusable) = probed.map_err(|error| LinkError::unanswered(url, &error))?;
    // A server or a proxy may close the connection after its response.
    let connection = if is_reusable { connection } else { open().await? };
    Ok((connection, status))
}

/// Posts a snapshot or a part of it, and waits until the peer has stored it.
pub(in crate::peer_transport) async fn post_snapshot(
    connection: &mut HttpConnection,
    context: &LinkContext,
    path: &str,
    pieces: impl Stream<Item = Bytes> + Send + 'static,
) -> Result<(), LinkError> {
    let body = Body::from_stream(pieces.map(Ok::<_, Infallible>));
    let mut request = request(Method::POST, path, body);
    add_headers(&mut request, context);
    let response = connection.fetch(request).await?;
    match response.status() {
        StatusCode::NO_CONTENT => Ok(()),
        // A member always answers with 204. Any other success status comes from a web server that
        // is not a member, and that may answer every request with a web page.
        status if status.is_success() => Err(LinkError::NoMember),
        _ => Err(failure(&response)),
    }
}
