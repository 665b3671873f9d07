//! Observes the load of a cluster, and writes a profile that imitates it.
//!
//! Never: writes to the cluster, reads a large range, or puts a key or a value into the profile.
//!
//! | module | content |
//! |---|---|
//! | [`traffic`] | the calls, writes, events and watchers, from the metrics of all members |
//! | [`sample`] | the sizes of keys and values, from a sample |
//! | [`profile`] | the workloads that add up to these figures |
//! | [`forecast`], [`comparison`] | what these workloads will do, and how close that is |

mod comparison;
mod forecast;
mod profile;
mod sample;
mod traffic;

use std::time::Duration;

use castd_common::errln;
use castd_proto::etcdserverpb::LeaseLeasesRequest;

use crate::client::{Endpoint, Session};
use crate::error::LoadError;
use crate::format::{Table, printable};
use crate::runtime::block_on;
use forecast::Forecast;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// A list of leases has no pages, so a longer one is not requested.
const LISTED_LEASES_MAX: f64 = 100_000.0;

#[derive(Debug)]
pub(crate) struct Recording {
    /// The text of the profile, which ends with the comparison.
    pub(crate) profile: String,
    pub(crate) comparison: Table,
}

/// Without `metrics_urls`, the metrics are at the members' client URLs.
pub(crate) fn record(
    endpoints: &[Endpoint],
    metrics_urls: &[Endpoint],
    duration: Duration,
) -> Result<Recording, LoadError> {
    block_on(async {
        let session = Session::new(endpoints, 0, CALL_TIMEOUT);
        // What could not be observed, for the file.
        let mut gaps = Vec::new();
        let members = traffic::find_members(&session, endpoints, metrics_urls, &mut gaps).await?;
        errln!("loadtest: reading the metrics of {} members for {duration:?}", members.len());
        let mut traffic = traffic::observe(&members, duration).await?;

        // These calls come last, so that they are not part of the load.
        let mut listed = None;
        if traffic.leases <= LISTED_LEASES_MAX {
            listed = session.call_any(&LeaseLeasesRequest {}).await.ok();
        }
        match listed {
            Some(list) => traffic.leases = list.leases.len() as f64,
            None => gaps.push("The exact number of leases. It is the grants less the revocations since a member's start.".into()),
        }
        let sizes = sample::sample(&session, traffic.keys).await.unwrap_or_else(|error| {
            gaps.push(format!(
                "The sizes of stored keys and values, as no key was read ({error})."
            ));
            None
        });
        for gap in &gaps {
            errln!("loadtest: not observed: {}", printable(gap));
        }
        let mut profile = profile::write(&traffic, sizes, &gaps)?;
        let comparison = comparison::table(&traffic, sizes, &Forecast::of(&profile)?);
        profile += "\n# What was observed, and what this profile does:\n";
        profile.extend(comparison.to_string().lines().map(|line| format!("# {line}\n")));
        Ok(Recording { profile, comparison })
    })
}
