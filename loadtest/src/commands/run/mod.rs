//! Runs a profile against a cluster that may have other data and other clients.
//!
//! Owns: the keys below one new prefix, and the leases in one random range of ids.
//! Returns: a [`RunReport`](crate::report::RunReport), also if the run was stopped.
//! Never: reads or writes other keys, or compacts without being asked to.
//!
//! | module | content |
//! |---|---|
//! | [`trial`] | the steps of one run at one scale |
//! | [`limit`] | runs at growing scales |
//! | [`job`] | one workload of the profile, as the driver runs it |
//! | [`sandbox`] | the run's keys and leases, and their removal |
//! | [`preflight`], [`aftermath`], [`compaction`] | what is checked before the first write, and after the clean-up; `--compact` |
//! | [`monitor`], [`member`], [`resources`] | the members, and the room that they have |
//! | [`quota`] | the guard of the quota alone, for single commands |
//! | [`metrics`], [`sample`], [`outages`] | their metrics, and when they do not answer |
//! | [`verdict`], [`cause`], [`slow_calls`] | whether a run has passed; what limited it; when it was slow |

mod aftermath;
mod cause;
mod compaction;
mod job;
mod limit;
mod member;
mod metrics;
mod monitor;
mod outages;
mod preflight;
mod quota;
mod resources;
mod sample;
mod sandbox;
mod slow_calls;
mod trial;
mod verdict;

pub(crate) use compaction::compact_every;
pub(crate) use limit::find_limit;
pub(crate) use quota::{Guarded, within_quota};
pub(crate) use sandbox::{DEFAULT_PREFIX, clean};
pub(crate) use trial::run;
pub(crate) use verdict::{STALL_SECONDS_MIN, UNSENT_SHARE_MAX};

use std::time::{Duration, SystemTime};

use crate::client::Endpoint;

/// The timeout of calls that prepare a run, observe it or clean up after it.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Where and how a profile runs. The fields are the flags of `loadtest run`.
#[derive(Debug, Clone, Default)]
pub(crate) struct Settings {
    pub(crate) endpoints: Vec<Endpoint>,
    /// One URL for each endpoint, or the URLs of the members behind the endpoints, or none.
    pub(crate) metrics_urls: Vec<Endpoint>,
    pub(crate) prefix: String,
    pub(crate) quota_bytes: Option<u64>,
    pub(crate) data_bytes_max: Option<u64>,
    pub(crate) p99_max: Option<Duration>,
    pub(crate) start_at: Option<SystemTime>,
    pub(crate) compacts: bool,
    pub(crate) checks: bool,
    pub(crate) fails_over: bool,
    pub(crate) shows_progress: bool,
}
