//! Log lines in etcd's format: JSON objects with `level`, `ts`, `caller`, `msg` and the fields of
//! the event, or tab-separated columns.
//!
//! Owns: the `tracing` subscriber of the process and the log outputs. Receives: events of castd
//! crates at the configured level; events of other crates from `warn` (from `info` if the level
//! is `debug`). Sends: whole lines to every output. A tool writes them before the event returns, and
//! a server through a bounded queue for each output. Never: logs spans.
//!
//! Per second, only the first hundred lines with the same level and message are written, and then
//! every hundredth, so that repeated lines cannot fill a disk. With `--enable-log-rotation`, full
//! files are renamed, and a separate thread compresses and removes older ones.
//!
//! Conventions for events:
//! - field names are those of etcd; names with dashes need braces:
//!   `info!({ "local-member-id" = %id, term }, "became leader")`; an error is `error = %e`;
//! - lists are passed as [`Json`]: `{ "urls" = Json::of(&urls).field() }`;
//! - the field `logger` names a component, like `raft` in etcd;
//! - `target: FATAL` sets the level `fatal`; the caller must then exit the process.

mod encode;
mod journal;
mod json;
mod layer;
mod level;
mod logger;
mod notice;
mod panics;
mod queue;
mod rotation;
mod sampler;
mod settings;
mod sink;
#[cfg(test)]
mod tests;
mod timestamp;

pub use json::Json;
pub use layer::{init, init_for_server};
pub use level::Level;
pub use logger::plain_io_error;
pub use logger::{LogError, Logger};
pub use notice::Notice;
pub use queue::dropped_lines;
pub use rotation::{LogRotation, RotatedFile};
pub use settings::{Format, LogConfig, Output};
pub use timestamp::format_time;

/// The target of events with level `fatal`, after which the process exits.
pub const FATAL: &str = "castd::fatal";

/// The target of events with level `panic`, for violated invariants.
pub const PANIC: &str = "castd::panic";
