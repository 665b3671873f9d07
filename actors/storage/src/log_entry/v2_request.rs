//! Decodes log entries that hold a bare v2 request instead of an `InternalRaftRequest`. etcd 3.4
//! and 3.5 write such entries for the requests of v2 clients. They also use them to set a member's
//! attributes and the cluster version.
//!
//! Such an entry is translated only when it is decoded. It stays unchanged in the log, because the
//! etcd member that proposed it expects the result of a v2 request.

use bytes::Bytes;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{
    ClusterMemberAttrSetRequest, ClusterVersionSetRequest, MemberAttributes, RangeRequest,
    RequestHeader, V2Request,
};
use prost::Message;

use super::{EntryError, MemberJson};
use crate::cluster::MemberInfo;

pub(crate) const VERSION_PATH: &str = "/0/version";
pub(crate) const MEMBERS_PATH: &str = "/0/members/";
pub(crate) const ATTRIBUTES: &str = "/attributes";

/// The first byte of every encoded v2 request: the protobuf tag of its field `id`. No v3 request
/// begins with this byte.
pub(crate) const ID_KEY: u8 = 0x08;

/// A v2 request.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Request {
    #[prost(uint64, optional, tag = "1")]
    pub(crate) id: Option<u64>,
    #[prost(string, optional, tag = "2")]
    pub(crate) method: Option<String>,
    #[prost(bytes = "vec", optional, tag = "3")]
    pub(crate) path: Option<Vec<u8>>,
    #[prost(bytes = "vec", optional, tag = "4")]
    pub(crate) value: Option<Vec<u8>>,
}

/// Decodes a v2 request, and translates it into the [`Op`] that has the same effect.
pub(super) fn decode(data: Bytes) -> Result<(RequestHeader, Op), EntryError> {
    let request = Request::decode(data.clone())?;
    let path = String::from_utf8_lossy(request.path());
    let value = String::from_utf8_lossy(request.value());
    // The member id in hexadecimal, if `path` refers to a member's attributes.
    let member = path.strip_prefix(MEMBERS_PATH).and_then(|rest| rest.strip_suffix(ATTRIBUTES));
    let op = match (request.method(), member) {
        ("PUT", _) if path == VERSION_PATH => {
            Op::ClusterVersionSet(ClusterVersionSetRequest { ver: value.into_owned() })
        }
        ("PUT", Some(id)) => {
            let member_id = u64::from_str_radix(id, 16).map_err(EntryError::InvalidMemberId)?;
            let MemberInfo { name, client_urls, .. } = MemberJson::parse(value.as_bytes())
                .map_err(|error| EntryError::InvalidAttributes(error.to_string()))?;
            let member_attributes = Some(MemberAttributes { name, client_urls });
            Op::ClusterMemberAttrSet(ClusterMemberAttrSetRequest { member_id, member_attributes })
        }
        // A write by a v2 client. etcd reserves the directory `/0` for the cluster's own data.
        ("PUT" | "POST" | "DELETE" | "SYNC", _) if !path.starts_with("/0/") => {
            // `V2Request` has the same field numbers as etcd's v2 request.
            Op::V2(V2Request::decode(data)?)
        }
        // Other requests, such as reads, have no effect. An empty range request stands in for them.
        _ => Op::Range(RangeRequest::default()),
    };
    Ok((RequestHeader { id: request.id(), ..RequestHeader::default() }, op))
}
