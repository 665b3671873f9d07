//! The memory of a member or a proxy.
//!
//! Owns: the limit, the measured use, and the pools from which clients take memory. Never does:
//! decide what a holder gives up.

mod pools;
mod system;

pub(crate) use pools::PoolSizes;
pub use pools::Pools;
pub(crate) use system::{available_bytes, limit_bytes};
