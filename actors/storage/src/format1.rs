//! Converts data from format 1, castd's first on-disk format. Format 1 had its own encoding of log
//! entries instead of etcd's, and did not store users.
//!
//! | part | difference from format 2 |
//! |---|---|
//! | WAL record | each entry also has raft's context |
//! | entry | a [`Request`], or a `ConfChange` with a [`Change`] |
//! | checkpoint | its state is a [`Meta`] |
//!
//! Entries and state are converted while they are read. When a member first starts on such data, it
//! starts a new WAL segment and writes a new checkpoint. Each of these two steps takes effect with
//! one rename, and each file states its own format, so a crash at any point leaves readable data.
//! WAL segments of format 1 are released like other segments, once a checkpoint covers them.
//!
//! A converted entry keeps its index and term, and depends only on the old entry. So the logs of
//! the members still match, although each member converts its own log. Uncommitted entries are
//! converted too, and raft later commits or replaces them as usual.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use castd_proto::etcdserverpb::{
    ClusterMemberAttrSetRequest, InternalRaftRequest, MemberAttributes, RequestHeader,
};
use prost::Message;
use raft::eraftpb::{ConfChange, Entry, EntryType};

use crate::cluster::{Alarm, ClusterState, MemberChange, MemberInfo};
use crate::codec::{self, CodecError};
use crate::log_entry::conf_change;
use crate::mvcc::{LeaseMeta, Origin, StoreMeta};
use crate::{ClusterId, MemberId};

/// The version number that marks a WAL segment or a checkpoint's manifest as format 1.
pub(crate) const VERSION: u32 = 1;
/// The version byte with which a [`Meta`] of format 1 begins. It is numbered independently of
/// [`VERSION`].
pub(crate) const META_VERSION: u8 = 2;

/// The proposer id in all converted entries. It must not be 0, which marks entries that etcd has
/// proposed. It must not be a member's id either, because that member would mistake the entry for
/// one of its pending proposals.
const PROPOSER: u64 = u64::MAX;

/// Why an entry cannot be converted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConversionError {
    #[error(transparent)]
    Decode(#[from] prost::DecodeError),
    #[error("it has no known operation")]
    UnknownOperation,
}

/// [`StoreMeta`] in format 1.
#[derive(bincode::Decode)]
struct Meta {
    cluster_id: ClusterId,
    member_id: MemberId,
    revision: i64,
    compact_revision: i64,
    leases: Vec<LeaseMeta>,
    members: BTreeMap<MemberId, MemberInfo>,
    removed: BTreeSet<MemberId>,
    alarms: BTreeSet<Alarm>,
    version: Option<String>,
    origin: Origin,
}

/// The data of a normal entry.
#[derive(Message)]
struct Request {
    #[prost(uint64, tag = "1")]
    id: u64,
    /// The request takes effect only if its log entry has this term. 0 allows any term.
    #[prost(uint64, tag = "4")]
    only_in_term: u64,
    #[prost(oneof = "Op", tags = "10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21")]
    op: Option<Op>,
}

/// The operation of a [`Request`]. Most variants hold one of etcd's protobuf messages as raw bytes.
/// These bytes are copied without decoding, so prost's limits, such as the nesting depth, do not
/// apply.
#[derive(prost::Oneof)]
enum Op {
    #[prost(bytes = "bytes", tag = "10")]
    Put(Bytes),
    #[prost(bytes = "bytes", tag = "11")]
    DeleteRange(Bytes),
    #[prost(bytes = "bytes", tag = "12")]
    Txn(Bytes),
    #[prost(bytes = "bytes", tag = "13")]
    Compaction(Bytes),
    #[prost(bytes = "bytes", tag = "14")]
    LeaseGrant(Bytes),
    #[prost(bytes = "bytes", tag = "15")]
    LeaseRevoke(Bytes),
    #[prost(bytes = "bytes", tag = "16")]
    LeaseCheckpoint(Bytes),
    #[prost(bytes = "bytes", tag = "17")]
    Alarm(Bytes),
    #[prost(message, tag = "18")]
    Attributes(Attributes),
    #[prost(bytes = "bytes", tag = "19")]
    ClusterVersion(Bytes),
    #[prost(bytes = "bytes", tag = "20")]
    Range(Bytes),
    #[prost(message, tag = "21")]
    PeerUrls(PeerUrls),
}

