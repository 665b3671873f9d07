//! The revisions between which a store's history is hashed.

/// The revision and the compact revision of a store.
#[derive(Clone, Copy, Debug)]
pub(super) struct Revisions {
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
}

impl Revisions {
    /// The highest possible revisions. A member uses them when it cannot confirm its own revisions,
    /// so that no peer seems to be ahead of it.
    pub(super) const MAX: Self = Self { revision: i64::MAX, compact_revision: i64::MAX };
}
