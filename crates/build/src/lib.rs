//! What the builds of `castd` and `loadtest` have in common.
//!
//! cargo compiles a crate again, with all its dependents, for each set of features. Both programs
//! depend on this crate, whose manifest turns on the features of both. So whichever program is
//! built second reuses the dependencies of the first.

/// Whether this build has optimisation level 0, as in the profile `dev`.
pub const IS_UNOPTIMISED: bool = cfg!(unoptimised);
