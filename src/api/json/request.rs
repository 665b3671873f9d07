//! Reads the messages of a request from JSON.
//!
//! prost-reflect's JSON reader is not used. It rounds numbers to `f64`, and it rejects several
//! notations of scalar values that etcd accepts; see [`scalars`].
//!
//! A nested message or an item of a list is encoded as soon as it is read. As a [`DynamicMessage`],
//! an item of three bytes could take hundreds.

use std::collections::BTreeMap;
use std::fmt;

use prost::Message;
use prost::encoding::bytes::encode as encode_field;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::scalars;

/// The message nesting depth at which a second JSON parser takes over. One serde_json parser
/// accepts only 128 levels of nesting, which is too few for the deepest allowed transaction. The
/// second parser accepts another 128 levels.
const SECOND_PARSER_DEPTH: usize = 50;

/// Translates `json` to an encoded message of the type `descriptor`. Unknown fields are ignored.
pub(super) fn read(json: &[u8], descriptor: MessageDescriptor) -> serde_json::Result<Vec<u8>> {
    serde_json::Deserializer::from_slice(json)
        .deserialize_map(MessageReader { descriptor, depth: 0 })
}

struct MessageReader {
    descriptor: MessageDescriptor,
    /// The nesting depth: the number of enclosing messages.
    depth: usize,
}

impl<'de> Visitor<'de> for MessageReader {
    type Value = Vec<u8>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an object for {}", self.descriptor.name())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Vec<u8>, A::Error> {
        let Self { descriptor, depth } = self;
        // The encoded fields, by number. Of a repeated name, the last counts.
        let mut fields = BTreeMap::new();
        while let Some(name) = map.next_key::<String>()? {
            // Accept both the field's JSON name and its name in the `.proto` file.
            let field = descriptor.get_field_by_json_name(&name);
            let Some(field) = field.or_else(|| descriptor.get_field_by_name(&name)) else {
                map.next_value::<IgnoredAny>()?;
                continue;
            };
            let reader = FieldReader(ValueReader { field: &field, depth: depth + 1 });
            let Some(encoded) = map.next_value_seed(reader)? else { continue };
            // At most one field of a oneof may be set.
            if let Some(oneof) = field.containing_oneof()
                && oneof.fields().any(|other| fields.contains_key(&other.number()))
            {
                return Err(Error::custom(format!("oneof {} has several fields", oneof.name())));
            }
            fields.insert(field.number(), encoded);
        }
        Ok(fields.into_values().reduce(join).unwrap_or_default())
    }
}

/// Concatenates encoded fields. Their order has no meaning, so the larger part is not copied.
fn join(one: Vec<u8>, other: Vec<u8>) -> Vec<u8> {
    let (mut larger, smaller) = if one.len() < other.len() { (other, one) } else { (one, other) };
    larger.extend_from_slice(&smaller);
    larger
}

/// Encodes a field's JSON: `null`, one value, or a list of values. For `null` the result is `None`,
/// and the field stays unset.
struct FieldReader<'a>(ValueReader<'a>);

impl<'de> DeserializeSeed<'de> for FieldReader<'_> {
    type Value = Option<Vec<u8>>;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Option<Vec<u8>>, D::Error> {
        json.deserialize_option(self)
    }
}

impl<'de> Visitor<'de> for FieldReader<'_> {
    type Value = Option<Vec<u8>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "an array for {}", self.0.field.name())
    }

    fn visit_none<E: Error>(self) -> Result<Option<Vec<u8>>, E> {
        Ok(None)
    }

    fn visit_some<D: Deserializer<'de>>(self, json: D) -> Result<Option<Vec<u8>>, D::Error> {
        if self.0.field.is_list() { json.deserialize_seq(self) } else { self.0.deserialize(json) }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Option<Vec<u8>>, A::Error> {
        let mut list = Vec::new();
        while let Some(item) = items.next_element_seed(self.0)? {
            // `item` is `None` for an unknown enum variant, which is skipped.
            list.extend_from_slice(&item.unwrap_or_default());
        }
        Ok(Some(list))
    }
}

/// Encodes one value of a field. The result is `None` if the field is an enum, and the JSON names an
/// unknown variant.
#[derive(Clone, Copy)]
struct ValueReader<'a> {
    field: &'a FieldDescriptor,
    depth: usize,
}

impl<'de> DeserializeSeed<'de> for ValueReader<'_> {
    type Value = Option<Vec<u8>>;

    fn deserialize<D: Deserializer<'de>>(self, json: D) -> Result<Option<Vec<u8>>, D::Error> {
        let kind = self.field.kind();
        let name = self.field.name();
        // Any field that is not a message is a scalar, which is parsed from its raw JSON text.
        let Kind::Message(descriptor) = kind else {
            let raw = <&RawValue>::deserialize(json)?;
            let value = scalars::read(raw.get(), &kind)
                .map_err(|expected| Error::custom(format!("{name} must be {expected}")))?;
            return value.map(|value| encode_scalar(self.field, value)).transpose();
        };
        let reader = MessageReader { descriptor, depth: self.depth };
        let message = if self.depth == SECOND_PARSER_DEPTH {
            // Deserializing from the raw text starts a new parser, with a fresh nesting limit.
            let raw = <&RawValue>::deserialize(json)?;
            raw.deserialize_map(reader).map_err(Error::custom)?
        } else {
            json.deserialize_map(reader)?
        };
        let mut encoded = Vec::new();
        encode_field(self.field.number(), &message, &mut encoded);
        Ok(Some(encoded))
    }
}

fn encode_scalar<E: Error>(field: &FieldDescriptor, value: Value) -> Result<Vec<u8>, E> {
    let value = if field.is_list() { Value::List(vec![value]) } else { value };
    let mut message = DynamicMessage::new(field.parent_message().clone());
    message.try_set_field(field, value).map_err(E::custom)?;
    Ok(message.encode_to_vec())
}
