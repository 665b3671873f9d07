//! Counts the requests, bytes and watch events of the last 5 to 10 seconds, by client and by key
//! prefix.

use std::fmt::Display;
use std::time::{Duration, Instant};

use castd_common::clients::ClientName;
use castd_proto::castdpb::{self, ActivityResponse};
use castd_storage::prefix::KeyPrefix;

use super::tally::{Counts, Group, Tally};
use crate::methods::Method;

/// Traffic is counted in periods of this length. A report covers the current and the previous
/// period.
const PERIOD: Duration = Duration::from_secs(5);

/// Maximum number of rows in a table. A row takes about 250 bytes. Each network thread has four
/// tables: clients and prefixes, for each of two periods.
const ROWS_MAX: usize = 448;

/// An amount of traffic, such as one unary call or one message of a stream.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Amount {
    pub(super) requests: u64,
    pub(super) bytes: u64,
    pub(super) events: u64,
}

/// The client, method and key prefix that have caused an [`Amount`].
#[derive(Clone, Debug)]
pub(super) struct Cause {
    pub(super) client: ClientName,
    pub(super) method: Method,
    /// The key prefix; `None` for a request without keys.
    pub(super) prefix: Option<KeyPrefix>,
}

#[derive(Debug, Default)]
struct Usage {
    sum: Amount,
    /// The largest single [`Amount`] in this row: its size in bytes, and its cause.
    largest: Option<(u64, Cause)>,
}

impl Usage {
    /// Adds `amount` to this row, and updates `largest`. `amount` may be the sum of several
    /// requests. `largest_bytes` and `cause` describe the largest of those requests.
    fn count(&mut self, amount: Amount, largest_bytes: u64, cause: &Cause) {
        self.sum.requests += amount.requests;
        self.sum.bytes += amount.bytes;
        self.sum.events += amount.events;
        if self.largest.as_ref().is_none_or(|(bytes, _)| *bytes < largest_bytes) {
            self.largest = Some((largest_bytes, cause.clone()));
        }
    }
}

impl Counts for Usage {
    fn add(&mut self, other: &Self) {
        // `largest` is `None` only in an empty row, which has nothing to add.
        if let Some((bytes, cause)) = &other.largest {
            self.count(other.sum, *bytes, cause);
        }
    }

    fn measures(&self) -> [u64; 3] {
        [self.sum.bytes, self.sum.requests, self.sum.events]
    }
}

#[derive(Debug)]
struct Tables {
    clients: Tally<ClientName, Usage>,
    prefixes: Tally<KeyPrefix, Usage>,
}

impl Default for Tables {
    fn default() -> Self {
        Self { clients: Tally::new(ROWS_MAX), prefixes: Tally::new(ROWS_MAX) }
    }
}

/// The traffic of one thread.
#[derive(Debug)]
pub(super) struct Traffic {
    current: Tables,
    previous: Tables,
    /// The end of the current [`PERIOD`]. Periods end at the same instants on all threads.
    period_end: Instant,
}

impl Traffic {
    pub(super) fn new(started: Instant) -> Self {
        Self {
            current: Tables::default(),
            previous: Tables::default(),
            period_end: started + PERIOD,
        }
    }

    /// Adds `amount` to the traffic of the client and of the key prefix in `cause`.
    pub(super) fn count(&mut self, cause: &Cause, amount: Amount, now: Instant) {
        self.advance(now);
        let client_row = self.current.clients.row(cause.client.clone());
        client_row.count(amount, amount.bytes, cause);
        if let Some(prefix) = cause.prefix {
            let prefix_row = self.current.prefixes.row(prefix);
            prefix_row.count(amount, amount.bytes, cause);
        }
    }

    /// Starts a new period if the current period has ended by `now`.
    fn advance(&mut self, now: Instant) {
        if now < self.period_end {
            return;
        }
        let skipped = whole_periods(now - self.period_end);
        let ended = std::mem::take(&mut self.current);
        // If whole periods were skipped, the previous period had no traffic.
        self.previous = if skipped.is_zero() { ended } else { Tables::default() };
        self.period_end += skipped + PERIOD;
    }
}

