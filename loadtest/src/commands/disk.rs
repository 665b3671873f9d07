//! Whether a disk is fast enough for a WAL: appends to a file, with an fdatasync after each write.
//! The defaults are those of the usual check with fio.

use std::io::{self, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use castd_common::errln;
use clap::Args;
use rand::RngExt;
use serde::Serialize;

use crate::error::LoadError;
use crate::format::{Table, count, milliseconds, number};
use crate::load::driver::{Meter, Second, Window};
use crate::load::latency::LatencySummary;
use crate::report::{Output, Report};
use crate::{interrupt, parse};

#[derive(Debug, Clone, Args)]
pub(crate) struct DiskArgs {
    /// A directory on the disk. The file in it has no name, and never stays behind.
    dir: PathBuf,
    /// Bytes to write.
    #[arg(long, value_parser = parse::bytes, default_value = "22MiB")]
    size: u64,
    /// Bytes in each write.
    #[arg(long, value_parser = parse::value_bytes, default_value = "2300")]
    write_size: usize,
    /// End after this time, even if not all bytes are written.
    #[arg(long, value_parser = parse::positive_duration, default_value = "60s")]
    duration: Duration,
    /// The threshold of the 99th percentile of fdatasync.
    #[arg(long, value_parser = parse::latency, default_value = "10ms")]
    max_p99: Duration,
    /// Print one line of JSON instead of a table.
    #[arg(long)]
    json: bool,
    /// Write the JSON to a file.
    #[arg(long, value_name = "FILE")]
    json_file: Option<PathBuf>,
}

#[derive(Debug, Serialize)]
struct DiskReport {
    passed: bool,
    summary: String,
    syncs_per_second: f64,
    latency: LatencySummary,
    seconds: f64,
    series: Vec<Second>,
}

impl DiskArgs {
    pub(crate) fn output(&self) -> Output {
        Output { prints_json: self.json, json_file: self.json_file.clone(), ..Output::default() }
    }
}

pub(crate) fn run(args: &DiskArgs) -> Result<Report, LoadError> {
    if args.size == 0 || args.write_size == 0 {
        return Err(LoadError::Usage("--size and --write-size must be above 0".into()));
    }
    interrupt::catch()?;
    let report =
        measure(args).map_err(|error| LoadError::file("cannot write in", &args.dir, error))?;
    let DiskReport { passed, summary, syncs_per_second, latency, .. } = &report;
    let mut table = Table::new(0, &["syncs", "rate/s", "p50", "p99", "p99.9", "max"]);
    let times = [latency.p50_ms, latency.p99_ms, latency.p999_ms, latency.max_ms].map(milliseconds);
    table.push([count(latency.count), number(*syncs_per_second)].into_iter().chain(times));
    let mut report = Report { summary: summary.clone(), ..Report::new(*passed, &report) };
    report.add_table("fdatasync", table);
    Ok(report)
}

fn measure(args: &DiskArgs) -> io::Result<DiskReport> {
    let mut file = tempfile::tempfile_in(&args.dir)?;
    if rustix::fs::fstatfs(&file)?.f_type == libc::TMPFS_MAGIC as rustix::fs::FsWord {
        errln!("loadtest: this directory is in memory, where fdatasync does nothing");
    }
    let mut block = vec![0_u8; args.write_size];
    let meter = Meter::default();
    let start = Instant::now();
    meter.start(Window::new(start, Duration::ZERO, args.duration, false));
    for _ in 0..args.size.div_ceil(block.len() as u64) {
        // File systems may compress or deduplicate.
        rand::rng().fill(&mut block[..]);
        file.write_all(&block)?;
        let before = Instant::now();
        file.sync_data()?;
        meter.record(before, Instant::now(), 1);
        if interrupt::is_requested() || start.elapsed() > args.duration {
            break;
        }
    }
    let seconds = start.elapsed().as_secs_f64();
    let reading = meter.finish(seconds);
    let latency = reading.latencies.summary();
    let max_ms = args.max_p99.as_secs_f64() * 1e3;
    let (passed, finding) = match latency.p99_ms < max_ms {
        _ if interrupt::is_requested() => (false, "interrupted"),
        true => (true, "fast enough for a WAL"),
        false => (false, "too slow for a WAL"),
    };
    let p99 = milliseconds(latency.p99_ms);
    let max = milliseconds(max_ms);
    let summary = format!("{finding}: p99 of fdatasync is {p99}, and has to be below {max}");
    let syncs_per_second = latency.count as f64 / seconds;
    Ok(DiskReport { passed, summary, syncs_per_second, latency, seconds, series: reading.series })
}
