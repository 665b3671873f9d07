//! Encodes keys and values, and converts them to the types of `castd_check`.

use bytes::Bytes;
use castd_check::{Event, Kv};
use castd_proto::mvccpb::KeyValue;
use castd_storage::mvcc::Record;

/// Encodes a key. The order of the bytes is the order of the numbers.
pub(crate) fn key(number: u32) -> Bytes {
    format!("k{number:010}").into()
}

/// The range end that includes a key.
pub(crate) fn end_after(number: u32) -> Bytes {
    number.checked_add(1).map_or_else(|| "l".into(), key)
}

/// Decodes a key.
pub(crate) fn key_number(key: &[u8]) -> u32 {
    let digits = key.strip_prefix(b"k").and_then(|digits| std::str::from_utf8(digits).ok());
    digits.and_then(|digits| digits.parse().ok()).unwrap_or(u32::MAX)
}

/// Encodes a value, with padding bytes to vary its size.
pub(crate) fn value(number: u64, padding: usize) -> Bytes {
    format!("{number}:{}", "x".repeat(padding)).into()
}

fn value_number(value: &[u8]) -> u64 {
    let text = std::str::from_utf8(value).unwrap_or_default();
    let digits = text.split(':').next().unwrap_or_default();
    digits.parse().unwrap_or(u64::MAX)
}

pub(crate) fn kv(pair: &KeyValue) -> Kv {
    Kv {
        value: value_number(&pair.value),
        create: pair.create_revision,
        modified: pair.mod_revision,
        version: pair.version,
    }
}

pub(crate) fn event(record: &Record, before: Option<Kv>) -> Event {
    let pair = record.to_key_value();
    let now = (!record.is_tombstone()).then(|| kv(&pair));
    Event { revision: record.revision.main, key: key_number(&record.key), now, before }
}
