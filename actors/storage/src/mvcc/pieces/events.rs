//! Encodes the watch events of one revision piece by piece, as a part of a [`MessagePlan`].

use castd_proto::mvccpb::Event;
use castd_proto::mvccpb::event::EventType;
use prost::Message;

use super::{MessagePlan, PIECE_BYTES, Part, Position, field_bytes, pair_bytes};
use crate::block_file::MayWait;
use crate::mvcc::block::Slot;
use crate::mvcc::log::LogBlock;
use crate::mvcc::view::View;
use crate::{KeyRange, Revision};

/// Field `events` of `WatchResponse`.
const EVENTS: u32 = 11;

/// Selects the events of one revision that a watcher receives.
#[derive(Clone, Debug)]
pub struct EventFilter {
    /// The revision.
    pub revision: i64,
    /// The watched keys.
    pub range: KeyRange,
    /// Whether puts are left out.
    pub no_put: bool,
    /// Whether deletions are left out.
    pub no_delete: bool,
    /// Whether events have the previous pair.
    pub prev_kv: bool,
}

/// The events of one fragment: the first `count` events that pass `filter`, from revision `first`
/// on.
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
    pair: Slot<'a>,
    previous: Option<Slot<'a>>,
}

impl FoundEvent<'_> {
    fn size_bytes(&self) -> u64 {
        let kind_bytes = Event { r#type: self.kind.into(), ..Event::default() }.encoded_len();
        let previous_bytes = self.previous.map_or(0, |pair| pair_bytes(pair, true));
        field_bytes(kind_bytes + pair_bytes(self.pair, true) + previous_bytes) as u64
    }
}

impl EventFilter {
    /// Number of events.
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
        let plan = |(size_bytes, events)| MessagePlan {
            parts: vec![Part::Events(Box::new(events))],
            size_bytes,
            // A compaction to `self.revision` would free the pairs that the events need for
            // `prev_kv`.
            required_revision: self.revision - 1,
        };
        fragments.into_iter().map(plan).collect()
    }

    /// The events that pass this filter, in order, starting at the change `from`.
    fn find<'a>(&'a self, view: &'a View, from: Revision) -> impl Iterator<Item = FoundEvent<'a>> {
        let slots = move |LogBlock { block, .. }: &'a LogBlock| {
            (block.lower_bound(from)..block.len()).map(move |slot| (&**block, slot))
        };
        view.log
            .blocks_from(from)
            .take_while(|entry| entry.block.first().main <= self.revision)
            .filter(|entry| entry.block.may_have_keys_in(&self.range))
            .flat_map(slots)
            .take_while(|(block, slot)| block.revision(*slot).main == self.revision)
            .filter(|(block, slot)| self.range.contains(block.key(*slot)))
            .filter_map(move |pair| self.event_at(view, pair))
    }

    /// The event of a record; `None` if the filter leaves it out.
    fn event_at<'a>(&self, view: &'a View, pair: Slot<'a>) -> Option<FoundEvent<'a>> {
        let (block, slot) = pair;
        let record = block.record_keys(slot);
        let is_deletion = record.is_tombstone();
        let is_left_out = if is_deletion { self.no_delete } else { self.no_put };
        if is_left_out {
            return None;
        }
        let kind = if is_deletion { EventType::Delete } else { EventType::Put };
        let has_previous = self.prev_kv && record.version != 1;
        let previous = if has_previous { view.slot(record.previous) } else { None };
        Some(FoundEvent { revision: record.revision, kind, pair, previous })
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
    ) -> bool {
        let read = |(block, slot): Slot<'_>| {
            let Ok(record) = block.record(slot, wait);
            record.into_key_value()
        };
        let mut events = self.filter.find(view, at.next_revision.unwrap_or(self.first));
        while piece.len() < PIECE_BYTES && at.done < self.count {
            let found = events.next().expect("the view has all events of the plan");
            let kv = Some(read(found.pair));
            let prev_kv = found.previous.map(read);
            prost::encoding::message::encode(
                EVENTS,
                &Event { r#type: found.kind.into(), kv, prev_kv },
                piece,
            );
            at.next_revision = Some(found.revision.successor());
            at.done += 1;
        }
        at.done == self.count
    }
}
