//! Generates the id of a new lease if the client did not choose one.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use castd_storage::MemberId;

/// Generates positive lease ids that are unique in the cluster. From the highest bit down, the
/// first id consists of 16 bits of the member's id, 40 bits of the process's start time in
/// milliseconds, and 8 zero bits. Each further id is larger by one.
///
/// The ids after a restart are larger than all earlier ids, provided that the process has generated
/// fewer than 256 ids per millisecond on average.
pub(super) struct LeaseIds(AtomicU64);

impl LeaseIds {
    pub(super) fn new(member_id: MemberId, now: SystemTime) -> Self {
        const LOW_40_BITS: u128 = 0xff_ffff_ffff;
        let now_ms = now.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis());
        let time_bits = u64::try_from(now_ms & LOW_40_BITS).unwrap_or_default();
        // From the highest bit down: 16 bits of the member's id, 40 bits of time, 8 zero bits.
        let first_id = (member_id.get() << 48) | (time_bits << 8);
        Self(AtomicU64::new(first_id))
    }

    pub(super) fn next(&self) -> i64 {
        loop {
            // The mask clears the sign bit, so that the id is positive.
            let id = self.0.fetch_add(1, Ordering::Relaxed) & (i64::MAX as u64);
            // Zero means no lease.
            if id != 0 {
                return id as i64;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn ids_are_positive_and_differ_between_members_and_starts() {
        let now = UNIX_EPOCH + Duration::from_secs(1_800_000_000);
        let first = LeaseIds::new(MemberId::new(u64::MAX), now);
        let restarted = LeaseIds::new(MemberId::new(u64::MAX), now + Duration::from_millis(1));
        let other_member = LeaseIds::new(MemberId::new(2), now);
        let mut ids: Vec<i64> =
            (0..200).flat_map(|_| [first.next(), restarted.next(), other_member.next()]).collect();
        assert!(ids.iter().all(|id| *id > 0));
        ids.sort_unstable();
        ids.dedup();
        assert_eq!(ids.len(), 600);
    }
}
