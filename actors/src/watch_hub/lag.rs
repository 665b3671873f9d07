//! Finds the watchers that are furthest behind.

use std::sync::Arc;
use std::time::Duration;

use super::StreamId;
use super::core::HubCore;
use super::stream::WatcherGroup;
use crate::mvcc::KeyRange;

/// Maximum number of streams in a report.
pub(super) const LAGGING_MAX: usize = 20;

/// The watchers of one stream that have events to be sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LaggingWatchers {
    /// The name of the stream's client.
    pub client: Arc<str>,
    /// The keys of the slowest watcher.
    pub range: KeyRange,
    /// Number of watchers.
    pub watchers: usize,
    /// Number of revisions that the slowest watcher is behind.
    pub revisions: i64,
    /// Age of the oldest revision that the slowest watcher has not been sent.
    pub age: Duration,
    /// True if the stream waits for its client or for the disk, false if it only waits for its
    /// turn.
    pub is_blocked: bool,
}

impl HubCore {
    /// The streams that are furthest behind. `describe` returns a stream's client, and the age of a
    /// revision.
    pub(super) fn lagging(
        &self,
        describe: impl Fn(StreamId, i64) -> (Arc<str>, Duration),
    ) -> Vec<LaggingWatchers> {
        let mut slowest: Vec<&WatcherGroup> = Vec::new();
        for (_, stream) in self.streams.iter() {
            let groups = stream.queued_groups().map(|slot| &self.groups[slot]);
            slowest.extend(groups.min_by_key(|group| group.next_revision));
        }
        slowest.sort_unstable_by_key(|group| group.next_revision);
        slowest.truncate(LAGGING_MAX);
        let mut reports = Vec::with_capacity(slowest.len());
        for group in slowest {
            let stream = &self.streams[group.stream];
            let (client, age) = describe(stream.id, group.next_revision);
            reports.push(LaggingWatchers {
                client,
                range: self.ranges.get(group.range).key_range(),
                watchers: stream.queued_groups().map(|slot| self.groups[slot].watchers.len()).sum(),
                revisions: self.revision() + 1 - group.next_revision,
                age,
                is_blocked: stream.is_blocked,
            });
        }
        reports
    }
}
