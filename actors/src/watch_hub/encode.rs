//! Encoding of watch responses.
//!
//! A response consists of a header, the watcher's id and the events. All watchers of a group get
//! the same events, so the events are encoded only once. The encoded bytes are then appended to the
//! header and id of each watcher. This works because an encoded protobuf message is the
//! concatenation of its fields.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{BufMut, Bytes, BytesMut};
use castd_proto::etcdserverpb::{ResponseHeader, WatchResponse};
use castd_proto::mvccpb::Event;
use castd_proto::mvccpb::event::EventType;
use castd_storage::block_file::{NoWait, WaitPolicy};
use castd_storage::mvcc::{EventFilter, Record, View};
use castd_storage::prefix::KeyPrefix;
use prost::Message;
use prost::encoding::{encode_varint, encoded_len_varint};

use crate::framework::UnsentBytes;
use crate::messages::watch_hub::{
    Chunk, DeferredEvents, EventBlock, EventCounts, PREFIX_BYTES, ViewSlot,
};

/// Usual size of a chunk: about one HTTP/2 frame.
pub(super) const CHUNK_BYTES: usize = 16 * 1024;

/// Target for the total size of the events that one watcher gets in one chunk. A read may exceed
/// this size to complete a revision, because the events of one revision are sent together.
pub(super) const RESPONSE_EVENTS_BYTES: usize = CHUNK_BYTES - 256;

/// The size of a chunk while the budget for unsent bytes is full.
const SMALL_CHUNK_BYTES: usize = 2 * 1024;

/// Chunks are small while the budget for unsent bytes is full. A client that stops reading then
/// holds about as much memory as its stream needs anyway.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum ChunkSize {
    #[default]
    Usual,
    Small,
}

impl ChunkSize {
    pub(super) fn within(unsent: &UnsentBytes) -> Self {
        if unsent.has_room() { Self::Usual } else { Self::Small }
    }

    fn bytes(self) -> usize {
        match self {
            Self::Usual => CHUNK_BYTES,
            Self::Small => SMALL_CHUNK_BYTES,
        }
    }

    fn zero_copy_bytes_min(self) -> usize {
        match self {
            Self::Usual => ZERO_COPY_BYTES_MIN,
            Self::Small => SMALL_CHUNK_BYTES / 2,
        }
    }

    /// The size at which a read of events ends with the current revision.
    pub(super) fn read_bytes(self, usual: usize) -> usize {
        match self {
            Self::Usual => usual,
            Self::Small => usual.min(SMALL_CHUNK_BYTES),
        }
    }

    /// The size that a read of events must not exceed. A larger revision is deferred.
    pub(super) fn read_bytes_max(self) -> usize {
        match self {
            Self::Usual => usize::MAX,
            Self::Small => CHUNK_BYTES,
        }
    }
}

/// If the events of a response total at least this size, the chunk refers to their buffer instead
/// of copying it. Smaller events are copied into the chunk's own buffer, because that is cheaper
/// than an additional buffer.
const ZERO_COPY_BYTES_MIN: usize = 4 * 1024;

/// Maximum total size of the `prev_kv` pairs that the hub copies on its own thread, for one batch
/// or one read. The limit is needed because a single range deletion can return the whole store as
/// `prev_kv` pairs.
pub(super) const COPIED_BYTES_MAX: usize = 4 << 20;

/// Upper bound for the size of a response without its events.
const RESPONSE_OVERHEAD_BYTES: usize = 80;

// Protobuf tags of the fields of WatchResponse: `field_number << 3 | wire_type`. Wire type 0 is a
// varint, and wire type 2 is length-delimited.
const HEADER_TAG: u8 = 1 << 3 | 2;
const WATCH_ID_TAG: u8 = 2 << 3;
const FRAGMENT_TAG: u8 = 7 << 3;
const EVENTS_TAG: u8 = 11 << 3 | 2;

/// The compression flag of an uncompressed gRPC message.
const UNCOMPRESSED: u8 = 0;

impl EventBlock {
    /// The encoded event of the record at `index`, without `prev_kv`.
    pub(super) fn plain(&self, index: usize) -> Bytes {
        self.plain[index].get_or_init(|| encode_event(&self.records[index], None)).clone()
    }

