//! Reads a few fields of a stored object, from protobuf or JSON. The tags and names are those of Kubernetes' API.

use std::collections::BTreeMap;

use bytes::Bytes;
use castd_proto::mvccpb::KeyValue;
use prost::Message;
use serde::Deserialize;
use serde::de::{DeserializeOwned, Deserializer, IgnoredAny};

pub(super) const PROTOBUF_MAGIC: &[u8] = b"k8s\0";
const CBOR_MAGIC: &[u8] = b"\xd9\xd9\xf7";

#[derive(Message)]
pub(super) struct Envelope {
    #[prost(message, required, tag = "1")]
    pub(super) type_meta: TypeMeta,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) raw: Bytes,
}

impl Envelope {
    /// `None` for a value that is not protobuf.
    pub(super) fn of(value: &Bytes) -> Option<Self> {
        Self::decode(value.slice_ref(value.strip_prefix(PROTOBUF_MAGIC)?)).ok()
    }
}

#[derive(Deserialize, Message)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    pub(super) kind: String,
}

/// What follows the prefix of a value that KMS v2 has encrypted.
#[derive(Message)]
struct KmsValue {
    #[prost(string, tag = "2")]
    key_id: String,
}

#[derive(Deserialize, Message)]
struct Object {
    #[prost(message, required, tag = "1")]
    metadata: Meta,
}

#[derive(Clone, Deserialize, Message)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Meta {
    #[prost(string, tag = "5")]
    pub(super) uid: String,
    #[prost(message, optional, tag = "9")]
    #[serde(deserialize_with = "deserialize_presence")]
    deletion_timestamp: Option<()>,
    #[prost(btree_map = "string, string", tag = "11")]
    pub(super) labels: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "13")]
    pub(super) owner_references: Vec<Owner>,
}

#[derive(Clone, Deserialize, Message)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Owner {
    #[prost(string, tag = "1")]
    pub(super) kind: String,
    #[prost(string, tag = "3")]
    pub(super) name: String,
    #[prost(string, tag = "4")]
    pub(super) uid: String,
    #[prost(string, tag = "5")]
    pub(super) api_version: String,
    #[prost(bool, optional, tag = "6")]
    pub(super) controller: Option<bool>,
}

#[derive(Deserialize, Message)]
pub(super) struct Service {
    #[prost(message, required, tag = "2")]
    pub(super) spec: ServiceSpec,
}

#[derive(Deserialize, Message)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ServiceSpec {
    #[prost(message, repeated, tag = "1")]
    ports: Vec<Port>,
    #[prost(string, tag = "4")]
    pub(super) r#type: String,
    #[prost(int32, tag = "12")]
    health_check_node_port: i32,
    #[prost(string, repeated, tag = "18")]
    #[serde(rename = "clusterIPs")]
    cluster_ips: Vec<String>,
}

#[derive(Deserialize, Message)]
#[serde(default, rename_all = "camelCase")]
struct Port {
    #[prost(int32, tag = "5")]
    node_port: i32,
}

#[derive(Deserialize, Message)]
pub(super) struct Claim {
    #[prost(message, required, tag = "2")]
    pub(super) spec: ClaimSpec,
}

#[derive(Deserialize, Message)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ClaimSpec {
    #[prost(string, tag = "3")]
    pub(super) volume_name: String,
}

#[derive(Deserialize, Message)]
#[serde(default)]
pub(super) struct Volume {
    #[prost(message, required, tag = "2")]
    pub(super) spec: VolumeSpec,
    #[prost(message, required, tag = "3")]
    pub(super) status: VolumeStatus,
}

#[derive(Deserialize, Message)]
#[serde(default)]
pub(super) struct VolumeStatus {
    #[prost(string, tag = "1")]
    pub(super) phase: String,
}

#[derive(Deserialize, Message)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct VolumeSpec {
    #[prost(message, required, tag = "4")]
    pub(super) claim_ref: ClaimReference,
    #[prost(string, tag = "5")]
    #[serde(rename = "persistentVolumeReclaimPolicy")]
    pub(super) reclaim_policy: String,
}

#[derive(Deserialize, Message)]
#[serde(default)]
pub(super) struct ClaimReference {
    #[prost(string, tag = "2")]
    pub(super) namespace: String,
    #[prost(string, tag = "3")]
    pub(super) name: String,
    #[prost(string, tag = "4")]
    pub(super) uid: String,
}

#[derive(Deserialize, Message)]
#[serde(default)]
pub(super) struct Job {
    #[prost(message, required, tag = "3")]
    status: JobStatus,
}

#[derive(Deserialize, Message)]
#[serde(default)]
struct JobStatus {
    #[prost(message, repeated, tag = "1")]
    conditions: Vec<Condition>,
}

#[derive(Deserialize, Message)]
#[serde(default)]
struct Condition {
    #[prost(string, tag = "1")]
    r#type: String,
    #[prost(string, tag = "2")]
    status: String,
}

/// A CustomResourceDefinition. The API server stores it as JSON.
#[derive(Deserialize)]
struct Definition {
    spec: DefinitionSpec,
}

