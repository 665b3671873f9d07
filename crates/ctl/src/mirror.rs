//! `make-mirror`: copies keys to another cluster, and then their changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use castd_client::{ClientOptions, Error, prefix_end};
use castd_common::cli::{Failure, Security};
use castd_common::outln;
use castd_proto::LIMITS_KEY;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, WatchCreateRequest,
};
use castd_proto::mvccpb::Event;
use castd_proto::mvccpb::event::EventType;

use super::Context;
use super::args::{Global, MakeMirror};
use super::connect::{Connection, credentials, failure};

/// The most bytes in one transaction of the first copy, well below what servers accept by default.
const COPY_BYTES_MAX: usize = 512 << 10;

/// How often the number of copied keys is printed.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

struct Mirror {
    source: Connection,
    destination: Connection,
    prefix: Bytes,
    /// Replaces the prefix.
    new_prefix: Bytes,
    max_txn_ops: usize,
    copied: Arc<AtomicU64>,
}

pub(super) async fn run(global: &Global, options: MakeMirror) -> Result<(), Failure> {
    let [destination] = &options.args[..] else {
        return Err(Failure::bad_arguments("make-mirror takes one destination argument"));
    };
    if options.no_dest_prefix && !options.dest_prefix.is_empty() {
        return Err(Failure::bad_arguments(
            "`--dest-prefix` and `--no-dest-prefix` cannot be set at the same time, choose one",
        ));
    }
    let context = Context::new(global).await?;
    let endpoints = vec![destination.clone()];
    let security = Security {
        cert: options.dest_cert.as_ref(),
        key: options.dest_key.as_ref(),
        cacert: options.dest_cacert.as_ref(),
        skip_verification: false,
        is_insecure: options.dest_insecure_transport,
    };
    let mut servers = context.servers.clone();
    servers.options = ClientOptions {
        tls: security.connector(&endpoints)?,
        endpoints,
        credentials: credentials(
            options.dest_user.as_deref(),
            options.dest_password.as_deref(),
            "Destination ",
        )?,
        token: None,
        ..servers.options
    };
    let new_prefix = if options.dest_prefix.is_empty() && !options.no_dest_prefix {
        options.prefix.clone()
    } else {
        options.dest_prefix
    };
    let mirror = Mirror {
        source: context.connection,
        destination: servers.connect()?,
        prefix: options.prefix.into(),
        new_prefix: new_prefix.into(),
        max_txn_ops: if options.max_txn_ops == 0 { usize::MAX } else { options.max_txn_ops },
        copied: Arc::default(),
    };
    let copied = Arc::clone(&mirror.copied);
    tokio::spawn(async move {
        loop {
            tokio::time::sleep(REPORT_INTERVAL).await;
            // The mirror goes on without its output.
            let _ = outln!("{}", copied.load(Ordering::Relaxed));
        }
    });
    let next = if options.rev > 1 { options.rev } else { mirror.copy().await? + 1 };
    mirror.follow(next).await
}

impl Mirror {
    fn rename(&self, key: &Bytes) -> Bytes {
        [&self.new_prefix, &key[self.prefix.len()..]].concat().into()
    }

    /// Each cluster has its own rules of `castctl limit`.
    fn skips(&self, key: &Bytes) -> bool {
        key == LIMITS_KEY
            || LIMITS_KEY.strip_prefix(&*self.new_prefix) == Some(&key[self.prefix.len()..])
    }

    /// Copies all keys; returns their revision.
    async fn copy(&self) -> Result<i64, Failure> {
        let mut list = self.source.client.list(&self.prefix);
        let mut puts = Vec::new();
        let mut size_bytes = 0;
        while let Some(pair) = list.next().await {
            let pair = pair.map_err(failure)?;
            if self.skips(&pair.key) {
                continue;
            }
            let put = self.put(&pair.key, pair.value);
            if size_bytes + put.encoded_len() > COPY_BYTES_MAX {
                self.write(std::mem::take(&mut puts)).await?;
                size_bytes = 0;
            }
            size_bytes += put.encoded_len();
            puts.push(put);
        }
        self.write(puts).await?;
        Ok(list.header().unwrap_or_default().revision)
    }

    fn put(&self, key: &Bytes, value: Bytes) -> Request {
        let key = self.rename(key);
        Request::RequestPut(PutRequest { key, value, ..PutRequest::default() })
    }

    /// Copies changes until the history before them is gone. Those of one revision stay together, as
    /// far as the size of a transaction allows.
    ///
    /// As in etcdctl, the watch stays open at a member without a leader. A new watch would begin at the last change,
    /// which in a quiet prefix is usually compacted.
    async fn follow(&self, start_revision: i64) -> Result<(), Failure> {
        let key = self.prefix.clone().max(Bytes::from_static(b"\0"));
        let range_end = prefix_end(&self.prefix);
        let request =
            WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() };
        let mut watcher = self.source.client.watch(request);
        loop {
            let response = watcher.next().await.map_err(|status| failure(status.into()))?;
            if response.compact_revision != 0 {
                return Err(Failure::new(1, Error::Compacted.to_string()));
            }
            if response.canceled {
                return Err(Failure::new(1, response.cancel_reason));
            }
            let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            for events in response.events.chunk_by(|a, b| revision(a) == revision(b)) {
                self.write(events.iter().filter_map(|event| self.change(event)).collect()).await?;
            }
        }
    }

    fn change(&self, event: &Event) -> Option<Request> {
        let kv = event.kv.as_ref().filter(|kv| !self.skips(&kv.key))?;
        Some(match event.r#type() {
            EventType::Put => self.put(&kv.key, kv.value.clone()),
            EventType::Delete => Request::RequestDeleteRange(DeleteRangeRequest {
                key: self.rename(&kv.key),
                ..DeleteRangeRequest::default()
            }),
        })
    }

    async fn write(&self, requests: Vec<Request>) -> Result<(), Failure> {
        for requests in requests.chunks(self.max_txn_ops) {
            let op = |request: &Request| RequestOp { request: Some(request.clone()) };
            let success = requests.iter().map(op).collect();
            self.destination.call(TxnRequest { success, ..TxnRequest::default() }).await?;
            self.copied.fetch_add(requests.len() as u64, Ordering::Relaxed);
        }
        Ok(())
    }
}
