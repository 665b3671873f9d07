//! Sends requests of the v2 API over HTTP/1.1, and moves on when a member fails.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use bytes::Bytes;
use castd_tcp::{Dial, Direct};
use futures_util::FutureExt;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderValue, Method};
use http_body_util::{BodyExt, Full};
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::client::legacy::{self, Client as HttpClient};
use hyper_util::rt::{TokioExecutor, TokioIo};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;
use tower::service_fn;
use tower::util::BoxCloneSyncService;

use super::{ApiError, Response};
use crate::cursor::{Cursor, leave_if_slow};
use crate::endpoint::{Endpoint, Socket};
use crate::retry::{after, by_deadline, repeat_until};
use crate::{ClientBuilder, ConnectError, Error, Result};

/// While a read or a watch waits, its member has to answer a probe in this interval. A probe
/// passes through the Raft log.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

type Connector = BoxCloneSyncService<http::Uri, TokioIo<Box<dyn Socket>>, ConnectError>;

impl Connection for Box<dyn Socket> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    method: Method,
    key: String,
    pub(super) parameters: BTreeMap<&'static str, String>,
}

impl Request {
    pub(super) fn new(method: Method, key: &str) -> Self {
        Self { method, key: key.to_owned(), parameters: BTreeMap::new() }
    }
}

/// The connections to one endpoint.
#[derive(Debug)]
struct Member {
    endpoint: Arc<Endpoint>,
    http: HttpClient<Connector, Full<Bytes>>,
}

impl Member {
    fn new(endpoint: Endpoint) -> Self {
        let endpoint = Arc::new(endpoint);
        let target = Arc::clone(&endpoint);
        let connector = Connector::new(service_fn(move |_| {
            let target = Arc::clone(&target);
            async move { target.connect("http/1.1").await.map(TokioIo::new) }.boxed()
        }));
        Self { endpoint, http: HttpClient::builder(TokioExecutor::new()).build(connector) }
    }
}

#[derive(Debug)]
pub(super) struct Transport {
    members: Vec<Member>,
    cursor: Cursor,
    authorization: Option<HeaderValue>,
    /// The namespace, as a path without a trailing slash.
    directory: String,
    timeout: Duration,
}

impl Transport {
    pub(super) fn new(builder: &ClientBuilder) -> Result<Self> {
        let options = builder.load_options()?.with_default_timeouts();
        let dial: Arc<dyn Dial> = Arc::new(Direct);
        let endpoints = Endpoint::parse_all(&options, &dial).map_err(Error::InvalidInput)?;
        let mut authorization = None;
        if let Some(user) = options.credentials {
            let pair = format!("{}:{}", user.name, user.password);
            let text = format!("Basic {}", base64::prelude::BASE64_STANDARD.encode(pair));
            authorization = Some(text.parse().map_err(invalid)?);
        }
        let namespace = str::from_utf8(&builder.namespace).map_err(invalid)?;
        Ok(Self {
            cursor: Cursor::random(endpoints.len()),
            members: endpoints.into_iter().map(Member::new).collect(),
            authorization: authorization.map(sensitive),
            directory: names_of(namespace)?.iter().flat_map(|name| ["/", name]).collect(),
            timeout: builder.timeout,
        })
    }

    /// Sends a request within the timeout. Repeats it while that is safe.
    pub(super) async fn send(&self, request: &Request) -> Result<Response> {
        let deadline = after(Instant::now(), self.timeout);
        let attempt = || async {
            let position = self.cursor.position();
            let leave = || self.cursor.leave(position);
            if request.method == Method::GET {
                let read = pin!(by_deadline(deadline, self.read(request)));
                return leave_if_slow(read, leave).await;
            }
            let write = pin!(by_deadline(deadline, self.exchange(position, request)));
            leave_if_slow(write, leave).await.map_err(Error::of_write)
        };
        repeat_until(deadline, attempt).await
    }

    /// Sends a read or a watch to the current member. Fails when that member is silent or has no quorum.
    pub(super) async fn read(&self, request: &Request) -> Result<Response> {
        let position = self.cursor.position();
        // A missing key below the watched one has a short answer, and the same permissions.
        let mut probe = Request::new(Method::GET, &format!("{}/_probe", request.key));
        probe.parameters.insert("quorum", true.to_string());
        let failure = async {
            loop {
                sleep(PROBE_INTERVAL).await;
                match timeout(PROBE_TIMEOUT, self.fetch(position, &probe)).await {
                    Ok(Ok(answer)) if !answer.status().is_server_error() => {}
                    _ => return,
                }
            }
        };
        tokio::select! {
            result = self.exchange(position, request) => result,
            () = failure, if self.members.len() > 1 => {
                self.cursor.leave(position);
                let address = &self.members[position].endpoint.address;
                Err(Error::Unavailable(format!("{address} does not answer, or has no quorum")))
            }
        }
    }

