//! Translates messages between JSON and protobuf, as etcd does: names as in the `.proto` files,
//! bytes in base64, 64-bit numbers as strings, and no fields with default values.

use bytes::Bytes;
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor, SerializeOptions};
use tonic::Status;

use super::request;

/// Encodes a request as protobuf. Unknown fields are ignored.
///
/// # Errors
/// `InvalidArgument` with the place of the error.
pub(super) fn parse(json: &[u8], descriptor: MessageDescriptor) -> Result<Bytes, Status> {
    let message = request::read(json, descriptor);
    let message = message.map_err(|error| Status::invalid_argument(format!("json: {error}")))?;
    Ok(message.encode_to_vec().into())
}

/// Decodes a response and writes it as JSON.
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::routes::ROUTES;
    use super::*;

    /// Pieces of JSON, of requests, and of neither.
    const PIECES: &str = r#"(\{|\}|\[|\]|:|,|"|\\|null|true|-?[0-9]{1,20}|1e999|"[a-zA-Z+/=_-]{0,8}"|"(key|compare|success|request_txn|request_range|create_request|target|TTL|ID|peerURLs)":|.){0,40}"#;

    proptest! {
        #[test]
        fn any_text_is_parsed_or_refused(text in PIECES, route in 0..ROUTES.len()) {
            let descriptor = ROUTES[route].method.input();
            if let Ok(message) = parse(text.as_bytes(), descriptor.clone()) {
                let json = write(message.clone(), descriptor.clone()).unwrap();
                prop_assert_eq!(parse(&json, descriptor).unwrap(), message);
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
