//! The messages to ApplyLoop, and the tokens that it publishes. It also publishes the
//! [`V2Store`](castd_storage::v2::V2Store).
//!
//! | message | sent by | when the mailbox is full |
//! |---|---|---|
//! | [`ApplyMessage`]: `Committed`, `Install` | RaftNode | never full: see [`COMMIT_WINDOW`](super::raft_node::COMMIT_WINDOW). One snapshot is installed at a time |
//! | `RevokeTokens` | the member's startup, once | never full |
//! | [`TokenUse`], in a mailbox of its own | a request with a simple token | the request waits |

use std::collections::HashMap;
use std::fmt;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;

use castd_storage::snapshot::ReceivedSnapshot;
use castd_storage::{LogIndex, Term};
use raft::eraftpb::Entry;

use super::reply::Reply;
use crate::framework::Clock;

/// Number of shards in the table of tokens. The table is copied on write. Sharding keeps a login
/// cheap: it copies one shard and the list of shards, instead of all tokens.
pub(crate) const SHARDS: usize = 512;

/// Messages to ApplyLoop. RaftNode sends its messages in log order.
#[derive(Debug)]
pub enum ApplyMessage {
    /// Apply these entries.
    Committed(Committed),
    /// Replace the whole state with the state from a snapshot.
    Install(Install),
    /// Revoke the tokens of all logins up to and including this log index, and then reply. Affects
    /// only this member.
    RevokeTokens(LogIndex, tokio::sync::oneshot::Sender<()>),
}

/// A snapshot that raft has accepted.
#[derive(Debug)]
pub struct Install {
    /// The index of the snapshot's last entry.
    pub index: LogIndex,
    /// The term of the snapshot's last entry.
    pub term: Term,
    /// The snapshot's state.
    pub state: ReceivedSnapshot,
}

/// A batch of committed entries, in order.
#[derive(Debug)]
pub struct Committed {
    /// The entries.
    pub entries: Vec<CommittedEntry>,
}

/// A committed entry, with the channel on which its proposer waits for the outcome.
#[derive(Debug)]
pub struct CommittedEntry {
    /// The entry.
    pub entry: Entry,
    /// Answers the proposer, if the entry was proposed on this member.
    pub reply: Option<Reply>,
}

/// Reports that a request has used a token.
pub struct TokenUse {
    /// The token's random part. A token has the form `<random part>.<log index>`.
    pub(crate) random: Arc<str>,
    pub(crate) used_ms: u64,
}

impl fmt::Debug for TokenUse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenUse").field("used_ms", &self.used_ms).finish_non_exhaustive()
    }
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
    pub(crate) shards: Vec<Arc<Shard>>,
    /// How long a token stays valid after its last recorded use: the TTL plus `precision_ms`.
    pub(crate) lifetime_ms: u64,
    /// A request updates a token's recorded time of last use only if that time is at least this
    /// old.
    pub(crate) precision_ms: u64,
    pub(crate) clock: Clock,
}

/// One shard of the table of tokens. The key is the random part of a token, without the log index
/// at its end.
pub(crate) type Shard = HashMap<Arc<str>, Token>;

#[derive(Clone)]
pub(crate) struct Token {
    pub(crate) username: Arc<str>,
    /// The log index of the login that created the token.
    pub(crate) index: LogIndex,
    /// The time of the login or of the last reported use.
    pub(crate) used_ms: u64,
}

impl fmt::Debug for SimpleTokens {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimpleTokens")
            .field("lifetime_ms", &self.lifetime_ms)
            .finish_non_exhaustive()
    }
}

impl SimpleTokens {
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
}

pub(crate) fn shard_of(random: &str) -> usize {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(random) as usize % SHARDS
}