#[derive(Message)]
struct Attributes {
    #[prost(uint64, tag = "1")]
    member_id: u64,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, repeated, tag = "3")]
    client_urls: Vec<String>,
}

#[derive(Message)]
struct PeerUrls {
    #[prost(uint64, tag = "1")]
    id: u64,
    #[prost(string, repeated, tag = "2")]
    peer_urls: Vec<String>,
}

/// A membership change. Format 1 stored the whole change in the context of a `ConfChange`.
#[derive(Message)]
struct Change {
    /// 0 adds a member, 1 promotes it, and 2 removes it.
    #[prost(int32, tag = "1")]
    kind: i32,
    #[prost(uint64, tag = "2")]
    id: u64,
    #[prost(string, repeated, tag = "3")]
    peer_urls: Vec<String>,
    #[prost(bool, tag = "4")]
    is_learner: bool,
    #[prost(uint32, tag = "5")]
    max_learners: u32,
}

/// Whether `bytes`, the encoded metadata of a checkpoint, is in format 1 (castd's first format).
pub fn is_format1_meta(bytes: &[u8]) -> bool {
    bytes.first() == Some(&META_VERSION)
}

/// Decodes the state of a format 1 checkpoint. `bytes` starts after the version byte.
pub(crate) fn convert_meta(bytes: &[u8]) -> Result<StoreMeta, CodecError> {
    let Meta {
        cluster_id,
        member_id,
        revision,
        compact_revision,
        leases,
        members,
        removed,
        alarms,
        version,
        origin,
    } = codec::read::<Meta>(bytes)?;
    let cluster = ClusterState { members, removed, alarms, version, ..ClusterState::default() };
    Ok(StoreMeta { cluster_id, member_id, revision, compact_revision, leases, cluster, origin })
}

/// Converts an entry of format 1 in place. Only its type and its data change.
pub(crate) fn convert_entry(entry: &mut Entry) -> Result<(), ConversionError> {
    let (entry_type, data) = match EntryType::try_from(entry.entry_type) {
        // An empty entry, such as the first entry of a new leader, stays empty.
        _ if entry.data.is_empty() => NO_EFFECT,
        Ok(EntryType::EntryNormal) => convert_request(entry)?,
        Ok(EntryType::EntryConfChange) => encode_change(&decode_change(&entry.data)?),
        _ => return Err(ConversionError::UnknownOperation),
    };
    entry.entry_type = entry_type.into();
    entry.data = data.into();
    Ok(())
}

/// The type and the data of a converted entry.
type Content = (EntryType, Vec<u8>);

/// An empty entry, which changes nothing when it is applied.
const NO_EFFECT: Content = (EntryType::EntryNormal, Vec::new());

