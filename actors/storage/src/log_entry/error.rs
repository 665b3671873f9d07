//! The error type for decoding log entries.

use std::num::ParseIntError;

use crate::MemberId;

/// Why the data of a log entry cannot be decoded.
///
/// The messages refer to the entry as "it", because callers add a prefix such as "entry 7: ".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EntryError {
    /// The data is not a valid protobuf message.
    #[error(transparent)]
    Protobuf(#[from] prost::DecodeError),
    /// The request has no operation, or has an operation that only a newer version knows.
    #[error("it has no operation that this version knows")]
    UnknownOperation,
    /// A v2 request that sets a member's attributes has an invalid member id in its path.
    #[error(transparent)]
    InvalidMemberId(ParseIntError),
    /// A v2 request that sets a member's attributes has invalid JSON. Holds the parser's message.
    #[error("{0}")]
    InvalidAttributes(String),
    /// A membership change adds or promotes a member with the invalid id 0.
    #[error("it is a membership change without a member")]
    NoMember,
    /// The context of a membership change is invalid JSON. Holds the parser's message.
    #[error("it is a membership change with an invalid context: {0}")]
    InvalidContext(String),
    /// A membership change and its context name different members.
    #[error("it is a change of member {changed}, but describes {described}")]
    MemberMismatch {
        /// The member id in the field `node_id` of the `ConfChange`.
        changed: MemberId,
        /// The member id in the JSON context of the `ConfChange`.
        described: MemberId,
    },
    /// A membership change has a type that castd does not know.
    #[error("it is a membership change of kind {0}, which castd does not know")]
    UnknownChangeType(i32),
}
