//! Connections to servers, and the errors of requests.

use std::io::{ErrorKind, IsTerminal};
use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_client::{
    Client, ClientOptions, ConnectError, Credentials, Error, Rpc, StreamRpc, connect_error, srv,
};
use castd_common::cli::{Failure, Security};
use castd_common::diagnose::NO_TLS_HINT;
use castd_common::go::with_go_text;
use castd_common::metrics::Metrics;
use castd_common::{errln, outln};
use castd_proto::etcdserverpb::{DefragmentRequest, Member};
use castd_tls::{Dial, Direct, HandshakeFailure};
use tonic::{Code, Status, Streaming};

use super::args::Global;
use super::https_proxy::HttpsProxy;

pub(super) const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_BYTES_MAX: usize = 2 << 20;
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A request may succeed before a shorter timeout is noticed.
const TIMER_PRECISION: Duration = Duration::from_millis(1);
/// Shorter timeouts are replaced by the default. They work in etcdctl, which goes on connecting
/// until the command's timeout.
const DIAL_TIMEOUT_MIN: Duration = Duration::from_millis(100);

const EXCEEDED: &str = "context deadline exceeded";
const DEFRAGMENT_HINT: &str =
    "a defragmentation that has begun goes on. To wait for its end, add --command-timeout 10m";

/// Users or roles changed while a request was on its way. The request had no effect.
const OLD_AUTH_REVISION: &str = "etcdserver: revision of auth store is old";

/// The exit code when there is no connection.
pub(super) const BAD_CONNECTION: u8 = 2;

/// How to connect.
#[derive(Clone)]
pub(super) struct Servers {
    pub(super) options: ClientOptions,
    pub(super) dial: Arc<dyn Dial>,
    timeout: Duration,
}

impl Servers {
    pub(super) async fn metrics(&self, endpoint: &str) -> std::io::Result<Metrics> {
        Metrics::read(endpoint, "/metrics", self.options.tls.as_deref(), &*self.dial).await
    }

    pub(super) async fn new(global: &Global) -> Result<Self, Failure> {
        let endpoints = endpoints(global).await?;
        let files = [(&global.cert, "cert"), (&global.key, "key"), (&global.cacert, "cacert")];
        for (file, flag) in files {
            if file.as_ref().is_some_and(|file| file.as_os_str().is_empty()) {
                let text = format!("empty string is passed to --{flag} option");
                return Err(Failure::bad_arguments(text));
            }
        }
        let security = Security {
            cert: global.cert.as_ref(),
            key: global.key.as_ref(),
            cacert: global.cacert.as_ref(),
            skip_verification: global.insecure_skip_tls_verify,
            is_insecure: global.insecure_transport,
        };
        let tls = security.connector(&endpoints)?;
        let limit_or = |limit: i64, default| if limit > 0 { limit as usize } else { default };
        let token = global.auth_jwt_token.clone().filter(|token| !token.is_empty());
        let options = ClientOptions {
            tls,
            endpoints,
            credentials: match token {
                Some(_) => None,
                None => credentials(global.user.as_deref(), global.password.as_deref(), "")?,
            },
            token,
            connect_timeout: if global.dial_timeout < DIAL_TIMEOUT_MIN {
                Duration::ZERO
            } else {
                global.dial_timeout
            },
            keepalive_interval: global.keepalive_time,
            keepalive_timeout: global.keepalive_timeout,
            keepalive_while_idle: false,
            max_request_bytes: limit_or(global.max_request_bytes, REQUEST_BYTES_MAX),
            max_response_bytes: limit_or(global.max_recv_bytes, RESPONSE_BYTES_MAX),
        };
        let dial: Arc<dyn Dial> = match HttpsProxy::from_variables() {
            Some(proxy) if !global.ignores_https_proxy => Arc::new(proxy),
            _ => Arc::new(Direct),
        };
        Ok(Self { options, dial, timeout: global.command_timeout.unwrap_or(COMMAND_TIMEOUT) })
    }

    /// A client for all endpoints.
    pub(super) fn connect(&self) -> Result<Connection, Failure> {
        let client = Client::with_dial(self.options.clone(), Arc::clone(&self.dial));
        let client = client.map_err(Failure::bad_arguments)?;
        Ok(Connection {
            client: client.with_timeout(self.timeout),
            timeout: self.timeout,
            has_fixed_token: self.options.token.is_some(),
        })
    }

    /// A client for one endpoint, which was given or is a member's URL.
    pub(super) fn connect_to(&self, endpoint: &str) -> Result<Connection, Failure> {
        let options = self.options.for_learned_urls(&[endpoint.to_owned()])?;
        Self { options, dial: Arc::clone(&self.dial), timeout: self.timeout }.connect()
    }