    /// The encoded event of the record at `index`, with the previous key-value pair read from
    /// `view`. Returns `None` if reading that pair needs the disk, or if this block has already
    /// copied more than [`COPIED_BYTES_MAX`] of previous pairs.
    pub(super) fn with_prev_kv(&self, index: usize, view: &View) -> Option<Bytes> {
        let encode = || {
            if self.copied_bytes.load(Ordering::Relaxed) > COPIED_BYTES_MAX {
                return None;
            }
            let record = &self.records[index];
            let event = encode_event_with_prev_kv(record, view, NoWait).ok()?;
            // The event's size without the new value approximates the size of `prev_kv`.
            let prev_kv_bytes = event.len() - record.value.len();
            self.copied_bytes.fetch_add(prev_kv_bytes, Ordering::Relaxed);
            Some(event)
        };
        self.with_prev_kv[index].get_or_init(encode).clone()
    }
}

/// Encodes the event of `record` with `prev_kv`. The previous key-value pair is read from `view`.
pub(super) fn encode_event_with_prev_kv<W: WaitPolicy>(
    record: &Record,
    view: &View,
    wait: W,
) -> Result<Bytes, W::Error> {
    let previous = view.previous_record(record, wait)?;
    Ok(encode_event(record, previous.as_ref()))
}

/// Encodes an event as an element of [`WatchResponse::events`].
pub(super) fn encode_event(record: &Record, previous: Option<&Record>) -> Bytes {
    let kind = if record.is_tombstone() { EventType::Delete } else { EventType::Put };
    let event = Event {
        r#type: kind as i32,
        kv: Some(record.to_key_value()),
        prev_kv: previous.map(Record::to_key_value),
    };
    let length = event.encoded_len();
    let mut bytes = BytesMut::with_capacity(1 + encoded_len_varint(length as u64) + length);
    bytes.put_u8(EVENTS_TAG);
    encode_varint(length as u64, &mut bytes);
    event.encode_raw(&mut bytes);
    bytes.freeze()
}

/// Events that were read for a watcher group, from an event log or from the store.
#[derive(Clone, Debug)]
pub(super) struct FoundEvents {
    pub(super) events: EncodedEvents,
    /// `events` contains all of the group's unsent events up to and including this revision.
    pub(super) end_revision: i64,
}

/// Marks where one event ends in the buffer of [`EncodedEvents`].
#[derive(Clone, Copy, Debug)]
struct EventEnd {
    /// The offset after the event's last byte.
    offset: usize,
    /// The event's revision.
    revision: i64,
}

/// Describes a revision whose events are too large in total for the hub to encode.
#[derive(Debug)]
struct LargeRevision {
    filter: EventFilter,
    view: ViewSlot,
    /// Number of events.
    count: usize,
}

/// A sequence of encoded events in one buffer. A watcher gets all of them in the same chunk.
#[derive(Clone, Debug, Default)]
pub(super) struct EncodedEvents {
    bytes: Bytes,
    /// The end of each event in `bytes`.
    ends: Vec<EventEnd>,
    /// Number of distinct revisions in `ends`.
    revisions: usize,
    /// Set if the events are too large for the hub to encode. `bytes` is then empty. The receiver
    /// of the chunk reads the events from the store instead.
    deferred: Option<Arc<LargeRevision>>,
}

impl EncodedEvents {
    /// Concatenates encoded events, each given with its revision. If there is only one event, its
    /// buffer is shared instead of copied. The events count in `unsent` until all watchers have them.
    pub(super) fn new(events: &[(i64, Bytes)], unsent: &UnsentBytes) -> Self {
        let mut ends = Vec::with_capacity(events.len());
        let mut size_bytes = 0;
        for (revision, event) in events {
            size_bytes += event.len();
            ends.push(EventEnd { offset: size_bytes, revision: *revision });
        }
        let bytes = match events {
            [(_, only)] => only.clone(),
            events => {
                let mut bytes = BytesMut::with_capacity(size_bytes);
                for (_, event) in events {
                    bytes.put_slice(event);
                }
                bytes.freeze()
            }
        };
        let revisions = count_revisions(&ends);
        Self { bytes: unsent.hold(bytes), ends, revisions, deferred: None }
    }

