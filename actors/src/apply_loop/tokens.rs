//! Simple tokens, which identify the users that have logged in. The users themselves are in
//! [`castd_storage::auth`].
//!
//! A token is valid on all members, because each member assigns the token when it applies the
//! login's log entry. Likewise, each member revokes tokens when it applies a change of their user.
//!
//! Expiry is not replicated: using a token renews it only on the member that serves the request.
//! Only ApplyLoop changes the table of tokens. A request renews its token by sending a [`TokenUse`]
//! to ApplyLoop, and does so only if the token's recorded last use is too old.
//!
//! After a restart, replaying the log assigns old tokens again. The member then revokes the tokens
//! that may have expired in the meantime, and their clients log in again.

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::time::Duration;

use castd_storage::LogIndex;
use castd_storage::auth::Secret;

use crate::framework::Clock;

/// Number of shards in the table of tokens. The table is copied on write. Sharding keeps a login
/// cheap: it copies one shard and the list of shards, instead of all tokens.
const SHARDS: usize = 512;

/// How far a token's recorded time of last use may lag behind its real last use. A request updates
/// the recorded time only if that time is at least this old. If a tenth of the TTL is shorter, it
/// replaces this value.
///
/// A token stays valid for its TTL plus this lag, so that it never expires early. etcd has the same
/// precision.
const USE_PRECISION_MS: u64 = 1000;

/// Reports that a request has used a token.
pub struct TokenUse {
    /// The token's random part. A token has the form `<random part>.<log index>`.
    random: Arc<str>,
    used_ms: u64,
}

impl fmt::Debug for TokenUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenUse").field("used_ms", &self.used_ms).finish_non_exhaustive()
    }
}

/// A change to the table of tokens. `Use` and `RevokeUpTo` are local to this member. The other
/// changes result from log entries, and are applied in log order.
#[derive(Debug)]
pub enum TokenChange {
    /// Restarts the TTL of a token, unless the token was removed meanwhile.
    Use(TokenUse),
    /// A user has logged in.
    Assign {
        /// The new token.
        token: Secret,
        /// The user.
        username: String,
    },
    /// Revokes all tokens of a user.
    Revoke {
        /// The user.
        username: String,
    },
    /// Revokes the tokens of all logins up to and including this log index.
    RevokeUpTo(LogIndex),
    /// Revokes all tokens.
    Clear,
}

/// Splits a token into its random part and the log index at its end.
pub fn split_token(token: &str) -> Option<(&str, LogIndex)> {
    let (random, index) = token.rsplit_once('.')?;
    // If etcd is set to issue JWTs, the log entries of its logins have an empty random part. Such a
    // login creates no simple token.
    if random.is_empty() {
        return None;
    }
    let index = index.parse().ok()?;
    Some((random, LogIndex::new(index)))
}

/// The valid simple tokens. ApplyLoop owns them, and publishes a copy after each change. Copies
/// share the shards that have not changed.
#[derive(Clone)]
pub struct SimpleTokens {
    shards: Vec<Arc<Shard>>,
    /// How long a token stays valid after its last recorded use: the TTL plus `precision_ms`.
    lifetime_ms: u64,
    /// A request updates a token's recorded time of last use only if that time is at least this
    /// old; see [`USE_PRECISION_MS`].
    precision_ms: u64,
    clock: Clock,
}

/// One shard of the table of tokens. The key is the random part of a token, without the log index
/// at its end.
type Shard = HashMap<Arc<str>, Token>;

#[derive(Clone)]
struct Token {
    username: Arc<str>,
    /// The log index of the login that created the token.
    index: LogIndex,
    /// The time of the login or of the last reported use.
    used_ms: u64,
}

impl fmt::Debug for SimpleTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimpleTokens")
            .field("lifetime_ms", &self.lifetime_ms)
            .finish_non_exhaustive()
    }
}

impl SimpleTokens {
    /// Creates an empty table. A token expires when it has not been used for `ttl`.
    pub fn new(ttl: Duration, clock: Clock) -> Self {
        let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
        let precision_ms = USE_PRECISION_MS.min(ttl_ms / 10);
        // The recorded last use may be `precision_ms` too old, which must not shorten the TTL.
        let lifetime_ms = ttl_ms.saturating_add(precision_ms);
        let shards = std::iter::repeat_n(Arc::default(), SHARDS).collect();
        Self { shards, lifetime_ms, precision_ms, clock }
    }

    /// The user to whom the token belongs, if it is valid. Does not count as a use of the token.
    pub fn username(&self, token: &str) -> Option<Arc<str>> {
        self.check(token).map(|(username, _)| username)
    }

    /// The user to whom the token belongs, if the token is valid. If the token's recorded last use
    /// is too old, also returns a [`TokenUse`], which the caller sends to ApplyLoop to renew the
    /// token.
    pub(crate) fn check(&self, token: &str) -> Option<(Arc<str>, Option<TokenUse>)> {
        let now_ms = self.clock.now_ms();
        let (random, index) = split_token(token)?;
        let shard = &self.shards[shard_of(random)];
        let (stored_random, stored) = shard.get_key_value(random)?;
        let unused_ms = now_ms.saturating_sub(stored.used_ms);
        // A token that castd has issued ends with the index of the login's entry. A token that etcd
        // has issued ends with that index minus one. Both are accepted.
        let has_login_index = index <= stored.index && stored.index.entries_since(index) <= 1;
        let is_expired = unused_ms >= self.lifetime_ms;
        if !has_login_index || is_expired {
            return None;
        }
        let report = if unused_ms >= self.precision_ms {
            Some(TokenUse { random: Arc::clone(stored_random), used_ms: now_ms })
        } else {
            None
        };
        Some((Arc::clone(&stored.username), report))
    }

