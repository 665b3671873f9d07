//! The puts that the watchers see.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{PutRequest, RequestOp, ResponseHeader, TxnRequest};
use rand::SeedableRng;
use rand::rngs::SmallRng;

use super::events::{PutLog, Stamp};
use super::phases::Phases;
use super::tracker::Progress;
use crate::client::{CallError, Channel};
use crate::error::LoadError;
use crate::load::driver::{Client, Done, Meter, Partition, Plan, Window, Workload, measure};
use crate::load::keys::{KeySpace, KeyTable};

/// How often a waiting writer checks the watchers' lag.
const LAG_POLL: Duration = Duration::from_millis(1);
const HISTORY_CLIENTS: usize = 256;

/// Puts stamped values. Runs on one thread, so that the puts of a key are numbered in one place.
#[derive(Debug)]
pub(super) struct WatchedPuts {
    pub(super) keys: KeySpace,
    pub(super) value_bytes: usize,
    /// Every other write is a transaction that puts this many random keys. Otherwise each write
    /// puts the next key.
    pub(super) txn_keys: Option<usize>,
    /// Puts that the watchers may lag behind before the writers wait.
    pub(super) lag_max: Option<u64>,
    pub(super) watchers: u64,
    /// The puts of earlier runs on the same keys.
    pub(super) earlier: Puts,
    pub(super) phases: Arc<Phases>,
    /// The meter of the events, which has the window of the puts.
    pub(super) events: Meter,
    pub(super) progress: Arc<Progress>,
}

/// All puts so far.
#[derive(Debug, Clone, Default)]
pub(super) struct Puts {
    /// The puts of each key.
    pub(super) logs: Vec<PutLog>,
    /// The lowest revision of a put.
    pub(super) first_revision: Option<i64>,
}

impl Puts {
    pub(super) fn none(keys: u64) -> Self {
        Self { logs: vec![PutLog::default(); keys as usize], first_revision: None }
    }
}

impl WatchedPuts {
    /// Writes `count` puts, each with its own revision, before the watchers are created.
    pub(super) fn write_history(&self, count: u64, plan: &Plan) -> Result<Puts, LoadError> {
        let plan = Plan { threads: 1, ..plan.preparation(HISTORY_CLIENTS).counted(count) };
        let measured = measure(self, &plan)?.complete("cannot write the history")?;
        self.phases.clear();
        measured.outputs.into_iter().next().ok_or(LoadError::Thread)
    }
}

#[derive(Debug)]
pub(super) struct WriterState {
    table: KeyTable,
    puts: RefCell<Puts>,
    writes: Cell<u64>,
    random: RefCell<SmallRng>,
}

#[derive(Debug)]
pub(super) struct Writer {
    state: Rc<WriterState>,
    phases: Arc<Phases>,
    progress: Arc<Progress>,
    lag_max: Option<u64>,
    watchers: u64,
    value_bytes: usize,
    txn_keys: Option<usize>,
    channel: Rc<Channel>,
}

impl Workload for WatchedPuts {
    type State = WriterState;
    type Client = Writer;
    type Output = Puts;

    fn call_bytes(&self) -> u64 {
        self.txn_keys.unwrap_or(1) as u64 * self.keys.put_bytes(self.value_bytes)
    }

    fn call_changes(&self) -> u64 {
        self.txn_keys.unwrap_or(1) as u64
    }

    fn state(&self, _: Partition) -> WriterState {
        WriterState::new(&self.keys, self.earlier.clone())
    }

    fn on_start(&self, window: Window) {
        self.phases.set(window);
        self.events.start(window);
    }

    fn client(&self, state: &Rc<WriterState>, _: usize, channel: Rc<Channel>) -> Writer {
        Writer {
            state: Rc::clone(state),
            phases: Arc::clone(&self.phases),
            progress: Arc::clone(&self.progress),
            lag_max: self.lag_max,
            watchers: self.watchers,
            value_bytes: self.value_bytes,
            txn_keys: self.txn_keys,
            channel,
        }
    }

    fn output(&self, state: &WriterState) -> Puts {
        state.puts.take()
    }
}

impl WriterState {
    fn new(keys: &KeySpace, earlier: Puts) -> Self {
        Self {
            table: keys.table(),
            puts: RefCell::new(earlier),
            writes: Cell::new(0),
            random: RefCell::new(SmallRng::seed_from_u64(keys.count())),
        }
    }

