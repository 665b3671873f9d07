//! The key by which a session competes for a lock or in an election.
//!
//! As in Go's client, the key is `name/` and the id of the lease in hexadecimal. The oldest key wins. A session
//! has only that one key for a name, so its tasks take turns with a [`Slot`].

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use castd_proto::etcdserverpb::WatchCreateRequest;
use castd_proto::etcdserverpb::watch_create_request::FilterType;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::retry::{after, by_deadline};
use crate::rpc::CallKind;
use crate::session::Lease;
use crate::watch_stream::WatchStream;
use crate::{Client, Compare, CompareOp, Error, Op, Result, Session, SortOrder, SortTarget};

const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The slots of a session that are in use, by their keys.
#[derive(Debug, Default)]
pub(crate) struct Slots(Mutex<HashMap<Bytes, Weak<Slot>>>);

impl Slots {
    fn get(&self, key: Bytes) -> Arc<Slot> {
        let mut slots = self.0.lock();
        if let Some(slot) = slots.get(&key).and_then(Weak::upgrade) {
            return slot;
        }
        // Only before the map grows, so that many locks do not take quadratic time.
        if slots.len() == slots.capacity() {
            slots.retain(|_, slot| slot.strong_count() > 0);
        }
        let slot = Arc::new(Slot { key: key.clone(), ..Slot::default() });
        slots.insert(key, Arc::downgrade(&slot));
        slot
    }
}

/// The right to use a session's key for one name.
#[derive(Debug, Default)]
struct Slot {
    key: Bytes,
    /// Held from before the key is written until its deletion is confirmed.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// A task runs [`sweep`] for this key.
    is_swept: AtomicBool,
}

/// A key that was written, with the turn of its slot.
#[derive(Debug)]
struct Entry {
    session: Session,
    slot: Arc<Slot>,
    /// The creation revision tells the key from a later one with the same name.
    created: i64,
    _turn: OwnedMutexGuard<()>,
}

impl Entry {
    async fn release(self) -> Result<()> {
        delete(&self.session.lease, &self.slot.key, self.created).await
    }
}

/// A session's key. Dropping it deletes the key.
#[derive(Debug)]
pub(crate) struct Claim {
    pub(crate) session: Session,
    pub(crate) key: Bytes,
    created: i64,
    /// The revision at which this key was found to be the oldest. 0 while it waits.
    pub(crate) won_at: i64,
    /// `None` once the release has begun.
    entry: Option<Entry>,
}

/// The prefix of the keys that compete for `name`.
pub(crate) fn prefix_of(name: impl AsRef<[u8]>) -> Bytes {
    [name.as_ref(), b"/"].concat().into()
}

fn slot_of(lease: &Lease, prefix: &[u8]) -> Arc<Slot> {
    lease.slots.get([prefix, format!("{:x}", lease.id).as_bytes()].concat().into())
}

/// Lets `entering` go on if the caller gives up. Its claim is then dropped, which deletes the key.
async fn despite_cancellation(
    entering: impl Future<Output = Result<Claim>> + Send + 'static,
) -> Result<Claim> {
    tokio::spawn(entering).await.map_err(|_| Error::SessionLost)?
}

impl Claim {
    /// Writes the session's key below `prefix`, and waits until it is the oldest key there.
    pub(crate) async fn win(session: &Session, prefix: Bytes, value: Bytes) -> Result<Self> {
        let lease = &session.lease;
        let slot = slot_of(lease, &prefix);
        let turn = lease.repeat(|| async { Ok(Arc::clone(&slot.turn).lock_owned().await) }).await?;
        let entering = Self::enter(session.clone(), slot, turn, prefix.clone(), value);
        let mut claim = despite_cancellation(entering).await?;
        if claim.won_at == 0 {
            claim.won_at = lease.repeat(|| claim.wait_for_turn(&prefix)).await?;
        }
        Ok(claim)
    }

    /// As [`Self::win`], but returns `None` instead of waiting for another key.
    pub(crate) async fn try_win(session: &Session, prefix: Bytes) -> Result<Option<Self>> {
        let slot = slot_of(&session.lease, &prefix);
        let Ok(turn) = Arc::clone(&slot.turn).try_lock_owned() else { return Ok(None) };
        let entering = Self::enter(session.clone(), slot, turn, prefix, Bytes::new());
        let claim = despite_cancellation(entering).await?;
        if claim.won_at != 0 {
            return Ok(Some(claim));
        }
        claim.release().await.map(|()| None)
    }

    async fn enter(
        session: Session,
        slot: Arc<Slot>,
        turn: OwnedMutexGuard<()>,
        prefix: Bytes,
        value: Bytes,
    ) -> Result<Self> {
        let lease = &session.lease;
        let key = slot.key.clone();
        let oldest = lease.client.get(prefix).prefix().keys_only().limit(1);
        let oldest = oldest.sort(SortTarget::Create, SortOrder::Ascend);
        let reads = [Op::get(&key), oldest.into()];
        let txn = lease.client.txn().when([Compare::missing(&key)]);
        let txn = txn.then([session.put(&key, &value)]).then(reads.clone()).otherwise(reads);
        let attempt = || async {
            match txn.clone().commit().await {
                Err(error) if error.may_have_been_applied() => {
                    slot.start_sweep(lease);
                    Err(error.into_cause())
                }
                result => result,
            }
        };
        let result = lease.repeat(attempt).await?;
        let first_read = usize::from(result.succeeded());
        let own = result.pairs(first_read).first().ok_or(Error::KeyDeleted)?;
        let is_oldest = result.pairs(first_read + 1).first().is_some_and(|it| it.key == key);
        let created = own.create_revision;
        let claim = Self {
            session: session.clone(),
            key,
            created,
            won_at: if is_oldest { result.revision() } else { 0 },
            entry: Some(Entry { session: session.clone(), slot, created, _turn: turn }),
        };
        // The key is left from an earlier campaign of this session.
        if own.value != value {
            lease.repeat(|| claim.set_value(CallKind::Repeatable, &value)).await?;
        }
        Ok(claim)
    }

