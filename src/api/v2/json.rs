//! Encodes v2 keys and events as JSON, in the same format as etcd.

use std::fmt::Write as _;

use castd_storage::v2::{Action, Event, KEYS, NodeInfo, format_time};

pub(super) use castd_common::go::to_json as serialize;

const NANOS_PER_SECOND: i64 = 1_000_000_000;

/// Encodes `text` as a JSON string, and escapes the same characters as Go's JSON encoder. Each byte
/// that is not valid UTF-8 becomes U+FFFD.
pub(super) fn quote(text: &[u8]) -> String {
    let mut json = String::with_capacity(text.len() + 2);
    append_quoted(text, &mut json);
    json
}

fn append_quoted(text: &[u8], json: &mut String) {
    json.push('"');
    // Without an early exit, the compiler checks many bytes at once.
    let is_plain = |byte: u8| {
        matches!(byte, b' '..=b'~') && !matches!(byte, b'"' | b'\\' | b'<' | b'>' | b'&')
    };
    if text.iter().fold(true, |are_plain, byte| are_plain & is_plain(*byte))
        && let Ok(plain) = std::str::from_utf8(text)
    {
        json.push_str(plain);
    } else {
        append_escaped(text, json);
    }
    json.push('"');
}

fn append_escaped(text: &[u8], json: &mut String) {
    for chunk in text.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '"' => json.push_str("\\\""),
                '\\' => json.push_str("\\\\"),
                '\n' => json.push_str("\\n"),
                '\r' => json.push_str("\\r"),
                '\t' => json.push_str("\\t"),
                '\0'..='\x1f' | '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                    // Writing to a String cannot fail.
                    let _ = write!(json, "\\u{:04x}", u32::from(character));
                }
                character => json.push(character),
            }
        }
        for _invalid_byte in chunk.invalid() {
            json.push_str("\\ufffd");
        }
    }
}

/// Converts a path in the v2 store to the path that clients see, by removing the internal directory
/// prefix `KEYS`.
pub(super) fn client_path(path: &[u8]) -> &[u8] {
    path.strip_prefix(KEYS.as_bytes()).unwrap_or(path)
}

/// Formats an event, or the result of a read, as a line of JSON. `now` is the Unix time in
/// nanoseconds, from which the remaining TTLs are computed.
pub(super) fn line(
    action: &str,
    node: Option<&NodeInfo>,
    previous: Option<&NodeInfo>,
    now: i64,
) -> String {
    let mut json = format!("{{\"action\":\"{action}\"");
    for (name, node) in [("node", node), ("prevNode", previous)] {
        if let Some(info) = node {
            let _ = write!(json, ",\"{name}\":");
            append_node(info, now, &mut json);
        }
    }
    json + "}\n"
}

/// Formats an event as a line of JSON. `now` is the Unix time in nanoseconds.
pub(super) fn event_line(event: &Event, now: i64) -> String {
    line(action_name(event.action), Some(&event.node), event.previous.as_ref(), now)
}

pub(super) fn action_name(action: Action) -> &'static str {
    match action {
        Action::Set => "set",
        Action::Create => "create",
        Action::Update => "update",
        Action::CompareAndSwap => "compareAndSwap",
        Action::Delete => "delete",
        Action::CompareAndDelete => "compareAndDelete",
        Action::Expire => "expire",
    }
}

/// Appends a key or a directory, including its children, as a JSON object. `now` is the Unix time
/// in nanoseconds.
fn append_node(node: &NodeInfo, now: i64, json: &mut String) {
    let path = client_path(&node.path);
    let is_root = path.is_empty();
    // Each field and each child is followed by a comma, which `close` removes from the last.
    let close = |json: &mut String, bracket: char| {
        json.truncate(json.trim_end_matches(',').len());
        json.push(bracket);
    };
    json.push('{');
    if !is_root {
        json.push_str("\"key\":");
        append_quoted(path, json);
        json.push(',');
    }
    if let Some(value) = &node.value {
        json.push_str("\"value\":");
        append_quoted(value, json);
        json.push(',');
    }
    if node.is_directory {
        json.push_str("\"dir\":true,");
    }
    if node.expiration > 0 {
        let _ = write!(json, "\"expiration\":\"{}\",", format_time(node.expiration));
        let remaining_ns = node.expiration - now;
        // The TTL is in seconds, rounded up.
        let has_partial_second = remaining_ns % NANOS_PER_SECOND > 0;
        let ttl = remaining_ns / NANOS_PER_SECOND + i64::from(has_partial_second);
        if ttl != 0 {
            let _ = write!(json, "\"ttl\":{ttl},");
        }
    }
    if !node.children.is_empty() {
        json.push_str("\"nodes\":[");
        for child in &node.children {
            append_node(child, now, json);
            json.push(',');
        }
        close(json, ']');
        json.push(',');
    }
    if !is_root {
        let _ =
            write!(json, "\"modifiedIndex\":{},\"createdIndex\":{}", node.modified, node.created);
    }
    close(json, '}');
}

#[cfg(test)]
#[test]
fn strings_are_escaped_as_in_go() {
    let text = "<a> & \"\\\n\t\u{1}é\u{2028}";
    let json = r#""\u003ca\u003e \u0026 \"\\\n\t\u0001é\u2028""#;
    assert_eq!(quote(text.as_bytes()), json);
    assert_eq!(quote(b"\xff\xfe"), r#""\ufffd\ufffd""#);
}
