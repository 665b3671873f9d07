//! The workloads whose calls, keys, watchers and bytes add up to those of a recording.

use std::fmt::{Display, Write};

use super::forecast::{
    FILL_SECONDS, Forecast, LOCK_KEY_BYTES, PAIR_FIELDS_BYTES, RESPONSE_BYTES, USUAL_KEY_BYTES,
};
use super::sample::Sizes;
use super::traffic::{RECORD_OVERHEAD_BYTES, Traffic};
use crate::error::LoadError;
use crate::format::{number, printable};

/// A lower rate is written as 0.
const RATE_MIN: f64 = 0.001;
/// The largest value of a profile. It is below the usual limit of a request.
const VALUE_BYTES_MAX: f64 = 1e6;
/// Lists get larger pages only if the observed bytes need them.
const USUAL_PAGE_KEYS: f64 = 500.0;
/// Up to this rate the default number of clients is enough.
const RATE_OF_USUAL_CLIENTS: f64 = 640.0;
const USUAL_CLIENTS: f64 = 64.0;
/// The connections of a workload that does not set them.
const USUAL_CONNECTIONS: f64 = 4.0;
/// The threshold of lists allows one second for each page of this size.
const PAGE_BYTES_PER_SECOND: f64 = 5e6;
/// The scale at which a profile has the recorded load.
const SCALE: f64 = 100.0;

const HEAD: &str = "\
# Recorded with `loadtest record`. Rates are calls a second. The scale is a percentage of the
# recorded load: `--scale 200` doubles the rates, the watchers, the connections and the leases.
#
# Not observed, so change these if you know better:
# - Hot keys and conflicts. Calls use all keys of their workload alike.
# - Bursts. All rates are means.
# - What transactions contain. Each one below puts a key, also if yours read or delete.
# - How many keys a deletion removes. Each one below removes one key.
# - Whether reads are serializable, only count, or only list keys, and how long locks are held.
# - Which watchers see which writes, and whether they ask for `prev_kv`.
# - The connections of etcd. They are its open files, which are more for a while after a burst.
# - The TTLs of leases, and how many keys each has. A TTL below is only long enough.
# - The latency that your clients need. The threshold below is a suggestion.
";

/// A profile that is being written.
struct Draft {
    text: String,
    /// The keys, leases, watchers, streams, connections and events that no workload has yet.
    left: Traffic,
    stored_bytes: f64,
    key_bytes: f64,
    value_min: f64,
    /// The mean size of the values that are written.
    written_bytes: f64,
    /// The events of each change of a key.
    fan_out: f64,
    /// The changes a second that no workload has yet.
    changes_left: f64,
}

