//! Tells whether a write has changed what a user wrote into an object.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;
use prost::Message;
use serde_json::Value;

use super::object::Envelope;

/// Most kinds have their status in protobuf field 3. These kinds have content there.
const KINDS_WITHOUT_STATUS: [&str; 9] = [
    "ClusterRole",
    "ClusterRoleBinding",
    "ConfigMap",
    "EndpointSlice",
    "RoleBinding",
    "RuntimeClass",
    "Secret",
    "ServiceAccount",
    "StorageClass",
];

/// The spec of this kind has only finalizers, which Kubernetes removes during the deletion.
pub(super) const NAMESPACE: &str = "Namespace";

/// Whether a field of a protobuf object belongs to its [`Content`], apart from the metadata in field 1.
pub(super) fn is_content_field(kind: &str, tag: u32) -> bool {
    match tag {
        _ if kind == NAMESPACE => false,
        2 => true,
        3.. => KINDS_WITHOUT_STATUS.contains(&kind),
        _ => false,
    }
}

/// A hash of an object without its status, and without metadata other than labels and annotations.
/// Each write of an encrypted object counts as a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Content(u64);

#[derive(Message)]
struct Head {
    #[prost(message, required, tag = "1")]
    metadata: Tags,
}

#[derive(Hash, Message)]
struct Tags {
    #[prost(btree_map = "string, string", tag = "11")]
    labels: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "12")]
    annotations: BTreeMap<String, String>,
}

/// The field after the metadata: a spec, or a list such as the rules of a Role.
#[derive(Message)]
struct Spec {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    parts: Vec<Bytes>,
}

impl Content {
    pub(super) fn of(value: &Bytes) -> Self {
        Self::of_protobuf(value)
            .or_else(|| Self::of_json(value))
            .unwrap_or_else(|| Self::hash(value))
    }

    fn of_protobuf(value: &Bytes) -> Option<Self> {
        let Envelope { type_meta, raw } = Envelope::of(value)?;
        let tags = Head::decode(raw.clone()).ok()?.metadata;
        if type_meta.kind == NAMESPACE {
            return Some(Self::hash(tags));
        }
        if !KINDS_WITHOUT_STATUS.contains(&&*type_meta.kind)
            && let Ok(spec) = Spec::decode(raw.clone())
        {
            return Some(Self::hash((tags, spec.parts)));
        }
        // The API server writes the metadata first, after a tag of one byte.
        let mut fields = raw.get(1..)?;
        let metadata_bytes = prost::decode_length_delimiter(&mut fields).ok()?;
        Some(Self::hash((tags, fields.get(metadata_bytes..)?)))
    }

    fn of_json(value: &[u8]) -> Option<Self> {
        let mut fields: BTreeMap<String, Value> = serde_json::from_slice(value).ok()?;
        let metadata = fields.remove("metadata")?;
        fields.remove("status");
        if fields.get("kind").is_some_and(|kind| kind == NAMESPACE) {
            fields.remove("spec");
        }
        Some(Self::hash((&metadata["labels"], &metadata["annotations"], fields)))
    }

    fn hash(parts: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        parts.hash(&mut hasher);
        Self(hasher.finish())
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(crate) fn field(tag: u8, bytes: impl AsRef<[u8]>) -> Vec<u8> {
        [&[tag << 3 | 2, bytes.as_ref().len() as u8], bytes.as_ref()].concat()
    }

    fn content(kind: &str, [version, label, second, third]: [&str; 4]) -> Content {
        let metadata = [field(6, version), field(11, field(1, label))].concat();
        let raw = [field(1, metadata), field(2, second), field(3, third)].concat();
        Content::of(&[b"k8s\0".to_vec(), field(1, field(2, kind)), field(2, raw)].concat().into())
    }

    #[test]
    fn only_status_and_bookkeeping_are_no_content() {
        for (kind, changes) in
            [("Deployment", [false, true, true, false]), ("ConfigMap", [false, true, true, true])]
        {
            for (index, is_change) in changes.into_iter().enumerate() {
                let mut fields = ["old"; 4];
                fields[index] = "newer";
                let differs = content(kind, fields) != content(kind, ["old"; 4]);
                assert_eq!(differs, is_change, "{kind} {index}");
            }
        }
    }
}
