//! Decodes the needed fields of watch responses in place: nothing is allocated or copied.

use std::borrow::Cow;

use super::CallError;

/// Field numbers of `WatchResponse`, `Event` and `KeyValue`.
mod field {
    pub(super) const HEADER: u32 = 1;
    pub(super) const HEADER_REVISION: u32 = 3;
    pub(super) const WATCH_ID: u32 = 2;
    pub(super) const CREATED: u32 = 3;
    pub(super) const CANCELED: u32 = 4;
    pub(super) const COMPACT_REVISION: u32 = 5;
    pub(super) const CANCEL_REASON: u32 = 6;
    pub(super) const FRAGMENT: u32 = 7;
    pub(super) const EVENTS: u32 = 11;
    pub(super) const EVENT_TYPE: u32 = 1;
    pub(super) const EVENT_KV: u32 = 2;
    pub(super) const EVENT_PREV_KV: u32 = 3;
    pub(super) const KEY: u32 = 1;
    pub(super) const MOD_REVISION: u32 = 3;
    pub(super) const VALUE: u32 = 5;
}

/// An error without a payload, so that results stay in registers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Malformed;

impl From<Malformed> for CallError {
    fn from(Malformed: Malformed) -> Self {
        Self::InvalidResponse("a malformed watch response".into())
    }
}

/// A decoded `WatchResponse`, which decodes its events one after the other.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct WatchResponse<'a> {
    /// The whole message, for callers that need further fields.
    pub(crate) encoded: &'a [u8],
    /// Encoded: few callers need it.
    header: &'a [u8],
    pub(super) watch_id: i64,
    pub(super) compact_revision: i64,
    /// Whether a compaction has cancelled the watcher, and its stream has requested it again.
    pub(crate) is_renewed: bool,
    pub(crate) created: bool,
    pub(crate) canceled: bool,
    cancel_reason: &'a [u8],
    pub(crate) fragment: bool,
    /// The encoded fields from the next event on; `None` if the response has no events.
    events: Option<Fields<'a>>,
    /// Revision of the event that was decoded last.
    event_revision: i64,
}

/// A decoded `Event`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Event<'a> {
    pub(crate) is_put: bool,
    pub(crate) key: &'a [u8],
    pub(crate) value: &'a [u8],
    pub(crate) mod_revision: i64,
    /// The encoded `prev_kv`.
    pub(crate) previous: Option<&'a [u8]>,
}

impl<'a> WatchResponse<'a> {
    pub(crate) fn decode(message: &'a [u8]) -> Result<Self, Malformed> {
        let mut response = Self { encoded: message, ..Self::default() };
        let mut fields = Fields { rest: message };
        loop {
            let from_here = fields;
            let Some((number, value)) = fields.next()? else { return Ok(response) };
            match number {
                field::EVENTS if response.events.is_none() => response.events = Some(from_here),
                field::HEADER => response.header = value.bytes()?,
                field::WATCH_ID => response.watch_id = value.int64()?,
                field::CREATED => response.created = value.int64()? != 0,
                field::CANCELED => response.canceled = value.int64()? != 0,
                field::COMPACT_REVISION => {
                    response.compact_revision = value.int64()?;
                    // Servers give no reason in this case.
                    response.cancel_reason = b"its revision was compacted";
                }
                field::CANCEL_REASON => response.cancel_reason = value.bytes()?,
                field::FRAGMENT => response.fragment = value.int64()? != 0,
                _ => {}
            }
        }
    }

    /// Index of the watcher on its stream; `None` in a response for the whole stream.
    pub(crate) fn watcher(&self) -> Option<usize> {
        usize::try_from(self.watch_id).ok()
    }