    /// Applies a change to the table.
    pub(crate) fn apply(&mut self, change: TokenChange) {
        match change {
            TokenChange::Use(TokenUse { random, used_ms }) => {
                let shard = self.shard_mut(&random);
                if let Some(token) = shard.get_mut(&random) {
                    token.used_ms = token.used_ms.max(used_ms);
                }
            }
            TokenChange::Assign { token, username } => {
                let Some((random, index)) = split_token(token.reveal()) else { return };
                let now_ms = self.clock.now_ms();
                let lifetime_ms = self.lifetime_ms;
                let shard = self.shard_mut(random);
                // Each login also removes the expired tokens of its shard.
                shard.retain(|_, token| now_ms.saturating_sub(token.used_ms) < lifetime_ms);
                let token = Token { username: username.into(), index, used_ms: now_ms };
                shard.insert(random.into(), token);
            }
            TokenChange::Revoke { username } => {
                for shard in &mut self.shards {
                    Arc::make_mut(shard).retain(|_, token| *token.username != *username);
                }
            }
            TokenChange::RevokeUpTo(index) => {
                for shard in &mut self.shards {
                    Arc::make_mut(shard).retain(|_, token| token.index > index);
                }
            }
            TokenChange::Clear => self.shards.fill(Arc::default()),
        }
    }

    fn shard_mut(&mut self, random: &str) -> &mut Shard {
        Arc::make_mut(&mut self.shards[shard_of(random)])
    }
}

fn shard_of(random: &str) -> usize {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(random) as usize % SHARDS
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    use super::*;

    /// Checks and renews a token, as a request does. Returns whether a renewal was needed, or
    /// `None` for an invalid token.
    fn use_token(tokens: &mut SimpleTokens, token: &str) -> Option<bool> {
        let (_, report) = tokens.check(token)?;
        let Some(report) = report else { return Some(false) };
        tokens.apply(TokenChange::Use(report));
        Some(true)
    }

    fn assign(tokens: &mut SimpleTokens, token: &str, username: &str) {
        let token = Secret::from(token.to_owned());
        let username = username.to_owned();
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
            assert_eq!(use_token(&mut tokens, "used.7"), Some(true));
            assert_eq!(tokens.username("used.7").as_deref(), Some("alice"));
        }
        assert_eq!(tokens.username("unused.7"), None);
        for number in 0..10_000 {
            assign(&mut tokens, &format!("{number}.9"), "carol");
        }
        let count: usize = tokens.shards.iter().map(|shard| shard.len()).sum();
        assert_eq!(count, 10_001, "the expired one is removed");
        clock_ms.store(800_999, Relaxed);
        assert_eq!(tokens.username("used.7"), None);
    }

    #[test]
    fn token_lasts_its_ttl_after_an_unreported_use() {
        let clock_ms = Arc::new(AtomicU64::new(0));
        let clock = Clock::manual(Arc::clone(&clock_ms));
        let mut tokens = SimpleTokens::new(Duration::from_secs(300), clock);
        assign(&mut tokens, "abc.7", "alice");
        for (now_ms, is_reported) in [(999, false), (300_999, true), (301_000, false)] {
            clock_ms.store(now_ms, Relaxed);
            assert_eq!(use_token(&mut tokens, "abc.7"), Some(is_reported), "at {now_ms} ms");
        }
    }

    #[test]
    fn late_report_does_not_restore_a_revoked_token() {
        let clock_ms = Arc::new(AtomicU64::new(0));
        let clock = Clock::manual(Arc::clone(&clock_ms));
        let mut tokens = SimpleTokens::new(Duration::from_secs(300), clock);
        assign(&mut tokens, "abc.7", "alice");
        clock_ms.store(5000, Relaxed);
        let report = tokens.check("abc.7").unwrap().1.unwrap();
        assert!(!format!("{report:?}").contains("abc"));
        tokens.apply(TokenChange::Revoke { username: "alice".to_owned() });
        tokens.apply(TokenChange::Use(report));
        assert_eq!(tokens.username("abc.7"), None);
    }

    #[test]
    fn token_is_valid_only_with_the_login_index_or_the_index_before() {
        let mut tokens = SimpleTokens::new(Duration::from_secs(300), Clock::real());
        assign(&mut tokens, "abc.9", "alice");
        assign(&mut tokens, ".10", "alice");
        let valid = |token| tokens.username(token).is_some();
        assert_eq!(["abc.9", "abc.8"].map(valid), [true; 2]);
        assert_eq!(["abc.7", "abc.10", "abc", "abc.", ".10", ".9"].map(valid), [false; 6]);
    }

    #[test]
    fn tokens_are_revoked_for_one_user_or_for_all() {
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
