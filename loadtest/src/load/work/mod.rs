//! The workloads: what each call does.

mod checksum;
pub(crate) mod empty;
pub(crate) mod json;
pub(crate) mod kv;
pub(crate) mod leases;
pub(crate) mod lock;
pub(crate) mod renewals;
mod revision;
mod values;
pub(crate) mod watch;

pub(crate) use checksum::ValueCheck;
pub(crate) use values::Values;

use super::driver::Measured;
use watch::WatchReport;

/// The calls of a workload, and the events of its watchers.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) calls: Measured<()>,
    pub(crate) watch: Option<WatchReport>,
}

impl From<Measured<()>> for Outcome {
    fn from(calls: Measured<()>) -> Self {
        Self { calls, watch: None }
    }
}
