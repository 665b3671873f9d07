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

use std::sync::Arc;
use std::time::Duration;

use castd_storage::LogIndex;
use castd_storage::auth::Secret;

use crate::framework::Clock;
use crate::messages::apply_loop::{
    SHARDS, Shard, SimpleTokens, Token, TokenUse, shard_of, split_token,
};

/// How far a token's recorded time of last use may lag behind its real last use. A request updates
/// the recorded time only if that time is at least this old. If a tenth of the TTL is shorter, it
/// replaces this value.
///
/// A token stays valid for its TTL plus this lag, so that it never expires early. etcd has the same
/// precision.
const USE_PRECISION_MS: u64 = 1000;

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

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;
    use std::sync::atomic::Ordering::Relaxed;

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
