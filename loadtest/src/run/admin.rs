//! Calls that prepare a run or clean up after it. All of them can be repeated safely.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use castd_client::{Client, Rpc};
use castd_proto::etcdserverpb::{CompactionRequest, RangeRequest};
use tonic::{Code, Status};

use crate::error::LoadError;
use crate::grpc::{CallError, Endpoint};

const TIMEOUT: Duration = Duration::from_secs(10);

/// Calls the member that answered last, or else the next one.
#[derive(Debug)]
pub(super) struct Admin {
    /// One for each endpoint.
    pub(super) clients: Vec<Client>,
    current: Cell<usize>,
}

/// Calls one member, with a timeout.
pub(super) async fn call<R: Rpc>(client: &Client, request: R) -> Result<R::Response, CallError> {
    let response = tokio::time::timeout(TIMEOUT, client.call(request)).await;
    let response =
        response.map_err(|_| Status::unavailable(format!("no response in {TIMEOUT:?}")))?;
    response.map_err(|status| match castd_client::connect_error(&status) {
        Some(error) => Status::unavailable(error.to_string()).into(),
        None => status.into(),
    })
}

impl Admin {
    pub(super) fn new(endpoints: &[Endpoint]) -> Result<Self, LoadError> {
        let clients: Result<_, _> = endpoints.iter().map(Endpoint::client).collect();
        let clients = clients.map_err(|status| LoadError::Connect(status.into()))?;
        Ok(Self { clients, current: Cell::new(0) })
    }

    pub(super) async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, CallError> {
        let first = self.current.get();
        let mut member = first;
        loop {
            let result = call(&self.clients[member], request.clone()).await;
            member = (member + 1) % self.clients.len();
            match result {
                Err(error) if error.has_code(Code::Unavailable) && member != first => {
                    self.current.set(member)
                }
                result => return result,
            }
        }
    }

    /// False without a user, and if the cluster has no authentication.
    pub(super) async fn has_token(&self) -> bool {
        let request = self.clients[0].authenticated(()).await;
        request.map_or(true, |request| request.metadata().contains_key("token"))
    }

    /// The current revision. The user must be allowed to read `key`.
    pub(super) async fn revision(&self, key: Bytes) -> Result<i64, CallError> {
        let response = self.call(RangeRequest { key, ..RangeRequest::default() }).await?;
        Ok(response.header.map_or(0, |header| header.revision))
    }

    pub(super) async fn compact(&self, revision: i64) -> Result<(), CallError> {
        match self.call(CompactionRequest { revision, physical: false }).await {
            // Out of range: another client has compacted further.
            Err(error) if !error.has_code(Code::OutOfRange) => Err(error),
            _ => Ok(()),
        }
    }

    /// Keeps one interval of history, as Kubernetes does. Returns only if the cluster refuses.
    pub(super) async fn compact_every(
        &self,
        interval: Duration,
        key: Bytes,
    ) -> Result<Infallible, CallError> {
        loop {
            let revision = self.revision(key.clone()).await;
            tokio::time::sleep(interval).await;
            if let Ok(revision) = revision
                && let Err(error) = self.compact(revision).await
                && !error.has_code(Code::Unavailable)
            {
                return Err(error);
            }
        }
    }
}
