//! An injectable source of randomness, so that simulations are reproducible.
//!
//! Production uses the operating system's entropy. [`RandomSource::seeded`] yields the same sequence on every run.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use uuid::Uuid;

/// A random number generator. Clones share its state.
///
/// # Examples
/// ```
/// use std::time::Duration;
///
/// use nats_ring::types::RandomSource;
///
/// let (rng, replay) = (RandomSource::seeded(7), RandomSource::seeded(7));
/// assert_eq!(rng.up_to(100), replay.up_to(100));
/// assert!(rng.jittered(Duration::from_secs(2)) >= Duration::from_secs(1));
/// ```
#[derive(Debug, Clone, Default)]
pub struct RandomSource {
    seeded: Option<Arc<Mutex<SmallRng>>>,
}

impl RandomSource {
    /// A generator seeded by the operating system.
    pub fn real() -> Self {
        Self::default()
    }

    /// A deterministic generator.
    pub fn seeded(seed: u64) -> Self {
        Self { seeded: Some(Arc::new(Mutex::new(SmallRng::seed_from_u64(seed)))) }
    }

    /// Derives an independent generator. Drawing from it does not affect this one.
    #[must_use]
    pub fn fork(&self) -> Self {
        match &self.seeded {
            Some(_) => Self::seeded(self.number()),
            None => Self::real(),
        }
    }

    /// A random `u64`.
    pub fn number(&self) -> u64 {
        match &self.seeded {
            Some(seeded) => seeded.lock().random(),
            None => rand::random(),
        }
    }

    /// A random number in `0..=max`.
    pub fn up_to(&self, max: u64) -> u64 {
        match &self.seeded {
            _ if max == 0 => 0,
            Some(seeded) => seeded.lock().random_range(0..=max),
            None => rand::random_range(0..=max),
        }
    }

    /// Returns true with this probability, from 0 to 1. A probability of 0 does not advance the generator.
    pub fn hits(&self, probability: f64) -> bool {
        let probability = probability.min(1.0);
        match &self.seeded {
            _ if probability <= 0.0 => false,
            Some(seeded) => seeded.lock().random_bool(probability),
            None => rand::random_bool(probability),
        }
    }

    /// A random duration between half and all of `pause`, so that waiters do not all retry at once.
    pub fn jittered(&self, pause: Duration) -> Duration {
        let factor = match &self.seeded {
            Some(seeded) => seeded.lock().random_range(0.5..1.0),
            None => rand::random_range(0.5..1.0),
        };

        pause.mul_f64(factor)
    }

    /// A random version 4 UUID.
    pub fn uuid(&self) -> Uuid {
        let high = u128::from(self.number()) << 64;
        uuid::Builder::from_random_bytes((high | u128::from(self.number())).to_be_bytes()).into_uuid()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seeded_rng_is_deterministic_and_the_real_one_is_not() {
        let draw = |rng: RandomSource| (rng.number(), rng.uuid(), rng.up_to(1000), rng.fork().number());
        assert_eq!(draw(RandomSource::seeded(7)), draw(RandomSource::seeded(7)));
        assert_ne!(draw(RandomSource::seeded(7)), draw(RandomSource::seeded(8)));
        assert_ne!(draw(RandomSource::real()), draw(RandomSource::real()));
    }

    #[test]
    fn uuids_are_version_4() {
        assert_eq!(RandomSource::seeded(1).uuid().get_version_num(), 4);
        assert_eq!(RandomSource::real().uuid().get_version_num(), 4);
    }

    #[test]
    fn jitter_stays_between_half_and_whole() {
        let rng = RandomSource::seeded(1);
        let pause = Duration::from_secs(1);
        assert!((0..100).all(|_| (pause / 2..=pause).contains(&rng.jittered(pause))));
    }
}
