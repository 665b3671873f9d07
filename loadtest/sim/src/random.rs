//! The source of all random decisions in a world.

use std::convert::Infallible;

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng, TryRng};

/// The middle of every range; `random_bool` is true only with probability 1.
const MIDPOINT: u64 = 1 << 63;
/// A value in the lower half of every range; `random_bool(0.5)` is true.
const LOWER_HALF: u64 = 1 << 62;

#[derive(Debug)]
pub(crate) enum RandomSource {
    /// Follows from a seed.
    Seeded(Box<StdRng>),
    /// Always the same number, so that events do not depend on earlier draws. For transcripts.
    Fixed(u64),
}

impl RandomSource {
    pub(crate) fn seeded(seed: u64) -> Self {
        Self::Seeded(Box::new(StdRng::seed_from_u64(seed)))
    }

    pub(crate) fn fixed() -> Self {
        Self::Fixed(MIDPOINT)
    }

    /// Makes a fixed source draw from the lower half of ranges.
    pub(crate) fn draw_low(&mut self, draw_low: bool) {
        if let Self::Fixed(draw) = self {
            *draw = if draw_low { LOWER_HALF } else { MIDPOINT };
        }
    }

    /// The seed of a member's process.
    pub(crate) fn process_seed(&mut self, member: u64, incarnation: u16) -> u64 {
        match self {
            Self::Seeded(rng) => rng.random(),
            Self::Fixed(_) => member << 16 | u64::from(incarnation),
        }
    }
}

impl TryRng for RandomSource {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        match self {
            Self::Seeded(rng) => rng.try_next_u32(),
            Self::Fixed(draw) => Ok((*draw >> 32) as u32),
        }
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        match self {
            Self::Seeded(rng) => rng.try_next_u64(),
            Self::Fixed(draw) => Ok(*draw),
        }
    }

    fn try_fill_bytes(&mut self, to: &mut [u8]) -> Result<(), Infallible> {
        match self {
            Self::Seeded(rng) => rng.fill_bytes(to),
            Self::Fixed(draw) => to.fill((*draw >> 56) as u8),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fixed_source_draws_middle_or_lower_half() {
        let mut rng = RandomSource::fixed();
        assert_eq!(rng.random_range(0..100u64), 50);
        assert_eq!(rng.random_range(0..100usize), 50);
        assert!(!rng.random_bool(0.5));
        rng.draw_low(true);
        assert!(rng.random_bool(0.5));
        assert_eq!(rng.random_range(0..6u64), 1);
    }

    #[test]
    fn seeded_source_draws_as_its_generator() {
        let mut rng = RandomSource::seeded(7);
        let mut draws = StdRng::seed_from_u64(7);
        assert_eq!(rng.random_range(0..1_000_000u64), draws.random_range(0..1_000_000));
        assert_eq!(rng.next_u32(), draws.next_u32());
    }
}