    /// Creates a placeholder for `count` events that are too large for the hub to encode. The
    /// receiver of the chunk uses `filter` to read them from the store.
    pub(super) fn deferred(filter: EventFilter, view: ViewSlot, count: usize) -> Self {
        if count == 0 {
            return Self::default();
        }
        Self { deferred: Some(Arc::new(LargeRevision { filter, view, count })), ..Self::default() }
    }

    /// Returns the events at or after `revision`. The result shares its bytes with `self`.
    pub(super) fn since(&self, revision: i64) -> Self {
        let skipped_count = self.ends.partition_point(|end| end.revision < revision);
        let (skipped, rest) = self.ends.split_at(skipped_count);
        let skipped_bytes = skipped.last().map_or(0, |end| end.offset);
        let shift_offset = |end: &EventEnd| EventEnd { offset: end.offset - skipped_bytes, ..*end };
        Self {
            bytes: self.bytes.slice(skipped_bytes..),
            ends: rest.iter().map(shift_offset).collect(),
            revisions: count_revisions(rest),
            deferred: self.deferred.clone().filter(|large| large.filter.revision >= revision),
        }
    }

    /// Whether the events may be sent in a chunk of this size.
    pub(super) fn fit(&self, size: ChunkSize) -> bool {
        let usual_bytes = size.read_bytes(usize::MAX).saturating_mul(2);
        self.bytes.len() <= usual_bytes
            || self.revisions == 1 && self.bytes.len() <= size.read_bytes_max()
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes.len() + size_of_val(&self.ends[..])
    }

    /// The revision of the last event, if there are events.
    pub(super) fn last_revision(&self) -> Option<i64> {
        match &self.deferred {
            Some(large) => Some(large.filter.revision),
            None => self.ends.last().map(|end| end.revision),
        }
    }

    /// Number of events.
    pub(super) fn count(&self) -> usize {
        match &self.deferred {
            Some(large) => large.count,
            None => self.ends.len(),
        }
    }

    /// Number of distinct revisions of the encoded events.
    pub(super) fn revisions(&self) -> usize {
        self.revisions
    }

    /// An upper bound for the total size of the responses that carry these events to one watcher.
    /// The additional headers of a fragmented response are not counted.
    fn size_bytes(&self, layout: &Layout) -> usize {
        let responses = if layout.is_merged { 1 } else { self.revisions };
        responses * RESPONSE_OVERHEAD_BYTES + self.bytes.len()
    }
}

/// Number of distinct revisions among these events.
fn count_revisions(ends: &[EventEnd]) -> usize {
    ends.chunk_by(|one, next| one.revision == next.revision).count()
}

/// How the events of a watcher are divided into responses.
#[derive(Clone, Copy, Debug)]
pub(super) struct Layout {
    /// The response header. Its revision is used only if `is_merged` is set. Otherwise each
    /// response gets the revision of its own events.
    pub(super) header: ResponseHeader,
    /// True if the events of all revisions go into one response, false if each revision gets its
    /// own response.
    pub(super) is_merged: bool,
    /// If set, a response whose events exceed this size is split into fragments. A fragment exceeds
    /// this size only if it consists of a single event.
    pub(super) fragment_bytes: Option<usize>,
}

/// Caches the encoding of the most recently used response header.
#[derive(Debug)]
pub(super) struct EncodedHeader {
    header: ResponseHeader,
    bytes: Vec<u8>,
}

impl EncodedHeader {
    pub(super) fn new(header: &ResponseHeader) -> Self {
        let mut encoded = Self { header: *header, bytes: Vec::new() };
        encoded.encode();
        encoded
    }

    /// Returns the encoding of `header`, with its revision replaced by `revision`. Encodes again
    /// only if the result differs from the cached header.
    fn get(&mut self, header: &ResponseHeader, revision: i64) -> &[u8] {
        let header = ResponseHeader { revision, ..*header };
        if self.header != header {
            self.header = header;
            self.encode();
        }
        &self.bytes
    }

