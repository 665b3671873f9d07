//! A member's data on an in-memory disk that can lose power, for the cluster simulator.
//!
//! Production code does not use this module. Nothing in it depends on time, threads or addresses;
//! a seed determines all random choices.

mod data_dir;

#[cfg(test)]
mod tests;

pub use castd_storage::sim::SimDisk;

pub use data_dir::open;
