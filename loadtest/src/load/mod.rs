//! Generates load, and records what it measures. Nothing here judges a result.
//!
//! | module | content |
//! |---|---|
//! | [`profile`] | TOML files with workloads that run at the same time |
//! | [`work`] | the workloads: what each call does |
//! | [`driver`] | runs a workload: threads, pacing, the measured window |
//! | [`recorded`] | clients whose whole history is recorded, for `castd_check` |
//! | [`keys`], [`latency`], [`usage`] | keys; histograms; CPU time and memory of processes |

pub(crate) mod driver;
pub(crate) mod keys;
pub(crate) mod latency;
pub(crate) mod profile;
pub(crate) mod recorded;
pub(crate) mod usage;
pub(crate) mod work;
