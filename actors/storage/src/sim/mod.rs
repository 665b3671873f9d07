//! For the simulator of a whole cluster: a disk in memory that loses power, and checkpoints on it.
//!
//! Production code does not use this module. Nothing in it depends on time or threads; a seed
//! determines all random choices.

mod disk;
mod inode;
mod volumes;

#[cfg(test)]
mod tests;

pub use disk::{IoCounts, SimDisk};
pub use volumes::open_checkpoints;
