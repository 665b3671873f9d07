//! A copy of some keys in memory.

use std::sync::Arc;

use bytes::Bytes;
use rpds::RedBlackTreeMapSync;
use tokio::sync::watch;

use crate::task::Task;
use crate::{Change, Client, Error, Event, EventType, Follow, KeyValue, Reset, Result};

impl Client {
    /// Loads the keys that begin with `prefix` into a cache.
    ///
    /// # Errors
    /// When the keys cannot be listed.
    pub async fn cache(&self, prefix: impl AsRef<[u8]>) -> Result<Cache> {
        self.follow(prefix).into_cache().await
    }
}

impl Follow {
    async fn into_cache(mut self) -> Result<Cache> {
        let mut first = Snapshot::default();
        first.apply(self.next().await.unwrap_or(Err(Error::WatchCanceled)));
        if let Some(error) = first.interruption {
            return Err(error);
        }
        let (sender, snapshots) = watch::channel(first);
        let updates = Task::spawn(async move {
            while let Some(change) = self.next().await {
                if let Err(error) = &change {
                    tracing::error!(%error, "a cache has ended, and gets no more changes");
                }
                sender.send_modify(|snapshot| snapshot.apply(change));
            }
        });
        Ok(Cache { snapshots, _updates: Arc::new(updates) })
    }
}

/// A copy of the keys with a prefix, which [follows](Follow) their changes in the background. Its contents are
/// always a state that the store has had, but may lack the newest writes. Clones share the copy.
///
/// ```no_run
/// # async fn example(client: castd_client::Client) -> castd_client::Result<()> {
/// let mut config = client.cache("config/").await?;
/// loop {
///     println!("{:?}", config.get("config/colour"));
///     config.changed().await?;
/// }
/// # }
/// ```
#[derive(Clone, Debug)]
pub struct Cache {
    snapshots: watch::Receiver<Snapshot>,
    _updates: Arc<Task<()>>,
}

impl Cache {
    /// The pair with this key, which includes the prefix. To read several keys at one revision, use
    /// [`snapshot`](Self::snapshot).
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<KeyValue> {
        let key = key.as_ref();
        self.snapshots.borrow().get(key).cloned()
    }

    /// The current contents. A snapshot shares its memory with the cache, so it is cheap to take and to keep.
    pub fn snapshot(&self) -> Snapshot {
        self.snapshots.borrow().clone()
    }

    /// Waits for a snapshot that this method has not returned yet. Several changes may arrive together, and
    /// the start and the end of an interruption count as changes.
    ///
    /// # Cancel safety
    /// Safe to cancel in `select!`.
    ///
    /// # Errors
    /// When the cache is no longer updated, as when it has to reconnect and its user has lost the permission.
    pub async fn changed(&mut self) -> Result<Snapshot> {
        let result = self.snapshots.changed().await;
        let snapshot = self.snapshots.borrow_and_update().clone();
        match result {
            Ok(()) => Ok(snapshot),
            Err(_) => Err(snapshot.interruption.unwrap_or(Error::WatchCanceled)),
        }
    }
}

/// The contents of a [`Cache`] at one revision.
///
/// ```
/// # fn example(cache: castd_client::Cache) {
/// let snapshot = cache.snapshot();
/// for pair in snapshot.iter() {
///     println!("{:?} at revision {}", pair.key, snapshot.revision());
/// }
/// # }
/// ```
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    revision: i64,
    pairs: RedBlackTreeMapSync<Bytes, KeyValue>,
    interruption: Option<Error>,
    is_ended: bool,
    last_reset: Option<Reset>,
    reset_count: u64,
}

impl Snapshot {
    /// The revision of the last list or event. Writes to other keys do not advance it.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// The pair with this key, which includes the prefix.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Option<&KeyValue> {
        self.pairs.get(key.as_ref())
    }

    /// All pairs, in ascending order of their keys.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &KeyValue> + ExactSizeIterator {
        self.pairs.values()
    }

    /// Number of keys.
    pub fn len(&self) -> usize {
        self.pairs.size()
    }

    /// Whether there is no key.
    pub fn is_empty(&self) -> bool {
        self.pairs.is_empty()
    }

    /// Why the cache gets no changes at the moment. `None` while it is connected.
    pub fn interruption(&self) -> Option<&Error> {
        self.interruption.as_ref()
    }

    /// Whether the [interruption](Self::interruption) is final. The cache then keeps these contents for ever.
    pub fn is_ended(&self) -> bool {
        self.is_ended
    }

    /// How often the cache had to list its keys again.
    pub fn reset_count(&self) -> u64 {
        self.reset_count
    }

    /// Why the cache last had to list its keys again.
    pub fn last_reset(&self) -> Option<Reset> {
        self.last_reset
    }

    fn apply(&mut self, change: Result<Change>) {
        match change {
            Ok(Change::Listed { revision, pairs }) => {
                self.revision = revision;
                self.pairs = pairs.iter().map(entry).collect();
                self.interruption = None;
            }
            Ok(Change::Events { revision, events }) => {
                self.revision = revision;
                for event in events.iter() {
                    self.apply_event(event);
                }
            }
            Ok(Change::Resumed) => self.interruption = None,
            Ok(Change::Reset(cause)) => {
                tracing::info!(?cause, "a cache lists its keys again");
                self.last_reset = Some(cause);
                self.reset_count += 1;
                self.interruption = Some(Error::WatchCanceled);
            }
            Ok(Change::Interrupted(error)) => self.interruption = Some(error),
            Err(error) => {
                self.interruption = Some(error);
                self.is_ended = true;
            }
        }
    }

    fn apply_event(&mut self, event: &Event) {
        let Some(pair) = &event.kv else { return };
        if event.r#type() == EventType::Put {
            let (key, pair) = entry(pair);
            self.pairs.insert_mut(key, pair);
        } else {
            self.pairs.remove_mut(&pair.key);
        }
    }
}

/// Copies a pair. Otherwise it would keep the buffer of its whole response in memory.
fn entry(pair: &KeyValue) -> (Bytes, KeyValue) {
    let key = Bytes::copy_from_slice(&pair.key);
    let value = Bytes::copy_from_slice(&pair.value);
    (key.clone(), KeyValue { key, value, ..*pair })
}
