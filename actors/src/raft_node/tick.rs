//! RaftNode's clock, which counts heartbeat intervals.
//!
//! [`Tick`] is a point in time and [`Ticks`] is a span of time, like `Instant` and `Duration`.

use std::ops::{Add, AddAssign, Mul, Sub};

/// A point on RaftNode's clock. The default is [`Self::START`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Tick(u64);

impl Tick {
    /// The time at which RaftNode started.
    pub(super) const START: Self = Self(0);

    /// Subtracts `span`. Returns `None` if the result would be before [`Self::START`].
    pub(super) fn checked_sub(self, span: Ticks) -> Option<Self> {
        self.0.checked_sub(span.0).map(Self)
    }

    /// Subtracts `span`. The result is never before [`Self::START`].
    pub(super) fn saturating_sub(self, span: Ticks) -> Self {
        Self(self.0.saturating_sub(span.0))
    }
}

impl Add<Ticks> for Tick {
    type Output = Self;

    fn add(self, span: Ticks) -> Self {
        Self(self.0 + span.0)
    }
}

impl AddAssign<Ticks> for Tick {
    fn add_assign(&mut self, span: Ticks) {
        self.0 += span.0;
    }
}

/// The time that has passed since an earlier tick.
impl Sub for Tick {
    type Output = Ticks;

    fn sub(self, earlier: Self) -> Ticks {
        Ticks(self.0 - earlier.0)
    }
}

/// A span of time, in heartbeat intervals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticks(u64);

impl Ticks {
    pub(super) const ZERO: Self = Self(0);
    pub(super) const ONE: Self = Self(1);

    /// A span of `count` heartbeat intervals.
    pub const fn new(count: u64) -> Self {
        Self(count)
    }

    /// The number of heartbeat intervals.
    pub const fn get(self) -> u64 {
        self.0
    }

    /// Converts from raft-rs, which counts ticks in a `usize`.
    pub(super) fn from_raft(count: usize) -> Self {
        Self(count as u64)
    }

    /// Converts to the `usize` in which raft-rs counts ticks.
    pub(super) fn to_raft(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }

    /// The difference, or zero if `other` is longer.
    pub(super) fn saturating_sub(self, other: Self) -> Self {
        Self(self.0.saturating_sub(other.0))
    }
}

impl Add for Ticks {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self(self.0 + other.0)
    }
}

impl AddAssign for Ticks {
    fn add_assign(&mut self, other: Self) {
        self.0 += other.0;
    }
}

impl Mul<Ticks> for u64 {
    type Output = Ticks;

    fn mul(self, span: Ticks) -> Ticks {
        Ticks(self * span.0)
    }
}
