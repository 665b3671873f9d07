//! Verifies passwords. When many clients reconnect at once, bcrypt runs only once for each user.
//!
//! - Concurrent logins with the same password and stored hash share one verification. If all of
//!   these logins are dropped before the verification starts, it is cancelled.
//! - Each user has at most one verification waiting for a thread, so users take turns.
//! - A correct password is cached. The cache key includes the stored hash, so changing the password
//!   invalidates the entry.

use std::collections::HashMap;
use std::sync::Arc;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use castd_storage::Error;
use castd_storage::auth::Secret;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use parking_lot::Mutex;
use quick_cache::sync::Cache;
use tokio::sync::Semaphore;

use crate::error::ServiceError;
use crate::threads::{Threads, acquire};

/// The capacity of the cache of correct passwords.
const VERIFIED_MAX: usize = 20_000;
/// The maximum number of distinct passwords that may wait for verification for one user. This limit
/// keeps a flood of password guesses for one user from crowding out the logins of other users.
const PASSWORDS_MAX: usize = 256;

/// The HMAC of a stored bcrypt hash and a password. The cache of correct passwords uses it as its
/// key, and so holds no plain-text passwords.
type Tag = [u8; 32];
type Verification = BoxFuture<'static, Result<bool, ServiceError>>;

/// Limits on the resources that logins may use.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoginLimits {
    /// The number of threads that verify passwords.
    pub(crate) threads: usize,
    /// The maximum number of logins that wait for a verification. A limit is needed because
    /// unauthenticated clients can send logins.
    pub(crate) waiting_max: usize,
}

impl Default for LoginLimits {
    fn default() -> Self {
        Self { threads: 1, waiting_max: 4096 }
    }
}

#[derive(Debug)]
pub(super) struct Verifier {
    threads: Threads,
    free_threads: Arc<Semaphore>,
    /// Each login holds one permit while it waits for its verification.
    waiting: Semaphore,
    /// The random HMAC key for computing the cache keys (`Tag`).
    key: hmac::Key,
    /// The cache of correct passwords. Each key is an HMAC of the password and its stored hash.
    verified: Cache<Tag, ()>,
    /// The pending verifications of each user, keyed by the user's stored password hash.
    queues: Mutex<HashMap<Arc<[u8]>, UserQueue>>,
}

#[derive(Debug, Default)]
struct UserQueue {
    /// A verification holds this lock while it waits for a thread and while it runs. So the
    /// verifications of one user run one at a time.
    user_lock: Arc<tokio::sync::Mutex<()>>,
    verifications: HashMap<Tag, WeakShared<Verification>>,
}

/// A guard that removes a verification from its user's queue when the verification ends or is
/// cancelled.
struct QueueEntry {
    verifier: Arc<Verifier>,
    hash: Arc<[u8]>,
    tag: Tag,
}

impl Verifier {
    pub(super) fn new(limits: LoginLimits) -> Self {
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        Self {
            threads: Threads::new("bcrypt", limits.threads),
            free_threads: Arc::new(Semaphore::new(limits.threads)),
            waiting: Semaphore::new(limits.waiting_max),
            key: key.expect("the system provides random numbers"),
            verified: Cache::new(VERIFIED_MAX),
            queues: Mutex::default(),
        }
    }

    /// Whether `password` matches the stored bcrypt `hash`. Runs bcrypt only if the cache of
    /// correct passwords has no entry for this password and hash.
    pub(super) async fn verify(
        self: &Arc<Self>,
        password: Secret,
        hash: &[u8],
    ) -> Result<bool, ServiceError> {
        // The cache key `tag` is an HMAC of the hash and the password. The length prefix marks
        // where the hash ends and the password begins.
        let text = [&hash.len().to_le_bytes(), hash, password.reveal().as_bytes()].concat();
        let tag =
            Tag::try_from(hmac::sign(&self.key, &text).as_ref()).expect("SHA-256 has 32 bytes");
        if self.verified.get(&tag).is_some() {
            return Ok(true);
        }
        let _waiting_permit = self.waiting.try_acquire().map_err(|_| Error::TooManyRequests)?;
        self.join_or_enqueue(password, hash.into(), tag)?.await
    }