#[derive(Deserialize)]
struct DefinitionSpec {
    versions: Vec<DefinitionVersion>,
}

#[derive(Deserialize)]
struct DefinitionVersion {
    name: String,
}

impl Job {
    pub(super) fn is_finished(&self) -> bool {
        let is_final = |it: &Condition| matches!(&*it.r#type, "Complete" | "Failed");
        self.status.conditions.iter().any(|it| is_final(it) && it.status == "True")
    }
}

impl Volume {
    /// Whether the data is destroyed when the volume is released.
    pub(super) fn is_reclaimable(&self) -> bool {
        matches!(&*self.spec.reclaim_policy, "Delete" | "Recycle")
    }

    pub(super) fn is_released(&self) -> bool {
        matches!(&*self.status.phase, "Released" | "Failed")
    }

    /// `claim` is the living object that has the name of the volume's claim. A provisioner destroys a
    /// released volume even if its claim is back.
    pub(super) fn may_be_destroyed(&self, claim: Option<&Meta>) -> bool {
        let uid = &self.spec.claim_ref.uid;
        let has_lost_claim = !uid.is_empty() && claim.is_none_or(|claim| claim.uid != *uid);
        self.is_reclaimable() && (self.is_released() || has_lost_claim)
    }
}

impl Meta {
    /// `None` for a value that is encrypted, is CBOR, or is no object.
    pub(super) fn of(value: &Bytes) -> Option<Self> {
        decode::<Object>(value).map(|it| it.metadata).filter(|it| !it.uid.is_empty())
    }

    pub(super) fn is_controlled(&self) -> bool {
        self.owner_references.iter().any(|owner| owner.controller == Some(true))
    }

    pub(super) fn is_terminating(&self) -> bool {
        self.deletion_timestamp.is_some()
    }
}

impl ServiceSpec {
    pub(super) fn addresses(&self) -> impl Iterator<Item = &String> {
        self.cluster_ips.iter().filter(|address| *address != "None")
    }

    pub(super) fn node_ports(&self) -> impl Iterator<Item = i32> {
        let ports = self.ports.iter().map(|port| port.node_port);
        ports.chain([self.health_check_node_port]).filter(|port| *port != 0)
    }
}

pub(super) fn decode<T: Default + DeserializeOwned + Message>(value: &Bytes) -> Option<T> {
    match Envelope::of(value) {
        Some(envelope) => T::decode(envelope.raw).ok(),
        None => serde_json::from_slice(value).ok(),
    }
}

/// False for a value that cannot be decoded.
pub(super) fn is_terminating(pair: &KeyValue) -> bool {
    Meta::of(&pair.value).is_some_and(|meta| meta.is_terminating())
}

/// Compares the UIDs, or the bytes of values that cannot be decoded.
pub(super) fn is_same_object(first: &KeyValue, second: &KeyValue) -> bool {
    match Meta::of(&first.value).zip(Meta::of(&second.value)) {
        Some((first, second)) => first.uid == second.uid,
        None => first.value == second.value,
    }
}

/// The versions that a definition has. `None` if it cannot be decoded.
pub(super) fn defined_versions(definition: &[u8]) -> Option<Vec<String>> {
    let definition: Definition = serde_json::from_slice(definition).ok()?;
    Some(definition.spec.versions.into_iter().map(|version| version.name).collect())
}

/// What an API server needs in order to read a value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Encoding {
    /// With `k8s:enc:PROVIDER:VERSION:KEY_NAME`, and for KMS v2 also the id of the key.
    Encrypted(String),
    /// Protobuf or JSON, with the version of its API, such as `v1`.
    Plain(String),
    Cbor,
    /// No object.
    Unknown,
}

impl Encoding {
    pub(super) fn of(value: &Bytes) -> Self {
        if let Some(key) = encryption_key(value) {
            return Self::Encrypted(key);
        }
        if value.starts_with(CBOR_MAGIC) {
            return Self::Cbor;
        }
        let type_meta = match Envelope::of(value) {
            Some(envelope) => Some(envelope.type_meta),
            None => serde_json::from_slice::<TypeMeta>(value).ok(),
        };
        match type_meta {
            Some(TypeMeta { api_version, .. }) if decode::<Object>(value).is_some() => {
                Self::Plain(api_version.rsplit('/').next().unwrap_or_default().to_owned())
            }
            _ => Self::Unknown,
        }
    }
}

fn encryption_key(value: &[u8]) -> Option<String> {
    let parts = value.strip_prefix(b"k8s:enc:")?.splitn(4, |byte| *byte == b':');
    let [provider, version, name, rest] = parts.collect::<Vec<&[u8]>>()[..] else { return None };
    let prefix = format!("k8s:enc:{}", [provider, version, name].join(&b':').escape_ascii());
    if prefix.starts_with("k8s:enc:kms:v2:") {
        return Some(format!("{prefix} and the key {:?}", KmsValue::decode(rest).ok()?.key_id));
    }
    Some(prefix)
}

fn deserialize_presence<'de, D: Deserializer<'de>>(field: D) -> Result<Option<()>, D::Error> {
    Ok(Option::<IgnoredAny>::deserialize(field)?.map(drop))
}
