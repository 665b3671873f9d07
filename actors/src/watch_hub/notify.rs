//! Progress notifications: responses without events that tell one watcher its revision.
//!
//! They are sent in *rounds*, which visit the watchers of a stream in the order of their ids. A
//! periodic round notifies the idle watchers with `progress_notify`, as in etcd. Beyond etcd, a round
//! after a compaction or before a stop *informs* watchers, so that their clients resume from a
//! revision that is not compacted. Such a round never repeats a revision that a watcher was told:
//! Go's client before 3.5.8 resumes at a notified revision, and would get its events twice.

use std::mem;
use std::time::{Duration, Instant};

use castd_proto::etcdserverpb::WatchResponse;

use super::core::HubCore;
use super::encode::ChunkBuilder;

/// The shortest time between two rounds after compactions.
const COMPACTION_ROUND_PAUSE: Duration = Duration::from_secs(10);

/// A round of one stream. It may need several chunks.
#[derive(Clone, Copy, Debug)]
pub(super) struct Round {
    /// The round continues at this watcher.
    next_id: i64,
    is_periodic: bool,
    /// The round informs each watcher that was last told a revision below this one.
    informs_below: i64,
}

impl Round {
    const EMPTY: Self = Self { next_id: i64::MIN, is_periodic: false, informs_below: i64::MIN };
}

/// Decides when the next round after a compaction begins.
#[derive(Debug)]
pub(super) struct CompactionRounds {
    /// The compact revision of the last round.
    compact_revision: i64,
    began_at: Option<Instant>,
    /// The last round has left out a watcher that was not synced.
    is_incomplete: bool,
}

impl CompactionRounds {
    pub(super) fn new(compact_revision: i64) -> Self {
        Self { compact_revision, began_at: None, is_incomplete: false }
    }
}

impl HubCore {
    /// Starts a periodic round. It notifies each watcher that has set `progress_notify`, and was
    /// sent no events since the last such round.
    pub fn notify_progress(&mut self) {
        self.start_rounds(|round| round.is_periodic = true);
    }

    /// Informs the watchers that a compaction has passed, unless the last such round is recent.
    pub fn inform_after_compaction(&mut self, now: Instant) {
        let compact_revision = self.compact_revision;
        let rounds = &mut self.compaction_rounds;
        let is_due = compact_revision > rounds.compact_revision || rounds.is_incomplete;
        let is_paused = rounds.began_at.is_some_and(|began| now - began < COMPACTION_ROUND_PAUSE);
        if !is_due || is_paused || self.view.revision() < compact_revision {
            return;
        }
        *rounds = CompactionRounds { compact_revision, began_at: Some(now), is_incomplete: false };
        self.inform_below(compact_revision);
    }

    /// Informs all synced watchers that were not told the current revision yet.
    pub fn inform_before_stop(&mut self) {
        self.inform_below(i64::MAX);
    }

    pub fn has_running_round(&self) -> bool {
        self.streams.iter().any(|(_, stream)| stream.round.is_some())
    }

    fn inform_below(&mut self, revision: i64) {
        self.start_rounds(|round| {
            round.next_id = i64::MIN;
            round.informs_below = round.informs_below.max(revision);
        });
    }

    /// Starts a round in each stream that has watchers to notify, or extends its running round.
    fn start_rounds(&mut self, extend: impl Fn(&mut Round)) {
        let streams = self.streams.iter();
        let notified = streams.filter(|(_, stream)| !stream.notified_watchers.is_empty());
        let stream_slots: Vec<u32> = notified.map(|(stream_slot, _)| stream_slot).collect();
        for stream_slot in stream_slots {
            extend(self.streams[stream_slot].round.get_or_insert(Round::EMPTY));
            self.schedule(stream_slot);
        }
    }

    /// Records that an answer to a progress request has told `revision` to the stream's watchers.
    pub(super) fn record_progress_answer(&mut self, stream_slot: u32, revision: i64) {
        let stream = &self.streams[stream_slot];
        for position in stream.notified_watchers.iter().filter_map(|id| stream.watchers.get(id)) {
            let watcher = &mut self.groups[position.group].watchers[position.index as usize];
            watcher.told_revision = watcher.told_revision.max(revision);
        }
    }

    /// Continues the stream's round until the chunk is full. A watcher is notified only if it has
    /// been sent all its events, because its client would resume after the notification.
    pub(super) fn send_notifications(&mut self, stream_slot: u32, chunk: &mut ChunkBuilder) {
        let revision = self.view.revision();
        let header = Some(self.header(revision));
        let stream = &mut self.streams[stream_slot];
        let Some(round) = &mut stream.round else { return };
        for id in stream.notified_watchers.range(round.next_id..) {
            if !chunk.has_space() {
                round.next_id = *id;
                return;
            }
            let Some(position) = stream.watchers.get(id) else { continue };
            let group = &mut self.groups[position.group];
            let watcher = &mut group.watchers[position.index as usize];
            let is_idle = round.is_periodic && !mem::take(&mut watcher.had_events);
            let needs_informing = watcher.told_revision < round.informs_below.min(revision);
            let starts_in_future = group.next_revision > revision + 1;
            if group.is_queued {
                self.compaction_rounds.is_incomplete |= needs_informing;
            } else if !starts_in_future && (needs_informing || is_idle && watcher.progress_notify) {
                watcher.told_revision = revision;
                let response = WatchResponse { header, watch_id: *id, ..WatchResponse::default() };
                chunk.push_response(&response);
            }
        }
        stream.round = None;
    }
}
