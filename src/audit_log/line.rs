//! The lines of the audit log. docs/SHARING.md describes their fields.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::num::NonZero;
use std::ops::Not;

use castd_actors::messages::audit_log::{Change, Description, Gap, GapCause};
use castd_storage::MemberId;
use castd_storage::mvcc::{ChangedKey, OperationName};
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use serde_json::ser::Formatter;

#[derive(Serialize)]
struct ChangeLine<'a> {
    ts: &'a str,
    index: u64,
    revision: i64,
    operation: &'static str,
    #[serde(skip_serializing_if = "Not::not")]
    expired: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    user: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    member: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    certificate: Option<&'a str>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    target: &'a BTreeMap<&'static str, String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    keys: Vec<Key<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    more_keys: Option<NonZero<u64>>,
    #[serde(skip_serializing_if = "Not::not")]
    replayed: bool,
}

#[derive(Serialize)]
struct GapLine<'a> {
    ts: &'a str,
    missing: &'static str,
    first_index: u64,
    last_index: u64,
}

pub(super) fn append_change(time: &str, change: &Change, text: &mut Vec<u8>) {
    let Description { index, user, proposer, is_expiry, targets, keys } = &*change.description;
    let origin = change.origin.as_deref();
    let line = ChangeLine {
        ts: time,
        index: index.get(),
        revision: change.revision,
        operation: OperationName::ALL[change.name as usize].1,
        expired: *is_expiry,
        user,
        member: (*proposer != MemberId::NONE).then(|| proposer.to_string()),
        address: origin.map(|origin| &*origin.address),
        certificate: origin.and_then(|origin| origin.certificate.as_deref()),
        target: targets,
        keys: keys.first.iter().map(Key).collect(),
        more_keys: NonZero::new(keys.more),
        replayed: change.is_replayed,
    };
    append(&line, text);
}

pub(super) fn append_gap(time: &str, cause: GapCause, gap: Gap, text: &mut Vec<u8>) {
    let missing = match cause {
        GapCause::QueueFull => "queue full",
        GapCause::WriteFailed => "write failed",
        GapCause::Snapshot => "snapshot",
    };
    append(
        &GapLine { ts: time, missing, first_index: gap.first.get(), last_index: gap.last.get() },
        text,
    );
}

fn append(line: &impl Serialize, text: &mut Vec<u8>) {
    let mut json = serde_json::Serializer::with_formatter(&mut *text, Printable);
    line.serialize(&mut json).expect("a line has only strings and numbers");
    text.push(b'\n');
}

struct Key<'a>(&'a ChangedKey);

impl Key<'_> {
    /// `None` if the key is not UTF-8. A character that the shortening has cut is left out.
    fn text(&self) -> Option<&str> {
        match str::from_utf8(&self.0.key) {
            Ok(text) => Some(text),
            Err(error) if self.0.is_shortened && error.error_len().is_none() => {
                str::from_utf8(&self.0.key[..error.valid_up_to()]).ok()
            }
            Err(_) => None,
        }
    }
}

impl Serialize for Key<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut fields = serializer.serialize_map(None)?;
        let action = if self.0.is_deleted { "delete" } else { "put" };
        if let Some(text) = self.text() {
            fields.serialize_entry(action, text)?;
        } else {
            fields.serialize_entry(action, &format_args!("{}", self.0.key.escape_ascii()))?;
            fields.serialize_entry("escaped", &true)?;
        }
        if self.0.is_shortened {
            fields.serialize_entry("shortened", &true)?;
        }
        fields.end()
    }
}

/// Also escapes the characters that JSON allows, but a terminal would obey or hide.
struct Printable;

impl Formatter for Printable {
    fn write_string_fragment<W: ?Sized + Write>(
        &mut self,
        writer: &mut W,
        text: &str,
    ) -> io::Result<()> {
        if text.is_ascii() && !text.contains('\x7f') {
            return writer.write_all(text.as_bytes());
        }
        for character in text.chars() {
            if character == '\'' || character.escape_debug().len() == 1 {
                write!(writer, "{character}")?;
            } else {
                for unit in character.encode_utf16(&mut [0; 2]) {
                    write!(writer, "\\u{unit:04x}")?;
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use castd_storage::mvcc::ChangedKeys;

    use super::*;

    #[test]
    fn keys_stay_text_on_one_line() {
        let long = format!("a{}", "é".repeat(200));
        let shortened = format!(r#"{{"put":"a{}","shortened":true}}"#, "é".repeat(127));
        for (key, json) in [
            ("/größe's".as_bytes(), r#"{"put":"/größe's"}"#),
            ("\n\x1b\x7f\u{9b}\u{202e}".as_bytes(), r#"{"put":"\n\u001b\u007f\u009b\u202e"}"#),
            (b"a\xc3", r#"{"put":"a\\xc3","escaped":true}"#),
            (long.as_bytes(), &shortened),
        ] {
            let mut keys = ChangedKeys::default();
            keys.add(key, false);
            let mut text = Vec::new();
            append(&Key(&keys.first[0]), &mut text);
            assert_eq!(String::from_utf8(text).unwrap(), format!("{json}\n"));
        }
    }
}
