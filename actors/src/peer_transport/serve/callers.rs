//! The gRPC streams that castd peers have opened to this member, and the callbacks that this member
//! has requested on these streams.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::oneshot;

use crate::MemberId;
use crate::peer_transport::connect::dialer::Socket;
use crate::peer_transport::messages::{CallerEvent, CallerStream};

#[derive(Debug, Default)]
struct Caller {
    /// The peer's open streams, oldest first.
    streams: Vec<CallerStream>,
    /// The lanes that wait for a callback.
    waiting: VecDeque<oneshot::Sender<Box<dyn Socket>>>,
}

/// The members with an open stream, by id.
#[derive(Debug, Default)]
pub(crate) struct Callers(BTreeMap<MemberId, Caller>);

impl Callers {
    pub(crate) fn handle(&mut self, peer: MemberId, event: CallerEvent) {
        let caller = self.0.entry(peer).or_default();
        caller.waiting.retain(|lane| !lane.is_closed());
        match event {
            CallerEvent::Opened(stream) => caller.streams.push(stream),
            CallerEvent::Closed => {}
            CallerEvent::CallbackWanted(lane) => {
                // An older stream may be dead without being closed yet.
                let newest = caller.streams.iter().rfind(|stream| stream.calls_back);
                if let Some(stream) = newest
                    && stream.requests.try_send(()).is_ok()
                {
                    caller.waiting.push_back(lane);
                }
            }
            CallerEvent::CalledBack(socket) => {
                // A connection that no lane has asked for is closed.
                if let Some(lane) = caller.waiting.pop_front() {
                    let _ = lane.send(socket);
                }
            }
        }
        self.remove_closed();
    }

    /// Forgets the streams that have ended.
    pub(crate) fn remove_closed(&mut self) {
        self.0.retain(|_, caller| {
            caller.streams.retain(|stream| !stream.requests.is_closed());
            !caller.streams.is_empty()
        });
    }

    pub(crate) fn has_stream(&self, peer: MemberId) -> bool {
        let Some(caller) = self.0.get(&peer) else { return false };
        caller.streams.iter().any(|stream| !stream.requests.is_closed())
    }
}
