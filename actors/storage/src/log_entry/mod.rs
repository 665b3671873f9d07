//! Encodes and decodes the data of raft log entries, in etcd's format. The data is either an
//! [`InternalRaftRequest`], or a membership change: a `ConfChange` whose context is JSON.

mod error;
mod flat_txn;
mod lenient;
mod packed;
pub(crate) mod v2_request;

pub use crate::rules::{Rules, has_put, prepare_txn, puts_deleted_key};
pub use error::EntryError;
pub(crate) use flat_txn::choose_flat_branches;
pub use packed::PackedTxn;

use bytes::Bytes;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{InternalRaftRequest, LeaseRevokeRequest, RequestHeader};
use prost::Message;
use raft::eraftpb::{ConfChange, ConfChangeType, Entry, EntryType};
use serde::{Deserialize, Serialize};

use crate::MemberId;
use crate::cluster::{MemberChange, MemberInfo};
use crate::version::EtcdVersion;

/// The protobuf key (field number and wire type) of the field `header` of an
/// [`InternalRaftRequest`].
const HEADER_KEY: [u8; 2] = [0xa2, 0x06];

/// The number of etcd's `ConfChangeUpdateNode`, which changes a member's peer URLs. raft-rs does
/// not have this type of change.
const UPDATE_NODE: i32 = 2;

/// Encodes a request. The header comes first, so that [`proposal_id`] need not decode the rest.
pub fn encode_request(header: &RequestHeader, op: Op) -> Bytes {
    let request = InternalRaftRequest { header: None, op: Some(op) };
    let header_bytes = header.encoded_len();
    let length_bytes = prost::length_delimiter_len(header_bytes);
    let capacity = HEADER_KEY.len() + length_bytes + header_bytes + request.encoded_len();
    let mut data = Vec::with_capacity(capacity);
    data.extend_from_slice(&HEADER_KEY);
    header.encode_length_delimited(&mut data).expect("a Vec takes every byte");
    request.encode(&mut data).expect("a Vec takes every byte");
    data.into()
}

/// Decodes a request. Its keys and values are slices of `data`, not copies.
///
/// # Errors
/// When the data is invalid, or has no operation that this version knows.
pub fn decode_request(data: Bytes) -> Result<(RequestHeader, Op), EntryError> {
    if data.first() == Some(&v2_request::ID_KEY) {
        return v2_request::decode(data);
    }
    let request = match InternalRaftRequest::decode(data.clone()) {
        Ok(request) if request.op.is_some() => request,
        _ => lenient::decode(data)?,
    };
    let op = request.op.ok_or(EntryError::UnknownOperation)?;
    Ok((request.header.unwrap_or_default(), op))
}

/// The lowest cluster version at which `op` may be proposed; `None` if there is no such limit.
///
/// An operation has no limit if every castd release knows it, or if the members use it to agree on
/// the cluster version.
pub fn introduced_in(op: &Op) -> Option<EtcdVersion> {
    match op {
        Op::V2(_)
        | Op::Range(_)
        | Op::Put(_)
        | Op::DeleteRange(_)
        | Op::Txn(_)
        | Op::Compaction(_)
        | Op::LeaseGrant(_)
        | Op::LeaseRevoke(_)
        | Op::Alarm(_)
        | Op::LeaseCheckpoint(_)
        | Op::AuthEnable(_)
        | Op::AuthDisable(_)
        | Op::Authenticate(_)
        | Op::AuthUserAdd(_)
        | Op::AuthUserDelete(_)
        | Op::AuthUserGet(_)
        | Op::AuthUserChangePassword(_)
        | Op::AuthUserGrantRole(_)
        | Op::AuthUserRevokeRole(_)
        | Op::AuthUserList(_)
        | Op::AuthRoleList(_)
        | Op::AuthRoleAdd(_)
        | Op::AuthRoleDelete(_)
        | Op::AuthRoleGet(_)
        | Op::AuthRoleGrantPermission(_)
        | Op::AuthRoleRevokePermission(_)
        | Op::ClusterVersionSet(_)
        | Op::ClusterMemberAttrSet(_) => None,
        Op::AuthStatus(_) | Op::DowngradeInfoSet(_) => Some(EtcdVersion::V3_5),
    }
}

