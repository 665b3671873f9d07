//! Virtual time.

/// Nanoseconds of virtual time, a duration or since the start of the world.
pub type Nanos = u64;

/// A microsecond.
pub(crate) const US: Nanos = 1_000;
/// A millisecond.
pub(crate) const MS: Nanos = 1_000_000;
/// A second.
pub const SECOND: Nanos = 1_000_000_000;
/// Longer than any run.
pub(crate) const FOREVER: Nanos = 3600 * SECOND;

/// Formats a time in seconds with six decimal places.
pub(crate) fn seconds(time: Nanos) -> String {
    format!("{}.{:06}", time / SECOND, time % SECOND / US)
}
