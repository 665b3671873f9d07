//! `/v2/keys`: reads, writes and watches of v2 keys.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{SystemTime, UNIX_EPOCH};

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use castd_common::go::parse_bool;
use castd_proto::etcdserverpb::V2Request;
use castd_storage::v2::{Action, ErrorCode, Event, KEYS, V2Error, V2Store};
use castd_storage::{Error, Term};
use futures_util::future::BoxFuture;
use futures_util::stream;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use tokio::sync::watch;

use super::form::{self, Form};
use super::{Call, JSON, auth, json, shared_lines};
use crate::api::json::ChunkWriter;
use crate::services::Services;

const INDEX_HEADER: HeaderName = HeaderName::from_static("x-etcd-index");
const RAFT_INDEX_HEADER: HeaderName = HeaderName::from_static("x-raft-index");
const RAFT_TERM_HEADER: HeaderName = HeaderName::from_static("x-raft-term");

/// The maximum depth of a key's path. Directories become nested JSON objects, for example in etcd's
/// snapshots, and deeper nesting would exceed the JSON parser's limit.
const LEVELS_MAX: usize = 60;

/// The maximum total size of all v2 keys and values. The limit exists because the whole v2 store is
/// written to disk with every checkpoint of the member's state.
const STORE_BYTES_MAX: usize = 256 << 20;

/// A response that may be larger than this size is encoded on a blocking thread.
const SMALL_BYTES: usize = 64 << 10;
/// The watchers of a larger event share its line.
const COPIED_EVENT_BYTES_MAX: usize = 4 << 10;

// etcd's error codes for requests that are rejected before they reach the store.
const UNAUTHORIZED: u16 = 110;
const PREV_VALUE_REQUIRED: u16 = 201;
const TTL_NOT_A_NUMBER: u16 = 202;
const INDEX_NOT_A_NUMBER: u16 = 203;
const INVALID_FIELD: u16 = 209;
const INVALID_FORM: u16 = 210;
const REFRESH_WITH_VALUE: u16 = 211;
const REFRESH_WITHOUT_TTL: u16 = 212;

/// An error response of `/v2/keys`.
struct KeysError {
    /// etcd's v2 error code, such as 100 for "Key not found".
    code: u16,
    cause: Vec<u8>,
    /// The index of the v2 store's last change, or 0 if the request failed before it reached the
    /// store.
    index: u64,
}

impl KeysError {
    fn new(code: u16, cause: impl Into<Vec<u8>>) -> Self {
        Self { code, cause: cause.into(), index: 0 }
    }
}

impl From<V2Error> for KeysError {
    fn from(error: V2Error) -> Self {
        let cause = match error.code {
            ErrorCode::CompareFailed | ErrorCode::EventCleared | ErrorCode::RaftInternal => {
                error.cause
            }
            // For all other codes, the cause is a path in the store.
            _ => json::client_path(&error.cause).to_owned(),
        };
        Self { code: error.code as u16, cause, index: error.index }
    }
}

impl From<Error> for KeysError {
    fn from(error: Error) -> Self {
        Self::new(ErrorCode::RaftInternal as u16, error.to_string())
    }
}

/// Returns the HTTP status and the message for one of etcd's v2 error codes.
fn describe(code: u16) -> (StatusCode, &'static str) {
    match code {
        100 => (StatusCode::NOT_FOUND, "Key not found"),
        101 => (StatusCode::PRECONDITION_FAILED, "Compare failed"),
        102 => (StatusCode::FORBIDDEN, "Not a file"),
        104 => (StatusCode::BAD_REQUEST, "Not a directory"),
        105 => (StatusCode::PRECONDITION_FAILED, "Key already exists"),
        107 => (StatusCode::BAD_REQUEST, "Root is read only"),
        108 => (StatusCode::FORBIDDEN, "Directory not empty"),
        110 => (StatusCode::UNAUTHORIZED, "The request requires user authentication"),
        201 => (StatusCode::BAD_REQUEST, "PrevValue is Required in POST form"),
        202 => (StatusCode::BAD_REQUEST, "The given TTL in POST form is not a number"),
        203 => (StatusCode::BAD_REQUEST, "The given index in POST form is not a number"),
        209 => (StatusCode::BAD_REQUEST, "Invalid field"),
        210 => (StatusCode::BAD_REQUEST, "Invalid POST form"),
        211 => (StatusCode::BAD_REQUEST, "Value provided on refresh"),
        212 => (StatusCode::BAD_REQUEST, "A TTL must be provided on refresh"),
        401 => (StatusCode::BAD_REQUEST, "The event in requested index is outdated and cleared"),
        _ => (StatusCode::INTERNAL_SERVER_ERROR, "Raft Internal Error"),
    }
}