    pub(crate) fn cancel_reason(&self) -> Cow<'a, str> {
        String::from_utf8_lossy(self.cancel_reason)
    }

    /// The revision in the header.
    pub(crate) fn revision(&self) -> Result<i64, Malformed> {
        let mut fields = Fields { rest: self.header };
        let mut revision = 0;
        while let Some((number, value)) = fields.next()? {
            if number == field::HEADER_REVISION {
                revision = value.int64()?;
            }
        }
        Ok(revision)
    }

    pub(crate) fn has_events(&self) -> bool {
        self.events.is_some()
    }

    /// Whether it says that all events up to its revision were sent.
    pub(crate) fn is_progress(&self) -> bool {
        !(self.has_events() || self.created || self.canceled)
    }

    pub(crate) fn next_event(&mut self) -> Result<Option<Event<'a>>, Malformed> {
        let Some(fields) = &mut self.events else { return Ok(None) };
        while let Some((number, value)) = fields.next()? {
            if number == field::EVENTS {
                let event = Event::decode(value.bytes()?)?;
                self.event_revision = event.mod_revision;
                return Ok(Some(event));
            }
        }
        Ok(None)
    }

    /// Skips the remaining events.
    pub(super) fn last_event_revision(&mut self) -> Result<i64, Malformed> {
        while self.next_event()?.is_some() {}
        Ok(self.event_revision)
    }
}

impl<'a> Event<'a> {
    fn decode(message: &'a [u8]) -> Result<Self, Malformed> {
        let mut event = Self { is_put: true, ..Self::default() };
        let mut fields = Fields { rest: message };
        while let Some((number, value)) = fields.next()? {
            match number {
                field::EVENT_TYPE => event.is_put = value.int64()? == 0,
                field::EVENT_KV => event.decode_kv(value.bytes()?)?,
                field::EVENT_PREV_KV => event.previous = Some(value.bytes()?),
                _ => {}
            }
        }
        Ok(event)
    }

    /// The key, value and revision of `prev_kv`.
    pub(crate) fn previous(&self) -> Result<Option<Self>, Malformed> {
        let Some(encoded) = self.previous else { return Ok(None) };
        let mut previous = Self { is_put: true, ..Self::default() };
        previous.decode_kv(encoded)?;
        Ok(Some(previous))
    }

    #[inline(always)]
    fn decode_kv(&mut self, message: &'a [u8]) -> Result<(), Malformed> {
        let mut fields = Fields { rest: message };
        while let Some((number, value)) = fields.next()? {
            match number {
                field::KEY => self.key = value.bytes()?,
                field::MOD_REVISION => self.mod_revision = value.int64()?,
                field::VALUE => self.value = value.bytes()?,
                _ => {}
            }
        }
        Ok(())
    }
}

/// The value of a protobuf field.
#[derive(Debug, Clone, Copy)]
enum Value<'a> {
    Varint(u64),
    /// Bytes, a string or a message.
    Bytes(&'a [u8]),
    /// A 32 or 64-bit number, which none of these messages has.
    Fixed,
}

impl<'a> Value<'a> {
    fn bytes(self) -> Result<&'a [u8], Malformed> {
        match self {
            Self::Bytes(bytes) => Ok(bytes),
            Self::Varint(_) | Self::Fixed => Err(Malformed),
        }
    }

    fn int64(self) -> Result<i64, Malformed> {
        match self {
            // Protobuf encodes an int64 as the same 64 bits.
            Self::Varint(number) => Ok(number as i64),
            Self::Bytes(_) | Self::Fixed => Err(Malformed),
        }
    }
}

/// Reads the fields of a message one after the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Fields<'a> {
    rest: &'a [u8],
}

impl<'a> Fields<'a> {
    #[inline(always)]
    fn next(&mut self) -> Result<Option<(u32, Value<'a>)>, Malformed> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let tag = self.varint()?;
        let value = match tag & 7 {
            0 => Value::Varint(self.varint()?),
            1 => self.skip(8)?,
            2 => {
                let length = usize::try_from(self.varint()?).map_err(|_| Malformed)?;
                Value::Bytes(self.take(length)?)
            }
            5 => self.skip(4)?,
            _ => return Err(Malformed),
        };
        Ok(Some((u32::try_from(tag >> 3).map_err(|_| Malformed)?, value)))
    }

    #[inline(always)]
    fn take(&mut self, length: usize) -> Result<&'a [u8], Malformed> {
        let (bytes, rest) = self.rest.split_at_checked(length).ok_or(Malformed)?;
        self.rest = rest;
        Ok(bytes)
    }

    fn skip(&mut self, length: usize) -> Result<Value<'a>, Malformed> {
        self.take(length).map(|_| Value::Fixed)
    }

    #[inline(always)]
    fn varint(&mut self) -> Result<u64, Malformed> {
        let (number, length) = match self.rest {
            [byte @ 0..=0x7f, ..] => (u64::from(*byte), 1),
            long => long_varint(long)?,
        };
        self.rest = &self.rest[length..];
        Ok(number)
    }
}

