//! A stream of all changes of some keys, which survives failures, compactions and restores.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use castd_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest};
use futures_util::{Stream, StreamExt};
use tokio::sync::mpsc;

use crate::follower::{Follower, Update};
use crate::kv::copy;
use crate::namespace::widen_to_prefix;
use crate::task::Task;
use crate::{Client, Error, Event, KeyValue, Result};

/// The most changes that wait for the application. Then the watch is no longer read.
const CHANGES_MAX: usize = 64;

/// An item of [`Follow`].
///
/// ```
/// # use castd_client::{Change, EventType};
/// # fn example(change: Change) {
/// match change {
///     Change::Listed { pairs, .. } => println!("replace all keys by {pairs:?}"),
///     Change::Events { events, .. } => {
///         for event in events {
///             match (event.r#type(), event.kv.unwrap_or_default()) {
///                 (EventType::Put, pair) => println!("set {:?} to {:?}", pair.key, pair.value),
///                 (EventType::Delete, pair) => println!("remove {:?}", pair.key),
///             }
///         }
///     }
///     notice => eprintln!("{notice:?}"),
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Change {
    /// All keys at one revision. They replace whatever the application knew.
    Listed {
        /// The revision of the list.
        revision: i64,
        /// The keys and their values, in ascending order.
        pairs: Vec<KeyValue>,
    },
    /// All puts and deletions of one revision.
    Events {
        /// The revision of the events.
        revision: i64,
        /// The events, in the order of their transaction.
        events: Vec<Event>,
    },
    /// The watch has failed, as when its member is silent or has no leader. Until `Resumed` or `Listed`
    /// follows, the application may be behind the store.
    Interrupted(Error),
    /// The watch continues after an interruption, and no event is lost.
    Resumed,
    /// The events since the last change are not available. `Listed` follows.
    Reset(Reset),
}

/// Why keys had to be listed again.
///
/// ```
/// # use castd_client::{Change, Reset};
/// # fn example(change: Change) {
/// if let Change::Reset(Reset::Restored) = change {
///     eprintln!("writes may have been lost");
/// }
/// # }
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Reset {
    /// A compaction has removed the history that the watch needs.
    Compacted,
    /// The cluster has another history than before, as after a restore from a backup.
    Restored,
}

impl Client {
    /// Lists the keys that begin with `prefix`, and then follows their changes.
    pub fn follow(&self, prefix: impl AsRef<[u8]>) -> Follow {
        let mut request = WatchCreateRequest { key: copy(prefix), ..WatchCreateRequest::default() };
        widen_to_prefix(&mut request.key, &mut request.range_end);
        Follow { client: self.clone(), request, running: None, header: None }
    }
}

/// A [`Stream`] of [`Change`]s, without gaps or repetitions. It continues at another member when its own
/// member fails, has no leader, or is silent for five seconds. It ends only after an error that will not
/// pass, such as a missing permission.
///
/// ```no_run
/// # async fn example(client: castd_client::Client) -> castd_client::Result<()> {
/// let mut changes = client.follow("config/");
/// while let Some(change) = changes.next().await {
///     println!("{:?}", change?);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "it begins when it is polled"]
pub struct Follow {
    client: Client,
    request: WatchCreateRequest,
    /// `None` before the first poll.
    running: Option<Running>,
    header: Option<ResponseHeader>,
}

#[derive(Debug)]
struct Running {
    updates: mpsc::Receiver<Result<Update>>,
    _follower: Task<()>,
}

impl Follow {
    /// Follows only the key that was given as the prefix.
    pub fn only_key(mut self) -> Self {
        self.request.range_end = Bytes::new();
        self
    }

    /// Begins with the events after this revision, instead of a list.
    pub fn after_revision(mut self, revision: i64) -> Self {
        self.request.start_revision = revision.max(0).saturating_add(1);
        self
    }

    /// Adds the previous key and value to each event, unless they were compacted.
    pub fn prev_kv(mut self) -> Self {
        self.request.prev_kv = true;
        self
    }

    /// The header of the response with the last list or events, with their revision.
    pub fn header(&self) -> Option<ResponseHeader> {
        self.header
    }

    /// The next change. `None` only after an error.
    ///
    /// # Cancel safety
    /// Safe to cancel in `select!`. No change is lost.
    pub async fn next(&mut self) -> Option<Result<Change>> {
        StreamExt::next(self).await
    }

    fn start(&self) -> Running {
        let (sender, updates) = mpsc::channel(CHANGES_MAX);
        let follower = Follower::new(self.client.clone(), self.request.clone(), sender);
        Running { updates, _follower: Task::spawn(follower.run()) }
    }
}

impl Stream for Follow {
    type Item = Result<Change>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let running = self.running.take().unwrap_or_else(|| self.start());
        let updates = &mut self.running.insert(running).updates;
        let Some(update) = ready!(updates.poll_recv(context)?) else { return Poll::Ready(None) };
        if matches!(update.change, Change::Listed { .. } | Change::Events { .. }) {
            self.header = update.header;
        }
        Poll::Ready(Some(Ok(update.change)))
    }
}