    /// Returns the pending verification of this password and hash, which `tag` identifies. If there
    /// is none, adds a new verification to the user's queue.
    fn join_or_enqueue(
        self: &Arc<Self>,
        password: Secret,
        hash: Arc<[u8]>,
        tag: Tag,
    ) -> Result<Shared<Verification>, Error> {
        let mut queues = self.queues.lock();
        let queue = queues.entry(Arc::clone(&hash)).or_default();
        if let Some(verification) = queue.verifications.get(&tag).and_then(WeakShared::upgrade) {
            return Ok(verification);
        }
        if queue.verifications.len() >= PASSWORDS_MAX {
            return Err(Error::TooManyRequests);
        }
        let entry = QueueEntry { verifier: Arc::clone(self), hash, tag };
        let verification = entry.verify(password, Arc::clone(&queue.user_lock)).boxed().shared();
        // The queue holds only a weak reference, so the verification is dropped together with the
        // last login that awaits it.
        if let Some(weak) = verification.downgrade() {
            queue.verifications.insert(tag, weak);
        }
        Ok(verification)
    }
}

impl QueueEntry {
    /// Verifies `password` with bcrypt. First waits for `user_lock`, which admits one verification
    /// per user, and then for a free thread.
    async fn verify(
        self,
        password: Secret,
        user_lock: Arc<tokio::sync::Mutex<()>>,
    ) -> Result<bool, ServiceError> {
        let _user_guard = user_lock.lock().await;
        let thread_permit = acquire(&self.verifier.free_threads).await;
        let verifier = Arc::clone(&self.verifier);
        let hash = Arc::clone(&self.hash);
        let tag = self.tag;
        // The bcrypt thread itself caches a correct password. So the result is not lost if the
        // client gives up in the meantime, and the client's retry succeeds at once.
        let work = move || {
            let hash = str::from_utf8(&hash).unwrap_or_default();
            // bcrypt fails if the stored hash is malformed. No password matches such a hash.
            let is_valid = verifier.verified.contains_key(&tag)
                || bcrypt::verify(password.reveal(), hash).unwrap_or(false);
            if is_valid {
                verifier.verified.insert(tag, ());
            }
            is_valid
        };
        self.verifier.threads.run(thread_permit, work).await
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        let mut queues = self.verifier.queues.lock();
        let Some(queue) = queues.get_mut(&self.hash) else { return };
        queue.verifications.remove(&self.tag);
        if queue.verifications.is_empty() {
            queues.remove(&self.hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::StreamExt;
    use futures_util::stream::FuturesUnordered;

    use super::*;

    fn setup() -> (Arc<Verifier>, String) {
        (Arc::new(Verifier::new(LoginLimits::default())), bcrypt::hash("right", 4).unwrap())
    }

    /// Starts a login, polls it once so that it enters the queue, and returns its future.
    fn queued<'a>(
        verifier: &'a Arc<Verifier>,
        password: &str,
        hash: &'a str,
    ) -> BoxFuture<'a, bool> {
        let mut login = verifier
            .verify(password.to_owned().into(), hash.as_bytes())
            .map(Result::unwrap)
            .boxed();
        assert!(tokio::task::unconstrained(&mut login).now_or_never().is_none());
        login
    }

    #[tokio::test]
    async fn equal_logins_share_a_verification_that_outlives_the_first_login() {
        let (verifier, hash) = setup();
        let busy = acquire(&verifier.free_threads).await;
        let mut logins: Vec<_> = (0..4096).map(|_| queued(&verifier, "right", &hash)).collect();
        assert!(verifier.verify("right".to_owned().into(), hash.as_bytes()).await.is_err());
        assert_eq!(verifier.queues.lock()[hash.as_bytes()].verifications.len(), 1);
        drop((logins.remove(0), busy));
        for login in logins {
            assert!(login.await);
        }
        assert!(verifier.queues.lock().is_empty());
    }

    #[tokio::test]
    async fn abandoned_login_leaves_no_work() {
        let (verifier, hash) = setup();
        let busy = acquire(&verifier.free_threads).await;
        drop((queued(&verifier, "right", &hash), busy));
        assert!(verifier.queues.lock().is_empty() && verifier.verified.is_empty());
        assert_eq!(verifier.free_threads.available_permits(), 1);
    }

    #[tokio::test]
    async fn guesses_at_one_user_delay_another_user_by_one_turn() {
        let (verifier, hash) = setup();
        let (_, other) = setup();
        let busy = acquire(&verifier.free_threads).await;
        let logins: FuturesUnordered<_> =
            (0..PASSWORDS_MAX).map(|it| queued(&verifier, &it.to_string(), &hash)).collect();
        assert!(verifier.verify("more".to_owned().into(), hash.as_bytes()).await.is_err());
        logins.push(queued(&verifier, "right", &other));
        drop(busy);
        // The verifications run in this order: a guess, the other user's correct password, another
        // guess. Once the third has finished, the correct password is certain to be cached.
        assert_eq!(logins.take(3).count().await, 3);
        assert_eq!(verifier.verified.len(), 1);
    }
}
