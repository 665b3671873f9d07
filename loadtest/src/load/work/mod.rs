//! The workloads: what each call does.

pub(crate) mod empty;
pub(crate) mod json;
pub(crate) mod kv;
pub(crate) mod lease;
pub(crate) mod lock;
pub(crate) mod observers;
pub(crate) mod session;
pub(crate) mod watch;
