//! Watchers of all keys of another workload, like the caches of Kubernetes' API servers.
//!
//! They measure the time from each put to its event, and resume after a lost connection. Unlike
//! the watchers of [`watch`](super::watch) they do not know which puts were made. Instead a last
//! key is put after the workload, which each of them has to receive.

use std::collections::BTreeMap;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Instant;

use bytes::Bytes;
use castd_client::{Client, Watcher, prefix_end};
use castd_proto::etcdserverpb::{PutRequest, WatchCreateRequest, WatchResponse};
use futures::future::select_ok;
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tonic::Status;

use crate::driver::{Meter, Plan};
use crate::error::LoadError;
use crate::grpc::{CallError, Endpoint};
use crate::keys::Values;
use crate::runtime::{BusyClock, block_on, until};

/// Failed watchers by reason.
type Errors = BTreeMap<String, u64>;

#[derive(Debug)]
pub(crate) struct Observers<'a> {
    pub(crate) count: usize,
    pub(crate) prefix: &'a str,
    /// Whether events contain the previous value.
    pub(crate) prev_kv: bool,
    pub(crate) plan: &'a Plan,
    pub(crate) meter: &'a Meter,
}

impl Observers<'_> {
    /// Watches while `work` runs, whose values must have timestamps.
    pub(crate) fn beside<T>(
        &self,
        work: impl FnOnce() -> Result<T, LoadError>,
    ) -> Result<(T, Errors), LoadError> {
        if self.count == 0 {
            return Ok((work()?, Errors::new()));
        }
        std::thread::scope(|scope| {
            let (ready_sender, ready) = sync_channel(1);
            let (working, ended) = oneshot::channel();
            let thread = scope.spawn(|| block_on(self.run(ready_sender, ended)));
            let result = ready.recv().map_err(|_| LoadError::Thread).and_then(|()| work());
            drop(working);
            let errors = thread.join().map_err(|_| LoadError::Thread)??;
            Ok((result?, errors))
        })
    }

    async fn run(
        &self,
        ready: SyncSender<()>,
        ended: oneshot::Receiver<()>,
    ) -> Result<Errors, LoadError> {
        let failed =
            |status: Status| LoadError::Call { action: "cannot watch", source: status.into() };
        let clients: Result<Vec<_>, _> = self.plan.endpoints.iter().map(Endpoint::client).collect();
        let clients = clients.map_err(failed)?;
        let mut watchers = tokio::select! {
            watchers = self.create(&clients) => watchers.map_err(failed)?,
            () = until(|| self.plan.is_stopped()) => return Err(LoadError::Interrupted),
        };
        ready.send(()).map_err(|_| LoadError::Thread)?;
        let busy = BusyClock::start();
        // Always an error: nothing is sent.
        let _ = ended.await;
        self.meter.record_busy(busy.share());

        let mut errors = Errors::new();
        let finish = async {
            let last = PutRequest { key: self.last_key(), ..PutRequest::default() };
            select_ok(clients.iter().map(|client| Box::pin(client.call(last.clone()))))
                .await
                .ok()?;
            while let Some(result) = watchers.join_next().await {
                if let Err(error) = result.ok()? {
                    *errors.entry(error.to_string()).or_default() += 1;
                }
            }
            Some(())
        };
        if tokio::time::timeout(self.plan.drain_time(), finish).await != Ok(Some(())) {
            errors.insert("a watcher did not receive the last event".into(), watchers.len() as u64);
        }
        self.meter.record_errors(errors.values().sum());
        Ok(errors)
    }

    async fn create(&self, clients: &[Client]) -> Result<JoinSet<Result<(), CallError>>, Status> {
        let mut watchers = JoinSet::new();
        for client in clients.iter().cycle().take(self.count) {
            let mut watcher = client.watch(WatchCreateRequest {
                key: self.prefix.to_owned().into(),
                range_end: prefix_end(self.prefix.as_bytes()),
                prev_kv: self.prev_kv,
                ..WatchCreateRequest::default()
            });
            // The first response confirms the creation.
            next(&mut watcher).await?;
            watchers.spawn_local(observe(watcher, self.last_key(), self.meter.clone()));
        }
        Ok(watchers)
    }

    fn last_key(&self) -> Bytes {
        format!("{}last", self.prefix).into()
    }
}

async fn observe(mut watcher: Watcher, last_key: Bytes, meter: Meter) -> Result<(), CallError> {
    loop {
        let response = next(&mut watcher).await?;
        let now = Instant::now();
        for kv in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            if kv.key == last_key {
                return Ok(());
            }
            // Deletions have no value.
            if let Some(sent) = Values::timestamp(&kv.value) {
                meter.record(sent, now, 1);
            }
        }
    }
}

async fn next(watcher: &mut Watcher) -> Result<WatchResponse, Status> {
    let response = watcher.next().await?;
    match response.canceled {
        true => Err(Status::cancelled(format!("watcher cancelled: {}", response.cancel_reason))),
        false => Ok(response),
    }
}
