//! Converts keys, values and events between the wire and the checker.

use bytes::Bytes;
use castd_check::{Event, Key, Kv, Value};
use castd_proto::mvccpb::event::EventType;
use castd_proto::mvccpb::{self, KeyValue};

/// All keys of a round have this prefix.
const PREFIX: &str = "chaos/";
/// End of the range of all keys with the prefix.
const PREFIX_END: &str = "chaos0";
const VALUE_BYTES: usize = 64;
/// Digits of the number at the beginning of a value.
const VALUE_DIGITS: usize = 12;

/// First key and end of the range of all keys.
pub(crate) fn all_keys() -> (Bytes, Bytes) {
    (Bytes::from_static(PREFIX.as_bytes()), Bytes::from_static(PREFIX_END.as_bytes()))
}

pub(crate) fn encode_key(key: Key) -> Bytes {
    Bytes::from(format!("{PREFIX}{key:010}"))
}

pub(crate) fn encode_value(value: Value) -> Bytes {
    Bytes::from(format!("{value:0VALUE_DIGITS$}{:.>1$}", "", VALUE_BYTES - VALUE_DIGITS))
}

/// Decodes a pair that should have the key `expected`. The error says what is wrong with it.
pub(crate) fn decode_pair(pair: &KeyValue, expected: Key) -> Result<Kv, String> {
    match decode_key(&pair.key) {
        Some(key) if key == expected => decode_kv(pair),
        _ => Err(format!("asked for key {expected}, got {:?}", pair.key)),
    }
}

/// Decodes an event of a watch. The error says what is wrong with it.
pub(crate) fn decode_event(event: &mvccpb::Event) -> Result<Event, String> {
    let pair = event.kv.as_ref().ok_or("an event without a key")?;
    let key = decode_key(&pair.key).ok_or_else(|| format!("unexpected key {:?}", pair.key))?;
    let before = event.prev_kv.as_ref().map(|before| decode_pair(before, key)).transpose()?;
    let now = match event.r#type() {
        EventType::Put => Some(decode_kv(pair)?),
        EventType::Delete => None,
    };
    Ok(Event { revision: pair.mod_revision, key, now, before })
}

fn decode_kv(pair: &KeyValue) -> Result<Kv, String> {
    let value = decode_value(&pair.value)
        .ok_or_else(|| format!("no client wrote {:?} to {:?}", pair.value, pair.key))?;
    Ok(Kv {
        value,
        create: pair.create_revision,
        modified: pair.mod_revision,
        version: pair.version,
    })
}

fn decode_key(bytes: &[u8]) -> Option<Key> {
    let digits = bytes.strip_prefix(PREFIX.as_bytes())?;
    std::str::from_utf8(digits).ok()?.parse().ok()
}

fn decode_value(bytes: &[u8]) -> Option<Value> {
    let digits = bytes.get(..VALUE_DIGITS)?;
    let value = std::str::from_utf8(digits).ok()?.parse().ok()?;
    (encode_value(value) == bytes).then_some(value)
}

#[cfg(test)]
mod tests {
    use castd_check::FIRST_LEASE_KEY;

    use super::*;

    #[test]
    fn keys_and_values_survive_encoding() {
        for key in [0, 7, FIRST_LEASE_KEY + 3] {
            assert_eq!(decode_key(&encode_key(key)), Some(key));
        }
        let bytes = encode_value(42);
        assert_eq!(bytes.len(), VALUE_BYTES);
        assert_eq!(decode_value(&bytes), Some(42));
        assert_eq!(decode_value(&bytes[..VALUE_BYTES - 1]), None);
        assert_eq!(decode_value(b"x"), None);
        let (first, end) = all_keys();
        assert!(first < encode_key(0) && encode_key(Key::MAX) < end);
    }

    #[test]
    fn events_are_decoded() {
        let pair = |value, modified| KeyValue {
            key: encode_key(3),
            value: encode_value(value),
            create_revision: 2,
            mod_revision: modified,
            version: modified - 1,
            lease: 0,
        };
        let put = mvccpb::Event {
            r#type: EventType::Put.into(),
            kv: Some(pair(9, 3)),
            prev_kv: Some(pair(8, 2)),
        };
        let event = decode_event(&put).unwrap();
        assert_eq!((event.revision, event.key), (3, 3));
        assert_eq!(event.now.unwrap().value, 9);
        assert_eq!(event.before.unwrap().version, 1);
        assert!(decode_event(&mvccpb::Event::default()).is_err());
    }
}
