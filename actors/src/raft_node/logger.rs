//! Rewrites the log messages of raft-rs to the wording of etcd's raft library, and logs them.

use std::collections::BTreeMap;
use std::fmt::{Arguments, Write};

use slog::{Drain, KV, Key, Level, OwnedKVList, Record, Serializer};

/// The log messages whose wording differs in etcd. Each pair holds the beginning of raft-rs's
/// message, and a template of etcd's message. In a template, `{key}` stands for the value with that
/// key in raft-rs's log record.
const ETCD_TEXTS: [(&str, &str); 12] = [
    (
        "newRaft",
        "newRaft {raft_id} [peers: [{peers}], term: {term}, commit: {commit}, applied: {applied}, \
         lastindex: {last index}, lastterm: {last term}]",
    ),
    (
        "initiating automatic transition",
        "initiating automatic transition out of joint configuration {config}",
    ),
    ("switched to configuration", "{raft_id} switched to configuration {config}"),
    ("ignoring conf change", "{raft_id} ignoring conf change at config {config}: {reason}"),
    ("starting a new election", "{raft_id} is starting a new election at term {term}"),
    (
        "broadcasting vote request",
        "{raft_id} [logterm: {log_term}, index: {log_index}] sent {type} request to {to} at term \
         {term}",
    ),
    (
        "received votes response",
        "{raft_id} has received {approvals} {type} votes and {rejections} vote rejections",
    ),
    (
        "received a message with higher term",
        "{raft_id} [term: {term}] received a {msg type} message with higher term from {from} \
         [term: {message_term}]",
    ),
    (
        "ignored a message with lower term",
        "{raft_id} [term: {term}] ignored a {msg type} message with lower term from {from} \
         [term: {msg term}]",
    ),
    (
        "found conflict at index",
        "found conflict at index {index} [existing term: {existing term}, conflicting term: \
         {conflicting term}]",
    ),
    (
        "fast-forwarded commit to snapshot",
        "{raft_id} [commit: {commit}, lastindex: {last_index}, lastterm: {last_term}] \
         fast-forwarded commit to snapshot [index: {snapshot_index}, term: {snapshot_term}]",
    ),
    (
        "restored snapshot",
        "{raft_id} [commit: {commit}, lastindex: {last_index}, lastterm: {last_term}] restored \
         snapshot [index: {snapshot_index}, term: {snapshot_term}]",
    ),
];

/// Replacements that turn raft-rs's names of message types into etcd's names.
const TYPE_NAMES: [(&str, &str); 5] = [
    ("MsgRequest", "Msg"),
    ("MsgAppend", "MsgApp"),
    ("MsgSnapshot", "MsgSnap"),
    ("MsgPropose", "MsgProp"),
    ("Response", "Resp"),
];

/// The smallest number in a log message that is treated as a member id, and is therefore printed in
/// hexadecimal, as etcd does. Terms and indexes stay below this value.
const MEMBER_ID_MIN: u64 = 1 << 48;

struct TracingDrain;

impl Drain for TracingDrain {
    type Ok = ();
    type Err = slog::Never;

    fn log(&self, record: &Record<'_>, context: &OwnedKVList) -> Result<(), slog::Never> {
        let mut values = Values::default();
        // Values that cannot be serialized are omitted.
        let _ = context.serialize(record, &mut values);
        let _ = record.kv().serialize(record, &mut values);
        let text = values.text(&record.msg().to_string());
        match record.level() {
            Level::Critical | Level::Error => tracing::error!(logger = "raft", "{text}"),
            Level::Warning => tracing::warn!(logger = "raft", "{text}"),
            Level::Info => tracing::info!(logger = "raft", "{text}"),
            Level::Debug | Level::Trace => tracing::debug!(logger = "raft", "{text}"),
        }
        Ok(())
    }
}

/// The key-value pairs of a `slog` record, with each value formatted as text.
#[derive(Default)]
struct Values {
    by_key: BTreeMap<String, String>,
}

impl Serializer for Values {
    fn emit_arguments(&mut self, key: Key, value: &Arguments<'_>) -> slog::Result {
        let value = value.to_string();
        let value = match key {
            "config" => configuration(&value),
            "peers" => voters(&value).join(","),
            _ => with_hexadecimal_ids(value.trim_matches(['[', ']'])),
        };
        self.by_key.insert(key.to_owned(), value);
        Ok(())
    }
}

impl Values {
    /// Rewrites a log message of raft-rs to etcd's wording, and inserts the record's values.
    fn text(&self, message: &str) -> String {
        let etcd_text = ETCD_TEXTS.iter().find(|(prefix, _)| message.starts_with(prefix));
        let mut text = match etcd_text {
            Some((_, template)) => self.fill_in(template),
            None => self.with_values(&with_hexadecimal_ids(message)),
        };
        for (name, etcd_name) in TYPE_NAMES {
            text = text.replace(name, etcd_name);
        }
        text
    }

    /// Replaces each `{key}` in `template` with its value.
    fn fill_in(&self, template: &str) -> String {
        let mut text = template.to_owned();
        for (key, value) in &self.by_key {
            let placeholder = format!("{{{key}}}");
            text = text.replace(&placeholder, value);
        }
        text
    }