    /// Encodes `self.header` into `self.bytes`, as the protobuf field `WatchResponse::header`.
    fn encode(&mut self) {
        self.bytes.clear();
        self.bytes.push(HEADER_TAG);
        encode_varint(self.header.encoded_len() as u64, &mut self.bytes);
        self.header.encode_raw(&mut self.bytes);
    }
}

/// Collects responses for one chunk.
#[derive(Debug, Default)]
pub(super) struct ChunkBuilder {
    pub(super) size: ChunkSize,
    parts: Vec<Bytes>,
    buffer: BytesMut,
    size_bytes: usize,
    responses: u32,
    has_events: bool,
    deferred: Option<Box<DeferredEvents>>,
    events: EventCounts,
}

impl ChunkBuilder {
    pub(super) fn has_space(&self) -> bool {
        self.size_bytes < self.size.bytes()
    }

    /// Whether events may be added. A chunk that has no events yet accepts them even when it is
    /// full. Without this exception, responses to create and cancel requests could fill every
    /// chunk, and no events would be sent.
    pub(super) fn accepts_events(&self) -> bool {
        self.has_space() || !self.has_events
    }

    pub(super) fn is_empty(&self) -> bool {
        self.responses == 0 && self.deferred.is_none()
    }

    /// Whether a single response has made the chunk much larger than usual.
    pub(super) fn is_large(&self) -> bool {
        self.size_bytes > 4 * CHUNK_BYTES
    }

    /// Reserves buffer space for sending `events` to `watchers` watchers, or to as many as fit into
    /// the chunk. Reserves nothing for large events, because they are not copied into the buffer.
    pub(super) fn reserve(&mut self, events: &EncodedEvents, layout: &Layout, watchers: usize) {
        let bytes_per_watcher = events.size_bytes(layout);
        if events.bytes.len() < self.size.zero_copy_bytes_min() {
            let needed_bytes = bytes_per_watcher.saturating_mul(watchers);
            let free_bytes = self.size.bytes().saturating_sub(self.size_bytes);
            // Allow for at least one watcher, even if the chunk is full.
            let allowed_bytes = free_bytes.max(bytes_per_watcher);
            self.buffer.reserve(needed_bytes.min(allowed_bytes));
        }
    }

    /// Adds the responses that carry `events` to one watcher. Returns false, and adds nothing, if
    /// the chunk has no space.
    ///
    /// All fragments of a response are added together, because etcd's Go client loses events if
    /// another response arrives between two fragments.
    pub(super) fn push_events(
        &mut self,
        encoded_header: &mut EncodedHeader,
        watch_id: i64,
        events: &EncodedEvents,
        layout: &Layout,
    ) -> bool {
        let is_full =
            self.has_events && self.size_bytes + events.size_bytes(layout) > self.size.bytes();
        if is_full || self.deferred.is_some() {
            return false;
        }
        self.has_events = true;
        let Layout { header, is_merged, fragment_bytes } = *layout;
        if let Some(LargeRevision { filter, view, .. }) = events.deferred.as_deref() {
            let header = ResponseHeader { revision: filter.revision, ..header };
            let filter = filter.clone();
            let view = view.clone();
            self.deferred =
                Some(Box::new(DeferredEvents { header, watch_id, filter, view, fragment_bytes }));
            // Deferred events must come last in their chunk, so mark the chunk as full.
            self.size_bytes += CHUNK_BYTES;
            return true;
        }
        let mut push_response = |revision: i64, range: Range<usize>, has_more_fragments: bool| {
            let header = encoded_header.get(&header, revision);
            self.push_event_response(header, watch_id, &events.bytes, range, has_more_fragments);
        };
        if is_merged && fragment_bytes.is_none() {
            push_response(header.revision, 0..events.bytes.len(), false);
            return true;
        }
        // Split the events into responses. `begin..end` are the bytes collected for the next
        // response, and `last_revision` is the revision of the last collected event.
        let mut begin = 0;
        let mut end = 0;
        let mut last_revision = 0;
        for event in &events.ends {
            let has_collected = end > begin;
            let needs_own_response = event.revision != last_revision && !is_merged;
            if has_collected && needs_own_response {
                push_response(last_revision, begin..end, false);
                begin = end;
            } else if has_collected && fragment_bytes.is_some_and(|max| event.offset - begin > max)
            {
                // The event does not fit, so end the fragment before it. The fragment's header gets
                // the newest revision that has no events left to send.
                let complete_revision = last_revision.min(event.revision - 1);
                push_response(complete_revision, begin..end, true);
                begin = end;
            }
            end = event.offset;
            last_revision = event.revision;
        }
        let revision = if is_merged { header.revision } else { last_revision };
        push_response(revision, begin..end, false);
        true
    }

