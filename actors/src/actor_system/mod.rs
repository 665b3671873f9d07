//! Creates, connects and starts all actors. The network services reach the actors through
//! [`ActorSystem`].
//!
//! | file | contents |
//! |---|---|
//! | [`data_dir`] | opens a member's data |
//! | `config`, `mailboxes`, `assemble`, `start` | the settings, the capacities, the wiring, and the threads |
//! | the others | [`ActorSystem`]: the steps of a request that run in the caller's task |
//!
//! RaftNode, ApplyLoop, LeaseManager, Compactor and ClusterMonitor share an arbiter (a thread of
//! actix), so that messages between them wake no thread. On a small machine, WatchHub and
//! PeerTransport run there too. With more cores they get separate arbiters, so that their work does
//! not delay consensus.

mod assemble;
mod config;
pub mod data_dir;
mod defragment;
#[cfg(test)]
mod forwarded_tests;
mod handle;
mod key_room;
mod leases;
mod mailboxes;
#[cfg(test)]
mod members_tests;
mod membership;
mod monitor;
mod peer_requests;
mod promotion_metrics;
mod proposal_check;
mod request_batcher;
mod start;

pub use assemble::{Assembled, HubParts, StartError, assemble};
pub use config::{ActorSystemConfig, Basics, Incarnation, WatchThreads};
pub use handle::ActorSystem;
pub use key_room::KeyRoom;
pub use leases::{LeaseHandle, LeaseInfo};
pub use membership::{MembershipRules, RaftHandle};
pub use request_batcher::RequestBatcher;
pub use start::{CheckpointerThread, LastCheckpoint, Running, start};