/// Rounds `duration` down to a multiple of [`PERIOD`].
fn whole_periods(duration: Duration) -> Duration {
    let periods = duration.as_secs() / PERIOD.as_secs();
    Duration::from_secs(periods * PERIOD.as_secs())
}

/// The sum of the traffic of all threads.
pub(super) struct TrafficReport {
    tables: Tables,
    now: Instant,
    window: Duration,
}

impl TrafficReport {
    /// Creates an empty report for the time from the start of the previous period until `now`.
    /// Periods are counted from `started`, the start of the member.
    pub(super) fn new(started: Instant, now: Instant) -> Self {
        let uptime = now - started;
        let previous_period_start = whole_periods(uptime).saturating_sub(PERIOD);
        let window = uptime - previous_period_start;
        Self { tables: Tables::default(), now, window }
    }

    /// Adds one thread's traffic of the previous and the current period to the report.
    pub(super) fn add(&mut self, traffic: &mut Traffic) {
        traffic.advance(self.now);
        for tables in [&traffic.previous, &traffic.current] {
            self.tables.clients.add_all(&tables.clients);
            self.tables.prefixes.add_all(&tables.prefixes);
        }
    }

    pub(super) fn finish(self) -> ActivityResponse {
        ActivityResponse {
            window_seconds: self.window.as_secs_f64(),
            clients: rows(self.tables.clients),
            prefixes: rows(self.tables.prefixes),
            ..ActivityResponse::default()
        }
    }
}

/// Converts a table of traffic counters into the rows of the `Activity` response.
fn rows<G: Group + Display>(tally: Tally<G, Usage>) -> Vec<castdpb::Traffic> {
    let row = |(group, usage): (G, Usage)| {
        let Amount { requests, bytes, events } = usage.sum;
        let (largest_bytes, cause) = usage.largest?;
        Some(castdpb::Traffic {
            name: group.to_string(),
            requests,
            bytes,
            events,
            largest_method: cause.method.name().to_owned(),
            largest_prefix: cause.prefix.map(|prefix| prefix.to_string()).unwrap_or_default(),
            largest_client: cause.client.to_string(),
            largest_bytes,
        })
    };
    tally.into_report().into_iter().filter_map(row).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put_from(port: u16) -> Cause {
        let client = ClientName::new(Some(([10, 0, 0, 1], port).into()), Some("app".into()));
        Cause { client, method: Method::Put, prefix: Some(KeyPrefix::of(b"/a/b")) }
    }

    const ONE: Amount = Amount { requests: 1, bytes: 10, events: 0 };

    #[test]
    fn traffic_is_forgotten_after_two_periods() {
        let started = Instant::now();
        let at = |seconds| started + Duration::from_secs(seconds);
        let mut traffic = Traffic::new(started);
        traffic.count(&put_from(1), ONE, at(1));
        traffic.count(&put_from(1), ONE, at(6));
        for (seconds, window, requests) in [(9, 9.0, 2), (11, 6.0, 1), (15, 5.0, 0), (999, 9.0, 0)]
        {
            let mut report = TrafficReport::new(started, at(seconds));
            report.add(&mut traffic);
            let report = report.finish();
            assert_eq!(report.window_seconds, window);
            assert_eq!(report.clients.iter().map(|row| row.requests).sum::<u64>(), requests);
        }
    }

    #[test]
    fn short_connections_are_reported_as_their_host() {
        let now = Instant::now();
        let mut traffic = Traffic::new(now);
        let mut report = TrafficReport::new(now, now);
        for port in 1..=5000 {
            traffic.count(&put_from(port), ONE, now);
        }
        report.add(&mut traffic);
        let [host] = &report.finish().clients[..] else { panic!("one row") };
        assert_eq!((host.name.as_str(), host.requests), ("app@10.0.0.1", 5000));
    }
}
