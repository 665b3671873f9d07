//! Serves watches. **A watcher is a position in one bounded log**, and owns no queue.
//!
//! ```text
//!          one stream for each caller   ┌─ Log ─────────────┐
//! member ──────── LiveStream ─────────▶ │ Topic: History    │ ◀── Cursor ── Session ──▶ client
//!        ──────── catch_up ───────────▶ │ Topic: History    │ ◀── Cursor ──┘
//!          one stream for each gap      └───────────────────┘
//! ```
//!
//! A *topic* is what a caller watches. All its watchers share one watch at the member. The proxy reads
//! its members at once, and drops the oldest events when the log is full. A cursor whose events are not
//! in the log is in a *gap*, and a catch-up reads them from the member again.

mod batch;
mod catch_up;
mod delivery;
mod history;
mod hub;
mod live;
mod log;
mod responses;
mod restore;
mod session;
mod topic;

pub(super) use hub::WatchHub;
pub(super) use log::Log;
pub(super) use session::serve;
