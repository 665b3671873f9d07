//! Tracks the gRPC streams that castd peers have opened to this member. On such a stream, this
//! member can ask the peer for a callback: a further connection that the peer opens.

use std::collections::{BTreeMap, VecDeque};

use castd_storage::MemberId;
use tokio::sync::oneshot;

use crate::peer_transport::connect::dialer::Socket;
use crate::peer_transport::messages::{CallerEvent, CallerStream};

#[derive(Debug, Default)]
struct Caller {
    /// The peer's open streams, oldest first.
    streams: Vec<CallerStream>,
    /// The pending requests for a callback (a connection that the peer opens), oldest first. Each
    /// request is a channel that receives the new connection.
    waiting: VecDeque<oneshot::Sender<Box<dyn Socket>>>,
}

/// The peers that have an open gRPC stream to this member, by member id.
#[derive(Debug, Default)]
pub(crate) struct Callers {
    by_id: BTreeMap<MemberId, Caller>,
}

impl Callers {
    /// Updates the peer's streams and pending callbacks. A callback is a connection that the peer
    /// opens at this member's request.
    pub(crate) fn handle(&mut self, peer: MemberId, event: CallerEvent) {
        let caller = self.by_id.entry(peer).or_default();
        caller.waiting.retain(|reply| !reply.is_closed());
        match event {
            CallerEvent::Opened(stream) => caller.streams.push(stream),
            // `remove_closed` below forgets the stream.
            CallerEvent::Closed => {}
            CallerEvent::CallbackWanted(reply) => {
                // Send the peer a request for a callback. Use the newest stream that accepts such
                // requests, because an older stream may be dead although it is still open.
                let newest = caller.streams.iter().rfind(|stream| stream.calls_back);
                if let Some(stream) = newest
                    && stream.requests.try_send(()).is_ok()
                {
                    caller.waiting.push_back(reply);
                }
            }
            CallerEvent::CalledBack(socket) => {
                // If no request is pending, `socket` is dropped, which closes the connection.
                if let Some(reply) = caller.waiting.pop_front() {
                    let _ = reply.send(socket);
                }
            }
        }
        self.remove_closed();
    }

    /// Forgets the streams that have ended.
    pub(crate) fn remove_closed(&mut self) {
        self.by_id.retain(|_, caller| {
            caller.streams.retain(|stream| !stream.requests.is_closed());
            !caller.streams.is_empty()
        });
    }

    /// Whether the peer has an open gRPC stream to this member. A stream's `requests` channel
    /// closes when the stream ends.
    pub(crate) fn has_stream(&self, peer: MemberId) -> bool {
        let Some(caller) = self.by_id.get(&peer) else { return false };
        caller.streams.iter().any(|stream| !stream.requests.is_closed())
    }
}
