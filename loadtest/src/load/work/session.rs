//! New connections and logins: what clients do before their first read or write.

use std::rc::Rc;

use bytes::Bytes;
use castd_proto::etcdserverpb::RangeRequest;

use crate::client::{CallError, Channel, Connection};
use crate::load::driver::{Client, Done, Partition, Workload};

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
    channel: Rc<Channel>,
}

impl Workload for SessionWorkload {
    type State = ();
    type Client = SessionClient;
    type Output = ();

    fn state(&self, _: Partition) {}

    fn client(&self, _: &Rc<()>, _: usize, channel: Rc<Channel>) -> SessionClient {
        SessionClient { workload: *self, channel }
    }
}

impl Client for SessionClient {
    async fn call(&mut self) -> Result<Done, CallError> {
        let connection = self.channel.pick();
        match self.workload {
            SessionWorkload::Connect => {
                let get = RangeRequest { key: Bytes::from_static(b"key"), ..Default::default() };
                Connection::open(connection.endpoint()).await?.call(&get).await.map(|_| Done::ONE)
            }
            SessionWorkload::Login => connection.authenticate().await.map(|_| Done::ONE),
        }
    }
}