/// A varint of several bytes, and its length.
fn long_varint(bytes: &[u8]) -> Result<(u64, usize), Malformed> {
    let mut number = 0;
    for (place, byte) in bytes.iter().take(10).enumerate() {
        number |= u64::from(byte & 0x7f) << (7 * place);
        if byte & 0x80 == 0 {
            return Ok((number, place + 1));
        }
    }
    Err(Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use castd_proto::etcdserverpb::{ResponseHeader, WatchResponse as Encoded};
    use castd_proto::mvccpb::event::EventType;
    use castd_proto::mvccpb::{Event as EventMessage, KeyValue};
    use prost::Message;

    fn kv(number: i64) -> KeyValue {
        KeyValue {
            key: Bytes::from(format!("key-{number}")),
            value: Bytes::from(vec![b'v'; (number % 400) as usize]),
            create_revision: 1,
            mod_revision: number,
            version: number,
            lease: -1,
        }
    }

    fn response(numbers: &[i64]) -> Encoded {
        let event = |number: &i64| EventMessage {
            r#type: if number % 3 == 0 { EventType::Delete } else { EventType::Put }.into(),
            kv: Some(kv(*number)),
            prev_kv: (number % 2 == 0).then(|| kv(number - 1)),
        };
        Encoded {
            header: Some(ResponseHeader {
                cluster_id: u64::MAX,
                member_id: 2,
                revision: 1 << 40,
                raft_term: 9,
            }),
            watch_id: 300,
            fragment: numbers.len() == 2,
            events: numbers.iter().map(event).collect(),
            ..Encoded::default()
        }
    }

    #[test]
    fn events_equal_those_decoded_by_prost() {
        for numbers in [&[][..], &[1], &[3, 200], &[7, 8, 9, 1 << 50]] {
            let response = response(numbers);
            let encoded = response.encode_to_vec();
            let mut decoded = WatchResponse::decode(&encoded).unwrap();
            assert_eq!(decoded.revision().unwrap(), 1 << 40);
            assert_eq!(decoded.watch_id, 300);
            assert_eq!(decoded.fragment, response.fragment);
            assert!(!decoded.created && !decoded.canceled);
            assert_eq!(decoded.has_events(), !numbers.is_empty());
            for event in &response.events {
                let kv = event.kv.as_ref().unwrap();
                let found = decoded.next_event().unwrap().unwrap();
                assert_eq!(found.is_put, event.r#type() == EventType::Put);
                assert_eq!((found.key, found.value), (&kv.key[..], &kv.value[..]));
                assert_eq!(found.mod_revision, kv.mod_revision);
            }
            assert_eq!(decoded.next_event().unwrap(), None);
        }
    }

    #[test]
    fn created_and_canceled_responses_are_decoded() {
        let response = Encoded {
            watch_id: -1,
            created: true,
            canceled: true,
            compact_revision: 5,
            cancel_reason: "because".into(),
            ..Encoded::default()
        };
        let encoded = response.encode_to_vec();
        let decoded = WatchResponse::decode(&encoded).unwrap();
        assert!(decoded.created && decoded.canceled && !decoded.has_events());
        assert_eq!((decoded.watch_id, decoded.cancel_reason), (-1, &b"because"[..]));
        let encoded = Encoded { cancel_reason: String::new(), ..response }.encode_to_vec();
        assert!(WatchResponse::decode(&encoded).unwrap().cancel_reason().contains("compacted"));
        assert_eq!(WatchResponse::decode(&[]).unwrap(), WatchResponse::default());
    }

    #[test]
    fn truncated_message_is_treated_as_by_prost() {
        let encoded = response(&[1, 2]).encode_to_vec();
        for length in 0..encoded.len() {
            let count_events = |message| -> Result<usize, Malformed> {
                let mut response = WatchResponse::decode(message)?;
                let mut count = 0;
                response.revision()?;
                while response.next_event()?.is_some() {
                    count += 1;
                }
                Ok(count)
            };
            let own = count_events(&encoded[..length]);
            let prost = Encoded::decode(&encoded[..length]).map(|cut| cut.events.len());
            assert_eq!(own.ok(), prost.ok(), "{length}");
        }
        assert!(WatchResponse::decode(&[0xff; 11]).is_err());
        assert!(WatchResponse::decode(&[0x0b]).is_err(), "a group");
    }
}