    /// Formats a message that has no template in [`ETCD_TEXTS`]. Puts this member's id in front of
    /// the message, and appends each value that the message does not contain yet. Values that are
    /// structs are omitted.
    fn with_values(&self, message: &str) -> String {
        // Where raft-rs writes "cast vote for", etcd names the request: "cast MsgPreVote for".
        let vote = self.by_key.get("msg type").map_or("vote", String::as_str);
        let mut text = message.replacen(" vote ", &format!(" {vote} "), 1);
        if let Some(id) = self.by_key.get("raft_id")
            && !text.starts_with(id)
        {
            text.insert_str(0, &format!("{id} "));
        }
        for (key, value) in &self.by_key {
            let is_struct = value.contains('{');
            if !is_struct && !text.contains(value) {
                // Writing to a String cannot fail.
                let _ = write!(text, ", {key}: {value}");
            }
        }
        text
    }
}

/// Returns `text` with each member id converted from decimal to hexadecimal.
fn with_hexadecimal_ids(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(start) = rest.find(|c: char| c.is_ascii_digit()) {
        let (before, tail) = rest.split_at(start);
        let digit_count = tail.find(|c: char| !c.is_ascii_digit()).unwrap_or(tail.len());
        let (digits, after) = tail.split_at(digit_count);
        out.push_str(before);
        match digits.parse::<u64>() {
            Ok(id) if id >= MEMBER_ID_MIN => {
                // Writing to a String cannot fail.
                let _ = write!(out, "{id:x}");
            }
            _ => out.push_str(digits),
        }
        rest = after;
    }
    out.push_str(rest);
    out
}

/// Parses the `Debug` output of a raft-rs configuration into four lists of member ids: the voters,
/// the old voters of a joint configuration, the learners, and the voters that will become learners.
fn members(debug: &str) -> Vec<Vec<String>> {
    // Each set of ids is an innermost pair of braces, such as `{1, 2}`.
    let sets = debug.split('{').filter_map(|part| part.split_once('}'));
    let sorted_ids = |set: &str| {
        let mut ids: Vec<String> =
            set.split(", ").filter(|id| !id.is_empty()).map(with_hexadecimal_ids).collect();
        ids.sort();
        ids
    };
    sets.map(|(set, _after_brace)| sorted_ids(set)).collect()
}

/// Extracts the voters' ids from the `Debug` output of a raft-rs configuration. For a joint
/// configuration, these are the new voters.
fn voters(debug: &str) -> Vec<String> {
    members(debug).into_iter().next().unwrap_or_default()
}

/// Converts the `Debug` output of a raft-rs configuration to etcd's format, such as
/// `voters=(1 2)&&(1 2 3) learners=(4)`.
fn configuration(debug: &str) -> String {
    // One prefix for each of the lists that `members` returns.
    const PREFIXES: [&str; 4] = [" voters=", "&&", " learners=", " learners_next="];
    let mut parts: Vec<String> = Vec::new();
    for (prefix, ids) in PREFIXES.iter().zip(members(debug)) {
        if !ids.is_empty() {
            parts.push(format!("{prefix}({})", ids.join(" ")));
        }
    }
    parts.concat().trim_start().to_owned()
}

/// A logger for raft-rs that writes to `tracing`.
pub(super) fn logger() -> slog::Logger {
    slog::Logger::root(TracingDrain, slog::o!())
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: u64 = 0xb71f_7532_0dc0_6a6c;
    const OTHER: u64 = 0x9e73_7feb_b6b9_9eee;

    fn log_text(message: &str, values: &[(&'static str, String)]) -> String {
        let mut all = Values::default();
        all.emit_u64("raft_id", OWN).unwrap();
        for &(key, ref value) in values {
            all.emit_str(key, value).unwrap();
        }
        all.text(message)
    }

    #[test]
    fn message_that_contains_its_values_gets_only_the_member_id() {
        assert_eq!(
            log_text("became leader at term 2", &[("term", 2.to_string())]),
            "b71f75320dc06a6c became leader at term 2"
        );
    }

    #[test]
    fn vote_message_contains_the_request_type() {
        let message = format!(
            "[logterm: 1, index: 5, vote: 0] cast vote for {OTHER} [logterm: 1, index: 5] at term 2"
        );
        assert_eq!(
            log_text(&message, &[("msg type", "MsgRequestPreVote".to_owned())]),
            "b71f75320dc06a6c [logterm: 1, index: 5, vote: 0] cast MsgPreVote for \
             9e737febb6b99eee [logterm: 1, index: 5] at term 2"
        );
    }

    #[test]
    fn message_that_differs_in_etcd_gets_etcds_text() {
        let values = [
            ("type", "MsgRequestVote".to_owned()),
            ("term", 3.to_string()),
            ("log_term", 2.to_string()),
            ("log_index", 9.to_string()),
            ("to", format!("[{OTHER}]")),
        ];
        assert_eq!(
            log_text("broadcasting vote request", &values),
            "b71f75320dc06a6c [logterm: 2, index: 9] sent MsgVote request to 9e737febb6b99eee at \
             term 3"
        );
    }

    #[test]
    fn configuration_is_logged_as_sets_of_members() {
        let debug = format!(
            "Configuration {{ voters: Configuration {{ incoming: Configuration {{ voters: \
             {{{OWN}, {OTHER}}} }}, outgoing: Configuration {{ voters: {{}} }} }}, learners: {{7}}, \
             learners_next: {{}}, auto_leave: false }}"
        );
        assert_eq!(
            log_text("switched to configuration", &[("config", debug)]),
            "b71f75320dc06a6c switched to configuration voters=(9e737febb6b99eee \
             b71f75320dc06a6c) learners=(7)"
        );
    }

    #[test]
    fn other_values_follow_the_message_without_structures() {
        let values = [("error", "NoChange".to_owned()), ("state", "Raft { term: 7 }".to_owned())];
        assert_eq!(
            log_text("invalid confchange", &values),
            "b71f75320dc06a6c invalid confchange, error: NoChange"
        );
    }
}
