//! A watch stream and its watcher groups. Watchers with the same range, options and next
//! revision form a group: their events are read and encoded once.

use std::collections::{BTreeSet, HashMap, VecDeque};

use smallvec::SmallVec;

use super::encode::{ChunkBuilder, EncodedEvents};
use super::notify::Round;
use super::options::WatchOptions;
use super::run_queue::QueueKind;
use super::store_read::StoreEvents;
use crate::messages::watch_hub::{StreamId, WatcherLimit};

/// How much free space a stream's channel must have before the next chunk (a batch of responses) is
/// sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RequiredRoom {
    /// The channel must have room for at least one chunk of responses.
    Any,
    /// The channel must be empty, which limits the memory of queued responses. This is required
    /// after an oversized chunk of responses, and at all times if the hub's shard has many streams.
    All,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Watcher {
    pub(super) id: i64,
    /// The watcher's client would resume after this revision.
    pub(super) told_revision: i64,
    /// Whether the watcher was sent events since the last periodic round of notifications.
    pub(super) had_events: bool,
    /// Whether the watcher has asked for periodic notifications.
    pub(super) progress_notify: bool,
}

/// Watchers of one stream with the same range, options and next revision.
#[derive(Debug)]
pub(super) struct WatcherGroup {
    /// The index of the group's stream in the slab `HubCore::streams`.
    pub(super) stream: u32,
    /// The index of the group's range in the slab of
    /// [`WatchedRanges`](super::watched_range::WatchedRanges).
    pub(super) range: u32,
    pub(super) options: WatchOptions,
    /// Index in the watched range's list of groups.
    pub(super) index_in_range: u32,
    /// The first revision that has not been sent to the watchers, or their start revision if that
    /// is in the future. This field is updated only while `is_queued` is true. Otherwise the group
    /// has no unsent events, and the field may be far behind the hub's revision.
    pub(super) next_revision: i64,
    /// The group has events to read and is in a queue of its stream.
    pub(super) is_queued: bool,
    /// The group is too far behind for the event log and reads from the store. Only set while the
    /// group is queued.
    pub(super) is_unsynced: bool,
    /// Whether the group started at a past revision, and has not yet caught up with the event log.
    /// Such a group gets the events of several revisions in one response.
    pub(super) is_reading_history: bool,
    /// The watchers in the group. Most groups have only one, which needs no heap allocation.
    pub(super) watchers: SmallVec<Watcher, 1>,
}

/// What the watchers of a group have in common, apart from their next revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct GroupKey {
    /// The index of the watched range in the slab of
    /// [`WatchedRanges`](super::watched_range::WatchedRanges).
    pub(super) range: u32,
    pub(super) options: WatchOptions,
}

/// The lookup key of an unsynced group that has not read any events yet. A new watcher with the
/// same range, options and start revision uses this key to find the group and join it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct StartKey {
    pub(super) group: GroupKey,
    pub(super) start_revision: i64,
}

impl WatcherGroup {
    pub(super) fn key(&self) -> GroupKey {
        GroupKey { range: self.range, options: self.options }
    }

    /// The group's key in [`Stream::unstarted_groups`].
    pub(super) fn start_key(&self) -> StartKey {
        StartKey { group: self.key(), start_revision: self.next_revision }
    }

    /// Whether the group has no unsent events, and continues exactly at `next_revision`.
    pub(super) fn is_synced_at(&self, next_revision: i64, hub_revision: i64) -> bool {
        if self.is_queued {
            return false;
        }
        // `self.next_revision` is out of date while the group has no unsent events. The group then
        // continues after `hub_revision`, unless it starts in the future.
        let continues_at = self.next_revision.max(hub_revision + 1);
        continues_at == next_revision
    }

    /// Returns the kind of queue in which this group waits when it has unsent events.
    pub(super) fn queue_kind(&self) -> QueueKind {
        if self.is_unsynced { QueueKind::Unsynced } else { QueueKind::Synced }
    }
}

/// Events that are being sent to the watchers of a group. Until all watchers have these events, the
/// group stays at the front of its queue and the stream sends no other events.
#[derive(Debug)]
pub(super) struct Delivery {
    /// The index of the watcher group in the slab `HubCore::groups`.
    pub(super) group: u32,
    pub(super) events: EncodedEvents,
    /// After this delivery, the group has been sent all its events up to and including this
    /// revision.
    pub(super) end_revision: i64,
    /// True if the events of all revisions go into one response, false if each revision gets its
    /// own response.
    pub(super) is_merged: bool,
    /// Number of watchers that have already been sent the events. They come first in the group's
    /// list of watchers.
    pub(super) served: u32,
}

/// Where a watcher is stored.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatcherPosition {
    /// The index of the watcher's group in the slab `HubCore::groups`.
    pub(super) group: u32,
    /// Index in the group's list of watchers.
    pub(super) index: u32,
}

/// The progress requests of a stream that have no response yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProgressRequests {
    /// The store's revision when the oldest unanswered request arrived. A response is due once the
    /// stream has been sent all events up to this revision.
    pub(super) first_revision: i64,
    /// The store's revision when the newest unanswered request arrived.
    pub(super) last_revision: i64,
}

impl ProgressRequests {
    /// A single request that arrived when the store was at `revision`.
    pub(super) fn at(revision: i64) -> Self {
        Self { first_revision: revision, last_revision: revision }
    }
}

