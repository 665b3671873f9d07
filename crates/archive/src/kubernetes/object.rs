//! Reads a few fields of a stored object, from protobuf or JSON. The tags and names are those of Kubernetes' API.

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;
use serde::de::{DeserializeOwned, Deserializer, IgnoredAny};

const PROTOBUF_MAGIC: &[u8] = b"k8s\0";

#[derive(Message)]
struct Envelope {
    #[prost(bytes = "bytes", tag = "2")]
    raw: Bytes,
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
    #[prost(message, repeated, tag = "13")]
    pub(super) owner_references: Vec<Owner>,
}

#[derive(Clone, Deserialize, Message)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Owner {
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
pub(super) struct Volume {
    #[prost(message, required, tag = "2")]
    pub(super) spec: VolumeSpec,
}

#[derive(Deserialize, Message)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct VolumeSpec {
    #[prost(message, required, tag = "4")]
    pub(super) claim_ref: ClaimReference,
}

#[derive(Deserialize, Message)]
#[serde(default)]
pub(super) struct ClaimReference {
    #[prost(string, tag = "4")]
    pub(super) uid: String,
}

impl Meta {
    /// `None` for a value that is encrypted, or is no object.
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
    match value.strip_prefix(PROTOBUF_MAGIC) {
        Some(rest) => T::decode(Envelope::decode(value.slice_ref(rest)).ok()?.raw).ok(),
        None => serde_json::from_slice(value).ok(),
    }
}

/// The start of an encrypted value: `k8s:enc:PROVIDER:VERSION:KEY_NAME`.
pub(super) fn encryption_prefix(value: &[u8]) -> Option<String> {
    let parts = value.strip_prefix(b"k8s:enc:")?.splitn(4, |byte| *byte == b':');
    let [provider, version, name, _] = parts.collect::<Vec<&[u8]>>()[..] else { return None };
    Some(format!("k8s:enc:{}", [provider, version, name].join(&b':').escape_ascii()))
}

fn deserialize_presence<'de, D: Deserializer<'de>>(field: D) -> Result<Option<()>, D::Error> {
    Ok(Option::<IgnoredAny>::deserialize(field)?.map(drop))
}
