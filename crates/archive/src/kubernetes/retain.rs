//! Gives stored volumes the reclaim policy `Retain`, and keeps all their other fields.

use std::collections::HashMap;

use bytes::Bytes;
use prost::encoding::{self, DecodeContext};
use serde_json::Value;

use super::Registry;
use super::object::{PROTOBUF_MAGIC, Volume, decode};
use super::registry::VOLUMES;
use crate::{Error, State};

const RETAIN: &str = "Retain";

/// The tags of the envelope's object, of its spec, and of the policy in the spec.
const POLICY_TAGS: [u32; 3] = [2, 2, 5];

/// Changes the volumes of `state` that can be decoded. Returns their old policies by key.
pub(super) fn retain_volumes(
    registry: &Registry,
    state: &mut State,
) -> Result<HashMap<Vec<u8>, String>, Error> {
    let mut old_policies = HashMap::new();
    let mut changed = Vec::new();
    for (key, slot) in state.entries().filter(|(key, _)| registry.path(key).resource == VOLUMES) {
        let mut pair = state.read(slot)?;
        if let Some(volume) = decode(&pair.value).filter(Volume::is_reclaimable)
            && let Some(value) = with_retain(&pair.value)
        {
            pair.value = value;
            changed.push(pair);
            old_policies.insert(key.to_vec(), volume.spec.reclaim_policy);
        }
    }
    state.apply(&changed)?;
    Ok(old_policies)
}

pub(super) fn with_retain(volume: &[u8]) -> Option<Bytes> {
    if let Some(envelope) = volume.strip_prefix(PROTOBUF_MAGIC) {
        let envelope = replace_field(envelope, &POLICY_TAGS, RETAIN.as_bytes())?;
        return Some([PROTOBUF_MAGIC, &envelope].concat().into());
    }
    let mut object: Value = serde_json::from_slice(volume).ok()?;
    *object.pointer_mut("/spec/persistentVolumeReclaimPolicy")? = RETAIN.into();
    Some(object.to_string().into())
}

/// Replaces the nested field that `tags` lead to. prost's messages would drop unknown fields.
pub(super) fn replace_field(mut message: &[u8], tags: &[u32], value: &[u8]) -> Option<Vec<u8>> {
    let Some((&wanted, inner_tags)) = tags.split_first() else { return Some(value.to_vec()) };
    let mut replaced = Vec::new();
    while !message.is_empty() {
        let field = message;
        let (tag, wire_type) = encoding::decode_key(&mut message).ok()?;
        if tag == wanted {
            let mut inner: Vec<u8> = Vec::new();
            encoding::bytes::merge(wire_type, &mut inner, &mut message, DecodeContext::default())
                .ok()?;
            encoding::bytes::encode(tag, &replace_field(&inner, inner_tags, value)?, &mut replaced);
        } else {
            encoding::skip_field(wire_type, tag, &mut message, DecodeContext::default()).ok()?;
            replaced.extend_from_slice(&field[..field.len() - message.len()]);
        }
    }
    Some(replaced)
}
