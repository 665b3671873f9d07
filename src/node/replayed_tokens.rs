//! Decides which simple tokens a member keeps after its start.
//!
//! A token's TTL begins when its login is applied, so a replay of the log would revive expired
//! tokens. The log has no timestamps. But a login after the end of the log that the member had at
//! its start has happened during the member's downtime, its 'absence'. If the absence is shorter
//! than the TTL, such a token is still valid. To measure its absence, the member records in its
//! lock file when it last served with a leader.

use std::convert::Infallible;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use castd_actors::{ActorSystem, LogIndex, MemberId};

/// The time is recorded this many times per TTL. An absence is overestimated by at most one such
/// interval.
const NOTES_PER_TTL: u32 = 10;
const NOTE_INTERVAL_MIN: Duration = Duration::from_millis(500);

/// A member's downtime before this start.
pub(super) struct Absence {
    lock: Arc<File>,
    token_ttl: Duration,
    /// When the member last served, if that is known.
    since: Option<SystemTime>,
    /// The last index of the member's log at its start.
    log_end: LogIndex,
}

impl Absence {
    /// Reads the recorded time and empties the lock file, so that a later start with other data
    /// does not use that time.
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

    /// Sets the end of the log of a member that has data. Without this call, all tokens are
    /// revoked.
    pub(super) fn set_log_end(&mut self, index: LogIndex) {
        self.log_end = index;
    }

    /// The log index up to which tokens may have expired, and must be revoked. Call this when the
    /// member has caught up.
    pub(super) fn last_doubtful_index(&self, now: SystemTime) -> LogIndex {
        // Fails if the clock was set back.
        let absence = self.since.and_then(|since| now.duration_since(since).ok());
        let is_short = absence.is_some_and(|absence| absence < self.token_ttl);
        if is_short { self.log_end } else { LogIndex::MAX }
    }

    /// Records the time periodically, as long as the member has a leader.
    pub(super) async fn note_presence(&self, actors: &ActorSystem) -> Infallible {
        loop {
            if actors.raft_status().leader != MemberId::NONE {
                let lock = Arc::clone(&self.lock);
                // After a failure, the next start only drops more tokens.
                let _ = tokio::task::spawn_blocking(move || note(&lock, SystemTime::now())).await;
            }
            tokio::time::sleep(NOTE_INTERVAL_MIN.max(self.token_ttl / NOTES_PER_TTL)).await;
        }
    }
}

/// Writes the milliseconds since 1970, always with the same length. Needs no sync: an older time is
/// safe.
fn note(lock: &File, now: SystemTime) -> io::Result<()> {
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
        note(file.as_file(), stopped).unwrap();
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
