//! The error texts of grpc-go.

use std::fmt::Display;

use tonic::{Code, Status};

/// Replaces tonic's status for a message that is too long by that of grpc-go, which etcd's clients
/// know. Leaves every other status as it is.
pub fn with_go_text(status: Status) -> Status {
    match (status.code(), go_text(status.message())) {
        (Code::OutOfRange, Some(text)) => Status::resource_exhausted(text),
        _ => status,
    }
}

fn go_text(tonic_text: &str) -> Option<String> {
    let rest = tonic_text.strip_prefix("Error, decoded message length too large: found ")?;
    let (found, rest) = rest.split_once(" bytes, the limit is: ")?;
    let limit = rest.strip_suffix(" bytes")?;
    Some(too_large(found, limit))
}

/// The text of grpc-go for a message that is too long.
pub fn too_large(found: impl Display, limit: impl Display) -> String {
    format!("grpc: received message larger than max ({found} vs. {limit})")
}
