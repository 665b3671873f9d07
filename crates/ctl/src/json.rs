//! Writes JSON as etcdctl does.

use std::fmt::{Display, Write as _};
use std::sync::LazyLock;

use base64::display::Base64Display;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use castd_common::go::to_json;
use castd_proto::FILE_DESCRIPTORS;
use castd_proto::etcdserverpb::ResponseHeader;
use prost::Name;
use prost_reflect::{DescriptorPool, DynamicMessage, FieldDescriptor, Value};

static POOL: LazyLock<DescriptorPool> =
    LazyLock::new(|| DescriptorPool::decode(FILE_DESCRIPTORS).expect("the build has encoded them"));

/// A message as Go writes the struct that was generated for it: numbers are numbers, and enums, too.
/// With `hex_ids`, the ids of members and clusters are texts.
pub(super) fn json<M: Name>(message: &M, hex_ids: bool) -> String {
    let descriptor = POOL.get_message_by_name(&M::full_name()).expect("it is in the pool");
    let encoded = Bytes::from(message.encode_to_vec());
    let message = DynamicMessage::decode(descriptor, encoded).expect("it was just encoded");
    let mut text = String::new();
    write_message(&mut text, &message, hex_ids);
    text
}

/// An object from names and values that are JSON already.
pub(super) fn object(members: &[(&str, &dyn Display)]) -> String {
    let members: Vec<String> =
        members.iter().map(|(name, value)| format!("\"{name}\":{value}")).collect();
    format!("{{{}}}", members.join(","))
}

/// As [`object`], after the fields of a header.
pub(super) fn with_header(
    header: Option<&ResponseHeader>,
    members: &[(&str, &dyn Display)],
) -> String {
    let header = json(&header.copied().unwrap_or_default(), false);
    let members = object(members);
    match header.trim_matches(['{', '}']) {
        "" => members,
        header => format!("{{{header},{}", members.trim_start_matches('{')),
    }
}

fn write_message(text: &mut String, message: &DynamicMessage, hex_ids: bool) {
    text.push('{');
    let mut separator = "";
    // In the order of their numbers; fields with default values are left out.
    for (field, value) in message.fields() {
        text.push_str(separator);
        separator = ",";
        match field.containing_oneof() {
            Some(oneof) => {
                let name = oneof.name();
                let _ = write!(text, "\"{}{}\":{{", name[..1].to_uppercase(), &name[1..]);
                write_field(text, &field, value, hex_ids);
                text.push('}');
            }
            None => write_field(text, &field, value, hex_ids),
        }
    }
    text.push('}');
}

fn write_field(text: &mut String, field: &FieldDescriptor, value: &Value, hex_ids: bool) {
    let _ = write!(text, "\"{}\":", field.name());
    match value {
        Value::U64(id) if hex_ids && matches!(field.name(), "ID" | "cluster_id" | "member_id") => {
            let _ = write!(text, "\"{id:x}\"");
        }
        value => write_value(text, value, hex_ids),
    }
}

fn write_value(text: &mut String, value: &Value, hex_ids: bool) {
    // Writing to a String cannot fail.
    let _ = match value {
        Value::Bool(value) => write!(text, "{value}"),
        Value::I32(value) | Value::EnumNumber(value) => write!(text, "{value}"),
        Value::I64(value) => write!(text, "{value}"),
        Value::U32(value) => write!(text, "{value}"),
        Value::U64(value) => write!(text, "{value}"),
        Value::F32(value) => write!(text, "{value}"),
        Value::F64(value) => write!(text, "{value}"),
        Value::Bytes(bytes) => write!(text, "\"{}\"", Base64Display::new(bytes, &BASE64_STANDARD)),
        Value::String(string) => write!(text, "{}", quote(string)),
        Value::Message(message) => return write_message(text, message, hex_ids),
        Value::List(values) => {
            for (number, value) in values.iter().enumerate() {
                text.push(if number == 0 { '[' } else { ',' });
                write_value(text, value, hex_ids);
            }
            text.write_char(']')
        }
        // etcd's API has no maps.
        Value::Map(_) => text.write_str("{}"),
    };
}

/// A JSON string with the escapes of Go.
pub(super) fn quote(text: &str) -> String {
    to_json(&text)
}
