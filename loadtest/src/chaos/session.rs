//! A client's connection: to one member at a time, to the next one when that fails.
//!
//! A session takes its token along to other members, and logs in again when one refuses it.

use std::rc::Rc;
use std::time::Duration;

use castd_client::Namespace;
use castd_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use http::HeaderValue;
use prost::Message;
use tokio::time::{Instant, timeout};
use tonic::Code;

use crate::grpc::{
    CallError, Connection, Endpoint, GrpcClient, RequestStream, ResponseStream, methods,
};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// After a failed attempt to connect.
const CONNECT_PAUSE: Duration = Duration::from_millis(50);
/// For each step of a change of the cluster.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(40);
const STEP_PAUSE: Duration = Duration::from_millis(200);

/// Why a call has no result, and what that says about its effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Failure {
    /// Nothing was sent.
    NotConnected,
    /// The server refused the call, which has no effect and never will.
    Refused(String),
    /// The call may have an effect, now or later.
    Unknown(String),
    /// The response cannot be right, whatever happened before.
    Invalid(String),
}

#[derive(Debug)]
pub(crate) struct Session {
    endpoints: Rc<[Endpoint]>,
    member: usize,
    grpc: Option<GrpcClient>,
    token: Option<HeaderValue>,
    call_timeout: Duration,
    /// Precedes the keys of [`Call`](super::calls::Call)s.
    pub(super) namespace: Namespace,
}

impl Session {
    /// Connects to `member` with the first call.
    pub(crate) fn new(endpoints: &Rc<[Endpoint]>, member: usize, call_timeout: Duration) -> Self {
        let (endpoints, member) = (Rc::clone(endpoints), member % endpoints.len());
        Self {
            endpoints,
            member,
            grpc: None,
            token: None,
            call_timeout,
            namespace: Namespace::default(),
        }
    }

    pub(crate) fn member(&self) -> usize {
        self.member
    }

    pub(crate) fn switch_to(&mut self, member: usize) {
        self.member = member % self.endpoints.len();
        self.grpc = None;
    }

    pub(crate) fn switch_to_next(&mut self) {
        self.switch_to(self.member + 1);
    }

    /// Closes the connection; the next call opens a new one to the same member.
    pub(crate) fn disconnect(&mut self) {
        self.grpc = None;
    }

    /// Forgets the token; the next call logs in.
    pub(crate) fn log_out(&mut self) {
        self.token = None;
    }

    /// Logs out if the text of an error says that the member does not know the token, as after
    /// its restart. Returns whether it does.
    pub(crate) fn log_out_if_refused(&mut self, error: &str) -> bool {
        error.contains("invalid auth token") && self.token.take().is_some()
    }

    /// Connects and logs in, unless that is done.
    pub(crate) async fn connect(&mut self) -> Result<(), Failure> {
        if self.try_connect().await.is_none() {
            self.grpc = None;
            tokio::time::sleep(CONNECT_PAUSE).await;
            return Err(Failure::NotConnected);
        }
        Ok(())
    }

    async fn try_connect(&mut self) -> Option<()> {
        let endpoint = &self.endpoints[self.member];
        if self.grpc.is_none() {
            let connection = Connection::open(endpoint.clone().without_user());
            let connection = timeout(CONNECT_TIMEOUT, connection).await.ok()?.ok()?;
            self.grpc = Some(GrpcClient::new(&connection));
        }
        if let Some(user) = endpoint.user()
            && self.token.is_none()
        {
            let grpc = self.grpc.as_mut()?;
            let method = grpc.method(methods::AUTHENTICATE);
            let request = AuthenticateRequest::from(user);
            let response = timeout(self.call_timeout, grpc.unary(&method, &request)).await;
            let response: AuthenticateResponse = response.ok()?.ok()?;
            self.token = Some(response.token.parse().ok()?);
        }
        Some(())
    }

    pub(crate) async fn call<Q: Message, A: Message + Default>(
        &mut self,
        path: &'static str,
        request: &Q,
    ) -> Result<A, Failure> {
        self.connect().await?;
        let grpc = self.grpc.as_mut().ok_or(Failure::NotConnected)?;
        let method = grpc.method(path).with_token(self.token.clone());
        let result = timeout(self.call_timeout, grpc.unary(&method, request)).await;
        self.check(result)
    }

    pub(crate) async fn open<A>(
        &mut self,
        path: &'static str,
    ) -> Result<(RequestStream, ResponseStream<A>), Failure> {
        self.connect().await?;
        let grpc = self.grpc.as_mut().ok_or(Failure::NotConnected)?;
        let method = grpc.method(path).with_token(self.token.clone());
        let result = timeout(self.call_timeout, grpc.open(&method)).await;
        self.check(result)
    }

    /// Disconnects after a timeout or a lost connection.
    fn check<T, E>(&mut self, result: Result<Result<T, CallError>, E>) -> Result<T, Failure> {
        match result {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => {
                if error.is_connection_lost() {
                    self.grpc = None;
                }
                self.log_out_if_refused(&error.to_string());
                Err(classify(&error))
            }
            Err(_) => {
                self.grpc = None;
                Err(Failure::Unknown("no response in time".into()))
            }
        }
    }
}

/// Repeats a step until it succeeds or its time is over.
pub(super) async fn retry<T, F>(step: impl Fn() -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    let deadline = Instant::now() + STEP_TIMEOUT;
    loop {
        match step().await {
            Ok(done) => return Ok(done),
            Err(failure) if Instant::now() > deadline => return Err(failure),
            Err(_) => tokio::time::sleep(STEP_PAUSE).await,
        }
    }
}

/// Only codes that a server returns before it proposes anything exclude an effect.
fn classify(error: &CallError) -> Failure {
    let text = error.to_string();
    match error {
        // The text contains ports and system errors, which would be counted separately.
        CallError::Connection(_) => Failure::Unknown("connection lost".into()),
        CallError::InvalidResponse(_) => Failure::Unknown(text),
        CallError::Status { code, .. } => match code {
            Code::InvalidArgument
            | Code::FailedPrecondition
            | Code::NotFound
            | Code::OutOfRange
            | Code::ResourceExhausted
            | Code::Unimplemented
            | Code::PermissionDenied
            | Code::Unauthenticated => Failure::Refused(text),
            _ => Failure::Unknown(text),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_codes_from_before_the_proposal_exclude_an_effect() {
        let status = |code| CallError::Status { code, message: "m".into() };
        for code in [Code::ResourceExhausted, Code::InvalidArgument, Code::FailedPrecondition] {
            assert!(matches!(classify(&status(code)), Failure::Refused(_)), "{code:?}");
        }
        for code in [Code::Unavailable, Code::DeadlineExceeded, Code::Unknown, Code::Internal] {
            assert!(matches!(classify(&status(code)), Failure::Unknown(_)), "{code:?}");
        }
        let lost = classify(&CallError::Connection("reset".into()));
        assert_eq!(lost, Failure::Unknown("connection lost".into()));
        let truncated = classify(&CallError::InvalidResponse("w".into()));
        assert!(matches!(truncated, Failure::Unknown(_)));
    }
}
