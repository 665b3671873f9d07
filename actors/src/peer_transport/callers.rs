//! The streams that other castd members have opened to this one, and the callbacks requested on them.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::{mpsc, oneshot};

use super::dialer::Socket;
use super::messages::{CallerMessage, PeerMessage};

/// What has happened to the connections from one member.
#[derive(Debug)]
pub(super) enum CallerEvent {
    Opened(CallerStream),
    Closed,
    /// A lane wants a connection. The reply is dropped if the member cannot be asked for one.
    CallbackWanted(oneshot::Sender<Box<dyn Socket>>),
    CalledBack(Box<dyn Socket>),
}

impl CallerEvent {
    pub(super) fn about(self, peer: u64) -> PeerMessage {
        PeerMessage::Caller(CallerMessage { peer, event: self })
    }
}

/// A stream of raft messages from another member.
#[derive(Debug)]
pub(super) struct CallerStream {
    /// Takes requests for callbacks. Closed when the stream has ended.
    pub(super) requests: mpsc::Sender<()>,
    pub(super) calls_back: bool,
}

#[derive(Debug, Default)]
struct Caller {
    /// The oldest first.
    streams: Vec<CallerStream>,
    /// The lanes that wait for a callback.
    waiting: VecDeque<oneshot::Sender<Box<dyn Socket>>>,
}

/// The members with an open stream, by id.
#[derive(Debug, Default)]
pub(super) struct Callers(BTreeMap<u64, Caller>);

impl Callers {
    pub(super) fn handle(&mut self, peer: u64, event: CallerEvent) {
        let caller = self.0.entry(peer).or_default();
        caller.waiting.retain(|lane| !lane.is_closed());
        match event {
            CallerEvent::Opened(stream) => caller.streams.push(stream),
            CallerEvent::Closed => {}
            CallerEvent::CallbackWanted(lane) => {
                // An older stream may be dead without being closed yet.
                let newest = caller.streams.iter().rfind(|stream| stream.calls_back);
                if newest.is_some_and(|stream| stream.requests.try_send(()).is_ok()) {
                    caller.waiting.push_back(lane);
                }
            }
            CallerEvent::CalledBack(socket) => {
                // A connection that no lane has asked for is closed.
                let _ = caller.waiting.pop_front().map(|lane| lane.send(socket));
            }
        }
        self.remove_closed();
    }

    /// Forgets the streams that have ended.
    pub(super) fn remove_closed(&mut self) {
        self.0.retain(|_, caller| {
            caller.streams.retain(|stream| !stream.requests.is_closed());
            !caller.streams.is_empty()
        });
    }

    pub(super) fn has_stream(&self, peer: u64) -> bool {
        let mut streams = self.0.get(&peer).into_iter().flat_map(|caller| &caller.streams);
        streams.any(|stream| !stream.requests.is_closed())
    }
}
