//! Creates, connects and starts all actors, and is the API for the network services.
//!
//! ```text
//!  services ── Proposer, read_index ──▶ RaftNode ──▶ WalWriter (own thread)
//!    ▲                                  │  ▲ Persisted, Applied, CheckpointWritten
//!    │ view (immutable)                 ▼  │
//!    │                              ApplyLoop ──▶ Mvcc (own thread) ──▶ Checkpointer (own thread)
//!    │                                  │            │ events     │ lease changes
//!    └── watch ◀── WatchHub ◀───────────┼────────────┘            ▼
//!                                   Compactor              LeaseManager
//! ```
//! RaftNode, ApplyLoop, LeaseManager, Compactor and PeerTransport share an arbiter (a thread
//! of actix), so that messages between them wake no thread. WatchHub has arbiters of its own,
//! so that many events do not delay consensus.

mod assemble;
mod config;
mod corruption;
mod create;
mod data_dir;
mod divergence;
mod etcd_peers;
mod force_new;
mod handle;
mod leases;
mod mailboxes;
mod members;
#[cfg(test)]
mod members_tests;
mod offline;
mod open;
#[cfg(test)]
mod open_tests;
mod peer_requests;
mod promotion_metrics;
mod quarantine;
mod request_batcher;
mod start;
mod versions;

pub use assemble::{Assembled, HubParts, Incarnation, PeerParts, StartError, WalToRaft, assemble};
pub use config::{ActorSystemConfig, MembershipRules, PeerConfig, WatchThreads};
pub use create::create;
#[cfg(any(test, feature = "sim"))]
pub(crate) use data_dir::DataDir;
pub use data_dir::OpenError;
pub use divergence::DivergenceMonitor;
pub use handle::ActorSystem;
pub use leases::LeaseInfo;
pub use offline::open_stopped;
#[cfg(any(test, feature = "sim"))]
pub(crate) use open::open_in;
pub use open::{InitialState, Opened, open};
pub use quarantine::Quarantine;
pub use request_batcher::RequestBatcher;
pub use start::{Running, start};