pub(super) fn write(
    traffic: &Traffic,
    sizes: Option<Sizes>,
    gaps: &[String],
) -> Result<String, LoadError> {
    let txns = traffic.rate_of("Txn");
    let deletes = traffic.rate_of("DeleteRange");
    let grants = traffic.rate_of("LeaseGrant");
    let renewals = traffic.rate_of("LeaseKeepAlive");
    let reads = traffic.rate_of("Range") + traffic.rate_of("RangeStream");
    let locks = traffic.rate_of("Lock") + traffic.rate_of("Campaign");
    // A run puts a key after each deletion, and after each grant of a lease.
    let puts = traffic.rate_of("Put").max(deletes + grants);
    if reads + puts + txns + renewals + locks == 0.0 {
        return Err(LoadError::Usage(
            "the cluster had no calls during the recording: see --duration".into(),
        ));
    }
    let key_bytes = sizes.map_or(0.0, |it| it.key_mean).max(USUAL_KEY_BYTES).round();
    let call_bytes = (traffic.put_bytes - locks * LOCK_KEY_BYTES) / (puts + txns).max(RATE_MIN);
    let changes = puts + txns + deletes + grants;
    let mut draft = Draft {
        text: HEAD.to_owned(),
        left: traffic.clone(),
        stored_bytes: stored_bytes(traffic, sizes),
        key_bytes,
        value_min: sizes.map_or(f64::MAX, |it| it.value_min),
        written_bytes: (call_bytes - key_bytes).max(0.0),
        fan_out: traffic.events / changes.max(RATE_MIN),
        changes_left: changes,
    };
    for gap in gaps {
        draft.line(format_args!("# - {}", printable(gap)));
    }
    if puts > traffic.rate_of("Put") {
        draft.line(
            "#\n# A run puts a key after each deletion and each grant. The cluster had fewer puts.",
        );
    }
    if sizes.is_some_and(|it| it.key_mean < USUAL_KEY_BYTES) {
        draft.line(format_args!(
            "#\n# The keys of a run have about {USUAL_KEY_BYTES} bytes, more than the cluster's keys."
        ));
        draft.line("# Shorter values make up for that.");
    }
    draft.summary(traffic);
    draft.add_locks(locks);
    draft.add_leases(renewals, grants);
    draft.add_writes("transactions", "txn", txns, 1.0);
    draft.add_writes("deletions", "delete", deletes, 2.0);
    draft.add_puts(puts - deletes - grants);
    let has_writes = draft.text.contains("[[workload]]");
    let of_writes = if has_writes { Forecast::of(&draft.text)? } else { Forecast::default() };
    draft.add_reads(reads, &of_writes);
    Ok(draft.text)
}

/// The bytes of all current keys and values.
fn stored_bytes(traffic: &Traffic, sizes: Option<Sizes>) -> f64 {
    if let Some(sizes) = sizes {
        return sizes.stored_bytes(traffic);
    }
    let with_history = (traffic.used_bytes - traffic.keys * RECORD_OVERHEAD_BYTES).max(0.0);
    if traffic.put_keys == 0.0 {
        return with_history;
    }
    // Without a sample, assume that the stored values have the mean size of the recorded puts.
    with_history.min(traffic.keys * traffic.put_bytes / traffic.put_keys)
}

