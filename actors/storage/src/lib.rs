//! The storage of a castd member: state machines and file formats, without actors.
//!
//! | module | contents |
//! |---|---|
//! | [`mvcc`] | the key-value store with all its revisions, and immutable views of it |
//! | [`cluster`] | members, alarms and cluster version |
//! | [`cluster_version`] | the versions that members report |
//! | [`majority`] | which data a majority of the voters have |
//! | [`quota`] | the space quota, and the cost of a write |
//! | [`summary`], [`prefix`] | requests and keys, shortened for logs and statistics |
//! | [`v2`] | the keys of the v2 API |
//! | [`auth`] | users, roles and permissions |
//! | [`log_entry`] | the data of raft log entries |
//! | [`mixed`] | the version-dependent rules for clusters that also have etcd members |
//! | [`wal`] | the write-ahead log of raft, and its recovery |
//! | [`block_file`] | the files that hold records, and the cache of their values |
//! | [`checkpoint`] | checkpoints of the state on disk |
//! | [`snapshot`] | the format in which members send their state to each other |
//! | [`etcd`] | etcd's file formats, for backups and for migrating a member from or to etcd |
//! | `format1` | the conversion of data in castd's first format |
//! | [`disk`] | the file operations of the WAL and the checkpoints |
//! | [`pacer`] | the pace of background writes beside the WAL |
//! | [`pinned`] | the directories that a member keeps open, to notice when they are replaced or lost |
//! | [`damage`] | the error of a damaged value, and the advice in errors about damaged data |
//! | `sim` | an in-memory disk that simulates power loss (feature `sim`) |
//!
//! Everything runs on the caller's thread: this crate has no mailboxes, channels or async
//! functions. The crate `castd-actors` chooses the thread for each part, and connects the parts.

pub mod auth;
pub mod block_file;
pub mod checkpoint;
pub mod cluster;
pub mod cluster_version;
mod codec;
pub mod damage;
mod direct_io;
pub mod disk;
pub mod etcd;
pub mod failure;
mod format1;
mod ids;
mod injected_faults;
pub mod log_entry;
pub mod majority;
mod marks;
pub mod mixed;
pub mod mvcc;
pub mod pacer;
pub mod pinned;
pub mod prefix;
pub mod quota;
mod revision;
mod rules;
#[cfg(any(test, feature = "sim"))]
pub mod sim;
pub mod snapshot;
pub mod space;
pub mod summary;
pub mod v2;
mod version;
pub mod wal;

pub use castd_proto::{Code, Error};
pub use codec::CodecError;
pub use format1::is_format1_meta;
pub use ids::{ClusterId, EntryId, LogIndex, MemberId, Term};
#[cfg(feature = "fault-injection")]
pub use injected_faults::inject_fault;
pub use injected_faults::{InjectedFault, is_injected};
pub use revision::{KeyRange, Revision};
pub use version::{EtcdVersion, UnsupportedVersion};
