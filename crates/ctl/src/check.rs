//! `check`: whether a cluster is fast enough, and how much memory data needs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use castd_client::prefix_end;
use castd_common::cli::Failure;
use castd_common::outln;
use castd_common::signals::signal;
use castd_proto::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest};
use indicatif::ProgressBar;
use tokio::signal::unix::SignalKind;
use tokio::task::JoinSet;

use super::Context;
use super::args::{Check, CheckOptions, Global};
use super::connect::Connection;
use super::txn::INVALID_INPUT;

/// The exit code for values that a flag does not have.
const BAD_VALUE: u8 = 4;

/// Length of the performance check.
const PERF_TIME: Duration = Duration::from_secs(60);

/// The slowest write and the standard deviation that pass, in seconds.
const SLOWEST_MAX: f64 = 0.5;
const DEVIATION_MAX: f64 = 0.1;

/// Time to remove what a check has written.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

/// A load: its name, writes a second, clients of `perf`; keys and clients of `datascale`.
struct Load {
    names: [&'static str; 2],
    rate: u32,
    perf_clients: usize,
    keys: u64,
    data_clients: usize,
}

const LOADS: [Load; 4] = [
    Load { names: ["s", "small"], rate: 150, perf_clients: 50, keys: 10_000, data_clients: 50 },
    Load {
        names: ["m", "medium"],
        rate: 1000,
        perf_clients: 200,
        keys: 100_000,
        data_clients: 200,
    },
    Load {
        names: ["l", "large"],
        rate: 8000,
        perf_clients: 500,
        keys: 1_000_000,
        data_clients: 500,
    },
    Load {
        names: ["xl", "xLarge"],
        rate: 15_000,
        perf_clients: 1000,
        keys: 3_000_000,
        data_clients: 1000,
    },
];

pub(super) async fn run(global: &Global, command: Check) -> Result<(), Failure> {
    let (options, default_prefix) = match &command {
        Check::Perf(options) => (options, "/etcdctl-check-perf/"),
        Check::Datascale(options) => (options, "/etcdctl-check-datascale/"),
    };
    let load = LOADS.iter().find(|load| load.names.contains(&options.load.as_str()));
    let unknown = || Failure::new(BAD_VALUE, format!("unknown load option {}", options.load));
    let load = load.ok_or_else(unknown)?;
    let prefix = options.prefix.as_deref().unwrap_or(default_prefix);
    let context = Context::new(global).await?;
    let key = prefix.to_owned().into();
    let range_end = prefix_end(prefix.as_bytes());
    let request = RangeRequest { key, range_end, limit: 1, ..RangeRequest::default() };
    if !context.connection.call(request).await?.kvs.is_empty() {
        let text = format!(
            "prefix {prefix:?} has keys. Delete with 'castctl del --prefix {prefix}' first"
        );
        return Err(Failure::new(INVALID_INPUT, text));
    }
    match &command {
        Check::Perf(_) => perf(&context, load, prefix, options).await,
        Check::Datascale(_) => datascale(&context, load, prefix, options).await,
    }
}

/// What is written.
#[derive(Clone, Copy)]
struct Writes {
    clients: usize,
    count: u64,
    /// Writes a second; `None` for as many as possible.
    rate: Option<u32>,
    key_bytes: usize,
    value_bytes: usize,
}

/// The latencies of all writes in seconds, and the number of each error.
#[derive(Default)]
struct Results {
    latencies: Vec<f64>,
    errors: BTreeMap<String, u64>,
}

/// Writes keys, each client on a connection of its own.
async fn write(context: &Context, prefix: &str, writes: Writes) -> Result<Results, Failure> {
    let progress = ProgressBar::new(writes.count);
    let next = Arc::new(AtomicU64::new(0));
    let began = Instant::now();
    let mut clients = JoinSet::new();
    for _ in 0..writes.clients {
        let connection = context.servers.connect()?;
        let prefix = prefix.to_owned();
        let next = Arc::clone(&next);
        let progress = progress.clone();
        clients.spawn(async move {
            let mut results = Results::default();
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= writes.count {
                    return results;
                }
                if let Some(rate) = writes.rate {
                    let due = began + Duration::from_secs_f64(number as f64 / f64::from(rate));
                    tokio::time::sleep_until(due.into()).await;
                }
                results.add(put(&connection, &prefix, number, writes).await);
                progress.inc(1);
            }
        });
    }
    let mut all = Results::default();
    while let Some(results) = clients.join_next().await {
        let results = results?;
        all.latencies.extend(results.latencies);
        results
            .errors
            .into_iter()
            .for_each(|(text, count)| *all.errors.entry(text).or_default() += count);
    }
    progress.finish_and_clear();
    Ok(all)
}

/// Writes one key; returns the latency.
async fn put(
    connection: &Connection,
    prefix: &str,
    number: u64,
    writes: Writes,
) -> Result<f64, Failure> {
    let key = format!("{prefix}{number:0>0$}", writes.key_bytes).into();
    let value = vec![0; writes.value_bytes].into();
    let began = Instant::now();
    connection.call(PutRequest { key, value, ..PutRequest::default() }).await?;
    Ok(began.elapsed().as_secs_f64())
}

