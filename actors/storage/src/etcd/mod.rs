//! Reads and writes the files of etcd 3.4 to 3.7.
//!
//! | module | file |
//! |---|---|
//! | `database` | writes `member/snap/db`, which is also the format of `etcdctl snapshot save` |
//! | `import` | reads that database |
//! | `hash` | hashes the history in the database |
//! | `v2_bucket` | the keys of the v2 API in a backup |
//! | `wal` | `member/wal/*.wal`: etcd's write-ahead log |
//! | `legacy` | what etcd 3.4 and 3.5 write differently: members in `member/snap/*.snap`, requests of the v2 API in the log |
//! | `history` | checks `.snap` files and the log against each other |
//! | `member` | a whole data directory |
//! | `frames`, `transfer` | network formats: the raft messages and snapshots that members send each other |
//!
//! All input is validated. A damaged file causes an error that names the file, never a panic.

mod database;
mod error;
mod frames;
mod fuzz;
mod hash;
mod history;
mod import;
mod legacy;
mod member;
mod transfer;
mod v2_bucket;
mod wal;

#[cfg(test)]
mod tests;

pub use database::EtcdDatabase;
pub use error::EtcdError;
pub use frames::{FrameDecoder, FrameError, MESSAGE_BYTES_MAX, StreamKind, fuzz_frames};
pub use fuzz::{fuzz_log, fuzz_snapshot};
pub use hash::StoredHistory;
pub use import::{ImportedMember, ImportedStore, estimate_key_memory, read_store};
pub use member::{
    has_never_started, has_unused_database, read_cluster, read_identity, read_member,
    read_revision, read_term, write_member,
};
pub use transfer::{DatabaseReceiver, write_snapshot};
