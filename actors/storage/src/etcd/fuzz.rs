//! Fuzz targets for etcd's files. Random bytes rarely have valid checksums, so each target uses its
//! input twice: first as a whole file, and then as the file's content, bypassing the checksums.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;

use super::legacy::{self, V2Store};
use super::wal::{self, EtcdLog};

/// Reads `data` as a file of etcd's WAL, and applies the entries to a v2 store. Must not panic or
/// hang on any input.
#[doc(hidden)]
pub fn fuzz_log(data: &[u8]) {
    let mut data = Bytes::copy_from_slice(data);
    let mut log = EtcdLog::default();
    let is_last_file = true;
    let _ = wal::read_file(Path::new("fuzz"), &data, is_last_file, &mut None, &mut log);
    // Read the input again, as records without checksums: one byte for the kind, one byte for the
    // length, and then the content.
    while let Some(&[kind, length]) = data.first_chunk() {
        let record_bytes = 2 + usize::from(length);
        let record = data.split_to(record_bytes.min(data.len()));
        let _ = log.take(kind.into(), record.slice(2..));
    }
    let mut store = V2Store::initial();
    for mut entry in log.entries {
        legacy::limit_learners(&mut entry, &BTreeMap::new());
        store.apply(&entry);
    }
}

/// Reads `data` as a `.snap` file. Must not panic or hang on any input.
#[doc(hidden)]
pub fn fuzz_snapshot(data: &[u8]) {
    let data = Bytes::copy_from_slice(data);
    let _ = V2Store::decode(data.clone());
    let with_valid_checksum = legacy::encode_snapshot(data, Default::default());
    let _ = V2Store::decode(with_valid_checksum.into());
}
