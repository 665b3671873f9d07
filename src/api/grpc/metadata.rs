//! The request metadata that etcd's clients send.

use std::sync::Arc;
use std::time::Duration;

use castd_actors::messages::watch_hub::CreatedRevision;
use castd_storage::auth::Secret;
use castd_storage::{Error, MemberId};
use http::header::USER_AGENT;
use http::{HeaderMap, HeaderName, HeaderValue};

use crate::diagnostics::CallRecord;
use crate::methods::{Kind, Method};
use crate::services::{Call, Services};

static GRPC_TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
static HAS_LEADER: HeaderName = HeaderName::from_static("hasleader");

/// The request headers that [`admit`] reads. If a header is repeated, only its first value is kept.
#[derive(Default)]
struct KnownHeaders<'a> {
    version: Option<&'a HeaderValue>,
    timeout: Option<&'a HeaderValue>,
    token: Option<&'a HeaderValue>,
    authorization: Option<&'a HeaderValue>,
}

impl<'a> KnownHeaders<'a> {
    /// Finds the known headers in one pass over all headers. A request has few headers, so this
    /// costs less than a hash lookup for each known name.
    fn of(headers: &'a HeaderMap) -> Self {
        let mut known = Self::default();
        for (name, value) in headers {
            let field = match name.as_str() {
                "client-api-version" => &mut known.version,
                "grpc-timeout" => &mut known.timeout,
                "token" => &mut known.token,
                "authorization" => &mut known.authorization,
                _ => continue,
            };
            // If a header is repeated, keep its first value.
            field.get_or_insert(value);
        }
        known
    }

    /// The auth token from the `token` header, or else from `authorization`, without a `Bearer `
    /// prefix.
    fn token(&self) -> Option<Secret> {
        let header = self.token.or(self.authorization)?;
        let text = String::from_utf8_lossy(header.as_bytes());
        let token = text.strip_prefix("Bearer ").unwrap_or(&text);
        Some(Secret::from(token.to_owned()))
    }
}

/// Checks whether this member may serve a request, and builds the request's [`Call`] from its
/// headers.
///
/// # Errors
/// - `NotSupportedForLearner` if this member is a learner, and learners do not serve the method.
/// - `Quarantined` or `AwaitsMajority` if the method uses keys, and this member's data is suspected
///   to be corrupt.
/// - `InvalidClientApiVersion` if the client's version header is not UTF-8.
/// - `NoLeader` if the client requires a leader, and there is none. For a method that uses keys, a
///   member that a stalled disk has left behind has no leader either.
pub(super) fn admit(
    services: Arc<Services>,
    record: Arc<CallRecord>,
    headers: &HeaderMap,
) -> Result<Call, Error> {
    let method = record.method();
    let is_learner = services.actors.refuses_as_learner();
    if is_learner && !method.is_for_learners() {
        return Err(Error::NotSupportedForLearner);
    }
    if method.uses_keys()
        && let Some(error) = services.actors.quarantine().error()
    {
        return Err(error);
    }
    let known = KnownHeaders::of(headers);
    let version = match known.version {
        Some(value) => {
            let text = std::str::from_utf8(value.as_bytes());
            Some(text.map_err(|_| Error::InvalidClientApiVersion)?)
        }
        None => None,
    };
    services.metrics.calls.record_client_version(method.kind(), version);
    let raft = services.actors.raft_status();
    let is_left_behind = raft.is_left_behind && method.uses_keys();
    if (raft.leader == MemberId::NONE || is_left_behind) && requires_leader(headers) {
        return Err(Error::NoLeader);
    }
    let timeout = known.timeout.and_then(|value| parse_timeout(value.as_bytes()));
    let created_revision = match method.kind() {
        Kind::Unary => CreatedRevision::default(),
        _ => created_revision(headers),
    };
    let waits_only_with_leader =
        matches!(method, Method::Lock | Method::Campaign) && requires_leader(headers);
    let token = known.token();
    Ok(Call {
        services,
        record,
        is_learner,
        timeout,
        waits_only_with_leader,
        token,
        created_revision,
        is_limited: true,
    })
}

/// Chooses which revision this client sees in the header of a `created` watch response. etcd's C++
/// client is a special case: it ends a watch if the header's revision is below the watch's start
/// revision. So that client gets the store's newest revision.
pub(crate) fn created_revision(headers: &HeaderMap) -> CreatedRevision {
    // The library's name is not always at the start, because a program may prepend its own name.
    let agent = headers.get(USER_AGENT).map(|agent| String::from_utf8_lossy(agent.as_bytes()));
    if agent.is_some_and(|agent| agent.contains("grpc-c++/")) {
        CreatedRevision::Newest
    } else {
        CreatedRevision::BeforeFirstEvent
    }
}

/// Adds a response header to a watch stream if the revision in its `created` responses precedes the
/// watch's first event. The header tells `grpc-proxy` that it can resume a watch after that
/// revision without missing events. etcd gives no such guarantee.
pub(crate) fn announce_created_revision(created: CreatedRevision, headers: &mut HeaderMap) {
    if created == CreatedRevision::BeforeFirstEvent {
        headers.insert(castd_proto::RESUMABLE_CREATED_KEY, HeaderValue::from_static("true"));
    }
}

/// The client's timeout for a call.
pub(crate) fn timeout(headers: &HeaderMap) -> Option<Duration> {
    parse_timeout(headers.get(&GRPC_TIMEOUT)?.as_bytes())
}

/// Whether the client wants an error when there is no leader.
pub(crate) fn requires_leader(headers: &HeaderMap) -> bool {
    headers.get(&HAS_LEADER).is_some_and(|value| value.as_bytes() == b"true")
}

/// Parses a `grpc-timeout`: up to eight digits and a unit.
pub(crate) fn parse_timeout(text: &[u8]) -> Option<Duration> {
    let (unit, digits) = text.split_last()?;
    if digits.is_empty() || digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let mut count: u64 = 0;
    for digit in digits {
        count = count * 10 + u64::from(digit - b'0');
    }
    match unit {
        b'H' => Some(Duration::from_secs(count * 3600)),
        b'M' => Some(Duration::from_secs(count * 60)),
        b'S' => Some(Duration::from_secs(count)),
        b'm' => Some(Duration::from_millis(count)),
        b'u' => Some(Duration::from_micros(count)),
        b'n' => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_is_parsed_in_every_unit() {
        let cases: [(&[u8], Option<Duration>); 9] = [
            (b"5S", Some(Duration::from_secs(5))),
            (b"4999932u", Some(Duration::from_micros(4_999_932))),
            (b"100m", Some(Duration::from_millis(100))),
            (b"99999999H", Some(Duration::from_secs(99_999_999 * 3600))),
            (b"1M", Some(Duration::from_secs(60))),
            (b"7n", Some(Duration::from_nanos(7))),
            (b"123456789S", None),
            (b"S", None),
            (b"5x", None),
        ];
        for (text, expected) in cases {
            assert_eq!(parse_timeout(text), expected, "{}", text.escape_ascii());
        }
    }
}
