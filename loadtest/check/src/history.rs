//! The recorded requests of clients, and their responses.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use serde::Serialize;

/// Nanoseconds since the start of the history, in real or virtual time.
pub type Nanos = u64;

/// The return time of an operation without a response, which may be applied at any later time.
pub const NEVER: Nanos = Nanos::MAX;

/// The number that a client has written as a value. All values of a history differ.
pub type Value = u64;

/// A key, given by its number.
pub type Key = u32;

/// The first key that is attached to a lease or marks the end of a history. Recorded operations
/// use smaller keys.
pub const FIRST_LEASE_KEY: Key = 1 << 31;

/// The state of a key at some revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
pub struct Kv {
    /// The value.
    pub value: Value,
    /// The revision that created the key.
    pub create: i64,
    /// The revision that last modified the key.
    pub modified: i64,
    /// Number of modifications since the creation.
    pub version: i64,
}

impl fmt::Display for Kv {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { value, create, modified, version } = self;
        write!(out, "v{value} (create {create}, mod {modified}, version {version})")
    }
}

/// A stored change of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize)]
pub struct Event {
    /// The revision.
    pub revision: i64,
    /// The key.
    pub key: Key,
    /// The key after it; `None` if it was deleted.
    pub now: Option<Kv>,
    /// The key before it; `None` if there was none.
    pub before: Option<Kv>,
}

/// What a client requested for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Input {
    /// Put a value.
    Put(Value),
    /// Delete the key.
    Delete,
    /// A linearizable read.
    Get,
    /// A serializable read.
    GetStale,
    /// Put a value if the key has this mod revision, 0 if it does not exist; else read it.
    Swap(i64, Value),
    /// Put a value if the [`Input::Swap`] in the same transaction succeeds; else read the key.
    Join(Value),
}

impl Input {
    /// The value that it writes.
    pub fn written(&self) -> Option<Value> {
        match self {
            Self::Put(value) | Self::Swap(_, value) | Self::Join(value) => Some(*value),
            Self::Delete | Self::Get | Self::GetStale => None,
        }
    }

    /// Whether it can modify the key.
    pub fn is_write(&self) -> bool {
        !matches!(self, Self::Get | Self::GetStale)
    }
}

/// What a response tells about the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Seen {
    /// Nothing.
    NotAsked,
    /// The state of the key at the revision, or before the write; `None` if it did not exist.
    Kv(Option<Kv>),
}

/// The response to an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub enum Output {
    /// None: the operation may have been applied, may yet be, or never will.
    Unknown,
    /// It succeeded.
    Done {
        /// The revision in the header.
        revision: i64,
        /// What the response tells about the key.
        seen: Seen,
        /// Whether the operation has modified the key.
        effect: bool,
    },
}

/// An operation on one key. A transaction on several keys is recorded as several operations with
/// the same call number and times.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Operation {
    /// The number of the request.
    pub call_number: u32,
    /// The client.
    pub client: u16,
    /// The member that received the request.
    pub member: u8,
    /// The incarnation of the member that responded; 0 if it is not known.
    pub incarnation: u16,
    /// The key.
    pub key: Key,
    /// When the request was sent.
    pub called: Nanos,
    /// When the response was received, or [`NEVER`].
    pub returned: Nanos,
    /// The request.
    pub input: Input,
    /// The response.
    pub output: Output,
}

impl Operation {
    /// The revision it has created, if it is known to have modified the key.
    pub fn created_revision(&self) -> Option<i64> {
        match self.output {
            Output::Done { revision, effect: true, .. } => Some(revision),
            _ => None,
        }
    }
}