/// Serves `/v2/keys`. An error is sent in the JSON format of etcd's v2 API.
pub(super) async fn serve(call: &Call) -> Response {
    let response = respond(call).await.unwrap_or_else(|error| {
        let (status, text) = describe(error.code);
        let cause = if error.cause.is_empty() {
            String::new()
        } else {
            format!(",\"cause\":{}", json::quote(&error.cause))
        };
        let KeysError { code, index, .. } = error;
        let body =
            format!("{{\"errorCode\":{code},\"message\":\"{text}\"{cause},\"index\":{index}}}\n");
        (status, [(CONTENT_TYPE, JSON)], [(INDEX_HEADER, index.to_string())], body).into_response()
    });
    call.with_cluster_id(response)
}

/// Checks the caller's permissions, and runs the request as a read, a watch or a write.
async fn respond(call: &Call) -> Result<Response, KeysError> {
    // A member is quarantined if its data differs from the majority's. It then serves no keys.
    if let Some(error) = call.services.actors.quarantine().error() {
        return Err(error.into());
    }
    let options = Options::read(call)?;
    let is_read = matches!(call.parts.method, Method::GET | Method::HEAD);
    if !auth::may_use_key(call, &options.requested_path, options.is_recursive, is_read).await {
        return Err(KeysError::new(UNAUTHORIZED, "Insufficient credentials"));
    }
    match call.parts.method {
        Method::HEAD => read(call, &options).await,
        // As in etcd, `quorum=true` takes precedence over `wait=true`.
        Method::GET if options.is_watch && !options.is_quorum => watch(call, &options),
        Method::GET => read(call, &options).await,
        _ => write(call, &options).await,
    }
}

/// Reads a key or a directory from the local v2 store. A GET with `quorum=true` first waits for a
/// ReadIndex round, which makes the read linearizable.
async fn read(call: &Call, options: &Options) -> Result<Response, KeysError> {
    if options.is_quorum && call.parts.method == Method::GET {
        call.with_timeout(call.services.actors.read_index()).await?;
    }
    let term = applied_term(call);
    let store = call.store();
    let path = &options.request.path;
    let lookup = store.get(path);
    let counters = &call.services.v2_reads;
    let counter = if lookup.is_ok() { &counters.succeeded } else { &counters.failed };
    counter.fetch_add(1, Relaxed);
    if options.is_recursive {
        counters.recursive.fetch_add(1, Relaxed);
    }
    // Return the error of a failed lookup only now, after the read has been counted.
    let node = lookup?;
    let levels = if options.is_recursive { LEVELS_MAX } else { 1 };
    let may_be_large = node.room_after(path.len(), levels, SMALL_BYTES).is_none();
    let index = store.index();
    let path = path.clone();
    let render = move || {
        // This second lookup succeeds like the first, because `store` is an immutable snapshot.
        let info = store.get(&path).map(|node| node.info(&path, levels)).unwrap_or_default();
        json::line("get", Some(&info), None, now())
    };
    let body = off_thread_if(may_be_large, render).await;
    Ok(success(&call.services, StatusCode::OK, index, term, body.into()))
}

/// Runs `work` and returns its result. If `is_slow`, the work runs on a blocking thread, so that it
/// does not delay other requests.
async fn off_thread_if<T: Send + 'static>(
    is_slow: bool,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if !is_slow {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(output) => output,
        Err(join_error) => std::panic::resume_unwind(join_error.into_panic()),
    }
}

