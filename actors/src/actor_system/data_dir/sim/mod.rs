//! A member's data directory for the cluster simulator. The data is on an in-memory disk that
//! simulates power loss.
//!
//! Production code does not use this module. Nothing in it depends on time, threads or memory
//! addresses; a seed determines all random choices.

mod data_dir;

#[cfg(test)]
mod tests;

pub use data_dir::{open, watch};