/// Converts the request in a normal entry from format 1 to etcd's encoding.
fn convert_request(entry: &Entry) -> Result<Content, ConversionError> {
    let Request { id, only_in_term, op } = Request::decode(entry.data.clone())?;
    let is_in_wrong_term = only_in_term != 0 && only_in_term != entry.term;
    if is_in_wrong_term {
        return Ok(NO_EFFECT);
    }
    // `field` is the protobuf field number of the operation in `InternalRaftRequest`.
    let (field, message) = match op.ok_or(ConversionError::UnknownOperation)? {
        Op::Range(message) => (3, message),
        Op::Put(message) => (4, message),
        Op::DeleteRange(message) => (5, message),
        Op::Txn(message) => (6, message),
        Op::Compaction(message) => (7, message),
        Op::LeaseGrant(message) => (8, message),
        Op::LeaseRevoke(message) => (9, message),
        Op::Alarm(message) => (10, message),
        Op::LeaseCheckpoint(message) => (11, message),
        Op::ClusterVersion(message) => (1300, message),
        Op::Attributes(Attributes { member_id, name, client_urls }) => {
            let member_attributes = Some(MemberAttributes { name, client_urls });
            let request = ClusterMemberAttrSetRequest { member_id, member_attributes };
            (1301, request.encode_to_vec().into())
        }
        Op::PeerUrls(PeerUrls { id, peer_urls }) => {
            return Ok(encode_change(&MemberChange::Update { id: MemberId::new(id), peer_urls }));
        }
    };
    let header = Some(RequestHeader { id, proposer: PROPOSER, ..RequestHeader::default() });
    let mut data = InternalRaftRequest { header, op: None }.encode_to_vec();
    // Append the operation as an already encoded field.
    prost::encoding::bytes::encode(field, &message, &mut data);
    Ok((EntryType::EntryNormal, data))
}

/// Decodes the data of a membership change's entry in format 1.
fn decode_change(data: &[u8]) -> Result<MemberChange, ConversionError> {
    let context = ConfChange::decode(data)?.context;
    let Change { kind, id, peer_urls, is_learner, max_learners } = Change::decode(context)?;
    let id = MemberId::new(id);
    let member = MemberInfo { id, peer_urls, is_learner, ..MemberInfo::default() };
    match kind {
        0 => Ok(MemberChange::Add { member, max_learners }),
        1 => Ok(MemberChange::Promote { id }),
        2 => Ok(MemberChange::Remove { id }),
        _ => Err(ConversionError::UnknownOperation),
    }
}

/// Encodes a membership change as an entry of format 2.
fn encode_change(change: &MemberChange) -> Content {
    if change.member_id() == MemberId::NONE {
        // No member has the id 0, so this change was refused and had no effect. In format 2 it
        // would be an invalid entry, so it becomes an empty entry.
        return NO_EFFECT;
    }
    let proposal_id = 0;
    (EntryType::EntryConfChange, conf_change(proposal_id, change).encode_to_vec())
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::internal_raft_request::Op as NewOp;
    use castd_proto::etcdserverpb::{LeaseCheckpoint, LeaseCheckpointRequest};

    use super::*;
    use crate::log_entry::decode_request;

    fn convert(term: u64, data: &'static [u8]) -> Result<Bytes, ConversionError> {
        let mut entry = Entry { term, data: data.into(), ..Entry::default() };
        convert_entry(&mut entry).map(|()| entry.data)
    }

    #[test]
    fn request_of_a_leader_has_an_effect_only_in_its_term() {
        // A lease checkpoint that is valid only in term 3: lease 7 has 9 seconds left.
        let data = b"\x20\x03\x82\x01\x06\x0a\x04\x08\x07\x10\x09";
        let (header, op) = decode_request(convert(3, data).unwrap()).unwrap();
        let checkpoints = vec![LeaseCheckpoint { id: 7, remaining_ttl: 9 }];
        assert_eq!(op, NewOp::LeaseCheckpoint(LeaseCheckpointRequest { checkpoints }));
        assert_ne!(header.proposer, 0);
        assert!(convert(4, data).unwrap().is_empty());
    }

    #[test]
    fn update_of_member_zero_has_no_effect() {
        assert!(convert(1, b"\xaa\x01\x03\x12\x01u").unwrap().is_empty());
    }

    #[test]
    fn invalid_request_is_an_error() {
        assert!(matches!(convert(1, b"\x08\x01"), Err(ConversionError::UnknownOperation)));
        assert!(matches!(convert(1, b"\x52\x05"), Err(ConversionError::Decode(_))));
    }
}
