//! The source of all random decisions in a world.

use rand::rngs::StdRng;
use rand::{Rng, RngCore, SeedableRng};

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

impl RngCore for RandomSource {
    fn next_u32(&mut self) -> u32 {
        match self {
            Self::Seeded(rng) => rng.next_u32(),
            Self::Fixed(draw) => (*draw >> 32) as u32,
        }
    }

    fn next_u64(&mut self) -> u64 {
        match self {
            Self::Seeded(rng) => rng.next_u64(),
            Self::Fixed(draw) => *draw,
        }
    }

    fn fill_bytes(&mut self, to: &mut [u8]) {
        match self {
            Self::Seeded(rng) => rng.fill_bytes(to),
            Self::Fixed(draw) => to.fill((*draw >> 56) as u8),
        }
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
