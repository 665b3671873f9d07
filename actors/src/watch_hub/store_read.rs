//! Reads events from the store, for watchers that are too far behind to be served from the
//! in-memory event logs.

use std::sync::Arc;

use bytes::Bytes;
use castd_storage::block_file::WaitPolicy;
use castd_storage::mvcc::{EventFilter, PieceLimits, View};
use castd_storage::{InjectedFault, KeyRange, is_injected};

use super::encode::{
    COPIED_BYTES_MAX, ChunkSize, EncodedEvents, encode_event, encode_event_with_prev_kv,
};
use super::options::WatchOptions;
use crate::framework::UnsentBytes;
use crate::messages::watch_hub::ViewSlot;

/// A request to read the next events of an unsynced watcher group from the store.
#[derive(Debug)]
pub(super) struct StoreRead {
    pub(super) view: Arc<View>,
    /// The slot of `view`, for deferred events.
    pub(super) slot: ViewSlot,
    pub(super) unsent: UnsentBytes,
    pub(super) range: KeyRange,
    pub(super) next_revision: i64,
    pub(super) options: WatchOptions,
    pub(super) limits: PieceLimits,
    pub(super) response_bytes_max: usize,
}

/// The result of a [`StoreRead`].
#[derive(Debug)]
pub(super) struct StoreEvents {
    pub(super) range: KeyRange,
    pub(super) next_revision: i64,
    pub(super) options: WatchOptions,
    pub(super) events: EncodedEvents,
    /// `events` contains all matching events from `next_revision` up to and including this
    /// revision.
    pub(super) end_revision: i64,
    /// The store's compact revision when the read began.
    pub(super) compact_revision: i64,
}

impl StoreRead {
    /// Whether `events` come from a read with the same range, options and first revision.
    pub(super) fn matches(&self, events: &StoreEvents) -> bool {
        self.next_revision == events.next_revision
            && self.options == events.options
            && self.range == events.range
    }

    /// Builds the result of this read from the `events` that it found.
    fn result(&self, events: EncodedEvents, end_revision: i64) -> StoreEvents {
        let Self { next_revision, options, .. } = *self;
        StoreEvents {
            range: self.range.clone(),
            next_revision,
            options,
            events,
            end_revision,
            compact_revision: self.view.compact_revision(),
        }
    }

    /// Returns a placeholder for the events of `revision`, which are too large to encode at once.
    /// The task that sends the stream's responses to the client later reads these events from the
    /// store.
    fn defer<W: WaitPolicy>(&self, revision: i64, wait: W) -> Result<StoreEvents, W::Error> {
        // Counting the events takes too long for the hub's thread. With `NoWait` this call fails,
        // and the read is repeated on another thread.
        wait.permission()?;
        let WatchOptions { prev_kv, no_put, no_delete, .. } = self.options;
        let filter =
            EventFilter { revision, range: self.range.clone(), no_put, no_delete, prev_kv };
        let count = filter.count(&self.view);
        Ok(self.result(EncodedEvents::deferred(filter, self.slot.clone(), count), revision))
    }

    /// Reads and encodes the events. With `NoWait`, fails if the read needs the disk, or would take
    /// too long for the hub's thread.
    pub(super) fn run<W: WaitPolicy>(&self, wait: W) -> Result<StoreEvents, W::Error> {
        let Self { view, range, next_revision, options, unsent, .. } = self;
        // The budget may have filled while this read waited for a thread.
        let size = ChunkSize::within(unsent);
        let response_bytes_max = self.response_bytes_max.min(size.read_bytes_max());
        let limits = PieceLimits {
            bytes: size.read_bytes(self.limits.bytes),
            revision_bytes: response_bytes_max,
            ..self.limits
        };
        let changes = view.changes(range, *next_revision, limits, wait)?;
        let is_synced = changes.next > view.revision();
        let has_advanced = changes.next != *next_revision;
        if !has_advanced && !is_synced {
            // The first revision alone exceeds `response_bytes_max`.
            return self.defer(changes.next, wait);
        }
        let finish = |events: &[(i64, Bytes)], end_revision| {
            Ok(self.result(EncodedEvents::new(events, unsent), end_revision))
        };
        let mut events = Vec::new();
        let mut bytes = 0;
        let mut last_revision = 0;
        for record in &changes.records {
            let revision = record.revision.main;
            // Check the size limit again, because events with `prev_kv` can be much larger than the
            // records that were read. Stop only between two revisions.
            if bytes >= limits.bytes && revision != last_revision {
                return finish(&events, last_revision);
            }
            if bytes > COPIED_BYTES_MAX {
                // Copying more takes too long for the hub's thread. With `NoWait` this call fails,
                // and the read is repeated on another thread.
                wait.permission()?;
            }
            last_revision = revision;
            if options.accepts(record.is_tombstone()) {
                let event = if options.prev_kv {
                    encode_event_with_prev_kv(record, view, wait)?
                } else {
                    encode_event(record, None)
                };
                bytes += event.len();
                events.push((revision, event));
            }
            if bytes > response_bytes_max {
                // This revision does not fit, so leave it to the next read. If it has the first
                // events of this read, it is too large by itself and needs a placeholder.
                events.retain(|(event_revision, _)| *event_revision < revision);
                if events.is_empty() {
                    return self.defer(revision, wait);
                }
                return finish(&events, revision - 1);
            }
        }
        // `skipped` is 0 unless a test injects the fault that skips one revision.
        let skipped = i64::from(is_synced && is_injected(InjectedFault::WatchSkipsAtSync));
        let end_revision = changes.next - 1 + skipped;
        finish(&events, end_revision)
    }
}
