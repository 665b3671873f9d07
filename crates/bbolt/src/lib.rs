//! Database files of [bbolt](https://github.com/etcd-io/bbolt), in which etcd keeps its data and
//! which it uses as snapshots.
//!
//! [`Database`] reads the buckets of a file, [`Writer`] writes a new one. Both go through the keys
//! in order and hold a few pages in memory at a time. Files cannot be changed. [`etcd`] defines the buckets
//! that both the storage and the archive use.
//!
//! # Format
//! A file consists of pages, numbered from 0, and all numbers are little-endian. A page begins with
//! 16 bytes: its number (8 bytes), its kind (2), the number of elements (2), and the number of
//! further pages that belong to it (4), if its content is longer than a page.
//!
//! | page | content |
//! |---|---|
//! | meta | pages 0 and 1: page size, root of the directory, free list, number of pages, number of the last transaction, FNV-1a checksum; the valid one with the later transaction counts |
//! | leaf | for each key its place, length, and the length of its value; then keys and values |
//! | branch | for each child the place and length of its first key, and its page; then the keys |
//! | free list | unused pages |
//!
//! A bucket is a tree of these pages. The directory is one too: it has the root of each bucket.

#![forbid(unsafe_code)]

mod error;
pub mod etcd;
mod page;
mod read;
mod window;
mod write;

pub use error::Error;
pub use read::Database;
pub use write::{Buckets, Writer};
