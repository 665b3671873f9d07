//! Translates messages between JSON and protobuf, as etcd does: names as in the `.proto` files,
//! bytes in base64, 64-bit numbers as strings, and no fields with default values.

use bytes::Bytes;
use prost::encoding::{WireType, decode_key, decode_varint};
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, SerializeOptions};
use tonic::Status;

use super::request;

/// Parses a JSON request, and encodes it as protobuf. Unknown fields are ignored.
///
/// # Errors
/// `InvalidArgument` when the JSON is invalid. The message gives the position of the error.
pub(super) fn parse(json: &[u8], descriptor: MessageDescriptor) -> Result<Bytes, Status> {
    let message = request::read(json, descriptor);
    let message = message.map_err(|error| Status::invalid_argument(format!("json: {error}")))?;
    Ok(message.into())
}

/// Decodes a protobuf response, and returns it as JSON.
///
/// # Errors
/// `Internal` when the message does not match its descriptor.
pub(super) fn write(message: Bytes, descriptor: MessageDescriptor) -> Result<Vec<u8>, Status> {
    let internal = |error: &dyn std::fmt::Display| Status::internal(format!("castd: {error}"));
    let mut json = Vec::with_capacity(2 * message.len());
    let message = DynamicMessage::decode(descriptor, message).map_err(|e| internal(&e))?;
    let options = SerializeOptions::new().use_proto_field_name(true);
    let mut serializer = serde_json::Serializer::new(&mut json);
    message.serialize_with_options(&mut serializer, &options).map_err(|e| internal(&e))?;
    Ok(json)
}

/// Computes the length of the JSON that [`write`] returns for `message`. This is much faster than
/// writing the JSON. Supports only the field types of key-value pairs and events: `bytes`, `int64`,
/// enums and nested messages. Returns `None` if the message contains any other field, or a repeated
/// field.
pub(super) fn text_bytes(mut message: &[u8], descriptor: &MessageDescriptor) -> Option<usize> {
    let with_quotes = |length: usize| length + 2;
    let digit_count = |number: u64| number.ilog10() as usize + 1;
    // Start with the opening brace. The closing brace is counted with the last field, or here if
    // there is no field.
    let mut length = if message.is_empty() { "{}".len() } else { "{".len() };
    while !message.is_empty() {
        let FieldHead { number, head_bytes, varint, content_bytes } = field_head(message)?;
        let (content, rest) = message[head_bytes..].split_at_checked(content_bytes)?;
        let field = descriptor.get_field(number).filter(|field| !field.is_list())?;
        let signed = varint.cast_signed();
        let value_bytes = match field.kind() {
            Kind::Message(inner) => text_bytes(content, &inner)?,
            // The JSON omits a field with its default value. Leave this case to `write`.
            _ if varint == 0 => return None,
            Kind::Bytes => with_quotes(base64_bytes(content_bytes)),
            Kind::Int64 => {
                let sign_bytes = usize::from(signed < 0);
                with_quotes(sign_bytes + digit_count(signed.unsigned_abs()))
            }
            Kind::Enum(variants) => {
                let variant_number = i32::try_from(signed).ok()?;
                let variant = variants.get_value(variant_number)?;
                with_quotes(variant.name().len())
            }
            _ => return None,
        };
        // The name, a colon, the value, and a comma or the closing brace.
        length += with_quotes(field.name().len()) + 1 + value_bytes + 1;
        message = rest;
    }
    Some(length)
}

/// The length of the padded base64 text that encodes `bytes` bytes.
pub(super) fn base64_bytes(bytes: usize) -> usize {
    bytes.div_ceil(3) * 4
}

/// The head of an encoded protobuf field: its key (field number and wire type), and the varint that
/// follows the key.
pub(super) struct FieldHead {
    /// The protobuf field number.
    pub(super) number: u32,
    /// Size of the field's head: its protobuf key, plus the varint that follows the key.
    pub(super) head_bytes: usize,
    /// The length of a length-delimited field, or the value of a numeric field.
    varint: u64,
    /// Size of the content of a length-delimited field; 0 for a numeric field.
    pub(super) content_bytes: usize,
}

/// Parses the protobuf key and the following varint at the start of `bytes`. Returns `None` if they
/// are malformed, or if the field is neither a varint nor length-delimited.
pub(super) fn field_head(bytes: &[u8]) -> Option<FieldHead> {
    let mut rest = bytes;
    let (number, wire_type) = decode_key(&mut rest).ok()?;
    let varint = decode_varint(&mut rest).ok()?;
    let content_bytes = match wire_type {
        WireType::Varint => 0,
        WireType::LengthDelimited => usize::try_from(varint).ok()?,
        _ => return None,
    };
    Some(FieldHead { number, head_bytes: bytes.len() - rest.len(), varint, content_bytes })
}

#[cfg(test)]
mod tests {
    use castd_proto::mvccpb::{Event, KeyValue};
    use proptest::prelude::*;
    use prost::Message;

    use super::super::routes::ROUTES;
    use super::*;

    /// A pattern for random text: JSON tokens, field names of requests, and arbitrary characters.
    const PIECES: &str = r#"(\{|\}|\[|\]|:|,|"|\\|null|true|-?[0-9]{1,20}|1e999|"[a-zA-Z+/=_-]{0,8}"|"(key|compare|success|request_txn|request_range|create_request|target|TTL|ID|peerURLs)":|.){0,40}"#;

    fn pair() -> impl Strategy<Value = Option<KeyValue>> {
        let number = || prop_oneof![-11..11i64, Just(i64::MIN), any::<i64>()];
        let pair =
            (0..5usize, 0..5usize, number(), number()).prop_map(|(key, value, version, lease)| {
                let key = vec![1; key].into();
                let value = vec![2; value].into();
                KeyValue { key, value, version, lease, ..KeyValue::default() }
            });
        prop::option::of(prop_oneof![pair, Just(KeyValue::default())])
    }

    proptest! {
        #[test]
        fn text_bytes_of_event_equals_json_length(r#type in 0..2, kv in pair(), prev_kv in pair()) {
            let watch = ROUTES.iter().find(|route| route.path == "/watch").unwrap();
            let events = watch.method.output().get_field_by_name("events").unwrap().kind();
            let descriptor = events.as_message().unwrap();
            let event = Event { r#type, kv, prev_kv };
            let text = write(event.encode_to_vec().into(), descriptor.clone()).unwrap();
            prop_assert_eq!(text_bytes(&event.encode_to_vec(), descriptor), Some(text.len()));
        }

        #[test]
        fn any_text_is_parsed_or_refused(text in PIECES, route in 0..ROUTES.len()) {
            let descriptor = ROUTES[route].method.input();
            if let Ok(message) = parse(text.as_bytes(), descriptor.clone()) {
                let json = write(message.clone(), descriptor.clone()).unwrap();
                let decode = |encoded| DynamicMessage::decode(descriptor.clone(), encoded).unwrap();
                prop_assert_eq!(decode(parse(&json, descriptor.clone()).unwrap()), decode(message));
            }
        }
    }

    #[test]
    fn deep_nesting_is_refused() {
        let txn = ROUTES.iter().find(|route| route.path == "/kv/txn").unwrap();
        let text = r#"{"success":[{"request_txn":"#.repeat(10_000);
        assert!(parse(text.as_bytes(), txn.method.input()).is_err());
    }
}