/// Proposes a PUT, POST or DELETE through Raft, and responds with the resulting event.
async fn write(call: &Call, options: &Options) -> Result<Response, KeysError> {
    let bytes_after_write = call.store().bytes() + options.request.value.len();
    if bytes_after_write > STORE_BYTES_MAX && call.parts.method != Method::DELETE {
        return Err(Error::NoSpace.into());
    }
    // The first `?` handles a failed proposal. The second handles a change that the store refused.
    let event = call.propose(options.request.clone()).await??;
    let is_new =
        event.action == Action::Create || (event.action == Action::Set && event.previous.is_none());
    let status = if is_new { StatusCode::CREATED } else { StatusCode::OK };
    let is_removal = matches!(event.action, Action::Delete | Action::CompareAndDelete);
    let index = event.index();
    let body = if options.omits_nodes && !is_removal {
        // Send only the action. Without nodes there are no TTLs, so the time is not used.
        let unused_time = 0;
        json::line(json::action_name(event.action), None, None, unused_time)
    } else {
        render(event).await
    };
    Ok(success(&call.services, status, index, applied_term(call), body.into()))
}

/// Formats an event as a line of JSON. A large event is formatted on a blocking thread.
async fn render(event: Arc<Event>) -> String {
    let is_large = event.bytes() > SMALL_BYTES;
    off_thread_if(is_large, move || json::event_line(&event, now())).await
}

/// Returns the Raft term of the last applied entry.
///
/// Call this before reading the v2 store. The ApplyLoop actor publishes the store before it
/// publishes the term, so the store is then at least as new as the returned term.
fn applied_term(call: &Call) -> Term {
    call.services.actors.view().applied_term()
}

/// Builds a successful response, with headers for the store's `index`, the Raft commit index and
/// the Raft `term`.
fn success(
    services: &Services,
    status: StatusCode,
    index: u64,
    term: Term,
    body: Body,
) -> Response {
    let raft = services.actors.raft_status();
    let numbers = [
        (INDEX_HEADER, index),
        (RAFT_INDEX_HEADER, raft.committed.get()),
        (RAFT_TERM_HEADER, term.get()),
    ];
    let mut headers = HeaderMap::from_iter([(CONTENT_TYPE, JSON)]);
    headers.extend(numbers.map(|(name, number)| (name, HeaderValue::from(number))));
    (status, headers, body).into_response()
}

/// The state of one v2 watch on a key or a directory.
struct Watch {
    services: Arc<Services>,
    /// `None` unless the client speaks HTTP/1.1.
    chunks: Option<ChunkWriter>,
    store: watch::Receiver<Arc<V2Store>>,
    /// Resolves when the member shuts down, or is quarantined because its data differs from the
    /// majority's.
    stopped: BoxFuture<'static, Error>,
    path: Vec<u8>,
    is_recursive: bool,
    /// Whether the watch continues after the first event.
    is_stream: bool,
    /// The store index at which the next search for events starts.
    next_index: u64,
    /// Events that match the watch and have not been sent yet.
    events: VecDeque<Arc<Event>>,
    is_done: bool,
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.services.v2_reads.watches.fetch_sub(1, Relaxed);
    }
}

/// Starts a watch, and returns a response whose body streams the events.
fn watch(call: &Call, options: &Options) -> Result<Response, KeysError> {
    let services = &call.services;
    let receiver = services.actors.v2_store();
    let term = applied_term(call);
    let store = call.store();
    let path = options.request.path.to_vec();
    let mut next_index = store.index() + 1;
    let mut events = VecDeque::new();
    if options.wait_index > store.index() {
        next_index = options.wait_index;
    } else if options.wait_index > 0
        && let Some(event) = store.event_since(options.wait_index, &path, options.is_recursive)?
    {
        // The history already has a matching event. It is sent first, and a streaming watch
        // continues at the following index.
        next_index = event.index() + 1;
        events.push_back(Arc::clone(event));
    }
    services.v2_reads.started_watches.fetch_add(1, Relaxed);
    services.v2_reads.watches.fetch_add(1, Relaxed);
    let requires_leader = false;
    let uses_keys = true;
    let watch = Watch {
        services: Arc::clone(services),
        chunks: call.parts.extensions.get().cloned(),
        store: receiver,
        stopped: services.stream_interruption(requires_leader, uses_keys),
        path,
        is_recursive: options.is_recursive,
        is_stream: options.is_stream,
        next_index,
        events,
        is_done: false,
    };
    let body = Body::from_stream(stream::unfold(watch, Watch::next_line));
    Ok(success(services, StatusCode::OK, store.index(), term, body))
}

