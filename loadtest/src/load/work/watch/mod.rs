//! Watchers, and puts for them to see.
//!
//! The value of each put contains its key, its number on that key and the time it was sent. Each
//! watcher logs what it receives, so that a run knows every event that was missing, duplicated
//! or out of order, and every revision that was split over several responses.
//!
//! | module | content |
//! |---|---|
//! | [`mod@run`] | the steps of a run |
//! | [`scenario`] | the keys of each watcher |
//! | [`writer`] | the puts |
//! | [`stream`] | the watch streams of a thread: opened, read, stopped, cut |
//! | [`tracker`], [`events`] | what the watchers of a thread received, and the log of each |
//! | [`phases`] | the common clock |
//! | [`report`] | the result |

mod events;
mod phases;
mod report;
mod run;
mod scenario;
mod stream;
mod tracker;
mod writer;

pub(crate) use report::{DUPLICATED, MISSING, WatchReport};
pub(crate) use run::{Watched, run, run_at};
pub(crate) use scenario::{Scenario, WatchOptions};