impl Results {
    fn add(&mut self, result: Result<f64, Failure>) {
        match result {
            Ok(latency) => self.latencies.push(latency),
            Err(failure) => *self.errors.entry(failure.text).or_default() += 1,
        }
    }

    fn print_errors(&self) -> Result<(), Failure> {
        if !self.errors.is_empty() {
            outln!("FAIL: too many errors")?;
        }
        for (text, count) in &self.errors {
            outln!("FAIL: ERROR({text}) -> {count}")?;
        }
        Ok(())
    }

    /// The standard deviation of the latencies.
    fn deviation(&self) -> f64 {
        let count = self.latencies.len().max(1) as f64;
        let mean = self.latencies.iter().sum::<f64>() / count;
        let variance = self.latencies.iter().map(|latency| (latency - mean).powi(2)).sum::<f64>();
        (variance / count).sqrt()
    }
}

/// Deletes what was written, and compacts and defragments if that is wanted.
async fn clean_up(context: &Context, prefix: &str, options: &CheckOptions) -> Result<(), Failure> {
    let mut connection = context.connection.clone();
    connection.timeout = CLEANUP_TIMEOUT;
    let key = prefix.to_owned().into();
    let range_end = prefix_end(prefix.as_bytes());
    let request = DeleteRangeRequest { key, range_end, prev_kv: false };
    let revision = connection.call(request).await?.header.unwrap_or_default().revision;
    if options.auto_compact {
        outln!("Compacting with revision {revision}")?;
        connection.call(CompactionRequest { revision, physical: true }).await?;
        outln!("Compacted with revision {revision}")?;
    }
    if options.auto_defrag {
        for endpoint in &context.servers.options.endpoints {
            outln!("Defragmenting {endpoint:?}")?;
            let mut member = context.servers.connect_to(endpoint)?;
            member.timeout = CLEANUP_TIMEOUT;
            member.defragment().await?;
            outln!("Defragmented {endpoint:?}")?;
        }
    }
    Ok(())
}

async fn perf(
    context: &Context,
    load: &Load,
    prefix: &str,
    options: &CheckOptions,
) -> Result<(), Failure> {
    let writes = Writes {
        clients: load.perf_clients,
        count: u64::from(load.rate) * PERF_TIME.as_secs(),
        rate: Some(load.rate),
        key_bytes: 256,
        value_bytes: 1024,
    };
    let began = Instant::now();
    let writing = write(context, prefix, writes);
    let mut interrupt = signal(SignalKind::interrupt())?;
    let results = tokio::select! {
        results = writing => results?,
        _ = interrupt.recv() => {
            clean_up(context, prefix, options).await?;
            return Err(Failure::new(1, "interrupted"));
        }
    };
    let rate = results.latencies.len() as f64 / began.elapsed().as_secs_f64();
    clean_up(context, prefix, options).await?;

    results.print_errors()?;
    let mut passes = results.errors.is_empty();
    let mut check = |is_met: bool, passed: String, failed: String| {
        passes &= is_met;
        outln!("{}", if is_met { passed } else { failed })
    };
    let whole_rate = rate as u64 + 1;
    check(
        rate / f64::from(load.rate) > 0.9,
        format!("PASS: Throughput is {whole_rate} writes/s"),
        format!("FAIL: Throughput too low: {whole_rate} writes/s"),
    )?;
    let slowest = results.latencies.iter().copied().fold(0.0, f64::max);
    check(
        slowest <= SLOWEST_MAX,
        format!("PASS: Slowest request took {slowest:.6}s"),
        format!("Slowest request took too long: {slowest:.6}s"),
    )?;
    let deviation = results.deviation();
    check(
        deviation <= DEVIATION_MAX,
        format!("PASS: Stddev is {deviation:.6}s"),
        format!("Stddev too high: {deviation:.6}s"),
    )?;
    outln!("{}", if passes { "PASS" } else { "FAIL" })?;
    if passes { Ok(()) } else { Err(Failure::new(1, "")) }
}

async fn datascale(
    context: &Context,
    load: &Load,
    prefix: &str,
    options: &CheckOptions,
) -> Result<(), Failure> {
    let keys = load.keys;
    let clients = load.data_clients;
    let before = resident_bytes(context, "before").await?;
    outln!(
        "Start data scale check for work load [{keys} key-value pairs, 1024 bytes per key-value, \
         {clients} concurrent clients]."
    )?;
    let writes = Writes { clients, count: keys, rate: None, key_bytes: 512, value_bytes: 512 };
    let results = write(context, prefix, writes).await?;
    let after = resident_bytes(context, "after").await?;
    clean_up(context, prefix, options).await?;
    results.print_errors()?;
    if !results.errors.is_empty() {
        return Err(Failure::new(1, ""));
    }
    let used = (after - before) / f64::from(1 << 20);
    outln!("PASS: Approximate system memory used : {used:.2} MB.")?;
    Ok(())
}

/// The memory of the first endpoint's process.
async fn resident_bytes(context: &Context, when: &str) -> Result<f64, Failure> {
    let options = &context.servers.options;
    let metrics = context.servers.metrics(&options.endpoints[0]).await?;
    let missing = || {
        let text =
            format!("could not read process_resident_memory_bytes {when} the put operations");
        Failure::new(1, text)
    };
    metrics.get("process_resident_memory_bytes").ok_or_else(missing)
}