impl fmt::Display for Operation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_times(out, self.called, self.returned)?;
        write!(out, " client {:2} m{} key {} ", self.client, self.member + 1, self.key)?;
        match self.input {
            Input::Put(value) => write!(out, "put v{value}")?,
            Input::Delete => write!(out, "delete")?,
            Input::Get => write!(out, "get")?,
            Input::GetStale => write!(out, "get (serializable)")?,
            Input::Swap(expected, value) => write!(out, "if mod={expected} put v{value}")?,
            Input::Join(value) => write!(out, "with the swap put v{value}")?,
        }
        let Output::Done { revision, seen, effect } = self.output else {
            return write!(out, " -> unknown");
        };
        write!(out, " -> revision {revision}")?;
        if self.input.is_write() && !effect {
            write!(out, ", not done")?;
        }
        match seen {
            Seen::NotAsked => Ok(()),
            Seen::Kv(None) => write!(out, ", saw no key"),
            Seen::Kv(Some(kv)) => write!(out, ", saw {kv}"),
        }
    }
}

/// A read of a range of keys that has a response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RangeRead {
    /// The number of the request.
    pub call_number: u32,
    /// The client.
    pub client: u16,
    /// The member that received the request.
    pub member: u8,
    /// The incarnation of the member that responded; 0 if it is not known.
    pub incarnation: u16,
    /// When the request was sent.
    pub called: Nanos,
    /// When the response was received.
    pub returned: Nanos,
    /// The range.
    pub keys: RangeInclusive<Key>,
    /// Whether it is serializable.
    pub serializable: bool,
    /// The requested revision; 0 for the latest.
    pub requested_revision: i64,
    /// The maximum number of keys; 0 for all.
    pub limit: u64,
    /// The revision in the header.
    pub revision: i64,
    /// The returned keys, in ascending order.
    pub pairs: Vec<(Key, Kv)>,
    /// The number of keys in the range, according to the response.
    pub count: u64,
}

impl RangeRead {
    /// The revision at which it must return the state.
    pub fn state_revision(&self) -> i64 {
        if self.requested_revision > 0 { self.requested_revision } else { self.revision }
    }
}

impl fmt::Display for RangeRead {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_times(out, self.called, self.returned)?;
        write!(out, " client {:2} m{} range {:?}", self.client, self.member + 1, self.keys)?;
        if self.serializable {
            write!(out, " (serializable)")?;
        }
        if self.requested_revision > 0 {
            write!(out, " of revision {}", self.requested_revision)?;
        }
        if self.limit > 0 {
            write!(out, " at most {}", self.limit)?;
        }
        let returned = self.pairs.len();
        let count = self.count;
        write!(out, " -> revision {}, {returned} keys of {count}", self.revision)
    }
}

fn write_times(out: &mut fmt::Formatter<'_>, called: Nanos, returned: Nanos) -> fmt::Result {
    write!(out, "[{:10.6} ", seconds(called))?;
    match returned {
        NEVER => write!(out, "         -]"),
        returned => write!(out, "{:10.6}]", seconds(returned)),
    }
}

pub(crate) fn seconds(time: Nanos) -> f64 {
    Duration::from_nanos(time).as_secs_f64()
}

/// Counts of requests by result.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Tally {
    /// Requests that succeeded.
    pub ok: u64,
    /// Requests that failed without an effect.
    pub failed: u64,
    /// Requests that may have been applied.
    pub unknown: u64,
    /// Failed attempts to connect, without a request.
    pub unconnected: u64,
    /// Errors of failed and unknown requests, by text.
    pub errors: BTreeMap<String, u64>,
}

/// What all clients have recorded.
#[derive(Debug, Clone, Default)]
pub struct Records {
    /// Operations that succeeded, or may have.
    pub operations: Vec<Operation>,
    /// Range reads that succeeded.
    pub range_reads: Vec<RangeRead>,
    /// Values of writes that had no effect. They must not be stored.
    pub refused: Vec<(Key, Value)>,
    /// When each write succeeded, in order. Used to compute the availability.
    pub successes: Vec<Nanos>,
    /// Responses that are invalid whatever happened before.
    pub wrong: Vec<String>,
    /// The number of requests.
    pub tally: Tally,
}