    /// Sends a request to one endpoint.
    pub(super) async fn call_at<R: Rpc>(
        &self,
        endpoint: &str,
        request: R,
    ) -> Result<R::Response, Failure> {
        self.connect_to(endpoint)?.call(request).await
    }

    /// The client URLs at which to ask a member. If [`Self::connect_to`] refuses all of them, they
    /// are returned anyway, so that the command reports the member with that error.
    pub(super) fn urls_of(&self, member: &Member) -> Vec<String> {
        match self.options.for_learned_urls(&member.client_urls) {
            Ok(options) => options.endpoints,
            Err(_) => member.client_urls.clone(),
        }
    }
}

async fn endpoints(global: &Global) -> Result<Vec<String>, Failure> {
    let Some(domain) = global.discovery_srv.as_deref().filter(|domain| !domain.is_empty()) else {
        // etcdctl reads the list as a line of CSV.
        let listed = global.endpoints.iter().map(|endpoint| endpoint.trim_matches('"').trim());
        return Ok(listed.filter(|endpoint| !endpoint.is_empty()).map(str::to_owned).collect());
    };
    let name = global.discovery_srv_name.as_deref().unwrap_or_default();
    let mut found =
        srv::client_endpoints(domain, name).await.map_err(|error| Failure::new(1, error))?;
    if !global.insecure_discovery {
        found.retain(|endpoint| {
            let is_secure = endpoint.starts_with("https");
            if !is_secure {
                errln!("ignoring discovered insecure endpoint {endpoint:?}");
            }
            is_secure
        });
    }
    Ok(found)
}

/// The credentials of `--user` and `--password`. Asks for a password that is missing.
pub(super) fn credentials(
    user: Option<&str>,
    password: Option<&str>,
    place: &str,
) -> Result<Option<Credentials>, Failure> {
    let Some(user) = user.filter(|user| !user.is_empty()) else { return Ok(None) };
    // Beside `name:password`, an empty `--password` counts as not set.
    let password = password.filter(|password| !password.is_empty() || !user.contains(':'));
    Ok(Some(match (password, user.split_once(':')) {
        (Some(password), _) => Credentials::new(user, password),
        (None, Some((name, password))) => Credentials::new(name, password),
        (None, None) => Credentials::new(user, ask_password(&format!("{place}Password: "))?),
    }))
}

/// Reads a password from the terminal, or a line of standard input if that is none.
pub(super) fn ask_password(prompt: &str) -> Result<String, Failure> {
    if !std::io::stdin().is_terminal() {
        outln!("{prompt}")?;
        let mut line = String::new();
        std::io::stdin().read_line(&mut line)?;
        return Ok(line.trim_end_matches(['\r', '\n']).to_owned());
    }
    let terminal = console::Term::stderr();
    terminal.write_str(prompt)?;
    Ok(terminal.read_secure_line()?)
}

/// A client with the timeout of `--command-timeout`.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) client: Client,
    pub(super) timeout: Duration,
    /// A token from the command line stays too old once it is.
    has_fixed_token: bool,
}

impl Connection {
    /// Logs in, if there is a user.
    pub(super) async fn log_in(&self) -> Result<(), Failure> {
        let login = self.retry(true, || self.client.authenticated(())).await;
        login.map(|_| ()).map_err(|status| Failure::new(BAD_CONNECTION, describe(&status)))
    }

    /// Sends a request.
    pub(super) async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, Failure> {
        self.request(request).await.map_err(|status| Failure::new(1, describe(&status)))
    }

    /// As [`call`](Self::call), with the status of an error. While no server can be reached, it tries
    /// again, because a server may be restarting. A read may also have failed in a proxy.
    pub(super) async fn request<R: Rpc>(&self, request: R) -> Result<R::Response, Status> {
        self.retry(R::IS_READ, || self.client.call(request.clone())).await
    }

    /// Defragments the member.
    pub(super) async fn defragment(&self) -> Result<(), Failure> {
        self.request(DefragmentRequest {}).await.map(drop).map_err(|status| {
            if status.message() == EXCEEDED {
                Failure::new(1, format!("{EXCEEDED}\nHint: {DEFRAGMENT_HINT}"))
            } else {
                Failure::new(1, describe(&status))
            }
        })
    }

