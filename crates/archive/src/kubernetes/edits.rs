//! Finds the objects that were edited after the moment, and brings back the edits of a terminating object.
//!
//! A finalizer can keep a deleted object in use for days. Its last value then has the content that its
//! users need, but also the marks of its deletion. So its content is combined with the rest of its last
//! living value.

use std::collections::HashMap;

use bytes::Bytes;
use prost::encoding::{self, DecodeContext};
use serde_json::Value;

use super::content::{Content, NAMESPACE, is_content_field};
use super::object::{Envelope, PROTOBUF_MAGIC};
use super::retain::replace_field;
use crate::{Error, State};

const ENVELOPE_OBJECT_TAG: u32 = 2;
const METADATA_TAG: u32 = 1;
/// The metadata that follows an edit, with its protobuf tags.
const EDITED_METADATA: [(&str, u32); 3] = [("generation", 7), ("labels", 11), ("annotations", 12)];

/// The content that a revision has given to an object.
#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    pub(super) revision: i64,
    pub(super) content: Content,
}

/// The last writes of the objects after the moment. They may be recorded in any order.
#[derive(Debug, Default)]
pub(super) struct Edits {
    last: HashMap<Box<[u8]>, Write>,
    last_living: HashMap<Box<[u8]>, Write>,
}

impl Edits {
    pub(super) fn record(&mut self, key: &[u8], write: Write, is_terminating: bool) {
        keep_later(&mut self.last, key, write);
        if !is_terminating {
            keep_later(&mut self.last_living, key, write);
        }
    }

    /// The objects whose last content is not that of `past`, each with a revision that has this content.
    pub(super) fn changed(self, past: &State) -> Result<HashMap<Box<[u8]>, i64>, Error> {
        let mut changed = HashMap::new();
        for (key, last) in self.last {
            if past.get(&key)?.is_some_and(|old| Content::of(&old.value) != last.content) {
                let living = self.last_living.get(&key).filter(|it| it.content == last.content);
                changed.insert(key, living.unwrap_or(&last).revision);
            }
        }
        Ok(changed)
    }
}

fn keep_later(writes: &mut HashMap<Box<[u8]>, Write>, key: &[u8], write: Write) {
    if writes.get(key).is_none_or(|known| known.revision < write.revision) {
        writes.insert(key.into(), write);
    }
}

/// The value `living` with the [`Content`] of `edited`. `None` if they cannot be decoded alike.
pub(super) fn with_content_of(living: &Bytes, edited: &Bytes) -> Option<Bytes> {
    match (Envelope::of(living), Envelope::of(edited)) {
        (Some(living_envelope), Some(edited_envelope)) => {
            let object = combine_protobuf(&living_envelope, &edited_envelope)?;
            let envelope = &edited[PROTOBUF_MAGIC.len()..];
            let envelope = replace_field(envelope, &[ENVELOPE_OBJECT_TAG], &object)?;
            Some([PROTOBUF_MAGIC, &envelope].concat().into())
        }
        (None, None) => combine_json(living, edited),
        _ => None,
    }
}

fn combine_protobuf(living: &Envelope, edited: &Envelope) -> Option<Vec<u8>> {
    let is_edited = |tag: u32| EDITED_METADATA.iter().any(|(_, edited)| *edited == tag);
    let metadata = combine_fields(&metadata_of(living)?, &metadata_of(edited)?, is_edited)?;
    let is_content = |tag: u32| is_content_field(&edited.type_meta.kind, tag);
    let object = combine_fields(&living.raw, &edited.raw, is_content)?;
    replace_field(&object, &[METADATA_TAG], &metadata)
}

fn metadata_of(envelope: &Envelope) -> Option<Vec<u8>> {
    let fields = split_fields(&envelope.raw)?;
    let (_, mut field) = fields.into_iter().find(|(tag, _)| *tag == METADATA_TAG)?;
    encoding::decode_key(&mut field).ok()?;
    prost::decode_length_delimiter(&mut field).ok()?;
    Some(field.to_vec())
}

/// A message with the fields of `edited` whose tags `is_edited` accepts, and the other fields of `living`.
fn combine_fields(
    living: &[u8],
    edited: &[u8],
    is_edited: impl Fn(u32) -> bool,
) -> Option<Vec<u8>> {
    let mut fields = split_fields(living)?;
    fields.retain(|(tag, _)| !is_edited(*tag));
    fields.extend(split_fields(edited)?.into_iter().filter(|(tag, _)| is_edited(*tag)));
    fields.sort_by_key(|(tag, _)| *tag);
    Some(fields.into_iter().flat_map(|(_, bytes)| bytes).copied().collect())
}

/// Each field's tag, and its whole encoding.
fn split_fields(mut message: &[u8]) -> Option<Vec<(u32, &[u8])>> {
    let mut fields = Vec::new();
    while !message.is_empty() {
        let start = message;
        let (tag, wire_type) = encoding::decode_key(&mut message).ok()?;
        encoding::skip_field(wire_type, tag, &mut message, DecodeContext::default()).ok()?;
        fields.push((tag, &start[..start.len() - message.len()]));
    }
    Some(fields)
}

fn combine_json(living: &[u8], edited: &[u8]) -> Option<Bytes> {
    let mut living: Value = serde_json::from_slice(living).ok()?;
    let mut edited: Value = serde_json::from_slice(edited).ok()?;
    for (name, _) in EDITED_METADATA {
        copy_field(edited.get("metadata")?, living.get_mut("metadata")?, name)?;
    }
    copy_field(&living, &mut edited, "metadata")?;
    copy_field(&living, &mut edited, "status")?;
    if living["kind"] == NAMESPACE {
        copy_field(&living, &mut edited, "spec")?;
    }
    Some(edited.to_string().into())
}

/// Removes the field from `to` if `from` lacks it.
fn copy_field(from: &Value, to: &mut Value, name: &str) -> Option<()> {
    let fields = to.as_object_mut()?;
    match from.get(name) {
        Some(value) => fields.insert(name.to_owned(), value.clone()),
        None => fields.remove(name),
    };
    Some(())
}

#[cfg(test)]
mod tests {
    use super::super::content::tests::field;
    use super::*;

    fn object(kind: &str, metadata: &[Vec<u8>], second: &str, third: &str) -> Bytes {
        let raw = [field(1, metadata.concat()), field(2, second), field(3, third)].concat();
        [b"k8s\0".to_vec(), field(1, field(2, kind)), field(2, raw)].concat().into()
    }

    #[test]
    fn edited_object_keeps_its_living_status_and_loses_the_marks_of_deletion() {
        let uid = field(5, "uid");
        let label = |value| field(11, field(1, value));
        let living = [uid.clone(), label("old"), field(14, "finalizer")];
        let edited = [uid.clone(), field(9, ""), label("new"), field(14, "foregroundDeletion")];
        let combined = [uid, label("new"), field(14, "finalizer")];
        for (kind, second, third) in
            [("Deployment", "new", "old"), ("Secret", "new", "new"), ("Namespace", "old", "old")]
        {
            let edited = object(kind, &edited, "new", "new");
            let found = with_content_of(&object(kind, &living, "old", "old"), &edited).unwrap();
            assert_eq!(found, object(kind, &combined, second, third), "{kind}");
            assert_eq!(Content::of(&found), Content::of(&edited), "{kind}");
        }
    }
}