    /// Counts added events for the metrics. `prefix` is the key prefix of the watched range.
    pub(super) fn count_events(&mut self, prefix: KeyPrefix, added: usize) {
        let added = u32::try_from(added).unwrap_or(u32::MAX);
        if let Some((last_prefix, count)) = self.events.last_mut()
            && *last_prefix == prefix
        {
            *count = count.saturating_add(added);
        } else if added > 0 {
            self.events.push((prefix, added));
        }
    }

    /// Adds one response, which consists of the encoded `header`, the watch id and `events[range]`.
    fn push_event_response(
        &mut self,
        header: &[u8],
        watch_id: i64,
        events: &Bytes,
        range: Range<usize>,
        has_more_fragments: bool,
    ) {
        let id = watch_id.cast_unsigned();
        // Protobuf omits fields with default values: an id of 0, and a `fragment` flag of false.
        // Any other value takes one tag byte and a varint.
        let id_bytes = if id == 0 { 0 } else { 1 + encoded_len_varint(id) };
        let flag_bytes = if has_more_fragments { 2 } else { 0 };
        let length = header.len() + id_bytes + flag_bytes + range.len();
        write_prefix(length, &mut self.buffer);
        self.buffer.put_slice(header);
        if id != 0 {
            self.buffer.put_u8(WATCH_ID_TAG);
            encode_varint(id, &mut self.buffer);
        }
        if has_more_fragments {
            self.buffer.put_slice(&[FRAGMENT_TAG, 1]);
        }
        if range.len() < self.size.zero_copy_bytes_min() {
            self.buffer.put_slice(&events[range]);
        } else {
            // Finish the current buffer, and add the events as a separate part without a copy.
            self.parts.push(self.buffer.split().freeze());
            self.parts.push(events.slice(range));
        }
        self.size_bytes += PREFIX_BYTES + length;
        self.responses += 1;
    }

    /// Adds a response without events.
    pub(super) fn push_response(&mut self, response: &WatchResponse) {
        let length = response.encoded_len();
        self.buffer.reserve(PREFIX_BYTES + length);
        write_prefix(length, &mut self.buffer);
        response.encode_raw(&mut self.buffer);
        self.size_bytes += PREFIX_BYTES + length;
        self.responses += 1;
    }

    /// Adds a response that cancels a watcher. This response is sent instead of the watcher's
    /// events, so [`Self::accepts_events`] treats it like events.
    pub(super) fn push_cancellation(&mut self, response: &WatchResponse) {
        self.push_response(response);
        self.has_events = true;
    }

    pub(super) fn build(mut self, unsent: &UnsentBytes) -> Chunk {
        if !self.buffer.is_empty() {
            self.parts.reserve_exact(1);
            self.parts.push(unsent.hold(self.buffer.freeze()));
        }
        let Self { parts, responses, deferred, events, .. } = self;
        Chunk { parts, responses, deferred, events }
    }
}

/// Writes gRPC's prefix of an uncompressed message.
fn write_prefix(length: usize, bytes: &mut BytesMut) {
    bytes.put_u8(UNCOMPRESSED);
    bytes.put_u32(u32::try_from(length).expect("larger responses are not built"));
}

#[cfg(test)]
mod tests {
    use super::*;
    use castd_storage::Revision;

    fn record(n: i64, value_bytes: usize) -> Record {
        Record {
            revision: Revision::new(n, 0),
            previous: Revision::ZERO,
            create_revision: n,
            version: 1,
            lease: 0,
            key: format!("k{n}").into(),
            value: vec![b'v'; value_bytes].into(),
        }
    }

