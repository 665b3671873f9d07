//! Tests the decoding of snapshot streams that are complete, divided into pieces, cut short or
//! damaged.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use castd_proto::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest, V2Request,
};
use proptest::prelude::*;

use super::*;
use crate::auth::Access;
use crate::block_file::MayWait;
use crate::cluster::{ClusterState, MemberInfo};
use crate::mvcc::{Origin, Record, Store, StoreMeta, View};
use crate::{ClusterId, LogIndex, MemberId, Revision, Term};

const WAIT: MayWait = MayWait::writer();
const INDEX: LogIndex = LogIndex::new(77);
const TERM: Term = Term::new(4);
const CLUSTER: ClusterId = ClusterId::new(9);

#[derive(Clone, Debug)]
pub(crate) enum Step {
    Put(u8, usize, bool),
    Delete(u8),
    Batch,
    Compact(u8),
    Scrub,
}

pub(crate) fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        10 => (0u8..20, 0usize..3000, any::<bool>()).prop_map(|(k, n, l)| Step::Put(k, n, l)),
        4 => (0u8..20).prop_map(Step::Delete),
        6 => Just(Step::Batch),
        1 => any::<u8>().prop_map(Step::Compact),
        2 => Just(Step::Scrub),
    ]
}

fn key(number: u8) -> Bytes {
    Bytes::from(format!("key/{number}"))
}

pub(crate) fn filled(steps: &[Step]) -> Store {
    let mut store = Store::default();
    store.lease_grant(&LeaseGrantRequest { id: 5, ttl: 60 }).unwrap();
    store.lease_grant(&LeaseGrantRequest { id: 6, ttl: 90 }).unwrap();
    store.lease_checkpoint(6, 31);
    for step in steps {
        match *step {
            Step::Put(number, bytes, leased) => {
                let key = key(number);
                let lease = if leased { 5 } else { 0 };
                let value = Bytes::from(vec![number; bytes]);
                let put = PutRequest { key, value, lease, ..PutRequest::default() };
                store.put(put, &Access::unrestricted()).unwrap();
            }
            Step::Delete(number) => {
                let request = DeleteRangeRequest { key: key(number), ..Default::default() };
                store.delete_range(&request, &Access::unrestricted()).unwrap();
            }
            Step::Batch => drop(store.finish_batch()),
            Step::Compact(share) => {
                store.finish_batch();
                let revision = store.revision() * i64::from(share) / 255;
                // Ignore the error: the revision may already be compacted.
                let _ = store.compact(&CompactionRequest { revision, physical: false });
            }
            Step::Scrub => {
                store.finish_batch();
                store.scrub(5).unwrap();
            }
        }
    }
    store.finish_batch();
    store
}

fn cluster() -> ClusterState {
    let member = |id, is_learner| {
        let id = MemberId::new(id);
        (id, MemberInfo { id, is_learner, ..MemberInfo::default() })
    };
    let members = [member(1, false), member(2, false), member(3, true)].into();
    let mut cluster = ClusterState { members, ..ClusterState::default() };
    let path = Bytes::from_static(b"/1/key");
    cluster.apply_v2(&V2Request { path, ..V2Request::default() }).unwrap();
    cluster
}

fn view(store: &Store) -> View {
    store.view(INDEX, TERM, Arc::new(cluster()))
}

fn export(store: &Store) -> Export {
    let meta = StoreMeta {
        cluster_id: CLUSTER,
        member_id: MemberId::new(1),
        revision: store.revision(),
        compact_revision: store.compact_revision(),
        leases: store.lease_meta(),
        cluster: cluster(),
        origin: Origin::Log,
    };
    Export::new(meta, Arc::new(view(store)))
}

fn stream(store: &Store) -> Vec<u8> {
    export(store).into_pieces(1 << 20).flat_map(Result::unwrap).collect()
}

fn receive(pieces: impl Iterator<Item = Bytes>) -> Result<ReceivedSnapshot, SnapshotError> {
    let mut receiver = SnapshotReceiver::default();
    for piece in pieces {
        receiver.take(&piece)?;
    }
    receiver.finish()
}

