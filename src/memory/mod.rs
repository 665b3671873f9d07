//! The memory of a member or a proxy.
//!
//! Owns: the limit, the measured use, and the [`Pools`] from which clients take memory. Each pool is
//! bounded, but together they may promise more than the limit, because few are full at once. So the
//! [`MemoryMonitor`] measures the total. Never does: decide what a holder gives up.

mod clients;
mod monitor;
mod pools;
mod proxy_pools;
mod purge;
mod socket_room;
mod system;

pub(crate) use clients::{CONNECTION_BYTES, ClientBudget};
pub use monitor::MemoryMonitor;
pub(crate) use monitor::{Monitoring, Usage};
pub(crate) use pools::PoolSizes;
pub use pools::Pools;
pub(crate) use proxy_pools::ProxyPools;
pub(crate) use purge::{disable_huge_pages, release_memory_across_threads};
pub(crate) use socket_room::SocketRoom;
pub(crate) use system::Memory;
