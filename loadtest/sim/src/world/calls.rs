//! Delivers client requests to members, and the responses to clients.

use std::collections::BTreeMap;

use castd_storage::Error;
use rand::RngExt;

use super::World;
use super::events::Event;
use crate::request::{CallId, Failure, Reply, Request, TaskOutput, serve};
use crate::time::{MS, Nanos, US};

/// Requests without a response so far.
#[derive(Debug, Default)]
pub(super) struct Calls {
    last: CallId,
    pending: BTreeMap<CallId, PendingCall>,
}

#[derive(Debug)]
struct PendingCall {
    client: usize,
    member: u64,
    /// The process that received the request.
    incarnation: Option<u16>,
}

impl World {
    /// Sends a request to a member. The client gets exactly one response, at the latest after
    /// `timeout`.
    pub(crate) fn call(
        &mut self,
        client: usize,
        member: u64,
        request: Request,
        timeout: Nanos,
    ) -> CallId {
        self.calls.last += 1;
        let call = self.calls.last;
        self.calls.pending.insert(call, PendingCall { client, member, incarnation: None });
        if !self.network.clients_isolated.contains(&member) {
            let latency = self.client_latency();
            self.schedule(latency, Event::Request { call, member, request: Box::new(request) });
        }
        self.schedule(timeout, Event::Response { call, outcome: Box::new(Err(Failure::TimedOut)) });
        call
    }

    /// The current process of a member; 0 if it is down.
    pub(crate) fn incarnation_of(&self, member: u64) -> u16 {
        self.process(member).map_or(0, |process| process.incarnation)
    }

    /// The revision of a member's store; 0 if it is down.
    pub(crate) fn revision_of(&self, member: u64) -> i64 {
        self.process(member).map_or(0, |process| process.actors.view().revision())
    }

    fn client_latency(&mut self) -> Nanos {
        self.rng.random_range(50 * US..MS)
    }

    pub(super) fn deliver_request(&mut self, call: CallId, id: u64, request: Request) {
        if self.is_paused(id) {
            let request = Box::new(request);
            return self.schedule(10 * MS, Event::Request { call, member: id, request });
        }
        let Some(incarnation) = self.process(id).map(|process| process.incarnation) else {
            return self.respond(call, Err(Failure::Unreachable));
        };
        let Some(pending) = self.calls.pending.get_mut(&call) else { return };
        pending.incarnation = Some(incarnation);
        if let Request::KeepAlive(lease) = request {
            self.record_keep_alive(id, lease);
        }
        if let Some(process) = self.process_mut(id, incarnation) {
            let actors = process.actors.clone();
            let task = async move { TaskOutput::Response(call, serve(actors, request).await) };
            process.tasks.push(task);
        }
        self.wake(id);
    }

    pub(super) fn send_response(&mut self, id: u64, call: CallId, outcome: Result<Reply, Error>) {
        if !self.network.clients_isolated.contains(&id) {
            self.respond(call, outcome.map_err(Failure::Rejected));
        }
    }

    fn respond(&mut self, call: CallId, outcome: Result<Reply, Failure>) {
        let latency = self.client_latency();
        self.schedule(latency, Event::Response { call, outcome: Box::new(outcome) });
    }

    /// Fails the requests that a process had when it ended.
    pub(super) fn fail_calls(&mut self, id: u64, incarnation: u16) {
        let lost: Vec<CallId> = self
            .calls
            .pending
            .iter()
            .filter(|(_, pending)| pending.member == id && pending.incarnation == Some(incarnation))
            .map(|(call, _)| *call)
            .collect();
        for call in lost {
            self.respond(call, Err(Failure::ConnectionLost));
        }
    }

    pub(super) fn deliver_response(&mut self, call: CallId, outcome: Result<Reply, Failure>) {
        let Some(pending) = self.calls.pending.remove(&call) else { return };
        let summary = match &outcome {
            Ok(Reply::Applied(applied)) => applied.revision,
            Ok(Reply::Range(revision, found)) => *revision + found.count,
            Ok(Reply::KeptAlive(ttl_s)) => *ttl_s,
            _ => 0,
        };
        self.trace.mix(&[call, u64::from(outcome.is_ok()), summary.cast_unsigned()]);
        self.with_client(pending.client, |client, world, number| {
            client.on_response(world, number, call, outcome);
        });
    }
}
