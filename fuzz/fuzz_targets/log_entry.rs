#![no_main]

use bytes::Bytes;
use castd_storage::auth::Access;
use castd_storage::log_entry::decode_request;
use castd_storage::mvcc::Store;
use castd_proto::etcdserverpb::internal_raft_request::Op;

// Applies any raft log entry to a store. Must not panic.
libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let Ok((_, op)) = decode_request(Bytes::copy_from_slice(data)) else { return };
    let mut store = Store::default();
    let access = Access::unrestricted();
    match op {
        Op::Put(put) => drop(store.put(put, &access)),
        Op::DeleteRange(delete) => drop(store.delete_range(&delete, &access)),
        Op::Txn(txn) => drop(store.txn(txn, &access, true)),
        Op::Compaction(compaction) => drop(store.compact(&compaction)),
        Op::LeaseGrant(grant) => drop(store.lease_grant(&grant)),
        Op::LeaseRevoke(revoke) => drop(store.lease_revoke(&revoke, &access)),
        _ => {}
    }
    store.finish_batch();
});
