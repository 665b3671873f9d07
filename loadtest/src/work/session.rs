//! New connections and logins: what clients do before their first read or write.

use std::rc::Rc;

use bytes::Bytes;
use castd_proto::etcdserverpb::{
    AuthenticateRequest, AuthenticateResponse, RangeRequest, RangeResponse,
};

use crate::driver::{Client, Done, Partition, Workload};
use crate::grpc::{CallError, Connection, GrpcClient, methods};

/// What each call does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionWorkload {
    /// Opens a connection and gets a key over it.
    Connect,
    /// Logs in with the password of the endpoint's user.
    Login,
}

#[derive(Debug)]
pub(crate) struct SessionClient {
    workload: SessionWorkload,
    grpc: GrpcClient,
}

impl Workload for SessionWorkload {
    type State = ();
    type Client = SessionClient;
    type Output = ();

    fn state(&self, _: Partition) {}

    fn client(&self, _: &Rc<()>, _: usize, grpc: GrpcClient) -> SessionClient {
        SessionClient { workload: *self, grpc }
    }

    fn output(&self, (): &()) {}
}

impl Client for SessionClient {
    async fn call(&mut self) -> Result<Done, CallError> {
        let endpoint = self.grpc.connection().endpoint();
        match self.workload {
            SessionWorkload::Connect => {
                let mut grpc = GrpcClient::new(&Connection::open(endpoint.clone()).await?);
                let get = RangeRequest { key: Bytes::from_static(b"key"), ..Default::default() };
                let method = grpc.method(methods::RANGE);
                grpc.unary::<_, RangeResponse>(&method, &get).await.map(|_| Done::ONE)
            }
            SessionWorkload::Login => {
                let login = endpoint.user().map(AuthenticateRequest::from).unwrap_or_default();
                let method = self.grpc.method(methods::AUTHENTICATE);
                self.grpc.unary::<_, AuthenticateResponse>(&method, &login).await.map(|_| Done::ONE)
            }
        }
    }

    fn grpc(&self) -> &GrpcClient {
        &self.grpc
    }
}
