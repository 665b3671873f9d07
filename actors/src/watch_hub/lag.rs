//! Finds the watchers that are furthest behind.

use std::sync::Arc;
use std::time::Duration;

use super::core::HubCore;
use super::stream::WatcherGroup;
use crate::messages::watch_hub::{LAGGING_MAX, LaggingWatchers, StreamId};

impl HubCore {
    /// Reports the streams that are furthest behind, the slowest first. `describe(stream,
    /// revision)` must return the name of the stream's client, and the time since the revision
    /// arrived.
    pub(super) fn lagging(
        &self,
        describe: impl Fn(StreamId, i64) -> (Arc<str>, Duration),
    ) -> Vec<LaggingWatchers> {
        // Collect the slowest watcher group of each stream.
        let mut slowest: Vec<&WatcherGroup> = Vec::new();
        for (_, stream) in self.streams.iter() {
            let groups = stream.queued_groups().map(|slot| &self.groups[slot]);
            if let Some(group) = groups.min_by_key(|group| group.next_revision) {
                slowest.push(group);
            }
        }
        slowest.sort_unstable_by_key(|group| group.next_revision);
        slowest.truncate(LAGGING_MAX);
        let mut reports = Vec::with_capacity(slowest.len());
        for group in slowest {
            let stream = &self.streams[group.stream];
            let (client, age) = describe(stream.id, group.next_revision);
            let queued_groups = stream.queued_groups().map(|slot| &self.groups[slot]);
            reports.push(LaggingWatchers {
                client,
                range: self.ranges.get(group.range).key_range(),
                watchers: queued_groups.map(|queued| queued.watchers.len()).sum(),
                revisions: self.revision() + 1 - group.next_revision,
                age,
                is_blocked: stream.is_blocked,
            });
        }
        reports
    }
}
