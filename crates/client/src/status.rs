//! What the status of a failed request says about its member and its connection.

use std::sync::Arc;

use castd_proto::Error as EtcdError;
use tonic::{Code, Status};

use crate::ConnectError;

/// The start of the errors of a member that serves no keys.
const QUARANTINED: &str = "castd: this member is quarantined";

/// The end of the error for a server that knows no method at all.
pub(crate) const NO_API: &str = "does not serve etcd's API: is it a peer URL?";

/// The start of tonic's errors for a stream that has ended too early, as when etcd stops.
pub(crate) const NO_STATUS: &str = "protocol error: missing grpc-status trailer";
pub(crate) const UNEXPECTED_END: &str = "Unexpected EOF decoding stream";
const TRUNCATED: [&str; 2] = [NO_STATUS, UNEXPECTED_END];

/// The reason if a request was not sent, because no endpoint could be reached.
pub fn connect_error(status: &Status) -> Option<&ConnectError> {
    cause(status)
}

fn cause<E: std::error::Error + 'static>(status: &Status) -> Option<&E> {
    let first = std::error::Error::source(status);
    std::iter::successors(first, |error| error.source()).find_map(|error| error.downcast_ref())
}

/// Whether the server has certainly not begun a request, because it was closing the connection. nginx closes
/// each connection after 1,000 requests.
pub(crate) fn is_unprocessed(status: &Status) -> bool {
    if let Some(error) = cause::<h2::Error>(status) {
        let is_graceful = error.is_go_away() && error.reason() == Some(h2::Reason::NO_ERROR);
        let is_refused = error.reason() == Some(h2::Reason::REFUSED_STREAM);
        return error.is_remote() && (is_graceful || is_refused);
    }
    cause::<hyper::Error>(status).is_some_and(hyper::Error::is_canceled)
}

/// Whether the connection, or the server behind it, has gone.
pub fn is_connection_lost(status: &Status) -> bool {
    status.code() == Code::Unavailable || is_broken_stream(status)
}

/// tonic reports broken streams as `Unknown` or `Internal`, most of them with their cause.
pub(crate) fn is_broken_stream(status: &Status) -> bool {
    has_cause(status) || TRUNCATED.iter().any(|text| status.message().starts_with(text))
}

/// Only a status that was made in this process has a cause.
fn has_cause(status: &Status) -> bool {
    std::error::Error::source(in_doubt(status).unwrap_or(status)).is_some()
}

/// The source of the status of a write with an unknown outcome. It has the original status.
#[derive(Debug, thiserror::Error)]
#[error("the write may or may not have been applied")]
struct InDoubt(#[source] Status);

pub(crate) fn mark_in_doubt(mut status: Status) -> Status {
    status.set_source(Arc::new(InDoubt(status.clone())));
    status
}

/// The original of a status from [`mark_in_doubt`].
pub(crate) fn in_doubt(status: &Status) -> Option<&Status> {
    cause::<InDoubt>(status).map(|mark| &mark.0)
}

/// The size in gRPC's error for a message that is too large.
pub(crate) fn excessive_size(status: &Status) -> Option<usize> {
    let (_, sizes) = status.message().split_once("message larger than max (")?;
    sizes.split_once(" vs. ")?.0.parse().ok()
}

/// The error by its text. The code does not help, because etcd's gRPC proxy replaces it.
pub(crate) fn etcd_error(status: &Status) -> Option<EtcdError> {
    let text = status.message();
    // The reason of a canceled watch has Go's form of a status.
    EtcdError::from_text(text.rsplit_once(" desc = ").map_or(text, |(_code, text)| text))
}

pub(crate) fn has_no_leader(status: &Status) -> bool {
    etcd_error(status) == Some(EtcdError::NoLeader)
}

pub(crate) fn is_quarantined(status: &Status) -> bool {
    status.message().starts_with(QUARANTINED)
}

/// Whether the request has had no effect, and another member may accept it.
pub(crate) fn is_for_another_member(status: &Status) -> bool {
    matches!(etcd_error(status), Some(EtcdError::NoLeader | EtcdError::NotSupportedForLearner))
        || is_quarantined(status)
        || connect_error(status).is_some()
        || status.message().ends_with(NO_API)
}

/// Whether the server has answered that it cannot serve, as one that stops or times out does.
pub(crate) fn is_member_failing(status: &Status) -> bool {
    status.code() == Code::Unavailable
        && !has_cause(status)
        && etcd_error(status) != Some(EtcdError::LeaderChanged)
}

/// Whether a new login may help.
pub(crate) fn is_token_rejected(status: &Status) -> bool {
    // Also the texts after authentication was enabled, or users have changed. Watches have only a text.
    status.code() == Code::Unauthenticated
        || ["invalid auth token", "user name is empty", "revision of auth store is old"]
            .iter()
            .any(|text| status.message().ends_with(text))
}

/// Gives errors of a broken connection the code that clients expect for it.
pub(crate) fn unavailable_if_lost(status: Status) -> Status {
    let has_other_code = status.code() != Code::Unavailable && connect_error(&status).is_none();
    if has_other_code && is_broken_stream(&status) {
        return Status::unavailable(format!("the connection was lost: {}", status.message()));
    }
    status
}

impl From<ConnectError> for Status {
    fn from(error: ConnectError) -> Self {
        let mut status = Self::unavailable(error.to_string());
        status.set_source(Arc::new(error));
        status
    }
}
