//! Elections.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use castd_proto::etcdserverpb::ResponseHeader;
use futures_util::{Stream, StreamExt};

use crate::claim::{Claim, prefix_of};
use crate::kv::copy;
use crate::rpc::CallKind;
use crate::{Change, Client, Compare, EventType, Follow, KeyValue, Result, Session};
use crate::{SortOrder, SortTarget};

impl Session {
    /// Waits until this session is the leader of an election, which others then see with `value`. It competes
    /// with Go's `concurrency.Election` and with `etcdctl elect`. Otherwise it behaves as [`lock`](Self::lock).
    ///
    /// # Errors
    /// As [`lock`](Self::lock).
    pub async fn campaign(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<Leadership> {
        Claim::win(self, prefix_of(name), copy(value)).await.map(Leadership)
    }
}

impl Client {
    /// The key and the value of an election's leader, or `None` if there is no candidate.
    ///
    /// # Errors
    /// That of the server or the connection.
    pub async fn leader(&self, name: impl AsRef<[u8]>) -> Result<Option<KeyValue>> {
        let candidates = self.get(prefix_of(name)).prefix();
        Ok(candidates.sort(SortTarget::Create, SortOrder::Ascend).limit(1).await?.kvs.pop())
    }

    /// Follows the leader of an election.
    pub fn observe(&self, name: impl AsRef<[u8]>) -> Observe {
        let changes = self.follow(prefix_of(name));
        Observe { changes, candidates: BTreeMap::new(), reported: None, has_reported: false }
    }
}

/// A won election. Dropping it resigns in the background.
///
/// ```no_run
/// # async fn lead() {}
/// # async fn example(session: castd_client::Session) -> castd_client::Result<()> {
/// let leadership = session.campaign("scheduler", "host-1").await?;
/// tokio::select! {
///     () = lead() => {}
///     () = leadership.lost() => eprintln!("no longer the leader"),
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping it resigns"]
pub struct Leadership(Claim);

impl Leadership {
    /// A condition for transactions that holds only during this leadership.
    pub fn fence(&self) -> Compare {
        self.0.fence()
    }

    /// See [`LockGuard::revision`](crate::LockGuard::revision).
    pub fn revision(&self) -> i64 {
        self.0.won_at
    }

    /// The key that stands for this leader.
    pub fn key(&self) -> &[u8] {
        &self.0.key
    }

    /// Changes the leader's value.
    ///
    /// # Errors
    /// [`KeyDeleted`](crate::Error::KeyDeleted) if the leadership has ended, or that of the write.
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<()> {
        self.0.set_value(CallKind::Write, value.as_ref()).await
    }

    /// See [`LockGuard::lost`](crate::LockGuard::lost).
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Ends the leadership, and waits until the store has confirmed that.
    ///
    /// # Errors
    /// As [`LockGuard::unlock`](crate::LockGuard::unlock).
    pub async fn resign(self) -> Result<()> {
        self.0.release().await
    }
}

/// A [`Stream`] of an election's leaders: the current leader, and then each new leader or value. An item is
/// `None` while there is no candidate. It survives failures as [`Follow`] does.
///
/// ```no_run
/// # async fn example(client: castd_client::Client) -> castd_client::Result<()> {
/// let mut leaders = client.observe("scheduler");
/// while let Some(leader) = leaders.next().await {
///     println!("{:?}", leader?.map(|pair| pair.value));
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "it begins when it is polled"]
pub struct Observe {
    changes: Follow,
    /// By their keys.
    candidates: BTreeMap<Bytes, KeyValue>,
    /// The last item, if `has_reported`.
    reported: Option<KeyValue>,
    has_reported: bool,
}

impl Observe {
    /// The next leader. The stream ends only after an error.
    ///
    /// # Cancel safety
    /// Safe to cancel in `select!`. No leader is lost.
    pub async fn next(&mut self) -> Option<Result<Option<KeyValue>>> {
        StreamExt::next(self).await
    }

    /// The header of the response with the last item.
    pub fn header(&self) -> Option<ResponseHeader> {
        self.changes.header()
    }

    /// Returns false for a change without keys.
    fn apply(&mut self, change: Change) -> bool {
        match change {
            Change::Listed { pairs, .. } => {
                self.candidates = pairs.into_iter().map(|pair| (pair.key.clone(), pair)).collect();
            }
            Change::Events { events, .. } => {
                for event in events {
                    let is_put = event.r#type() == EventType::Put;
                    let Some(pair) = event.kv else { continue };
                    self.candidates.remove(&pair.key);
                    if is_put {
                        self.candidates.insert(pair.key.clone(), pair);
                    }
                }
            }
            Change::Interrupted(_) | Change::Resumed | Change::Reset(_) => return false,
        }
        true
    }
}

impl Stream for Observe {
    type Item = Result<Option<KeyValue>>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while let Some(change) = ready!(self.changes.poll_next_unpin(context)?) {
            if !self.apply(change) {
                continue;
            }
            let leader = self.candidates.values().min_by_key(|pair| pair.create_revision).cloned();
            if !self.has_reported || leader != self.reported {
                self.has_reported = true;
                self.reported.clone_from(&leader);
                return Poll::Ready(Some(Ok(leader)));
            }
        }
        Poll::Ready(None)
    }
}