    fn unlimited() -> UnsentBytes {
        UnsentBytes::new(u64::MAX)
    }

    fn header() -> ResponseHeader {
        ResponseHeader { cluster_id: u64::MAX, member_id: 1, revision: 77, raft_term: 3 }
    }

    /// Adds all events to the chunk as one merged response.
    fn push(
        chunk: &mut ChunkBuilder,
        watch_id: i64,
        events: &EncodedEvents,
        fragment_bytes: Option<usize>,
    ) -> bool {
        let layout = Layout { header: header(), is_merged: true, fragment_bytes };
        chunk.push_events(&mut EncodedHeader::new(&header()), watch_id, events, &layout)
    }

    fn events(value_sizes: &[usize]) -> (Vec<Record>, EncodedEvents) {
        let records: Vec<Record> =
            (2..).zip(value_sizes).map(|(revision, size)| record(revision, *size)).collect();
        let event = |record: &Record| (record.revision.main, encode_event(record, None));
        let events: Vec<(i64, Bytes)> = records.iter().map(event).collect();
        (records, EncodedEvents::new(&events, &unlimited()))
    }

    #[test]
    fn event_response_decodes_to_the_same_message() {
        for sizes in
            [&[3][..], &[0, 100], &[ZERO_COPY_BYTES_MIN], &[10, 2 * ZERO_COPY_BYTES_MIN, 5]]
        {
            let (records, events) = events(sizes);
            for watch_id in [0, 1, 300, i64::MAX, -2] {
                let mut chunk = ChunkBuilder::default();
                assert!(push(&mut chunk, watch_id, &events, None));
                let event = |record: &Record| Event {
                    r#type: 0,
                    kv: Some(record.to_key_value()),
                    prev_kv: None,
                };
                let expected = WatchResponse {
                    header: Some(header()),
                    watch_id,
                    events: records.iter().map(event).collect(),
                    ..WatchResponse::default()
                };
                assert_eq!(chunk.build(&unlimited()).decode(), Some(vec![expected]));
            }
        }
    }

    #[test]
    fn fragments_end_between_events_and_name_the_last_complete_revision() {
        let (_, events) = events(&[400, 400, 5000, 1, 1, 1]);
        let mut chunk = ChunkBuilder::default();
        assert!(push(&mut chunk, 1, &events, Some(1000)));
        let responses = chunk.build(&unlimited()).decode().unwrap();
        let shape = |response: &WatchResponse| {
            (response.events.len(), response.fragment, response.header.unwrap().revision)
        };
        let shapes: Vec<(usize, bool, i64)> = responses.iter().map(shape).collect();
        assert_eq!(shapes, [(2, true, 3), (1, true, 4), (3, false, 77)]);
    }

    #[test]
    fn chunk_accepts_deferred_events_of_one_watcher_only() {
        let range = castd_storage::KeyRange::From(Bytes::new());
        let filter =
            EventFilter { revision: 2, range, no_put: false, no_delete: false, prev_kv: false };
        let view = ViewSlot::new(super::super::tests::view(&castd_storage::mvcc::Store::default()));
        let events = EncodedEvents::deferred(filter, view, 1);
        let mut chunk = ChunkBuilder::default();
        let layout = Layout { header: header(), is_merged: false, fragment_bytes: None };
        let mut encoded = EncodedHeader::new(&header());
        let accepted = [1, 2].map(|id| chunk.push_events(&mut encoded, id, &events, &layout));
        assert_eq!(
            (accepted, chunk.build(&unlimited()).deferred.unwrap().watch_id),
            ([true, false], 1)
        );
    }

    #[test]
    fn full_chunk_accepts_one_large_response_and_no_second() {
        let (_, large) = events(&[2 * CHUNK_BYTES]);
        let (_, small) = events(&[1]);
        let mut chunk = ChunkBuilder::default();
        assert!(push(&mut chunk, 1, &large, None));
        assert!(!chunk.has_space());
        assert!(!push(&mut chunk, 2, &small, None));
        assert_eq!(chunk.build(&unlimited()).responses, 1);
    }
}
