//! What an undo must know about the keys and values of Kubernetes. It changes only the reclaim policy of a
//! volume, and the marks of deletion in an object that was edited while it was terminating.
//!
//! The rule of an undelete: each object of a subject that was alive at one moment, and is now missing or
//! terminating, gets the value that it had then. Alive means without a `deletionTimestamp`. An object that was
//! edited since comes back only if the user has chosen the moment.
//!
//! | module | job |
//! |---|---|
//! | `registry`, `subject` | the layout of keys, and the names that users give |
//! | `object` | the few fields of values that matter here |
//! | `content` | whether a write has changed more than a status |
//! | `edits` | finds the objects that were edited after the moment |
//! | `history` | reads the past from the cluster and the archive |
//! | `incident` | finds the moment, and reads the keys of that moment |
//! | `bursts` | groups deletions, to suggest a moment |
//! | `selection` | applies the rule |
//! | `checks`, `contents`, `readability`, `warnings` | what each command checks before it writes objects |
//! | `retain` | protects the volumes that come back |
//! | `result` | the final check, which decides the exit code |
//! | `confirmation` | checks that the written objects stay |
//! | `order`, `graph` | an order of writes that running controllers accept |

mod bursts;
mod checks;
mod confirmation;
mod content;
mod contents;
mod edits;
mod graph;
mod history;
mod incident;
mod object;
mod order;
mod readability;
mod registry;
mod result;
mod retain;
mod selection;
mod subject;
mod warnings;

pub use bursts::Bursts;
pub use incident::{Incident, Moment, Refusal};
pub(crate) use order::sort_steps;
pub use readability::Unreadable;
pub use registry::{ObjectName, Registry};
pub use selection::Omission;
pub use subject::{InvalidSubject, Subject};
pub use warnings::{Danger, Warning};
