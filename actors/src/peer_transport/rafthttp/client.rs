//! HTTP/1.1 requests to one member.

use std::convert::Infallible;
use std::io;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use castd_proto::castdpb::Parcel;
use futures::{Stream, StreamExt};
use http::{Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::time::timeout;

use super::protocol::{PROBING_PATH, add_headers, failure, request};
use super::slots::RequestSlots;
use crate::framework::timer_now;
use crate::mixed::Program;
use crate::peer_transport::connect::dialer::{HttpConnection, Timeouts, within};
use crate::peer_transport::connect::error::LinkError;
use crate::peer_transport::link::context::LinkContext;
use crate::peer_transport::link::queue::Batch;
use crate::peer_transport::wire::PARCEL_PATH;

/// The slowest transfer rate that a POST request tolerates. The request's timeout is extended by
/// the time that its body takes at this rate.
const SLOW_LINK_BYTES_PER_SECOND: u64 = 64 << 10;
/// If a batch is larger than this, its messages are posted one by one. A proxy may limit the size
/// of request bodies to what etcd needs, and etcd posts only one message per request.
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

    /// Gives the borrowed file descriptors that are no longer needed back to the clients' pool, and
    /// closes one idle connection for each of them.
    pub(super) fn close_unneeded(&self) {
        let descriptors = self.slots.take_unneeded(timer_now());
        let mut idle = self.idle.lock();
        let count = descriptors.len().min(idle.len());
        idle.drain(..count);
    }

    /// Sends a request. Waits while too many requests are in flight.
    pub(super) async fn fetch(&self, request: Request<Body>) -> io::Result<Response<Bytes>> {
        let _slot = self.slots.acquire().await;
        self.fetch_now(request).await
    }

    /// Posts raft messages in order. Unlike [`Self::fetch`], this does not wait for the limit on
    /// concurrent requests.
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

    async fn post_body(&self, path: &str, body: Vec<u8>) -> Result<(), LinkError> {
        let transfer_time = Duration::from_secs(body.len() as u64 / SLOW_LINK_BYTES_PER_SECOND);
        let limit = self.context.settings.etcd.write_timeout + transfer_time;
        let response = timeout(limit, self.fetch_now(request(Method::POST, path, body))).await;
        let response = response.map_err(|_| LinkError::Timeout { url: self.url.clone() })??;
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

/// Opens a connection, and checks it with a probe request. Also returns the status of the probe's
/// response.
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
        Ok((response.status(), connection.is_reusable().await))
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
        // A member answers with 204. Another success status comes from some other web server, which
        // may answer every request with a page.
        status if status.is_success() => Err(LinkError::NoMember),
        _ => Err(failure(&response)),
    }
}
