//! Watchers of all keys of another workload, like the caches of Kubernetes' API servers.
//!
//! They measure the time from each put to its event. Unlike the watchers of [`watch`](super::watch) they
//! do not know which puts were made, only how many. A last key is put after the workload, and each
//! watcher has to receive that many puts before it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use castd_client::prefix_end;
use castd_proto::etcdserverpb::{PutRequest, WatchCreateRequest};
use tokio::task::JoinSet;

use super::watch::{DUPLICATED, MISSING};
use crate::client::{CallError, FlowControl, Session, WatchResponse, WatchStream};
use crate::error::LoadError;
use crate::load::driver::{Meter, Plan};
use crate::load::keys::Values;
use crate::runtime::{POLL, block_on, until};

const LAST_PUT_TIMEOUT: Duration = Duration::from_secs(3);

/// What went wrong for the watchers, by kind.
#[derive(Debug, Default)]
pub(crate) struct Observed {
    pub(crate) errors: BTreeMap<String, u64>,
    pub(crate) violations: BTreeMap<String, u64>,
}

#[derive(Debug)]
pub(crate) struct Observers<'a> {
    pub(crate) count: usize,
    pub(crate) prefix: &'a str,
    /// Whether events contain the previous value.
    pub(crate) prev_kv: bool,
    /// Those of the workload. They must have timestamps.
    pub(crate) values: &'a Values,
    pub(crate) plan: &'a Plan,
    pub(crate) meter: &'a Meter,
}

impl Observers<'_> {
    /// Watches while `work` runs.
    pub(crate) fn beside<T>(
        &self,
        work: impl FnOnce() -> Result<T, LoadError>,
    ) -> Result<(T, Observed), LoadError> {
        if self.count == 0 {
            return Ok((work()?, Observed::default()));
        }
        let has_ended = AtomicBool::new(false);
        std::thread::scope(|scope| {
            let (ready_sender, ready) = sync_channel(1);
            let thread = scope.spawn(|| block_on(self.run(ready_sender, &has_ended)));
            let result = ready.recv().map_err(|_| LoadError::Thread).and_then(|()| work());
            has_ended.store(true, Ordering::Relaxed);
            let observed = thread.join().map_err(|_| LoadError::Thread)??;
            Ok((result?, observed))
        })
    }

    async fn run(
        &self,
        ready: SyncSender<()>,
        has_ended: &AtomicBool,
    ) -> Result<Observed, LoadError> {
        let observed = Rc::default();
        let mut watchers = tokio::select! {
            watchers = self.create(&observed) => watchers?,
            () = until(|| self.plan.is_stopped()) => return Err(LoadError::Interrupted),
        };
        let stored_before = self.values.stored();
        ready.send(()).map_err(|_| LoadError::Thread)?;
        self.meter.observe_thread(|| has_ended.load(Ordering::Relaxed)).await;

        let expected = self.values.stored() - stored_before;
        let finish = async {
            let session = Session::new(&self.plan.endpoints, 0, LAST_PUT_TIMEOUT);
            let last = PutRequest { key: self.last_key(), ..PutRequest::default() };
            while session.call_any(&last).await.is_err() {
                tokio::time::sleep(POLL).await;
            }
            while let Some(received) = watchers.join_next().await {
                let missing = received.ok().flatten().map_or(0, |it| expected.saturating_sub(it));
                add(&mut observed.borrow_mut().violations, MISSING, missing);
            }
        };
        // The watchers that are late remain in the set.
        let _ = tokio::time::timeout(self.plan.drain_time(), finish).await;
        let (mut observed, late) = (observed.take(), watchers.len() as u64);
        add(&mut observed.errors, "a watcher did not receive the last event", late);
        self.meter.record_errors(late);
        Ok(observed)
    }

    async fn create(
        &self,
        observed: &Rc<RefCell<Observed>>,
    ) -> Result<JoinSet<Option<u64>>, LoadError> {
        let failed = |source| LoadError::Call { action: "cannot watch", source };
        let (mut connections, mut watchers) = (Vec::new(), JoinSet::new());
        for number in 0..self.count.min(self.plan.endpoints.len()) {
            connections.push(self.plan.connect_watchers(number, FlowControl::STREAMING).await?);
        }
        for connection in connections.iter().cycle().take(self.count) {
            let request = WatchCreateRequest {
                key: self.prefix.to_owned().into(),
                range_end: prefix_end(self.prefix.as_bytes()),
                prev_kv: self.prev_kv,
                ..WatchCreateRequest::default()
            };
            let mut stream = WatchStream::open(connection, vec![request]).map_err(failed)?;
            let mut observer = Observer {
                last_key: self.last_key(),
                meter: self.meter.clone(),
                observed: Rc::clone(observed),
                fails_over: self.plan.fails_over,
                state: State::Requested,
                revision: 0,
                puts: 0,
            };
            while observer.state == State::Requested {
                stream.read(|response| observer.record(response)).await.map_err(failed)?;
            }
            watchers.spawn_local(observer.run(stream));
        }
        Ok(watchers)
    }

    fn last_key(&self) -> Bytes {
        format!("{}last", self.prefix).into()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Requested,
    Watching,
    /// It has received the last key.
    Complete,
    Cancelled,
}

struct Observer {
    last_key: Bytes,
    meter: Meter,
    observed: Rc<RefCell<Observed>>,
    /// Then a broken stream is no error.
    fails_over: bool,
    state: State,
    /// Of the latest event. Each write of the workload changes one key.
    revision: i64,
    puts: u64,
}

impl Observer {
    /// Returns the number of puts before the last key; `None` if the watcher was cancelled.
    async fn run(mut self, mut stream: WatchStream) -> Option<u64> {
        while self.state == State::Watching {
            if let Err(error) = stream.read(|response| self.record(response)).await
                && !(self.fails_over && error.is_unavailable())
            {
                self.count_error(&error.to_string());
            }
        }
        (self.state == State::Complete).then_some(self.puts)
    }

    fn record(&mut self, response: &mut WatchResponse<'_>) -> Result<(), CallError> {
        let now = Instant::now();
        if response.canceled {
            self.count_error(&format!("watcher cancelled: {}", response.cancel_reason()));
            self.state = State::Cancelled;
        } else if self.state == State::Requested {
            self.state = State::Watching;
        }
        while let Some(event) = response.next_event()? {
            if event.key == self.last_key {
                self.state = State::Complete;
            } else if event.is_put && event.mod_revision <= self.revision {
                add(&mut self.observed.borrow_mut().violations, DUPLICATED, 1);
            } else if let Some(sent) = Values::timestamp(event.value) {
                (self.revision, self.puts) = (event.mod_revision, self.puts + 1);
                self.meter.record(sent, now, 1);
            }
        }
        Ok(())
    }

    fn count_error(&self, text: &str) {
        add(&mut self.observed.borrow_mut().errors, text, 1);
        self.meter.record_errors(1);
    }
}

fn add(counts: &mut BTreeMap<String, u64>, kind: &str, count: u64) {
    if count > 0 {
        *counts.entry(kind.to_owned()).or_default() += count;
    }
}