/// Returns the proposal id of `entry` if the member `proposer` has proposed it, and otherwise
/// `None`. A membership change does not record its proposer, so its id is always returned.
pub fn proposal_id(entry: &Entry, proposer: MemberId) -> Option<u64> {
    if entry.entry_type() != EntryType::EntryNormal {
        // The id cannot be mistaken for another member's proposal, because its upper bits come from
        // the proposer's member id.
        return ConfChange::decode(&entry.data[..]).ok().map(|change| change.id);
    }
    // castd encodes the request's header first, so only the start of the data is decoded.
    let mut rest = entry.data.strip_prefix(&HEADER_KEY)?;
    let length = prost::decode_length_delimiter(&mut rest).ok()?;
    let origin = Origin::decode(rest.get(..length)?).ok()?;
    (origin.proposer == proposer.get()).then_some(origin.id)
}

/// The two fields of a [`RequestHeader`] that identify a proposal. Unlike the whole header, they
/// can be decoded without allocating.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Origin {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(fixed64, tag = "15")]
    proposer: u64,
}

/// The id of the lease that `entry` asks to revoke; `None` for any other entry.
pub fn revoked_lease(entry: &Entry) -> Option<i64> {
    if entry.entry_type() != EntryType::EntryNormal {
        return None;
    }
    let request = Revocation::decode(&entry.data[..]).ok()?;
    request.lease_revoke.map(|revoke| revoke.id)
}

/// An [`InternalRaftRequest`] with only one field. Decoding it skips all other operations.
#[derive(Clone, Copy, PartialEq, prost::Message)]
struct Revocation {
    #[prost(message, optional, tag = "9")]
    lease_revoke: Option<LeaseRevokeRequest>,
}

/// The first proposal id that a member uses after it starts. `started_ms` is the start time of its
/// process.
///
/// As in etcd, the id consists of the low 16 bits of the member id, the low 40 bits of the start
/// time, and 8 zero bits. So a member reuses no ids after a restart, unless it averaged more than
/// 256 proposals per millisecond before the restart.
pub fn first_proposal_id(member_id: MemberId, started_ms: u64) -> u64 {
    let member_bits = member_id.get() << 48;
    let time_bits = (started_ms & ((1 << 40) - 1)) << 8;
    member_bits | time_bits
}

/// The JSON form of a member, which etcd uses in its database and in the context of a `ConfChange`.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct MemberJson {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner", skip_serializing_if = "is_default")]
    is_learner: bool,
    #[serde(skip_serializing_if = "is_default")]
    name: String,
    #[serde(rename = "clientURLs", skip_serializing_if = "is_default")]
    client_urls: Vec<String>,
    /// Whether the change promotes a learner. Set only in the context of a `ConfChange`.
    #[serde(rename = "isPromote", skip_serializing_if = "is_default")]
    is_promote: bool,
    /// Maximum number of learners; see [`MemberChange::Add`]. Only castd sets this field, and only
    /// in the context of a `ConfChange`.
    #[serde(rename = "maxLearners", skip_serializing_if = "is_default")]
    max_learners: u32,
}

impl From<&MemberInfo> for MemberJson {
    fn from(member: &MemberInfo) -> Self {
        let MemberInfo { id, name, peer_urls, client_urls, is_learner } = member.clone();
        let peer_urls = Some(peer_urls);
        Self { id: id.get(), name, peer_urls, client_urls, is_learner, ..Self::default() }
    }
}

impl From<MemberJson> for MemberInfo {
    fn from(json: MemberJson) -> Self {
        let MemberJson { id, name, peer_urls, client_urls, is_learner, .. } = json;
        Self {
            id: MemberId::new(id),
            name,
            peer_urls: peer_urls.unwrap_or_default(),
            client_urls,
            is_learner,
        }
    }
}

impl MemberJson {
    pub(crate) fn to_vec(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("numbers and strings can be written as JSON")
    }

