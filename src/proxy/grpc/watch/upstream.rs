//! The proxy's own watches at the members, and the responses that they produce for clients.

use std::sync::Arc;

use bytes::Bytes;
use castd_client::{Client, Watcher};
use castd_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use castd_proto::mvccpb::Event;
use futures_util::FutureExt;
use prost::Message;
use tokio::time::Instant;
use tonic::Status;

use super::hub::WatchHub;
use crate::proxy::grpc::caller::{Call, Caller};
use crate::proxy::grpc::delivery::{Encoded, Refetch, failing_refetch};
use crate::proxy::grpc::gate::Gate;

/// What a client watches. Clients with equal targets share a watch.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Target {
    pub(super) caller: Caller,
    /// The create request, with `start_revision`, `watch_id` and `fragment` cleared.
    pub(super) request: WatchCreateRequest,
}

impl Target {
    pub(super) fn client(&self, hub: &WatchHub) -> Client {
        self.caller.client(&hub.client)
    }
}

/// A response for the clients of a watch. It is encoded once, without a watch id.
pub(super) struct SharedResponse {
    pub(super) encoded: Arc<Encoded>,
    pub(super) header: Option<ResponseHeader>,
    pub(super) kind: Kind,
    /// The revision at which the watch continues after this response.
    pub(super) next_revision: i64,
    /// Whether this is a member's notification that names a revision again. Only a periodic
    /// notification does that.
    pub(super) is_periodic: bool,
    pub(super) arrived_at: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Events {
        first_revision: i64,
    },
    Progress,
    /// A `canceled` response.
    End,
}

impl SharedResponse {
    /// The response without its events before `revision`. It must have later events.
    pub(super) fn since(&self, revision: i64) -> Self {
        let mut response = decode(self.encoded.bytes());
        response.events.retain(|event| event_revision(event) >= revision);
        let encoded = Arc::new(self.encoded.part(response.encode_to_vec().into()));
        Self { encoded, kind: kind(&response), ..*self }
    }

    /// Reads the events of this response from a member again.
    pub(super) fn refetch(&self, hub: &Arc<WatchHub>, target: &Arc<Target>) -> Refetch {
        let Self { header, kind: Kind::Events { first_revision }, next_revision: end, .. } = *self
        else {
            return failing_refetch("it has no events");
        };
        let size_bytes = self.encoded.bytes().len();
        let hub = Arc::clone(hub);
        let target = Arc::clone(target);
        Box::new(move || {
            let hub = Arc::clone(&hub);
            let mut upstream = Upstream::new(&hub, &target, first_revision);
            async move {
                let events = upstream.events_before(&hub, end, size_bytes).await?;
                let response = WatchResponse { header, events, ..WatchResponse::default() };
                Ok(upstream.encode(&hub, response).await)
            }
            .boxed()
        })
    }
}

/// One watch of the cluster.
pub(super) struct Upstream {
    pub(super) watcher: Watcher,
    gate: Arc<Gate>,
}

impl Upstream {
    /// The watch begins at `start_revision`, or with 0 at the next revision. It always reports
    /// progress, so that its clients can resume after a compaction.
    pub(super) fn new(hub: &WatchHub, target: &Target, start_revision: i64) -> Self {
        // Only a shared watch begins at the next revision, and no client slows it down. To lose a
        // large window it must be opened again, which fails once its token has expired.
        let has_small_window = start_revision != 0 || target.caller.has_token();
        let gate = Gate::for_watch(&hub.budget, has_small_window);
        let call = Call { caller: target.caller.clone(), gate };
        let request =
            WatchCreateRequest { start_revision, progress_notify: true, ..target.request.clone() };
        Self { watcher: call.client(&hub.client).watch(request), gate: call.gate }
    }

    /// Returns the next response. Skips the progress responses that an old etcd may send ahead of
    /// events. Safe to cancel.
    pub(super) async fn next(&mut self, hub: &WatchHub) -> Result<WatchResponse, Status> {
        loop {
            let response = self.watcher.next().await?;
            if response.created {
                // The previous stream may have ended within a large response.
                drop(self.gate.take());
            }
            let is_progress = !response.created && kind(&response) == Kind::Progress;
            if !is_progress || revision(&response) < self.watcher.next_revision() {
                hub.record_header(response.header);
                return Ok(response);
            }
            hub.distrust_progress();
        }
    }

    /// Prepares the last response for clients that continue at `position`.
    pub(super) async fn share(
        &self,
        hub: &WatchHub,
        response: WatchResponse,
        position: i64,
    ) -> Arc<SharedResponse> {
        let header = response.header;
        let kind = kind(&response);
        let next_revision = match response.events.last() {
            Some(event) => event_revision(event) + 1,
            None if response.canceled => position,
            None => revision(&response) + 1,
        };
        // The answer to a progress request has a negative id.
        let is_notification = kind == Kind::Progress && response.watch_id >= 0;
        let is_periodic = is_notification && next_revision <= position;
        let encoded = Arc::new(self.encode(hub, response).await);
        let next_revision = next_revision.max(position);
        Arc::new(SharedResponse {
            encoded,
            header,
            kind,
            next_revision,
            is_periodic,
            arrived_at: Instant::now(),
        })
    }

    async fn encode(&self, hub: &WatchHub, mut response: WatchResponse) -> Encoded {
        hub.namespace.strip_watch(&mut response);
        response.watch_id = 0;
        let bytes = response.encode_to_vec().into();
        drop(response);
        Encoded::new(&hub.budget, bytes, self.gate.take()).await
    }

    /// Collects the watch's events before the revision `end`, which take `size_bytes`.
    async fn events_before(
        &mut self,
        hub: &WatchHub,
        end: i64,
        size_bytes: usize,
    ) -> Result<Vec<Event>, Status> {
        let mut events = Vec::new();
        while self.watcher.next_revision() < end {
            let response = self.next(hub).await?;
            if response.compact_revision != 0 {
                return Err(Status::unavailable("its revision is compacted"));
            }
            if response.canceled {
                return Err(Status::unavailable(response.cancel_reason));
            }
            if response.created {
                // The events may come in several responses. etcd may instead send them with many later
                // events, and such a response must wait for its own memory.
                self.gate.prepay(size_bytes, size_bytes + size_bytes / 4).await;
            }
            events.extend(response.events.into_iter().filter(|event| event_revision(event) < end));
        }
        Ok(events)
    }
}

fn kind(response: &WatchResponse) -> Kind {
    match response.events.first() {
        _ if response.canceled => Kind::End,
        Some(event) => Kind::Events { first_revision: event_revision(event) },
        None => Kind::Progress,
    }
}

pub(super) fn decode(encoded: &Bytes) -> WatchResponse {
    WatchResponse::decode(encoded.clone()).expect("the proxy encoded it")
}

pub(super) fn revision(response: &WatchResponse) -> i64 {
    response.header.as_ref().map_or(0, |header| header.revision)
}

pub(super) fn event_revision(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}
