//! The lines of the audit log. docs/SHARING.md describes their fields.

use std::io::{self, Write};
use std::net::SocketAddr;

use castd_actors::messages::audit_log::{Change, Gap, GapCause};
use castd_storage::MemberId;
use castd_storage::mvcc::{ChangedKey, OperationName};
use serde::ser::SerializeMap;
use serde::{Serialize, Serializer};
use serde_json::ser::Formatter;

pub(super) fn append_change(time: &str, change: &Change, text: &mut Vec<u8>) {
    append(&ChangeLine { time, change }, text);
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

#[derive(Serialize)]
struct GapLine<'a> {
    ts: &'a str,
    missing: &'static str,
    first_index: u64,
    last_index: u64,
}

struct ChangeLine<'a> {
    time: &'a str,
    change: &'a Change,
}

impl Serialize for ChangeLine<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Change { name, description, revision, origin, is_replayed } = self.change;
        let mut line = serializer.serialize_map(None)?;
        line.serialize_entry("ts", self.time)?;
        line.serialize_entry("index", &description.index.get())?;
        line.serialize_entry("revision", revision)?;
        line.serialize_entry("operation", OperationName::ALL[*name as usize].1)?;
        if description.is_expiry {
            line.serialize_entry("expired", &true)?;
        }
        if !description.user.is_empty() {
            line.serialize_entry("user", &*description.user)?;
        }
        if description.proposer != MemberId::NONE {
            line.serialize_entry("member", &format_args!("{}", description.proposer))?;
        }
        if let Some(origin) = origin {
            match origin.address {
                Some(from) => {
                    line.serialize_entry(
                        "address",
                        &SocketAddr::new(from.ip().to_canonical(), from.port()),
                    )?;
                }
                None => line.serialize_entry("address", "unix")?,
            }
            if let Some(name) = &origin.certificate {
                line.serialize_entry("certificate", name)?;
            }
        }
        if !description.targets.is_empty() {
            line.serialize_entry("target", &Targets(&description.targets))?;
        }
        if !description.keys.first.is_empty() {
            line.serialize_entry("keys", &Keys(&description.keys.first))?;
        }
        if description.keys.more > 0 {
            line.serialize_entry("more_keys", &description.keys.more)?;
        }
        if *is_replayed {
            line.serialize_entry("replayed", &true)?;
        }
        line.end()
    }
}

struct Targets<'a>(&'a [(&'static str, String)]);

impl Serialize for Targets<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(kind, name)| (kind, name)))
    }
}

struct Keys<'a>(&'a [ChangedKey]);

impl Serialize for Keys<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.0.iter().map(Key))
    }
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