impl Watch {
    /// Waits for the next event, and returns it as a line of JSON. Also returns the watch itself,
    /// as `stream::unfold` requires.
    ///
    /// Returns `None`, which ends the response body, in these cases:
    /// - The watch is not a stream, and has already sent its event.
    /// - The member stops, or is quarantined because its data differs from the majority's.
    /// - The store has dropped events from its history that the watch has not seen yet.
    async fn next_line(mut self) -> Option<(Result<Bytes, std::convert::Infallible>, Self)> {
        loop {
            if self.is_done {
                return None;
            }
            if let Some(event) = self.events.pop_front() {
                self.is_done = !self.is_stream;
                if event.bytes() <= COPIED_EVENT_BYTES_MAX {
                    return Some((Ok(render(event).await.into()), self));
                }
                let services = &self.services;
                let format = async {
                    services.pools().events.take(event.bytes()).await;
                    render(Arc::clone(&event)).await
                };
                let line = shared_lines::line_of(&event, format).await;
                let Some(chunks) = &self.chunks else { return Some((Ok(line), self)) };
                chunks.write_shared(line).await;
                continue;
            }
            if !self.look_for_events() {
                return None;
            }
            if self.events.is_empty() {
                tokio::select! {
                    changed = self.store.changed() => changed.ok()?,
                    _ = &mut self.stopped => return None,
                }
            }
        }
    }

    /// Searches the store's history from `self.next_index` on, and queues the matching events in
    /// `self.events`. Returns false if the history no longer reaches back to `self.next_index`.
    fn look_for_events(&mut self) -> bool {
        let store = Arc::clone(&self.store.borrow_and_update());
        let last_dropped_index = store.forgotten();
        if self.next_index <= last_dropped_index {
            return false;
        }
        for event in store.events(self.next_index) {
            // Queue the event once per notification, so not at all if it does not match. As in
            // etcd, a deletion can notify the same watch twice.
            let count = event.notifications(&self.path, self.is_recursive);
            self.events.extend((0..count).map(|_| Arc::clone(event)));
        }
        self.next_index = self.next_index.max(store.index() + 1);
        true
    }
}

/// Unix time in nanoseconds.
fn now() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}

/// The parameters of a request.
struct Options {
    /// The path as the client sent it, without the prefix `/v2/keys`.
    requested_path: Vec<u8>,
    /// The request that a write proposes through Raft. Reads and watches use only `request.path`.
    request: V2Request,
    is_recursive: bool,
    is_quorum: bool,
    is_watch: bool,
    is_stream: bool,
    /// The index at which a watch starts (`waitIndex`). If this is 0, the watch starts after the
    /// store's current index.
    wait_index: u64,
    /// Whether the response to a write omits `node` and `prevNode` (`noValueOnSuccess`).
    omits_nodes: bool,
}

impl Options {
    /// Parses and validates the parameters of a request.
    fn read(call: &Call) -> Result<Self, KeysError> {
        let form = read_form(call).map_err(|error| KeysError::new(INVALID_FORM, error))?;
        let form = Fields { form: &form };
        let prev_index = form.index("prevIndex")?;
        let wait_index = form.index("waitIndex")?;
        let is_recursive = form.bool("recursive")?;
        // `sorted` is only validated. Its value is ignored, because results are always sorted.
        form.bool("sorted")?;
        let is_watch = form.bool("wait")?;
        let dir = form.bool("dir")?;
        let is_quorum = form.bool("quorum")?;
        let is_stream = form.bool("stream")?;
        if is_watch && call.parts.method != Method::GET {
            let cause = "\"wait\" can only be used with GET requests";
            return Err(KeysError::new(INVALID_FIELD, cause));
        }
        let prev_value = form.get("prevValue");
        if prev_value == Some(b"") {
            return Err(KeysError::new(PREV_VALUE_REQUIRED, "\"prevValue\" cannot be empty"));
        }
        let omits_nodes = form.bool("noValueOnSuccess")?;
        let ttl = match form.get("ttl").unwrap_or_default() {
            b"" => None,
            text => {
                let invalid = KeysError::new(TTL_NOT_A_NUMBER, "invalid value for \"ttl\"");
                Some(number(text).ok_or(invalid)?)
            }
        };
        let prev_exist = form.optional_bool("prevExist")?;
        let refresh = form.optional_bool("refresh")?;
        let value = form.get("value").unwrap_or_default();
        if refresh == Some(true) {
            if !value.is_empty() {
                let cause = "A value was provided on a refresh";
                return Err(KeysError::new(REFRESH_WITH_VALUE, cause));
            }
            if ttl.is_none() {
                return Err(KeysError::new(REFRESH_WITHOUT_TTL, "No TTL value set"));
            }
        }
        let requested_path = call.path["/v2/keys".len()..].to_vec();
        let without_trailing_slash = requested_path.strip_suffix(b"/").unwrap_or(&requested_path);
        // The store keeps all keys of clients in the internal directory `KEYS`.
        let path = [KEYS.as_bytes(), without_trailing_slash].concat();
        let depth = path.iter().filter(|byte| **byte == b'/').count();
        if depth > LEVELS_MAX {
            let cause = format!("castd: more than {LEVELS_MAX} directories");
            return Err(KeysError::new(INVALID_FORM, cause));
        }
        // The expiration is a Unix time in nanoseconds. As in etcd, it wraps around for a huge TTL.
        let expiration_after =
            |ttl: u64| now().wrapping_add((ttl as i64).wrapping_mul(1_000_000_000));
        let request = V2Request {
            method: call.parts.method.as_str().to_owned(),
            path: path.into(),
            value: value.to_vec().into(),
            dir,
            prev_value: prev_value.unwrap_or_default().to_vec().into(),
            prev_index,
            prev_exist,
            expiration: ttl.map_or(0, expiration_after),
            recursive: is_recursive,
            time: 0,
            refresh,
        };
        Ok(Self {
            requested_path,
            request,
            is_recursive,
            is_quorum,
            is_watch,
            is_stream,
            wait_index,
            omits_nodes,
        })
    }
}