    /// Returns a revision at which this key exists, and no older key does.
    async fn wait_for_turn(&self, prefix: &Bytes) -> Result<i64> {
        let client = &self.session.lease.client;
        let older = client.get(prefix).prefix().max_create_revision(self.created - 1);
        let next_older = older.sort(SortTarget::Create, SortOrder::Descend).keys_only().limit(1);
        let read = client.txn().when([self.fence()]).then([next_older]);
        loop {
            let result = read.clone().commit().await?;
            if !result.succeeded() {
                return Err(self.explain_deletion().await);
            }
            let Some(older) = result.pairs(0).first() else { return Ok(result.revision()) };
            let deletion = |key| wait_for_event(client, key, result.revision(), FilterType::Noput);
            tokio::select! {
                () = deletion(&older.key) => {}
                () = deletion(&self.key) => {}
            }
        }
    }

    /// Tells a revoked lease from a key that was deleted alone.
    async fn explain_deletion(&self) -> Error {
        match self.session.lease.client.keep_alive_once(self.session.id()).await {
            Ok(response) if response.ttl <= 0 => Error::LeaseNotFound,
            _ => Error::KeyDeleted,
        }
    }

    pub(crate) fn fence(&self) -> Compare {
        is_created_at(&self.key, self.created).into_fence(&self.session.lease.client)
    }

    pub(crate) async fn set_value(&self, kind: CallKind, value: &[u8]) -> Result<()> {
        let client = &self.session.lease.client;
        let txn = client.txn().when([self.fence()]).then([self.session.put(&self.key, value)]);
        if client.send_as(kind, txn.request).await?.succeeded {
            return Ok(());
        }
        Err(Error::KeyDeleted)
    }

    /// Resolves when the session is lost, or the key is deleted.
    pub(crate) async fn lost(&self) {
        let client = &self.session.lease.client;
        let deleted = async {
            loop {
                match client.txn().when([self.fence()]).then([Op::get(&self.key)]).commit().await {
                    Ok(result) if result.succeeded() => {
                        wait_for_event(client, &self.key, result.revision(), FilterType::Noput)
                            .await;
                    }
                    Ok(_) => return,
                    Err(_) => sleep(RETRY_PAUSE).await,
                }
            }
        };
        tokio::select! {
            biased;
            () = self.session.lost() => {}
            () = deleted => {}
        }
    }

    /// Deletes the key, and waits for that up to the client's timeout.
    pub(crate) async fn release(mut self) -> Result<()> {
        let deadline = after(Instant::now(), self.session.lease.client.timeout);
        let Some(release) = self.start_release() else { return Ok(()) };
        by_deadline(deadline, async { release.await.unwrap_or(Err(Error::SessionLost)) }).await
    }

    fn start_release(&mut self) -> Option<JoinHandle<Result<()>>> {
        let entry = self.entry.take()?;
        Some(self.session.lease.runtime.spawn(entry.release()))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.start_release();
    }
}

impl Slot {
    fn start_sweep(self: &Arc<Self>, lease: &Arc<Lease>) {
        if !self.is_swept.swap(true, Ordering::Relaxed) {
            tokio::spawn(sweep(Arc::clone(lease), Arc::clone(self)));
        }
    }
}

/// Deletes a key whenever it exists while nobody uses its slot, until the session is lost.
///
/// A write with an unknown outcome may be applied much later, as by a member that was paused. Its key would
/// then block all other waiters.
async fn sweep(lease: Arc<Lease>, slot: Arc<Slot>) {
    let sweep_once = || async {
        let turn = slot.turn.lock().await;
        let read = lease.client.txn().then([Op::get(&slot.key)]).commit().await?;
        if let Some(stray) = read.pairs(0).first() {
            return delete(&lease, &slot.key, stray.create_revision).await;
        }
        drop(turn);
        wait_for_event(&lease.client, &slot.key, read.revision(), FilterType::Nodelete).await;
        Ok(())
    };
    while !matches!(lease.repeat(sweep_once).await, Err(Error::SessionLost)) {
        sleep(RETRY_PAUSE).await;
    }
}

/// Deletes the key that was created at a revision. Repeats that after any error, until the session is lost.
async fn delete(lease: &Lease, key: &Bytes, created: i64) -> Result<()> {
    let txn = lease.client.txn().when([is_created_at(key, created)]).then([Op::delete(key)]);
    loop {
        match lease.repeat(|| txn.clone().commit_repeatable()).await {
            Ok(_) => return Ok(()),
            Err(Error::SessionLost) => return Err(Error::SessionLost),
            Err(error) => tracing::warn!(%error, "cannot release a lock or a leadership yet"),
        }
        sleep(RETRY_PAUSE).await;
    }
}

fn is_created_at(key: &Bytes, revision: i64) -> Compare {
    Compare::create_revision(key, CompareOp::Equal, revision)
}

/// Waits for an event of a key after `revision`, or for a failure of the watch. The caller then reads again.
async fn wait_for_event(client: &Client, key: &Bytes, revision: i64, filter: FilterType) {
    let request = WatchCreateRequest {
        key: key.clone(),
        start_revision: revision + 1,
        filters: vec![filter.into()],
        ..WatchCreateRequest::default()
    };
    let event = async {
        let mut stream = WatchStream::open_with_leader(client, request).await?;
        while stream.update().await?.events.is_empty() {}
        Ok::<_, Error>(())
    };
    if event.await.is_err() {
        sleep(RETRY_PAUSE).await;
    }
}
