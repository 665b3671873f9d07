//! Decides which of etcd's simple auth tokens stay valid when a member restarts.
//!
//! A token's TTL begins when the log entry of its login is applied. Replaying the log at a start
//! would therefore revive expired tokens. The log has no timestamps that show which tokens have
//! expired.
//!
//! However, a login that the member's log did not yet contain at the start must have happened after
//! the member went down. This module calls that downtime the member's 'absence'. If the absence was
//! shorter than the TTL, the tokens of such logins are still valid, and are kept. All other tokens
//! are revoked.
//!
//! To measure its absence, the member regularly writes the current time to its lock file, as long
//! as it serves clients and knows a leader.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use castd_actors::actor_system::ActorSystem;
use castd_storage::{LogIndex, MemberId};

/// The current time is written to the lock file this many times per token TTL. So the member's
/// downtime is overestimated by at most the interval between two writes.
const RECORDS_PER_TTL: u32 = 10;
const RECORD_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// Tracks how long the member was down before this start, to decide which auth tokens stay valid.
pub(super) struct Absence {
    lock: Arc<File>,
    token_ttl: Duration,
    /// The last time at which the member served clients; `None` if that is unknown.
    since: Option<SystemTime>,
    /// The last index of the member's log at its start.
    log_end: LogIndex,
}

impl Absence {
    /// Reads the time at which the member last served clients from the lock file. Then empties the
    /// file, so that the time is used only once: the member's data may be replaced before the next
    /// start.
    ///
    /// # Errors
    /// When the file cannot be read or emptied.
    pub(super) fn take(lock: &File, token_ttl: Duration) -> io::Result<Self> {
        let mut lock = lock.try_clone()?;
        let mut text = Vec::new();
        lock.read_to_end(&mut text)?;
        if !text.is_empty() {
            lock.set_len(0)?;
        }
        let millis = str::from_utf8(&text).ok().and_then(|text| text.parse().ok());
        let since = millis.map(|millis| UNIX_EPOCH + Duration::from_millis(millis));
        Ok(Self { lock: Arc::new(lock), token_ttl, since, log_end: LogIndex::MAX })
    }

    /// Sets the last log index that the member had on disk at this start. If this method is never
    /// called, all tokens are revoked.
    pub(super) fn set_log_end(&mut self, index: LogIndex) {
        self.log_end = index;
    }

    /// Returns the log index of the last login whose token may have expired. The tokens of all
    /// logins up to this index must be revoked. Call this once the member has caught up with the
    /// cluster.
    pub(super) fn last_doubtful_index(&self, now: SystemTime) -> LogIndex {
        // `duration_since` fails if the clock was set back. The length of the absence is then
        // unknown.
        let absence = self.since.and_then(|since| now.duration_since(since).ok());
        let is_short = absence.is_some_and(|absence| absence < self.token_ttl);
        // After a short downtime, logins that are newer than the local log cannot have expired yet.
        if is_short { self.log_end } else { LogIndex::MAX }
    }

    /// Periodically writes the current time to the lock file. Skips the write while the member
    /// knows no leader.
    pub(super) async fn record_time_periodically(&self, actors: &ActorSystem) -> ! {
        loop {
            if actors.raft_status().leader != MemberId::NONE {
                let lock = Arc::clone(&self.lock);
                // A failed write is harmless: the next start then only revokes more tokens than
                // necessary.
                let write = move || record_time(&lock, SystemTime::now());
                let _ = tokio::task::spawn_blocking(write).await;
            }
            tokio::time::sleep(RECORD_INTERVAL_MIN.max(self.token_ttl / RECORDS_PER_TTL)).await;
        }
    }
}

/// Writes `now` to the lock file, as milliseconds since 1970. The text has a fixed length, so it
/// overwrites the previous time completely. No fsync is needed: if the write is lost, the next
/// start only overestimates the downtime.
fn record_time(lock: &File, now: SystemTime) -> io::Result<()> {
    let millis = now.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    lock.write_all_at(format!("{millis:020}").as_bytes(), 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(300);
    const SECOND: Duration = Duration::from_secs(1);

    fn start(file: &tempfile::NamedTempFile) -> Absence {
        let mut absence = Absence::take(&file.reopen().unwrap(), TTL).unwrap();
        absence.set_log_end(LogIndex::new(7));
        absence
    }

    #[test]
    fn later_logins_are_kept_only_after_a_short_absence() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let stopped = UNIX_EPOCH + 1_800_000_000 * SECOND;
        record_time(file.as_file(), stopped).unwrap();
        let absence = start(&file);
        assert_eq!(absence.last_doubtful_index(stopped + TTL - SECOND), LogIndex::new(7));
        assert_eq!(absence.last_doubtful_index(stopped + TTL), LogIndex::MAX);
        assert_eq!(
            absence.last_doubtful_index(stopped - SECOND),
            LogIndex::MAX,
            "the clock went back"
        );
        assert_eq!(
            start(&file).last_doubtful_index(stopped),
            LogIndex::MAX,
            "it has not served since"
        );
    }

    #[test]
    fn damaged_time_drops_all_tokens() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for text in [&b"\0\0\0"[..], b"\xff", b"18446744073709551615", b"99999999999999999999"] {
            std::fs::write(file.path(), text).unwrap();
            assert_eq!(start(&file).last_doubtful_index(SystemTime::now()), LogIndex::MAX);
        }
    }
}
