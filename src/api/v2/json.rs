//! JSON as etcd writes it for keys and events.

use std::fmt::Write as _;

use castd_actors::v2::{Action, Event, KEYS, NodeInfo, format_time};

pub(super) use castd_common::go::to_json as serialize;

const SECOND: i64 = 1_000_000_000;

/// A string with the escapes of Go. Invalid UTF-8 is replaced.
pub(super) fn quote(text: &[u8]) -> String {
    let mut json = String::with_capacity(text.len() + 2);
    json.push('"');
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
        for _ in chunk.invalid() {
            json.push_str("\\ufffd");
        }
    }
    json.push('"');
    json
}

/// The path that clients see.
pub(super) fn client_path(path: &[u8]) -> &[u8] {
    path.strip_prefix(KEYS.as_bytes()).unwrap_or(path)
}

/// An event, or the result of a read, as a line of JSON. `now` is Unix time in nanoseconds.
pub(super) fn line(
    action: &str,
    node: Option<&NodeInfo>,
    previous: Option<&NodeInfo>,
    now: i64,
) -> String {
    let mut json = format!("{{\"action\":\"{action}\"");
    for (name, node) in [("node", node), ("prevNode", previous)] {
        if let Some(info) = node {
            let _ = write!(json, ",\"{name}\":{}", write_node(info, now));
        }
    }
    json + "}\n"
}

/// An event as a line of JSON.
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

fn write_node(node: &NodeInfo, now: i64) -> String {
    let path = client_path(&node.path);
    let is_root = path.is_empty();
    let mut members = Vec::new();
    if !is_root {
        members.push(format!("\"key\":{}", quote(path)));
    }
    if let Some(value) = &node.value {
        members.push(format!("\"value\":{}", quote(value)));
    }
    if node.is_directory {
        members.push("\"dir\":true".to_owned());
    }
    if node.expiration > 0 {
        members.push(format!("\"expiration\":\"{}\"", format_time(node.expiration)));
        let left = node.expiration - now;
        let ttl = left / SECOND + i64::from(left % SECOND > 0);
        if ttl != 0 {
            members.push(format!("\"ttl\":{ttl}"));
        }
    }
    if !node.children.is_empty() {
        let children: Vec<String> =
            node.children.iter().map(|child| write_node(child, now)).collect();
        members.push(format!("\"nodes\":[{}]", children.join(",")));
    }
    if !is_root {
        members.push(format!("\"modifiedIndex\":{}", node.modified));
        members.push(format!("\"createdIndex\":{}", node.created));
    }
    format!("{{{}}}", members.join(","))
}

#[cfg(test)]
#[test]
fn strings_are_escaped_as_in_go() {
    let text = "<a> & \"\\\n\t\u{1}é\u{2028}";
    let json = r#""\u003ca\u003e \u0026 \"\\\n\t\u0001é\u2028""#;
    assert_eq!(quote(text.as_bytes()), json);
    assert_eq!(quote(b"\xff\xfe"), r#""\ufffd\ufffd""#);
}
