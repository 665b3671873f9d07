//! A client of one member at a time, whose calls have a timeout.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use castd_client::Rpc;
use castd_proto::etcdserverpb::RangeRequest;
use tokio::time::timeout;

use super::endpoint::Login;
use super::{CallError, Connection, Endpoint};

/// Connects with its first call, and again with the first call after a lost connection.
#[derive(Debug)]
pub(crate) struct Session {
    endpoints: Vec<Endpoint>,
    member: Cell<usize>,
    connection: RefCell<Option<Rc<Connection>>>,
    /// For endpoints without a shared login. The session takes this token along to other members.
    login: RefCell<Login>,
    timeout: Duration,
}

impl Session {
    pub(crate) fn new(endpoints: &[Endpoint], member: usize, timeout: Duration) -> Self {
        let member = Cell::new(member % endpoints.len());
        let connection = RefCell::default();
        let login = RefCell::default();
        Self { endpoints: endpoints.to_vec(), member, connection, login, timeout }
    }

    pub(crate) fn member(&self) -> usize {
        self.member.get()
    }

    pub(crate) fn switch_to(&self, member: usize) {
        let member = member % self.endpoints.len();
        if self.member.replace(member) != member {
            self.disconnect();
        }
    }

    pub(crate) fn switch_to_next(&self) {
        self.switch_to(self.member() + 1);
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.connection.borrow().as_ref().is_some_and(|it| it.is_connected())
    }

    pub(crate) fn disconnect(&self) {
        self.connection.take();
    }

    /// The next connection logs in, unless its endpoint has a shared login.
    pub(crate) fn log_out(&self) {
        self.login.take();
    }

    /// Connects and logs in, unless that is done.
    pub(crate) async fn connect(&self) -> Result<Rc<Connection>, CallError> {
        if let Some(connection) = self.connection.borrow().clone().filter(|it| it.is_connected()) {
            return Ok(connection);
        }
        let member = self.member();
        let mut endpoint = self.endpoints[member].clone();
        endpoint.shared_login.get_or_insert_with(|| self.login.borrow().clone());
        let connection = match timeout(self.timeout, Connection::open(&endpoint)).await {
            Ok(Err(CallError::Connection(cause))) => Err(endpoint.not_connected(&cause)),
            Ok(Err(error)) if error.has_no_effect() => Err(error),
            Ok(opened) => opened.map_err(|error| endpoint.not_connected(&error)),
            Err(_) => Err(endpoint.not_connected(&CallError::Timeout)),
        }?;
        if self.member() == member {
            self.connection.replace(Some(Rc::clone(&connection)));
        }
        Ok(connection)
    }

    pub(crate) async fn call<R: Rpc>(&self, request: &R) -> Result<R::Response, CallError> {
        let connection = self.connect().await?;
        self.in_time(connection.call(request)).await
    }

    /// Waits for a call on the session's connection. A connection that is silent or broken is given up.
    pub(crate) async fn in_time<T>(
        &self,
        call: impl Future<Output = Result<T, CallError>>,
    ) -> Result<T, CallError> {
        let result = timeout(self.timeout, call).await.unwrap_or(Err(CallError::Timeout));
        if result.as_ref().is_err_and(|it| it.is_connection_lost() || *it == CallError::Timeout) {
            self.disconnect();
        }
        result
    }

    /// Tries each member once, until one is available. Only for requests that can be repeated safely.
    pub(crate) async fn call_any<R: Rpc>(&self, request: &R) -> Result<R::Response, CallError> {
        let first = self.member();
        let mut result = self.call(request).await;
        for offset in 1..self.endpoints.len() {
            if result.as_ref().is_err_and(|error| error.is_unavailable() || error.is_from_learner())
            {
                self.switch_to(first + offset);
                result = self.call(request).await;
            }
        }
        result
    }

    /// The store's revision, from a linearizable read of `key`. Afterwards the member has all earlier writes.
    pub(crate) async fn revision(&self, key: impl Into<Bytes>) -> Result<i64, CallError> {
        let request = RangeRequest { key: key.into(), keys_only: true, ..RangeRequest::default() };
        let header = self.call(&request).await?.header;
        Ok(header.ok_or_else(|| CallError::InvalidResponse("no header".into()))?.revision)
    }
}
