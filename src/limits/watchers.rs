//! Counts open watchers. They are counted without rules too, since a new rule includes them.

use std::sync::Arc;
use std::time::Instant;

use castd_actors::messages::watch_hub::WatcherLimit;
use castd_common::limits::Measure;
use castd_proto::etcdserverpb::WatchCreateRequest;
use prometheus::IntGauge;
use slab::Slab;

use super::demand::is_rules_key;
use super::table::Table;
use super::{Identity, Limits};

#[derive(Debug, Default)]
pub(super) struct OpenWatchers {
    table: Arc<Table>,
    /// The client of each stream, and the stream's number of watchers.
    streams: Slab<(Identity, u64)>,
    /// The watchers of each rule's clients, in the order of `table`.
    by_rule: Vec<u64>,
}

impl OpenWatchers {
    pub(super) fn recount(&mut self, table: Arc<Table>) {
        self.by_rule = vec![0; table.rules.len()];
        for (_, (client, count)) in &self.streams {
            for (at, _) in table.matching(client) {
                self.by_rule[at] += count;
            }
        }
        self.table = table;
    }

    fn admits(&self, stream: usize) -> bool {
        let (client, _) = &self.streams[stream];
        for (at, rule) in self.table.matching(client) {
            if let Some(limit) = rule.limit(Measure::Watchers)
                && self.by_rule[at] >= limit.max
            {
                limit.report_refusal(client, Instant::now());
                return false;
            }
        }
        true
    }

    fn add(&mut self, stream: usize, change: i64) {
        let (client, count) = &mut self.streams[stream];
        *count = count.strict_add_signed(change);
        for (at, _) in self.table.matching(client) {
            self.by_rule[at] = self.by_rule[at].strict_add_signed(change);
        }
    }
}

#[derive(Debug)]
pub(crate) struct StreamWatchers {
    limits: Arc<Limits>,
    stream: usize,
    /// The metric of the stream's user.
    gauge: Option<IntGauge>,
}

impl StreamWatchers {
    pub(crate) fn new(limits: Arc<Limits>, client: Identity, gauge: Option<IntGauge>) -> Self {
        let stream = limits.watchers.lock().streams.insert((client, 0));
        Self { limits, stream, gauge }
    }

    fn add(&self, open: &mut OpenWatchers, change: i64) {
        open.add(self.stream, change);
        if let Some(gauge) = &self.gauge {
            gauge.add(change);
        }
    }
}

impl WatcherLimit for StreamWatchers {
    fn try_add(&mut self, request: &WatchCreateRequest) -> bool {
        let mut open = self.limits.watchers.lock();
        let is_admitted =
            is_rules_key(&request.key, &request.range_end) || open.admits(self.stream);
        if is_admitted {
            self.add(&mut open, 1);
        }
        is_admitted
    }

    fn remove(&mut self) {
        self.add(&mut self.limits.watchers.lock(), -1);
    }
}

impl Drop for StreamWatchers {
    fn drop(&mut self) {
        let mut open = self.limits.watchers.lock();
        let (_, count) = open.streams[self.stream];
        self.add(&mut open, -count.cast_signed());
        open.streams.remove(self.stream);
    }
}
