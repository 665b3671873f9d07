//! The revision at which a restored cluster starts.
//!
//! Watchers resume from the last revision that they have seen, which may be that of an earlier restore.
//! They notice a restore only if it starts above that revision. So the start follows the clock.

/// The clock outruns a cluster with up to 10,000 writes a second. The revision keeps 14 digits until
/// the year 2286, which Lua and JavaScript print exactly.
const REVISIONS_PER_MS: i64 = 10;

/// Added to the source's highest revision if that has outrun the clock.
const LEAP: i64 = 1_000_000_000;

/// The start that the clock gives at this Unix time.
pub fn start_by_clock(unix_ms: i64) -> i64 {
    unix_ms.saturating_mul(REVISIONS_PER_MS)
}

/// Returns `wanted` if it is above `highest`, the highest revision of the restore's source. Otherwise
/// warns, and returns a higher start.
pub fn start_above(highest: i64, wanted: i64) -> i64 {
    if wanted > highest {
        return wanted;
    }
    let start = highest.saturating_add(LEAP);
    crate::errln!(
        "Warning: the start revision {wanted} is not above the source's revision {highest}, so the cluster \
         starts at {start}. Check the clock. If clients have used an earlier restore, choose a start above \
         the last revision of that cluster. Do so for the next restore too, since this start is ahead of the clock"
    );
    start
}

/// Chooses the start revision for a snapshot file that has one already, as those of `archive restore` do.
/// Returns the higher of the two. Warns if the file's start is kept: a second restore of the file would
/// start at the same revision, and watchers would miss events.
pub fn start_for_bumped_file(file_start: i64, wanted: i64) -> i64 {
    if wanted <= file_start {
        crate::errln!(
            "Warning: the start revision {wanted} is not above the file's own start {file_start}, so the cluster \
             starts there. If clients have used an earlier restore, choose a start above the last revision \
             of that cluster"
        );
    }
    file_start.max(wanted)
}
