//! The streams that other castd members have opened to this one, and the callbacks requested on them.

use std::collections::{BTreeMap, VecDeque};

use tokio::sync::oneshot;

use crate::peer_transport::connect::dialer::Socket;
use crate::peer_transport::messages::{CallerEvent, CallerStream};

#[derive(Debug, Default)]
struct Caller {
    /// The oldest first.
    streams: Vec<CallerStream>,
    /// The lanes that wait for a callback.
    waiting: VecDeque<oneshot::Sender<Box<dyn Socket>>>,
}

/// The members with an open stream, by id.
#[derive(Debug, Default)]
pub(crate) struct Callers(BTreeMap<u64, Caller>);

impl Callers {
    pub(crate) fn handle(&mut self, peer: u64, event: CallerEvent) {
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
    pub(crate) fn remove_closed(&mut self) {
        self.0.retain(|_, caller| {
            caller.streams.retain(|stream| !stream.requests.is_closed());
            !caller.streams.is_empty()
        });
    }

    pub(crate) fn has_stream(&self, peer: u64) -> bool {
        let mut streams = self.0.get(&peer).into_iter().flat_map(|caller| &caller.streams);
        streams.any(|stream| !stream.requests.is_closed())
    }
}
