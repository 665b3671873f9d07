//! The token of a user.

use castd_proto::Error as EtcdError;
use castd_proto::etcdserverpb::AuthenticateRequest;
use castd_proto::etcdserverpb::auth_client::AuthClient;
use parking_lot::Mutex;
use tonic::metadata::AsciiMetadataValue;
use tonic::{Code, Status};

use crate::route::{Metadata, Route};
use crate::rpc::CallKind;
use crate::status::{etcd_error, is_token_rejected};
use crate::task::Task;
use crate::{Client, Credentials};

/// What proves to the server who the user is.
#[derive(Clone, Debug)]
enum Token {
    /// The next request logs in.
    Missing,
    /// `None` if there is no user, or the server has no users.
    Known(Option<AsciiMetadataValue>),
}

/// The user of a client and of its clones.
#[derive(Debug)]
pub(crate) struct Login {
    credentials: Option<Credentials>,
    token: Mutex<Token>,
    /// Held during a login, so that other requests wait for its token.
    turn: tokio::sync::Mutex<()>,
}

impl Login {
    /// Uses `token` until a server rejects it. Without `credentials`, it never logs in.
    pub(crate) fn new(credentials: Option<Credentials>, token: Option<AsciiMetadataValue>) -> Self {
        let has_to_log_in = credentials.is_some() && token.is_none();
        let token = if has_to_log_in { Token::Missing } else { Token::Known(token.map(hidden)) };
        Self { credentials, token: Mutex::new(token), turn: tokio::sync::Mutex::default() }
    }

    pub(crate) fn has_credentials(&self) -> bool {
        self.credentials.is_some()
    }

    /// Forgets the token of a failed request if the server has rejected it. Returns whether the request
    /// may succeed with another token.
    pub(crate) fn forget_if_rejected(&self, sent: &Metadata, status: &Status) -> bool {
        // Once authentication is enabled, a request without a token counts as that of its certificate.
        let lacks_login = status.code() == Code::PermissionDenied && sent.token.is_none();
        if !self.has_credentials() || !(lacks_login || is_token_rejected(status)) {
            return false;
        }
        let mut token = self.token.lock();
        // Another request may have replaced it already.
        if matches!(&*token, Token::Known(current) if *current == sent.token) {
            *token = Token::Missing;
        }
        true
    }
}

/// Hides a token from `Debug`.
fn hidden(mut token: AsciiMetadataValue) -> AsciiMetadataValue {
    token.set_sensitive(true);
    token
}

impl Client {
    /// The metadata for a request. Logs in first if there is no token yet.
    pub(crate) async fn metadata(&self) -> Result<Metadata, Status> {
        let token = self.login.token.lock().clone();
        let token = match token {
            Token::Known(token) => token,
            Token::Missing => Task::spawn(self.clone().log_in_once()).join().await?,
        };
        Ok(Metadata { token, needs_leader: self.needs_leader })
    }

    async fn log_in_once(self) -> Result<Option<AsciiMetadataValue>, Status> {
        let _turn = self.login.turn.lock().await;
        if let Token::Known(token) = &*self.login.token.lock() {
            return Ok(token.clone());
        }
        let token = self.log_in().await?;
        *self.login.token.lock() = Token::Known(token.clone());
        Ok(token)
    }

    async fn log_in(&self) -> Result<Option<AsciiMetadataValue>, Status> {
        let Some(credentials) = &self.login.credentials else { return Ok(None) };
        let attempt = |route: Route| {
            let request = route.metadata.request(AuthenticateRequest::from(credentials));
            async move { AuthClient::new(route.link.channel.clone()).authenticate(request).await }
        };
        let anonymous = Metadata { needs_leader: self.needs_leader, ..Metadata::default() };
        match self.balancer().send(CallKind::Sticky, &anonymous, &attempt).await {
            Ok(response) => {
                let invalid = |_| Status::internal("the server has returned an invalid token");
                let token: AsciiMetadataValue =
                    response.into_inner().token.parse().map_err(invalid)?;
                Ok(Some(hidden(token)))
            }
            Err(status) if etcd_error(&status) == Some(EtcdError::AuthNotEnabled) => Ok(None),
            Err(status) => Err(status),
        }
    }
}