    /// Opens a stream. The timeout limits only the wait for a server that cannot be reached.
    pub(super) async fn stream<R: StreamRpc>(
        &self,
        request: R,
    ) -> Result<Streaming<R::Response>, Status> {
        let started = Instant::now();
        loop {
            match self.client.stream(request.clone()).await {
                Err(status) if self.may_repeat(&status) && started.elapsed() < self.timeout => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                result => return result,
            }
        }
    }

    /// Whether a request has had no effect, and may succeed the next time.
    fn may_repeat(&self, status: &Status) -> bool {
        connect_error(status).is_some()
            || status.message() == OLD_AUTH_REVISION && !self.has_fixed_token
    }

    async fn retry<T, F: Future<Output = Result<T, Status>>>(
        &self,
        is_read: bool,
        attempt: impl Fn() -> F,
    ) -> Result<T, Status> {
        if self.timeout < TIMER_PRECISION {
            return Err(Status::deadline_exceeded(EXCEEDED));
        }
        let mut unreachable = None;
        let calling = async {
            loop {
                match attempt().await {
                    Err(status)
                        if self.may_repeat(&status)
                            || is_read && status.code() == Code::Unavailable =>
                    {
                        unreachable = Some(status);
                    }
                    result => return result,
                }
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        };
        let result = tokio::time::timeout(self.timeout, calling).await;
        result.unwrap_or_else(|_| {
            Err(match unreachable {
                None => Status::deadline_exceeded(EXCEEDED),
                Some(status) => match connect_error(&status) {
                    Some(reason) => never_connected(reason.clone()),
                    None => status,
                },
            })
        })
    }
}

/// The status of a command that has reached no server. As in etcdctl, it is a timeout.
fn never_connected(reason: ConnectError) -> Status {
    let mut status = Status::deadline_exceeded(format!("{EXCEEDED}: {reason}"));
    status.set_source(Arc::new(reason));
    status
}

/// The text of an error as in etcdctl, with what can be done about it.
pub(super) fn describe(status: &Status) -> String {
    let status = &with_go_text(status.clone());
    let text = status.message();
    let is_plain = text.starts_with("etcdserver: ") || text.starts_with("context deadline");
    let text = if is_plain {
        text.to_owned()
    } else {
        format!("rpc error: code = {:?} desc = {text}", status.code())
    };
    match hint(status) {
        Some(hint) => format!("{text}\nHint: {hint}"),
        None => text,
    }
}

/// The failure for an error of the library, with etcdctl's text.
pub(super) fn failure(error: Error) -> Failure {
    let status = match error {
        Error::SessionLost | Error::KeyDeleted => return Failure::new(1, "session expired"),
        Error::Connect(reason) => never_connected(reason),
        error => error.into(),
    };
    Failure::new(1, describe(&status))
}

/// The text of a failure in parentheses, as in etcdctl. A hint follows them.
pub(super) fn in_parentheses(failure: &Failure) -> String {
    let (error, hint) =
        failure.text.split_at(failure.text.find("\nHint: ").unwrap_or(failure.text.len()));
    format!("({error}){hint}")
}

fn connect_hint(error: &ConnectError) -> Option<&'static str> {
    if error.kind() == ErrorKind::ConnectionRefused {
        return Some("is the server running, and does --endpoints name its client URL?");
    }
    match error.handshake_failure()? {
        HandshakeFailure::NotTls => Some(NO_TLS_HINT),
        HandshakeFailure::UnknownIssuer => {
            Some("--cacert names the CA of the server's certificate")
        }
        _ => None,
    }
}

fn hint(status: &Status) -> Option<&'static str> {
    if let Some(error) = connect_error(status) {
        return connect_hint(error);
    }
    let text = status.message();
    Some(match text {
        _ if text.starts_with("the connection was lost") => {
            "the server may have restarted, and a write may have been applied. If this repeats: does \
             the server use TLS (https://, --cacert), and accept your certificate (--cert, --key)?"
        }
        "etcdserver: user name is empty" => "log in with --user name:password",
        "etcdserver: mvcc: database space exceeded" => {
            "see what takes the space with 'top --view prefixes', and delete keys if needed. Then run \
             'compaction', which discards the history, 'defrag --cluster --command-timeout 10m' and 'alarm disarm'"
        }
        "etcdserver: mvcc: required revision has been compacted" => {
            "the history before the last compaction is gone; leave out --rev to use the latest"
        }
        "etcdserver: no leader" => "a majority of the members must run: endpoint status --cluster",
        _ if status.code() == Code::DeadlineExceeded && text.ends_with("exceeded") => {
            "the member is slow or cut off; read its log, and compare the members with: endpoint status --cluster"
        }
        _ => return None,
    })
}