fn receive_bytes(stream: &[u8]) -> Result<ReceivedSnapshot, SnapshotError> {
    receive(stream.chunks(1000).map(Bytes::copy_from_slice))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    #[test]
    fn received_state_equals_the_sent_state(
        steps in prop::collection::vec(step(), 0..150),
        piece_bytes in 1usize..5000,
    ) {
        let source = filled(&steps);
        let sent = export(&source);
        prop_assert_eq!((sent.index(), sent.term()), (INDEX, TERM));
        let conf_state = sent.conf_state();
        prop_assert_eq!((conf_state.voters, conf_state.learners), (vec![1, 2], vec![3]));
        let pieces: Vec<Bytes> = sent.into_pieces(piece_bytes).map(Result::unwrap).collect();
        let (last, others) = pieces.split_last().unwrap();
        prop_assert!(others.iter().all(|piece| piece.len() == piece_bytes));
        prop_assert!(!last.is_empty() && last.len() <= piece_bytes);
        let received = receive(pieces.into_iter()).unwrap();
        prop_assert_eq!((received.index(), received.term()), (INDEX, TERM));

        let (mut loaded, meta) = received.into_state();
        prop_assert_eq!((meta.cluster_id, meta.cluster), (CLUSTER, cluster()));
        prop_assert_eq!(loaded.lease_meta(), source.lease_meta());
        for (id, lease) in source.leases().iter() {
            prop_assert_eq!(Some(lease), loaded.leases().get(id));
            prop_assert_eq!(source.leases().keys_of(id), loaded.leases().keys_of(id));
        }
        let before = view(&source);
        for pass in 0..2 {
            let after = view(&loaded);
            prop_assert_eq!((before.revision(), before.keys()), (after.revision(), after.keys()));
            for revision in source.compact_revision().max(1)..=source.revision() {
                prop_assert_eq!(
                    before.hash_kv(revision, WAIT).unwrap(), after.hash_kv(revision, WAIT).unwrap(),
                    "pass {} at revision {}", pass, revision
                );
            }
            // Free all dead records, so that the second pass of this loop checks the store without
            // them.
            loaded.defragment();
            while !loaded.scrub(50).unwrap().done {}
        }
        // No tombstone below the compact revision may remain: the snapshot omits the older records
        // that such a tombstone would hide.
        let compacted = loaded.compact_revision();
        let deletions = view(&loaded).records_from(Revision::ZERO, WAIT)
            .map(Result::unwrap)
            .filter(Record::is_tombstone)
            .filter(|record| record.revision.main < compacted).count();
        prop_assert_eq!(deletions, 0);
    }

    #[test]
    fn decoding_random_bytes_never_panics(data in prop::collection::vec(any::<u8>(), 0..600)) {
        fuzz_stream(&data);
    }

    #[test]
    fn decoding_changed_payloads_never_panics(
        at: prop::sample::Index, byte: u8, kind in 1u8..4,
    ) {
        // Turn the frames of a valid stream (header, block, end) into input for `fuzz_stream`. Then
        // change single bytes of that input.
        let store = filled(&[Step::Put(1, 3, true), Step::Batch, Step::Delete(1)]);
        let stream = stream(&store);
        let mut data = vec![7];
        for frame in frames(&stream) {
            let payload = &stream[frame.start + 13..frame.end];
            data.push(stream[frame.start]);
            data.extend(u16::try_from(payload.len()).unwrap().to_le_bytes());
            data.extend(payload);
        }
        fuzz_stream(&data);
        let at = at.index(data.len());
        data[at] = byte;
        fuzz_stream(&data);
        data[1] = kind;
        fuzz_stream(&data);
    }
}

/// The byte range of each frame in `stream`.
fn frames(stream: &[u8]) -> Vec<Range<usize>> {
    let mut frames = Vec::new();
    let mut start = 9;
    while let Some(length) = stream.get(start + 1..start + 5) {
        let end = start + 13 + u32::from_le_bytes(length.try_into().unwrap()) as usize;
        frames.push(start..end);
        start = end;
    }
    frames
}

fn example() -> Vec<u8> {
    stream(&filled(&[Step::Put(1, 40, true), Step::Batch, Step::Delete(1), Step::Put(2, 9, false)]))
}

#[test]
fn flipped_bit_and_truncation_are_detected() {
    let stream = example();
    receive_bytes(&stream).unwrap();
    for bit in 0..stream.len() * 8 {
        let mut flipped = stream.clone();
        flipped[bit / 8] ^= 1 << (bit % 8);
        receive_bytes(&flipped).expect_err("a flipped bit");
    }
    for length in 0..stream.len() {
        let error = receive_bytes(&stream[..length]).unwrap_err();
        assert!(matches!(error, SnapshotError::CutShort { .. }), "{length} bytes: {error}");
    }
}

#[test]
fn trailing_bytes_and_missing_frames_are_errors() {
    let mut longer = example();
    longer.push(0);
    let error = receive_bytes(&longer).unwrap_err();
    assert!(error.to_string().contains("follow the end"), "{error}");
    let steps = [Step::Put(1, 70_000, false), Step::Batch, Step::Put(2, 70_000, false)];
    let stream = stream(&filled(&steps));
    let frames = frames(&stream);
    assert_eq!(frames.len(), 4, "a header, two blocks and the end");
    for frame in frames {
        let mut shorter = stream.clone();
        shorter.drain(frame);
        receive_bytes(&shorter).expect_err("a frame is missing");
    }
}

#[test]
fn newer_format_is_reported() {
    let mut stream = example();
    stream[8] = 2;
    let error = receive_bytes(&stream).unwrap_err();
    assert!(matches!(error, SnapshotError::NewerFormat { found: 2 }), "{error}");
}