    pub(crate) fn parse(json: &[u8]) -> Result<MemberInfo, serde_json::Error> {
        serde_json::from_slice::<Self>(json).map(MemberInfo::from)
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Encodes a membership change for raft. `id` identifies the proposal.
pub fn conf_change(id: u64, change: &MemberChange) -> ConfChange {
    let (change_type, context) = match change {
        MemberChange::Add { member, max_learners } => {
            let change_type = if member.is_learner {
                ConfChangeType::AddLearnerNode
            } else {
                ConfChangeType::AddNode
            };
            let context = MemberJson { max_learners: *max_learners, ..member.into() };
            (change_type.into(), Some(context))
        }
        MemberChange::Promote { id } => {
            let context = MemberJson { id: id.get(), is_promote: true, ..MemberJson::default() };
            (ConfChangeType::AddNode.into(), Some(context))
        }
        MemberChange::Remove { .. } => (ConfChangeType::RemoveNode.into(), None),
        MemberChange::Update { id, peer_urls } => {
            let peer_urls = Some(peer_urls.clone());
            (UPDATE_NODE, Some(MemberJson { id: id.get(), peer_urls, ..MemberJson::default() }))
        }
    };
    let context_json: Vec<u8> = context.map(|member| member.to_vec()).unwrap_or_default();
    let context = context_json.into();
    ConfChange { id, change_type, node_id: change.member_id().get(), context }
}

/// If `entry` adds a learner, writes the limit `max_learners` into the entry, unless the entry
/// already has a limit.
///
/// etcd's entries have no limit, because etcd takes it from `--max-learners`. castd keeps the limit
/// in the entry, so that replaying the log gives the same state with any value of that flag.
pub fn record_max_learners(entry: &mut Entry, max_learners: u32) {
    if entry.entry_type() == EntryType::EntryConfChange
        && let Ok(MemberChange::Add { member, max_learners: 0 }) = decode_member_change(&entry.data)
        && member.is_learner
        && let Ok(ConfChange { id, .. }) = ConfChange::decode(&entry.data[..])
    {
        let change = conf_change(id, &MemberChange::Add { member, max_learners });
        entry.data = change.encode_to_vec().into();
    }
}

/// Decodes the data of a membership change's entry.
///
/// # Errors
/// When the data is invalid, or the kind of change is unknown.
pub fn decode_member_change(data: &[u8]) -> Result<MemberChange, EntryError> {
    let change = ConfChange::decode(data)?;
    let id = MemberId::new(change.node_id);
    if change.change_type == ConfChangeType::RemoveNode as i32 {
        // A removal has no context. Its id is not checked, because a client can request the removal
        // of any id, even of the invalid id 0.
        return Ok(MemberChange::Remove { id });
    }
    // The id 0 is invalid, except in an update: etcd writes an update to the log even with that id.
    if id == MemberId::NONE && change.change_type != UPDATE_NODE {
        return Err(EntryError::NoMember);
    }
    let context: MemberJson = serde_json::from_slice(&change.context)
        .map_err(|error| EntryError::InvalidContext(error.to_string()))?;
    let described = MemberId::new(context.id);
    if described != id {
        return Err(EntryError::MemberMismatch { changed: id, described });
    }
    let adds_voter = change.change_type == ConfChangeType::AddNode as i32;
    let adds_learner = change.change_type == ConfChangeType::AddLearnerNode as i32;
    match change.change_type {
        UPDATE_NODE => {
            let peer_urls = context.peer_urls.unwrap_or_default();
            Ok(MemberChange::Update { id, peer_urls })
        }
        _ if adds_voter && context.is_promote => Ok(MemberChange::Promote { id }),
        _ if adds_voter || adds_learner => {
            let max_learners = context.max_learners;
            let member = MemberInfo { is_learner: adds_learner, ..context.into() };
            Ok(MemberChange::Add { member, max_learners })
        }
        kind => Err(EntryError::UnknownChangeType(kind)),
    }
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::PutRequest;

    use super::*;

    const HEADER: RequestHeader =
        RequestHeader { id: 300, username: String::new(), auth_revision: 0, proposer: 7 };

    const fn id(number: u64) -> MemberId {
        MemberId::new(number)
    }

    fn put() -> Op {
        Op::Put(PutRequest { key: "k".into(), value: "v".into(), ..PutRequest::default() })
    }

    #[test]
    fn request_is_encoded_like_in_etcd_with_header_first() {
        let header = RequestHeader { username: "u".into(), auth_revision: 2, ..HEADER };
        let data = encode_request(&header, put());
        let golden = b"\xa2\x06\x11\x08\xac\x02\x12\x01u\x18\x02\x79\x07\0\0\0\0\0\0\0\
                       \x22\x06\x0a\x01k\x12\x01v";
        assert_eq!(data, &golden[..]);
        assert_eq!(decode_request(data), Ok((header, put())));
    }

    #[test]
    fn proposal_id_is_found_by_its_proposer_only() {
        let entry = |data| Entry { data, ..Entry::default() };
        let own = entry(encode_request(&HEADER, put()));
        assert_eq!((proposal_id(&own, id(7)), proposal_id(&own, id(8))), (Some(300), None));
        let header_last = InternalRaftRequest { header: Some(HEADER), op: Some(put()) };
        for foreign in [Bytes::new(), header_last.encode_to_vec().into(), own.data.slice(..5)] {
            assert_eq!(proposal_id(&entry(foreign), id(7)), None);
        }
    }

    #[test]
    fn proposal_ids_of_later_process_are_higher() {
        let first = |started_ms| first_proposal_id(id(0xffff_0000_0000_1234), started_ms);
        assert_eq!(first(1), 0x1234_0000_0000_0100);
        assert_eq!(first((1 << 40) + 1), first(1), "40 bits are 34 years");
    }

    fn member(number: u64, is_learner: bool) -> MemberInfo {
        let peer_urls = vec![format!("http://{number}")];
        MemberInfo { id: id(number), peer_urls, is_learner, ..MemberInfo::default() }
    }

    /// The expected JSON is what etcd 3.7 writes as the context of a `ConfChange`, except that
    /// castd omits fields whose value is false.
    #[test]
    fn member_changes_are_encoded_like_in_etcd() {
        let urls = vec!["http://9".to_owned()];
        let cases = [
            (
                MemberChange::Add { member: member(9, true), max_learners: 1 },
                3,
                r#"{"id":9,"peerURLs":["http://9"],"isLearner":true,"maxLearners":1}"#,
            ),
            (
                MemberChange::Add { member: member(u64::MAX, false), max_learners: 0 },
                0,
                r#"{"id":18446744073709551615,"peerURLs":["http://18446744073709551615"]}"#,
            ),
            (
                MemberChange::Promote { id: id(9) },
                0,
                r#"{"id":9,"peerURLs":null,"isPromote":true}"#,
            ),
            (MemberChange::Remove { id: id(9) }, 1, ""),
            (MemberChange::Remove { id: id(0) }, 1, ""),
            (
                MemberChange::Update { id: id(0), peer_urls: Vec::new() },
                2,
                r#"{"id":0,"peerURLs":[]}"#,
            ),
            (
                MemberChange::Update { id: id(9), peer_urls: urls },
                2,
                r#"{"id":9,"peerURLs":["http://9"]}"#,
            ),
        ];
        for (change, change_type, context) in cases {
            let encoded = conf_change(5, &change);
            assert_eq!((encoded.id, encoded.change_type), (5, change_type));
            assert_eq!(encoded.context, context);
            let entry_type = EntryType::EntryConfChange.into();
            let data = Bytes::from(encoded.encode_to_vec());
            assert_eq!(decode_member_change(&data).as_ref(), Ok(&change));
            let entry = Entry { entry_type, data, ..Entry::default() };
            assert_eq!(proposal_id(&entry, id(7)), Some(5));
        }
    }

    #[test]
    fn invalid_member_change_is_an_error() {
        let valid = conf_change(1, &MemberChange::Promote { id: id(9) });
        for (change, text) in [
            (ConfChange { node_id: 0, ..valid.clone() }, "without a member"),
            (ConfChange { node_id: 8, ..valid.clone() }, "change of member 8, but describes 9"),
            (ConfChange { context: "{".into(), ..valid.clone() }, "invalid context"),
            (ConfChange { change_type: 4, ..valid }, "of kind 4"),
        ] {
            let error = decode_member_change(&change.encode_to_vec()).unwrap_err().to_string();
            assert!(error.contains(text), "{error}");
        }
        assert!(decode_member_change(&[0xff; 3]).is_err());
    }
}