impl Draft {
    fn line(&mut self, line: impl Display) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.text, "{line}");
    }

    fn set(&mut self, key: &str, count: f64) {
        self.line(format_args!("{key} = {:.0}", count.max(1.0)));
    }

    /// Writes a setting that has this value at the default scale, and grows with the scale.
    fn set_scaled(&mut self, key: &str, value: f64) {
        let decimals = if value < 1.0 { 5 } else { 4 };
        let factor = format!("{:.decimals$}", value / SCALE);
        let factor = factor.trim_end_matches('0').trim_end_matches('.');
        self.line(format_args!("{key} = \"{factor} * scale\""));
    }

    fn set_scaled_count(&mut self, key: &str, count: f64) {
        self.set_scaled(key, count.round().max(1.0));
    }

    fn summary(&mut self, traffic: &Traffic) {
        let Traffic { members, seconds, keys, leases, watchers, events, put_bytes, .. } = *traffic;
        let [keys, leases, watchers, events, bytes] =
            [keys, leases, watchers, events, put_bytes].map(number);
        self.line(format_args!(
            "#\n# Members: {members}. Keys: {keys}. Leases: {leases}. Watchers: {watchers}. Connections: about {}.",
            number(traffic.connections)
        ));
        self.line(format_args!(
            "# For {seconds:.0} s, they stored {bytes} bytes a second and sent {events} events a second."
        ));
        self.line(format_args!("scale = {SCALE}\nunit = \"percent of the recorded load\""));
        self.line("duration = \"30s\"\nwarmup = \"1s\"\nthresholds = { p99 = \"250ms\" }");
    }

    fn begin(&mut self, comment: &str, name: &str, kind: &str, rate: f64) {
        self.line(format_args!(
            "\n# {comment}\n[[workload]]\nname = \"{name}\"\nkind = \"{kind}\""
        ));
        if rate < RATE_MIN {
            self.line("rate = 0");
        } else {
            let three_digits = format!("{rate:.2e}").parse().unwrap_or(rate);
            self.set_scaled("rate", three_digits);
        }
    }

    /// Gives the last workload enough clients for its rate, and at least `clients_min`.
    fn set_clients(&mut self, rate: f64, clients_min: f64) {
        if rate > RATE_OF_USUAL_CLIENTS || clients_min > 0.0 {
            self.set_scaled_count("clients", (rate / 10.0).max(USUAL_CLIENTS).max(clients_min));
        }
    }

    fn set_keys(&mut self, keys: f64, value_bytes: f64) {
        self.set("keys", keys);
        self.left.keys -= keys;
        self.set_sizes(value_bytes);
    }

    /// For keys that belong to leases or watchers, and so grow with the scale.
    fn set_scaled_keys(&mut self, keys: f64, value_bytes: f64) {
        self.set_scaled_count("keys", keys);
        self.left.keys -= keys;
        self.set_sizes(value_bytes);
    }

    /// Spreads the sizes evenly around the mean `value_bytes`, down to the smallest value of the sample.
    fn set_sizes(&mut self, value_bytes: f64) {
        if self.key_bytes > USUAL_KEY_BYTES {
            self.set("key_size", self.key_bytes);
        }
        let spread = (value_bytes - self.value_min).min(VALUE_BYTES_MAX - value_bytes).max(0.0);
        if spread < 0.05 * value_bytes + 1.0 {
            self.line(format_args!("value_size = {value_bytes:.0}"));
        } else {
            self.line(format_args!(
                "value_size = \"{:.0}..{:.0}\"",
                value_bytes - spread,
                value_bytes + spread
            ));
        }
    }

    /// Gives the last workload watchers of all its keys. It changes `changes` keys a second.
    fn set_watchers(&mut self, changes: f64) {
        self.changes_left -= changes;
        let Traffic { watchers: all, events, .. } = self.left;
        let mut watchers = self.fan_out.round().min(all);
        if self.changes_left > changes {
            // The other watchers must be enough for the other events.
            let spare = (all * self.changes_left - events) / (self.changes_left - changes);
            watchers = watchers.min(spare.round());
        }
        if watchers >= 1.0 && changes > 0.0 {
            self.set_scaled_count("watchers", watchers);
            self.left.watchers -= watchers;
            self.left.streams -= watchers;
            self.left.events -= watchers * changes;
        }
    }

    fn add_locks(&mut self, rate: f64) {
        if rate == 0.0 {
            return;
        }
        let clients_max = USUAL_CLIENTS.max(rate / 10.0);
        let clients = (self.left.leases / 2.0).clamp(1.0, clients_max).round();
        self.begin("Locks and campaigns. Each client has a lease.", "locks", "locks", rate);
        self.set_scaled_count("clients", clients);
        self.left.leases -= clients;
    }

    fn add_leases(&mut self, renewals: f64, grants: f64) {
        let leases = self.left.leases;
        let rate = renewals + grants;
        if rate == 0.0 && leases < 1.0 {
            return;
        }
        self.begin(
            "Each lease has one key. `churn` is the share of the calls that grant a lease anew.",
            "leases",
            "leases",
            rate,
        );
        self.set_clients(rate, 0.0);
        // Without grants, these keys are never written, and are like the stored keys.
        let stored_value_bytes =
            (self.stored_bytes / self.left.keys.max(leases).max(1.0) - self.key_bytes).max(0.0);
        let written_bytes = self.written_bytes.min(self.stored_bytes / leases.max(1.0));
        self.set_scaled_keys(leases, if grants > 0.0 { written_bytes } else { stored_value_bytes });
        // The TTL is so long that no lease expires at a smaller scale.
        let ttl = (20.0 * leases / rate.max(RATE_MIN)).clamp(60.0, 86_400.0);
        self.line(format_args!("ttl = \"{ttl:.0}s\""));
        if grants > 0.0 {
            self.line(format_args!("churn = {:.4}", grants / rate));
        }
        self.set_watchers(2.0 * grants);
    }

    /// The number of keys of a workload that writes. Most keys and bytes are left for the reads.
    fn written_keys(&self, rate: f64) -> f64 {
        let fitting_keys = self.stored_bytes / (self.key_bytes + self.written_bytes);
        let available = self.left.keys.min(fitting_keys);
        // Transactions on few keys conflict, so a small store gives a larger share.
        let share = (available / 3.0).min(100.0).max(available / 10.0);
        share.min(FILL_SECONDS * rate).max(1.0).round()
    }

    fn add_writes(&mut self, name: &str, kind: &str, rate: f64, changes_per_call: f64) {
        if rate > 0.0 {
            self.begin("The values have the mean size of all writes.", name, kind, rate);
            self.set_clients(rate, 0.0);
            self.set_keys(self.written_keys(rate), self.written_bytes);
            self.line("distribution = \"sequential\"");
            self.set_watchers(rate * changes_per_call);
        }
    }

    fn add_puts(&mut self, puts: f64) {
        let Traffic { watchers, streams, events, connections, .. } = self.left;
        if watchers < 1.0 {
            return self.add_writes("puts", "put", if puts < RATE_MIN { 0.0 } else { puts }, 1.0);
        }
        let comment = "Puts, and all watchers that no workload above has. Each watches one key, so fewer keys give more events.";
        self.begin(comment, "puts", "watch", puts);
        self.set_clients(puts, 0.0);
        let keys = watchers * puts / events.max(RATE_MIN);
        self.set_scaled_keys(
            keys.clamp(1.0, watchers.max(self.written_keys(puts))).round(),
            self.written_bytes,
        );
        self.set_scaled_count("watchers", watchers);
        self.set_scaled_count("streams", streams.min(watchers));
        let own_connections = connections.min(streams).min(watchers).max(1.0);
        self.set_scaled_count("connections", own_connections);
        self.left.connections -= own_connections;
    }

    /// Adds the stored bytes and the bytes of responses that the other workloads leave unexplained.
    fn add_reads(&mut self, rate: f64, others: &Forecast) {
        let keys = self.left.keys.max(1.0);
        let pair_bytes = (self.stored_bytes - others.stored_bytes) / keys;
        let value_bytes = (pair_bytes - self.key_bytes).clamp(0.0, VALUE_BYTES_MAX);
        let pairs_bytes = self.left.sent_bytes - others.sent_bytes - rate * RESPONSE_BYTES;
        let pairs = pairs_bytes / (self.key_bytes + value_bytes + PAIR_FIELDS_BYTES);

        let page_keys_min = USUAL_PAGE_KEYS.max(pairs / rate.max(RATE_MIN));
        let pages = (keys / page_keys_min).floor().max(1.0);
        let page_keys = (keys / pages).ceil();
        let has_lists = pairs > 1.1 * rate && page_keys > 1.0;
        // Each list takes the place of a read of one key.
        let lists = if has_lists { rate.min((pairs - rate) / (page_keys - 1.0)) } else { 0.0 };

        let comment =
            "Reads of single keys, with all keys and connections that no workload above has.";
        self.begin(comment, "reads", "get", rate - lists);
        self.set_keys(keys, value_bytes);
        let connections = self.left.connections;
        if connections > USUAL_CONNECTIONS {
            self.set_scaled_count("connections", connections);
            // A workload has no more connections than clients.
            self.set_clients(rate - lists, connections);
        } else {
            self.set_clients(rate - lists, 0.0);
        }
        if lists >= RATE_MIN {
            let comment = "An estimate: the bytes of responses that single keys do not explain.";
            self.begin(comment, "lists", "pages", lists);
            self.line("keys_of = \"reads\"");
            self.set_clients(lists, 0.0);
            self.set("page_size", page_keys);
            let seconds = (page_keys * pair_bytes / PAGE_BYTES_PER_SECOND).ceil().max(1.0);
            self.line(format_args!("thresholds = {{ p99 = \"{seconds}s\" }}"));
        }
    }
}