    /// The keys of the next write.
    fn next_keys(&self, txn_keys: Option<usize>) -> Vec<u32> {
        let write = self.writes.replace(self.writes.get() + 1);
        let keys = self.puts.borrow().logs.len();
        match txn_keys {
            None => vec![(write % keys as u64) as u32],
            Some(count) => {
                let count = if write.is_multiple_of(2) { 1 } else { count.min(keys) };
                let random = &mut *self.random.borrow_mut();
                let chosen = rand::seq::index::sample(random, keys, count);
                chosen.into_iter().map(|key| key as u32).collect()
            }
        }
    }

    fn next_put(&self, key: u32, sent_ns: u64, value_bytes: usize) -> (Stamp, PutRequest) {
        let number = self.puts.borrow_mut().logs[key as usize].next_number();
        let stamp = Stamp { key, number, sent_ns };
        let (key, value) = (self.table.key(key.into()), stamp.to_value(value_bytes));
        (stamp, PutRequest { key, value, ..PutRequest::default() })
    }

    fn record_acknowledged(&self, stamps: &[Stamp], header: Option<&ResponseHeader>) {
        let mut puts = self.puts.borrow_mut();
        let revision = header.map_or(i64::MAX, |header| header.revision);
        for stamp in stamps {
            let log = &mut puts.logs[stamp.key as usize];
            log.acknowledged.insert(stamp.number);
            log.last_revision = log.last_revision.max(revision);
        }
        puts.first_revision = Some(puts.first_revision.map_or(revision, |r| r.min(revision)));
    }
}

impl Writer {
    /// Waits while the watchers lag too far behind.
    async fn wait_for_watchers(&self) {
        let Some(lag_max) = self.lag_max else { return };
        loop {
            let seen = self.progress.received.load(Ordering::Relaxed) / self.watchers.max(1);
            if self.progress.acknowledged.load(Ordering::Relaxed) < seen + lag_max {
                return;
            }
            tokio::time::sleep(LAG_POLL).await;
        }
    }
}

impl Client for Writer {
    async fn call(&mut self) -> Result<Done, CallError> {
        self.wait_for_watchers().await;
        let keys = self.state.next_keys(self.txn_keys);
        let now = self.phases.now();
        let next = |key| self.state.next_put(key, now, self.value_bytes);
        let (stamps, mut puts): (Vec<Stamp>, Vec<PutRequest>) = keys.into_iter().map(next).unzip();
        let header = if puts.len() == 1 {
            let put = puts.remove(0);
            self.channel.call(&put).await?.header
        } else {
            let op = |put| RequestOp { request: Some(Request::RequestPut(put)) };
            let success = puts.into_iter().map(op).collect();
            let txn = TxnRequest { success, ..TxnRequest::default() };
            self.channel.call(&txn).await?.header
        };
        self.state.record_acknowledged(&stamps, header.as_ref());
        self.progress.acknowledged.fetch_add(stamps.len() as u64, Ordering::Relaxed);
        Ok(Done::keys(stamps.len() as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(keys: u64) -> WriterState {
        WriterState::new(&KeySpace::new("", keys).unwrap(), Puts::none(keys))
    }

    #[test]
    fn writes_take_keys_in_turn_or_several_at_random() {
        let state = state(3);
        let in_turn: Vec<_> = (0..4).map(|_| state.next_keys(None)).collect();
        assert_eq!(in_turn, [[0], [1], [2], [0]]);
        let lengths: Vec<_> = (0..4).map(|_| state.next_keys(Some(9)).len()).collect();
        assert_eq!(lengths, [1, 3, 1, 3]);
        let mut all = state.next_keys(Some(9));
        all.extend(state.next_keys(Some(9)));
        all.sort_unstable();
        all.dedup();
        assert_eq!(all, [0, 1, 2]);
    }

    #[test]
    fn puts_are_numbered_on_each_key_and_the_first_revision_is_kept() {
        let state = state(3);
        let numbers = [1, 1, 2].map(|key| state.next_put(key, 0, 0).0.number);
        assert_eq!(numbers, [0, 1, 0]);
        let header = |revision| ResponseHeader { revision, ..ResponseHeader::default() };
        let stamp = Stamp { key: 1, number: 1, sent_ns: 0 };
        state.record_acknowledged(&[stamp], Some(&header(9)));
        state.record_acknowledged(&[Stamp { number: 0, ..stamp }], Some(&header(8)));
        let puts = state.puts.take();
        assert_eq!(puts.first_revision, Some(8));
        assert_eq!(puts.logs[1].acknowledged.len(), 2);
    }
}
