//! Watchers of the keys that a workload writes.
//!
//! The value of each put contains its key, its number and the time it was sent. Each watcher logs
//! what it receives, so that a run knows every event that was missing, duplicated or out of order,
//! and every revision that was split over several responses.
//!
//! | module | content |
//! |---|---|
//! | [`mod@run`] | the steps of a run |
//! | [`scenario`] | the keys of each watcher |
//! | [`journal`] | the acknowledged writes, and what else writers and watchers share |
//! | [`stream`] | the watch streams of a thread: opened, read, stopped, cut |
//! | [`tracker`], [`events`] | what the watchers of a thread received, and the log of each |
//! | [`revisions`] | whether writes and their events name the same revisions |
//! | [`phases`] | the common clock |
//! | [`report`] | the result |

mod events;
mod journal;
mod phases;
mod report;
mod revisions;
mod run;
mod scenario;
mod stream;
mod tracker;

pub(super) use events::STAMP_BYTES;
pub(crate) use journal::Journal;
pub(crate) use report::{COMPACTED, LATE, WatchReport};
pub(crate) use run::{Watchers, measure_watched};
pub(crate) use scenario::{Scenario, WatchOptions};
