//! Clients that record all that they are told, so that [`castd_check`] can judge it.
//!
//! | module | content |
//! |---|---|
//! | [`clients`], [`calls`] | clients that read and write |
//! | [`watchers`], [`leases`] | clients that watch, and that hold leases |
//! | [`encoding`], [`history`] | their keys and values, and their records |
//! | [`probe`] | the readers and writers alone, for a cluster that loadtest has not started |

mod calls;
mod clients;
mod encoding;
mod history;
mod leases;
mod probe;
mod watchers;

pub(crate) use clients::{ClientSettings, Clients};
pub(crate) use encoding::{encode_key, encode_value};
pub(crate) use history::{MemberProcesses, Recorder};
pub(crate) use leases::{LeaseClients, STEADY_TTL};
pub(crate) use probe::Probe;
pub(crate) use watchers::{Watchers, read_all};
