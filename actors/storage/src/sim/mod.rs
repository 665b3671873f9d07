//! Storage for the cluster simulator: an in-memory disk that simulates power loss, and checkpoint
//! files on that disk.
//!
//! Production code does not use this module. Nothing in it depends on time or threads; a seed
//! determines all random choices.

mod disk;
mod inode;
mod volumes;

#[cfg(test)]
mod tests;

pub use disk::{DirLoss, IoCounts, SimDisk};
pub use volumes::open_checkpoints;
