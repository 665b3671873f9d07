//! Encodes the watch events of one revision piece by piece, as a part of a [`MessagePlan`].

use castd_proto::mvccpb::Event;
use castd_proto::mvccpb::event::EventType;
use prost::Message;

use super::{MessagePlan, PIECE_BYTES, Part, Position, field_bytes, pair_bytes};
use crate::block_file::MayWait;
use crate::damage::Damage;
use crate::mvcc::block::Slot;
use crate::mvcc::log::LogBlock;
use crate::mvcc::record::Record;
use crate::mvcc::view::View;
use crate::{KeyRange, Revision};

/// The protobuf field number of `WatchResponse.events`.
const EVENTS: u32 = 11;

/// Selects the events of one revision that a watcher receives.
#[derive(Clone, Debug)]
pub struct EventFilter {
    /// The revision whose events are selected.
    pub revision: i64,
    /// The watched keys.
    pub range: KeyRange,
    /// Whether puts are left out.
    pub no_put: bool,
    /// Whether deletions are left out.
    pub no_delete: bool,
    /// Whether each event includes the previous key-value pair.
    pub prev_kv: bool,
}

/// The events of one fragment of a watch response: the first `count` events at or after revision
/// `first` that pass `filter`.
#[derive(Debug)]
pub(super) struct Events {
    filter: EventFilter,
    first: Revision,
    count: usize,
}

/// An event whose values are not read yet.
struct FoundEvent<'a> {
    revision: Revision,
    kind: EventType,
    /// The location of the event's record.
    location: Slot<'a>,
    /// The location of the key's previous record, if the event includes it.
    previous: Option<Slot<'a>>,
}

impl FoundEvent<'_> {
    /// Encoded size of the event as a field of `WatchResponse`.
    fn size_bytes(&self) -> u64 {
        let kind_bytes = Event { r#type: self.kind.into(), ..Event::default() }.encoded_len();
        let has_value = true;
        let prev_kv_bytes = self.previous.map_or(0, |previous| pair_bytes(previous, has_value));
        let kv_bytes = pair_bytes(self.location, has_value);
        field_bytes(kind_bytes + kv_bytes + prev_kv_bytes) as u64
    }
}

impl EventFilter {
    /// Number of events in `view` that pass this filter.
    pub fn count(&self, view: &View) -> usize {
        self.find(view, Revision::start_of(self.revision)).count()
    }

    /// Divides the events into fragments, and returns for each fragment a plan that encodes the
    /// `events` field of a `WatchResponse`. A fragment takes at most `fragment_bytes`, unless it
    /// consists of a single larger event.
    pub fn plan(&self, view: &View, fragment_bytes: u64) -> Vec<MessagePlan> {
        let mut fragments: Vec<(u64, Events)> = Vec::new();
        for event in self.find(view, Revision::start_of(self.revision)) {
            let event_bytes = event.size_bytes();
            match fragments.last_mut() {
                Some((bytes, events)) if *bytes + event_bytes <= fragment_bytes => {
                    *bytes += event_bytes;
                    events.count += 1;
                }
                _ => {
                    let events = Events { filter: self.clone(), first: event.revision, count: 1 };
                    fragments.push((event_bytes, events));
                }
            }
        }
        let to_plan = |(size_bytes, events)| MessagePlan {
            parts: vec![Part::Events(Box::new(events))],
            size_bytes,
            // A compaction to `self.revision` would free the pairs that the events need for
            // `prev_kv`.
            required_revision: self.revision - 1,
        };
        fragments.into_iter().map(to_plan).collect()
    }

    /// The events that pass this filter, in order, starting at the change `from`.
    fn find<'a>(&'a self, view: &'a View, from: Revision) -> impl Iterator<Item = FoundEvent<'a>> {
        // The locations of a block's records at or after `from`.
        let locations = move |LogBlock { block, .. }: &'a LogBlock| {
            (block.lower_bound(from)..block.len()).map(move |slot| (&**block, slot))
        };
        view.log
            .blocks_from(from)
            .take_while(|entry| entry.block.first().main <= self.revision)
            .filter(|entry| entry.block.may_have_keys_in(&self.range))
            .flat_map(locations)
            .take_while(|(block, slot)| block.revision(*slot).main == self.revision)
            .filter(|(block, slot)| self.range.contains(block.key(*slot)))
            .filter_map(move |location| self.event_at(view, location))
    }

    /// The event for the record at `location`; `None` if the filter leaves it out.
    fn event_at<'a>(&self, view: &'a View, location: Slot<'a>) -> Option<FoundEvent<'a>> {
        let (block, slot) = location;
        let record = block.record_keys(slot);
        let is_deletion = record.is_tombstone();
        let is_left_out = if is_deletion { self.no_delete } else { self.no_put };
        if is_left_out {
            return None;
        }
        let kind = if is_deletion { EventType::Delete } else { EventType::Put };
        // A put with version 1 creates the key, so it has no previous key-value pair.
        let has_previous = self.prev_kv && record.version != 1;
        let previous = if has_previous { view.slot(record.previous) } else { None };
        Some(FoundEvent { revision: record.revision, kind, location, previous })
    }
}

impl Events {
    /// Appends events to `piece` until it is full, and advances `at`. Returns true once the last
    /// event is appended.
    pub(super) fn read(
        &self,
        view: &View,
        at: &mut Position,
        piece: &mut Vec<u8>,
        wait: MayWait,
    ) -> Result<bool, Damage> {
        let read_pair =
            |(block, slot): Slot<'_>| block.record(slot, wait).map(Record::into_key_value);
        let mut events = self.filter.find(view, at.next_revision.unwrap_or(self.first));
        while piece.len() < PIECE_BYTES && at.done < self.count {
            let found = events.next().expect("the view has all events of the plan");
            let kv = Some(read_pair(found.location)?);
            let previous =
                found.previous.map(|(block, slot)| view.log.read_with_prefetch(block, slot, wait));
            let prev_kv = previous.transpose()?.map(Record::into_key_value);
            let event = Event { r#type: found.kind.into(), kv, prev_kv };
            prost::encoding::message::encode(EVENTS, &event, piece);
            at.next_revision = Some(found.revision.successor());
            at.done += 1;
        }
        Ok(at.done == self.count)
    }
}
