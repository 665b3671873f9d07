//! The process of a single member: its start, crashes, damaged data, and incomplete requests.
#![allow(clippy::unwrap_used, reason = "a test may fail where it likes")]

mod crash;
mod damaged_data;
mod half_sent;
mod start;
mod support;
