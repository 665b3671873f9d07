//! Requests to one member that runs etcd.

use std::convert::Infallible;
use std::io;
use std::time::Instant;

use axum::body::Body;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use http::{Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use prost::Message as _;
use raft::eraftpb::Message;

use super::protocol::{add_headers, failure, request};
use super::slots::RequestSlots;
use crate::peer_transport::dial::LinkError;
use crate::peer_transport::dialer::HttpConnection;
use crate::peer_transport::link_context::LinkContext;

/// Sends requests to one URL, and keeps their connections for further requests.
pub(super) struct Client {
    pub(super) context: LinkContext,
    pub(super) url: String,
    idle: Mutex<Vec<HttpConnection>>,
    slots: RequestSlots,
}

impl Client {
    pub(super) fn new(context: LinkContext, url: String) -> Self {
        let slots = RequestSlots::new(&context.settings.etcd);
        Self { context, url, idle: Mutex::default(), slots }
    }

    /// Closes the connections whose descriptors were borrowed, once they are no longer needed.
    pub(super) fn close_unneeded(&self) {
        let descriptors = self.slots.take_unneeded(Instant::now());
        let mut idle = self.idle.lock();
        let count = descriptors.len().min(idle.len());
        idle.drain(..count);
    }

    /// Sends a request when there is a slot for it.
    pub(super) async fn fetch(&self, request: Request<Body>) -> io::Result<Response<Bytes>> {
        let _slot = self.slots.acquire().await;
        self.fetch_now(request).await
    }

    /// Posts a raft message. It does not wait behind other requests.
    pub(super) async fn post(&self, message: &Message) -> Result<(), LinkError> {
        accepted(&self.fetch_now(request(Method::POST, "/raft", message.encode_to_vec())).await?)
    }

    async fn fetch_now(&self, mut request: Request<Body>) -> io::Result<Response<Bytes>> {
        add_headers(&mut request, &self.context);
        let idle = std::iter::from_fn(|| self.idle.lock().pop()).find(|idle| !idle.is_closed());
        let mut connection = match idle {
            Some(connection) => connection,
            None => self.context.settings.connect_http(&self.url).await?,
        };
        let response = connection.fetch(request).await?;
        self.idle.lock().push(connection);
        Ok(response)
    }
}

/// Posts a snapshot, and waits until etcd has stored it.
pub(in crate::peer_transport) async fn post_snapshot(
    mut connection: HttpConnection,
    context: &LinkContext,
    pieces: impl Stream<Item = Bytes> + Send + 'static,
) -> Result<(), LinkError> {
    let body = Body::from_stream(pieces.map(Ok::<_, Infallible>));
    let mut request = request(Method::POST, "/raft/snapshot", body);
    add_headers(&mut request, context);
    accepted(&connection.fetch(request).await?)
}

fn accepted(response: &Response<Bytes>) -> Result<(), LinkError> {
    if response.status() == StatusCode::NO_CONTENT { Ok(()) } else { Err(failure(response)) }
}
