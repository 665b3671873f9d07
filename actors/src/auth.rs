//! Simple tokens: which user a client has proved to be. The users themselves are in
//! [`castd_storage::auth`].
//!
//! Each member assigns and revokes tokens when it applies the log entries of logins and of changed
//! users, so a token is valid on all members. Their expiry is not replicated: a token that is used
//! stays valid on the member that is asked. A member drops all tokens when it restarts or
//! installs a snapshot, because it may have missed their revocation. Clients then log in again.

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

pub use castd_storage::auth::{Access, AuthState, Caller, ORDERED_PERMISSIONS_MAX, Secret, User};

use crate::shared::Clock;

/// A login copies one shard of the tokens, and the list of shards.
const SHARDS: usize = 512;

/// A change of the tokens, in log order.
#[derive(Debug)]
pub enum TokenChange {
    /// A user has logged in.
    Assign {
        /// The new token.
        token: Secret,
        /// The user.
        username: String,
    },
    /// All tokens of a user end.
    Revoke {
        /// The user.
        username: String,
    },
    /// All tokens end.
    Clear,
}

/// The random part of a token, and the log index at its end.
pub fn split_token(token: &str) -> Option<(&str, u64)> {
    let (random, index) = token.rsplit_once('.')?;
    // With JWTs, etcd logs a login without a random part.
    Some((random, index.parse().ok()?)).filter(|_| !random.is_empty())
}

/// The valid simple tokens. ApplyLoop owns them, and publishes a copy after each change. Copies share
/// the shards that have not changed.
#[derive(Clone)]
pub struct SimpleTokens {
    shards: Vec<Arc<Shard>>,
    ttl_ms: u64,
    clock: Clock,
}

/// Tokens by their random part.
type Shard = HashMap<Arc<str>, Arc<Token>>;

struct Token {
    username: Arc<str>,
    /// The index of the login's entry.
    index: u64,
    /// Moved by each request, which must not cost a message.
    expires_ms: AtomicU64,
}

impl fmt::Debug for SimpleTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimpleTokens").field("ttl_ms", &self.ttl_ms).finish_non_exhaustive()
    }
}

impl SimpleTokens {
    /// An empty table of tokens that expire when they are not used for `ttl`.
    pub fn new(ttl: Duration, clock: Clock) -> Self {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        Self { shards: std::iter::repeat_n(Arc::default(), SHARDS).collect(), ttl_ms, clock }
    }

    /// The user to whom the token belongs, if it is valid. Its TTL begins again.
    pub fn username(&self, token: &str) -> Option<Arc<str>> {
        let now_ms = self.clock.now_ms();
        let (random, index) = split_token(token)?;
        let token = self.shards[shard_of(random)].get(random)?;
        // A token of etcd ends with the index before the login's entry.
        if token.index.checked_sub(index)? > 1 || token.expires_ms.load(Relaxed) <= now_ms {
            return None;
        }
        token.expires_ms.store(now_ms.saturating_add(self.ttl_ms), Relaxed);
        Some(Arc::clone(&token.username))
    }

    /// Makes a change of the log.
    pub(crate) fn apply(&mut self, change: TokenChange) {
        match change {
            TokenChange::Assign { token, username } => {
                let Some((random, index)) = split_token(token.reveal()) else { return };
                let now_ms = self.clock.now_ms();
                let shard = Arc::make_mut(&mut self.shards[shard_of(random)]);
                shard.retain(|_, token| token.expires_ms.load(Relaxed) > now_ms);
                let expires_ms = now_ms.saturating_add(self.ttl_ms).into();
                shard.insert(
                    random.into(),
                    Token { username: username.into(), index, expires_ms }.into(),
                );
            }
            TokenChange::Revoke { username } => {
                for shard in &mut self.shards {
                    Arc::make_mut(shard).retain(|_, token| *token.username != *username);
                }
            }
            TokenChange::Clear => self.shards.fill(Arc::default()),
        }
    }
}

fn shard_of(random: &str) -> usize {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(random) as usize % SHARDS
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assign(tokens: &mut SimpleTokens, token: &str, username: &str) {
        let (token, username) = (Secret::from(token.to_owned()), username.to_owned());
        tokens.apply(TokenChange::Assign { token, username });
    }

    #[test]
    fn token_is_valid_while_it_is_used() {
        let clock_ms = Arc::new(AtomicU64::new(0));
        let clock = Clock::manual(Arc::clone(&clock_ms));
        let mut tokens = SimpleTokens::new(Duration::from_secs(300), clock);
        assign(&mut tokens, "used.7", "alice");
        assign(&mut tokens, "unused.7", "bob");
        for now_ms in [200_000, 499_999] {
            clock_ms.store(now_ms, Relaxed);
            assert_eq!(tokens.username("used.7").as_deref(), Some("alice"));
        }
        assert_eq!(tokens.username("unused.7"), None);
        (0..10_000).for_each(|number| assign(&mut tokens, &format!("{number}.9"), "carol"));
        let count: usize = tokens.shards.iter().map(|shard| shard.len()).sum();
        assert_eq!(count, 10_001, "the expired one is removed");
        clock_ms.store(799_999, Relaxed);
        assert_eq!(tokens.username("used.7"), None);
    }

    #[test]
    fn token_is_valid_in_the_forms_of_castd_and_etcd_only() {
        let mut tokens = SimpleTokens::new(Duration::from_secs(300), Clock::real());
        assign(&mut tokens, "abc.9", "alice");
        assign(&mut tokens, ".10", "alice");
        let valid = |token| tokens.username(token).is_some();
        assert_eq!(["abc.9", "abc.8"].map(valid), [true; 2]);
        assert_eq!(["abc.7", "abc.10", "abc", "abc.", ".10", ".9"].map(valid), [false; 6]);
    }

    #[test]
    fn tokens_end_with_their_user_and_with_auth() {
        let mut tokens = SimpleTokens::new(Duration::from_secs(300), Clock::real());
        for (token, username) in [("1.7", "alice"), ("2.7", "alice"), ("3.7", "bob")] {
            assign(&mut tokens, token, username);
        }
        tokens.apply(TokenChange::Revoke { username: "alice".to_owned() });
        let valid = |token| tokens.username(token).is_some();
        assert_eq!(["1.7", "2.7", "3.7"].map(valid), [false, false, true]);
        tokens.apply(TokenChange::Clear);
        assert_eq!(tokens.username("3.7"), None);
    }
}