    async fn exchange(&self, position: usize, request: &Request) -> Result<Response> {
        let result = self.fetch(position, request).await.and_then(|answer| self.decode(&answer));
        if result.as_ref().is_err_and(Error::is_temporary) {
            self.cursor.leave(position);
        }
        result
    }

    async fn fetch(&self, position: usize, request: &Request) -> Result<http::Response<Bytes>> {
        let member = &self.members[position];
        let sent = member.http.request(self.encode(member, request)?).await;
        match &sent {
            Ok(_) => member.endpoint.backoff.reset(),
            Err(error) if error.is_connect() => {}
            Err(error) => _ = member.endpoint.fail(&std::io::Error::other(transport_error(error))),
        }
        let (head, body) = sent.map_err(|error| transport_error(&error))?.into_parts();
        let body = body.collect().await.map_err(|error| Error::Unavailable(error.to_string()))?;
        Ok(http::Response::from_parts(head, body.to_bytes()))
    }

    fn encode(&self, member: &Member, request: &Request) -> Result<http::Request<Full<Bytes>>> {
        let mut url = format!("http://{}/v2/keys", member.endpoint.authority());
        let path = format!("{}/{}", self.directory, request.key);
        for name in names_of(&path)? {
            url += &format!("/{}", utf8_percent_encode(name, NON_ALPHANUMERIC));
        }
        let mut parameters = Vec::new();
        for (name, value) in &request.parameters {
            parameters.push(format!("{name}={}", utf8_percent_encode(value, NON_ALPHANUMERIC)));
        }
        let mut encoded = http::Request::builder().method(&request.method);
        if let Some(authorization) = &self.authorization {
            encoded = encoded.header(AUTHORIZATION, authorization);
        }
        let form = parameters.join("&");
        let encoded = if matches!(request.method, Method::PUT | Method::POST) {
            let encoded = encoded.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
            encoded.uri(url).body(form.into())
        } else {
            encoded.uri(format!("{url}?{form}")).body(Full::default())
        };
        encoded.map_err(invalid)
    }

    fn decode(&self, answer: &http::Response<Bytes>) -> Result<Response> {
        let status = answer.status();
        let body = answer.body();
        let text = || format!("HTTP {status}: {:?}", String::from_utf8_lossy(body).trim());
        // A server that stops ends its watches without a body.
        if status.is_server_error() || status.is_success() && body.is_empty() {
            return Err(Error::Unavailable(text()));
        }
        if let Ok(mut refusal) = serde_json::from_slice::<ApiError>(body) {
            if let Some(key) = refusal.cause.strip_prefix(&self.directory) {
                refusal.cause = key.to_owned();
            }
            return Err(refusal.into());
        }
        if status == http::StatusCode::NOT_FOUND {
            let hint = format!("{}: does the server run with --enable-v2?", text());
            return Err(Error::Status(Status::unimplemented(hint)));
        }
        let unexpected = |_| Error::Status(Status::unknown(text()));
        let mut response: Response = serde_json::from_slice(body).map_err(unexpected)?;
        let index = answer.headers().get("x-etcd-index").and_then(|index| index.to_str().ok());
        response.index = index.and_then(|index| index.parse().ok()).unwrap_or_default();
        for node in [&mut response.node].into_iter().chain(&mut response.prev_node) {
            node.strip_directory(&self.directory);
        }
        Ok(response)
    }
}

/// The names in a path. The server would resolve `.` and `..`, which can lead out of the namespace.
fn names_of(path: &str) -> Result<Vec<&str>> {
    let names: Vec<&str> = path.split('/').filter(|name| !name.is_empty()).collect();
    if names.iter().any(|name| matches!(*name, "." | "..")) {
        return Err(Error::InvalidInput(format!("the key {path:?} contains . or ..")));
    }
    Ok(names)
}

fn transport_error(error: &legacy::Error) -> Error {
    let Some(cause) = error.source() else { return Error::Unavailable(error.to_string()) };
    match cause.downcast_ref::<ConnectError>() {
        Some(reason) => reason.clone().into(),
        None => Error::Unavailable(cause.to_string()),
    }
}

fn invalid(error: impl std::error::Error) -> Error {
    Error::InvalidInput(error.to_string())
}

/// Hides a header from `Debug`.
fn sensitive(mut value: HeaderValue) -> HeaderValue {
    value.set_sensitive(true);
    value
}
