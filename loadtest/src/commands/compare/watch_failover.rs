//! A follower with thousands of watchers is killed, and they resume on the other members.
//!
//! One put follows at once. A watcher has resumed when it has the event of that put.

use std::time::Duration;

use rustix::process::Signal;

use super::metrics::{ELECTIONS, Metrics, RESUMED, Row, SERVER_CPU};
use super::servers::Servers;
use super::settings::values;
use crate::client::Endpoint;
use crate::error::LoadError;
use crate::load::driver::Plan;
use crate::load::usage::Usage;
use crate::load::work::watch::{WatchOptions, Watchers};
use crate::report::SingleReport;
use crate::runtime::block_on;

const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) fn run(
    name: &str,
    server: &str,
    count: u64,
    servers: &mut Servers,
) -> Result<Row, LoadError> {
    let (leader, follower) = servers.roles()?;
    let mut endpoints: Vec<Endpoint> =
        servers.endpoints().into_iter().map(Endpoint::with_shared_login).collect();
    let put_plan =
        Plan { endpoints: vec![endpoints[leader].clone()], ..Plan::default() }.counted(1);
    endpoints.rotate_left(follower);
    let options = WatchOptions {
        watchers: count,
        streams: count as usize,
        grace: TIMEOUT,
        starts_at_first_endpoint: true,
        ..WatchOptions::default()
    };
    let plan =
        Plan { endpoints, connections: options.streams, fails_over: true, ..Plan::default() };
    let watchers = Watchers::of_puts(&options, &plan)?;

    let first_term = servers.term(leader)?;
    let killed = servers.cluster.pid(follower)?;
    let mut pids = servers.cluster.pids();
    pids.retain(|pid| *pid != killed);
    let mut metrics = Metrics::new();
    let report = SingleReport::from(watchers.beside(0, || {
        let before = Usage::sample(&pids)?;
        block_on(servers.cluster.signal_end(follower, Signal::KILL))?;
        let calls =
            watchers.measure(&watchers.puts(values()), &Plan { drain: TIMEOUT, ..put_plan })?;
        let usage = Usage::sample(&pids)?.since(&before);
        metrics.extend(usage.server_us_per(count).map(|cpu| (SERVER_CPU, cpu)));
        Ok(calls)
    })?);
    metrics.insert(ELECTIONS, (servers.term(leader)? - first_term) as f64);
    if let Some(watch) = &report.watch
        && watch.latency.count == count
    {
        metrics.insert(RESUMED, watch.latency.max_ms / 1e3);
    }
    Ok(Row { metrics, timeline: None, ..Row::from_report(name, server, &report) })
}
