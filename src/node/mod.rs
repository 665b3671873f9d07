//! The errors inside [`RunError`].

// Owns: the lock on the data directory, and the order of the startup and shutdown steps. The actor
// system starts first, then the network services. `Member` is the one way to start a member, and
// `run` adds what belongs to a process.
// Never: makes decisions about the stored data.

mod actor_settings;
mod bootstrap;
mod both_data;
mod check;
mod check_advice;
mod check_hashes;
mod check_memory;
mod clocks;
mod data_dir;
mod descriptors;
mod discovery;
mod discovery_v2;
mod disk_space;
pub(crate) mod error;
mod exchange;
mod fatal;
mod full_memory;
mod history;
mod in_place_export;
mod join;
pub(crate) mod member;
mod migration;
mod options;
mod owner;
mod peers;
mod plan;
mod planned_memory;
mod probe;
mod process;
mod remote;
mod replayed_tokens;
mod resolve;
mod restored_log;
mod run;
mod shutdown;
mod srv;
mod startup;
mod temporary;
mod tls;
mod v2_expiry;
mod vitals;

pub(crate) use bootstrap::restored_cluster;
pub(crate) use both_data::describe_both;
pub(crate) use check::check;
pub(crate) use data_dir::DataDir;
pub use data_dir::DataDirError;
pub(crate) use data_dir::RESTORING;
pub use descriptors::TooFewDescriptors;
pub(crate) use descriptors::max_proxy_connections;
pub(crate) use error::RunError;
pub use exchange::FileError;
pub(crate) use exchange::{existing, exists, failed};
pub use in_place_export::ExportError;
pub(crate) use in_place_export::InPlaceExport;
pub use join::JoinError;
pub(crate) use member::Member;
pub use migration::MigrationError;
pub(crate) use migration::{has_etcd_data, log_program_to_start};
pub(crate) use owner::AsOwner;
pub use peers::PeerError;
pub(crate) use probe::{probe, probe_container, probe_without_member};
pub(crate) use process::{Signals, StopReason, run};
pub use tls::TlsError;

pub use crate::server::ServeError;
