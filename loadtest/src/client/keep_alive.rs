//! Renews leases, one at a time, on a stream to each member, which is opened again after an error.

use std::rc::Rc;

use castd_proto::etcdserverpb::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};

use super::{CallError, Channel, Connection, RequestStream, ResponseStream};

pub(crate) const LEASE_KEEP_ALIVE: &str = "/etcdserverpb.Lease/LeaseKeepAlive";

#[derive(Debug, Default)]
pub(crate) struct KeepAlives {
    streams: Vec<(Rc<Connection>, RequestStream, ResponseStream<LeaseKeepAliveResponse>)>,
}

impl KeepAlives {
    /// Returns whether the lease exists.
    pub(crate) async fn renew(&mut self, channel: &Channel, id: i64) -> Result<bool, CallError> {
        let mut deadline = None;
        loop {
            match self.renew_on(channel.pick(), id).await {
                Err(error) if channel.waits_to_repeat(&error, true, &mut deadline).await => {}
                result => return result,
            }
        }
    }

    /// The same on one connection.
    pub(crate) async fn renew_on(
        &mut self,
        connection: &Rc<Connection>,
        id: i64,
    ) -> Result<bool, CallError> {
        let token = connection.token();
        match self.renew_once(connection, id).await {
            Err(error) if error.is_token_rejected() => {
                connection.log_in(token).await?;
                self.renew_once(connection, id).await
            }
            Err(error) if error.is_stream_ended() => self.renew_once(connection, id).await,
            result => result,
        }
    }

    async fn renew_once(
        &mut self,
        connection: &Rc<Connection>,
        id: i64,
    ) -> Result<bool, CallError> {
        self.streams.retain(|(of, ..)| of.is_connected());
        let open = self.streams.iter().position(|(of, ..)| Rc::ptr_eq(of, connection));
        let (mut requests, mut responses) = match open.map(|at| self.streams.swap_remove(at)) {
            Some((_, requests, responses)) => (requests, responses),
            None => {
                let (requests, responses) = connection.open_stream(LEASE_KEEP_ALIVE).await?;
                (requests, responses.decoded())
            }
        };
        // The receiving half has the cause of a failure.
        let _ = requests.send(&LeaseKeepAliveRequest { id });
        let ended = || CallError::Connection("the server ended a keep-alive stream".into());
        let response = responses.next().await?.ok_or_else(ended)?;
        self.streams.push((Rc::clone(connection), requests, responses));
        Ok(response.ttl > 0)
    }
}