/// The hub's state for one watch stream.
#[derive(Debug)]
pub(super) struct Stream {
    pub(super) id: StreamId,
    pub(super) connection: u64,
    pub(super) limit: Option<Box<dyn WatcherLimit>>,
    pub(super) watchers: HashMap<i64, WatcherPosition>,
    /// Ids of the watchers that were canceled by a compaction. A cancel request for such an id
    /// still gets a response.
    pub(super) compacted_watchers: BTreeSet<i64>,
    /// For each combination of range and options, the slab index of its *main group*. Any other
    /// group with the same combination is merged with the main group once it has caught up.
    pub(super) main_groups: HashMap<GroupKey, u32>,
    /// Two queues of the watcher groups that have unsent events: one for synced groups and one for
    /// unsynced groups. The array is indexed by [`QueueKind`], and the entries are slab indexes.
    queues: [VecDeque<u32>; 2],
    /// The slab indexes of the unsynced groups that have not read from the store yet. A new watcher
    /// joins such a group if it has the same range, options and start revision.
    pub(super) unstarted_groups: HashMap<StartKey, u32>,
    /// The events that are currently being sent to the watchers of one group.
    pub(super) delivery: Option<Delivery>,
    /// Events that another thread has read from the disk for an unsynced group. They are kept until
    /// the hub next serves that group.
    pub(super) from_disk: Option<Box<StoreEvents>>,
    /// Unsent responses to create and cancel requests. They are sent before events.
    pub(super) control_responses: ChunkBuilder,
    pub(super) progress_requests: Option<ProgressRequests>,
    /// The highest header revision of all responses with events so far. A progress response must
    /// not report an older revision: etcd's Go client would resume from the older revision, and
    /// receive events twice.
    pub(super) newest_sent: i64,
    /// No watcher of the stream has a start revision above this one. The value may be too high
    /// after a watcher was canceled.
    pub(super) latest_start: i64,
    /// The watchers that may get progress notifications.
    pub(super) notified_watchers: BTreeSet<i64>,
    /// The running round of progress notifications.
    pub(super) round: Option<Round>,
    /// Whether the stream is waiting to be served in the hub's synced run queue, and in its
    /// unsynced run queue. Indexed by [`QueueKind`].
    pub(super) is_scheduled: [bool; 2],
    /// The stream waits for room in its channel, or for events from the disk.
    pub(super) is_blocked: bool,
    /// How much free space the stream's channel must have before more responses are sent.
    pub(super) required_room: RequiredRoom,
    next_id: i64,
}

impl Stream {
    /// Forgets a watcher, and returns where its group has it. Returns `None` if the id is unknown.
    pub(super) fn remove_watcher(&mut self, id: i64) -> Option<WatcherPosition> {
        let position = self.watchers.remove(&id)?;
        self.notified_watchers.remove(&id);
        if let Some(limit) = &mut self.limit {
            limit.remove();
        }
        Some(position)
    }

    pub(super) fn new(id: StreamId, connection: u64, limit: Option<Box<dyn WatcherLimit>>) -> Self {
        Self {
            id,
            connection,
            limit,
            watchers: HashMap::new(),
            compacted_watchers: BTreeSet::new(),
            main_groups: HashMap::new(),
            queues: Default::default(),
            unstarted_groups: HashMap::new(),
            delivery: None,
            from_disk: None,
            control_responses: ChunkBuilder::default(),
            progress_requests: None,
            newest_sent: 0,
            latest_start: 0,
            notified_watchers: BTreeSet::new(),
            round: None,
            is_scheduled: [false; 2],
            is_blocked: false,
            required_room: RequiredRoom::Any,
            next_id: 0,
        }
    }

    /// Whether the stream has something to send when it is served from the run queue of this
    /// `kind`. `revision` is the hub's current revision.
    ///
    /// Responses to create, cancel and progress requests are sent from the synced run queue. But
    /// while the stream has unsynced groups with unsent events, a progress request is answered when
    /// these groups are served.
    pub(super) fn has_work(&self, kind: QueueKind, revision: i64) -> bool {
        if !self.queue(kind).is_empty() {
            return true;
        }
        if kind == QueueKind::Unsynced {
            return false;
        }
        if !self.control_responses.is_empty() || self.round.is_some() {
            return true;
        }
        let Some(requests) = self.progress_requests else { return false };
        let has_reached_requested_revision = requests.first_revision <= revision;
        has_reached_requested_revision && self.queue(QueueKind::Unsynced).is_empty()
    }

    /// The synced or the unsynced groups that have unsent events, as slab indexes.
    pub(super) fn queue(&self, kind: QueueKind) -> &VecDeque<u32> {
        &self.queues[kind as usize]
    }

    pub(super) fn queue_mut(&mut self, kind: QueueKind) -> &mut VecDeque<u32> {
        &mut self.queues[kind as usize]
    }

    /// Removes `group`, whose slab index is `slot`, from `unstarted_groups`. Once a group has
    /// started to read, new watchers with its original start revision can no longer join it.
    pub(super) fn mark_started(&mut self, group: &WatcherGroup, slot: u32) {
        let start = group.start_key();
        if self.unstarted_groups.get(&start) == Some(&slot) {
            self.unstarted_groups.remove(&start);
            if self.unstarted_groups.is_empty() {
                self.unstarted_groups.shrink_to_fit();
            }
        }
    }

    /// The slab indexes of all groups that have unsent events.
    pub(super) fn queued_groups(&self) -> impl Iterator<Item = u32> {
        self.queues.iter().flatten().copied()
    }

    /// Returns a new watch id, and skips the ids that are in use on this stream.
    pub(super) fn allocate_id(&mut self) -> i64 {
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        let id = self.next_id;
        self.next_id += 1;
        id
    }
}
