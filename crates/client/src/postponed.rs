//! A watch response that a [gate](crate::relay::Gate) has put off. Its watch continues at the first
//! event of that response, because the last revision that a quiet watch was told may be compacted.

use std::error::Error;

use prost::encoding::{DecodeContext, decode_key, decode_varint, skip_field};
use tonic::Status;

/// The numbers of `WatchResponse.events`, `Event.kv` and `KeyValue.mod_revision`.
const FIRST_REVISION_FIELDS: [u32; 3] = [11, 2, 3];

/// The source of the gate's error.
#[derive(Debug, thiserror::Error)]
#[error("the response was put off")]
pub(crate) struct Postponed {
    /// The first bytes of the response.
    pub(crate) start: Vec<u8>,
}

/// `None` for other errors, and if the first key is very long.
pub(crate) fn postponed_revision(status: &Status) -> Option<i64> {
    let mut rest = &status.source()?.downcast_ref::<Postponed>()?.start[..];
    let mut varint = 0;
    for wanted in FIRST_REVISION_FIELDS {
        loop {
            let (field, wire_type) = decode_key(&mut rest).ok()?;
            if field == wanted {
                break;
            }
            skip_field(wire_type, field, &mut rest, DecodeContext::default()).ok()?;
        }
        // The length of a message, or at last the revision.
        varint = decode_varint(&mut rest).ok()?;
    }
    varint.try_into().ok()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use castd_proto::etcdserverpb::{ResponseHeader, WatchResponse};
    use castd_proto::mvccpb::{Event, KeyValue};
    use prost::Message;

    use super::*;

    #[test]
    fn start_of_any_length_gives_the_first_revision_or_none() {
        let event = |mod_revision| {
            let kv = KeyValue {
                key: "k".into(),
                create_revision: 2,
                mod_revision,
                ..KeyValue::default()
            };
            Event { r#type: 1, kv: Some(kv), prev_kv: None }
        };
        let header = Some(ResponseHeader { revision: 900, ..ResponseHeader::default() });
        let events = vec![event(300), event(301)];
        let whole = WatchResponse { header, watch_id: 7, events, ..WatchResponse::default() }
            .encode_to_vec();
        let mut revisions = Vec::from_iter((0..=whole.len()).map(|length| {
            let mut status = Status::unavailable("");
            status.set_source(Arc::new(Postponed { start: whole[..length].to_vec() }));
            postponed_revision(&status)
        }));
        revisions.dedup();
        assert_eq!(revisions, [None, Some(300)]);
    }
}
