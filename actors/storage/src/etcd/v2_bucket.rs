//! Stores the keys of the v2 API in a backup. They go into a bucket that only castd uses, and that
//! etcd ignores.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message;

use crate::LogIndex;
use crate::v2::{Node, V2Store};

pub(super) const BUCKET: &str = "v2";

/// The first record in the bucket.
#[derive(Clone, Copy, PartialEq, Message)]
struct Header {
    /// The raft index at which the bucket was written. If the database's consistent index differs,
    /// etcd has run on the database since then, and the keys in this bucket are outdated.
    #[prost(uint64, tag = "1")]
    applied: u64,
    /// The v2 store's current index, which the v2 API reports as `X-Etcd-Index`.
    #[prost(uint64, tag = "2")]
    index: u64,
}

/// A key or directory of the v2 API. All records after the header have this type. The record of a
/// directory comes before the records of its children.
#[derive(Clone, PartialEq, Message)]
struct Key {
    #[prost(bytes = "bytes", tag = "1")]
    path: Bytes,
    /// The key's value; `None` for a directory.
    #[prost(bytes = "bytes", optional, tag = "2")]
    value: Option<Bytes>,
    #[prost(uint64, tag = "3")]
    created: u64,
    #[prost(uint64, tag = "4")]
    modified: u64,
    #[prost(int64, tag = "5")]
    expiration: i64,
}

/// Encodes `store` as the records of the bucket, and calls `visit` with the bbolt key and the value
/// of each record. The bbolt keys are consecutive numbers.
pub(super) fn write<E>(
    store: &V2Store,
    applied: LogIndex,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
) -> Result<(), E> {
    let mut number = 0_u64;
    let mut push = |record: Vec<u8>| {
        number += 1;
        visit(&number.to_be_bytes(), &record)
    };
    let header = Header { applied: applied.get(), index: store.index() };
    let mut result = push(header.encode_to_vec());
    store.root().visit(b"", &mut |path, node| {
        // The traversal cannot be stopped, so skip all nodes after an error. Also skip the root,
        // whose path is empty.
        if result.is_ok() && !path.is_empty() {
            let path = Bytes::copy_from_slice(path);
            let value = node.value().map(Bytes::copy_from_slice);
            let Node { created, modified, expiration, .. } = *node;
            let key = Key { path, value, created, modified, expiration };
            result = push(key.encode_to_vec());
        }
    });
    result
}

/// Builds the v2 store from the records of the bucket. Returns `None` if the bucket is empty or
/// outdated. It is outdated if it was not written at the raft index `applied`.
pub(super) fn read(
    records: BTreeMap<Vec<u8>, Vec<u8>>,
    applied: LogIndex,
) -> Result<Option<V2Store>, String> {
    let mut records = records.into_values();
    let Some(header) = records.next() else { return Ok(None) };
    let header = Header::decode(&header[..]).map_err(|error| error.to_string())?;
    if header.applied != applied.get() {
        return Ok(None);
    }
    let mut root = Node::default();
    for record in records {
        let key = Key::decode(&record[..]).map_err(|error| error.to_string())?;
        let mut node = match key.value {
            Some(value) => Node::file(&value),
            // The default node is an empty directory.
            None => Node::default(),
        };
        node.created = key.created;
        node.modified = key.modified;
        node.expiration = key.expiration;
        if !root.insert_at(&key.path, node) {
            let path = String::from_utf8_lossy(&key.path);
            return Err(format!("the key {path:?} of the v2 API has no place"));
        }
    }
    Ok(Some(V2Store::imported(header.index, root)))
}
