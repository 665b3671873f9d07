//! The errors inside [`RunError`].

// Owns: the lock on the data directory, and the order of the startup and shutdown steps. The actor
// system starts first, then the network services. `Member` is the one way to start a member, and
// `run` adds what belongs to a process.
// Never: makes decisions about the stored data.

mod actor_settings;
mod clocks;
pub(crate) mod error;
mod fatal;
pub(crate) mod member;
pub(crate) mod options;
mod process;
mod replayed_tokens;
mod run;
mod shutdown;
pub(crate) mod startup;
mod temporary;
mod v2_expiry;

pub(crate) use error::RunError;
pub(crate) use member::Member;
pub(crate) use process::{Signals, StopReason, run};

pub use crate::bootstrap::join::JoinError;
pub use crate::bootstrap::peers::PeerError;
pub use crate::data_dir::DataDirError;
pub use crate::data_dir::files::FileError;
pub use crate::migration::MigrationError;
pub use crate::migration::in_place_export::ExportError;
pub use crate::resources::descriptors::TooFewDescriptors;
pub use crate::server::ServeError;
pub use crate::tls::TlsError;