/// Collects the parameters from the request's body and from its query, in that order.
fn read_form(call: &Call) -> Result<Form, String> {
    let content_type = call.headers().get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|value| value.split(';').next()).unwrap_or_default();
    let has_form = matches!(call.parts.method, Method::PUT | Method::POST)
        && media_type.trim().eq_ignore_ascii_case("application/x-www-form-urlencoded");
    let mut parameters = match &call.body {
        Some(body) if has_form => form::parse(body)?,
        // `None` means that the body was too long or could not be read.
        None if has_form => return Err("http: POST too large".to_owned()),
        _ => Form::new(),
    };
    let query = call.parts.uri.query().unwrap_or_default();
    parameters.extend(form::parse(query.as_bytes())?);
    Ok(parameters)
}

/// Looks up the parameters of a request by name.
struct Fields<'a> {
    form: &'a Form,
}

impl Fields<'_> {
    /// Returns the value of the parameter `name`. If the parameter is repeated, its first value
    /// counts.
    fn get(&self, name: &str) -> Option<&[u8]> {
        let (_, value) = self.form.iter().find(|(key, _)| key == name.as_bytes())?;
        Some(value.as_slice())
    }

    /// Parses a boolean parameter. A missing parameter is false.
    fn bool(&self, name: &str) -> Result<bool, KeysError> {
        let invalid = || KeysError::new(INVALID_FIELD, format!("invalid value for \"{name}\""));
        let Some(text) = self.get(name) else { return Ok(false) };
        boolean(text).ok_or_else(invalid)
    }

    /// Parses a boolean parameter. Returns `None` if the parameter is missing.
    fn optional_bool(&self, name: &str) -> Result<Option<bool>, KeysError> {
        let invalid = || KeysError::new(INVALID_FIELD, format!("invalid value for {name}"));
        let Some(text) = self.get(name) else { return Ok(None) };
        let value = boolean(text).ok_or_else(invalid)?;
        Ok(Some(value))
    }

    /// Parses a parameter that holds a store index. A missing parameter is 0.
    fn index(&self, name: &str) -> Result<u64, KeysError> {
        let invalid =
            || KeysError::new(INDEX_NOT_A_NUMBER, format!("invalid value for \"{name}\""));
        let Some(text) = self.get(name) else { return Ok(0) };
        number(text).ok_or_else(invalid)
    }
}

fn boolean(text: &[u8]) -> Option<bool> {
    parse_bool(std::str::from_utf8(text).ok()?).ok()
}

/// Parses a decimal number. Unlike `str::parse`, rejects a leading `+`.
fn number(text: &[u8]) -> Option<u64> {
    let text = std::str::from_utf8(text).ok()?;
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}
