//! What an undo must know about the keys and values of Kubernetes. Values are only read, never changed.
//!
//! | module | job |
//! |---|---|
//! | `registry` | the layout of keys |
//! | `object` | the few fields of values that matter here |
//! | `order` | an order of writes that running controllers accept |
//! | `incident` | finds when a namespace or a definition was deleted |
//! | `earlier_deletions` | notices a mistake that began before that |
//! | `selection` | chooses the objects that come back |
//! | `warnings` | names what a store cannot bring back |

mod earlier_deletions;
mod incident;
mod object;
mod order;
mod registry;
mod selection;
mod warnings;

pub use incident::{Incident, Refusal};
pub(crate) use order::sort_steps;
pub use registry::{InvalidSubject, Registry, Subject};
pub use selection::Omission;
pub use warnings::Warning;
