//! Random choices from one seed. The seed is printed, so that a run can be repeated.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// A 64-bit generator, `SplitMix64`.
#[derive(Debug, Clone)]
pub struct Random(u64);

impl Random {
    /// Creates a generator from `RINGPOST_CHAOS_SEED`, or from a random seed.
    ///
    /// # Panics
    /// If the variable is not a number.
    pub fn seeded() -> Self {
        let seed = match std::env::var("RINGPOST_CHAOS_SEED") {
            Ok(seed) => seed.parse().expect("RINGPOST_CHAOS_SEED is a number"),
            Err(_) => RandomState::new().hash_one("a seed") >> 32,
        };
        println!("RINGPOST_CHAOS_SEED={seed}");
        Self(seed)
    }

    /// Returns a generator with a different sequence for each `number`.
    #[must_use]
    pub fn fork(&self, number: usize) -> Self {
        let mut fork = Self(self.0 ^ (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        fork.next();
        fork
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.0;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }

    /// Returns a number below `end`.
    pub fn below(&mut self, end: usize) -> usize {
        let end = u64::try_from(end.max(1)).unwrap_or(u64::MAX);
        usize::try_from(self.next() % end).unwrap_or_default()
    }

    /// Returns a duration of at most `most`.
    pub fn up_to(&mut self, most: Duration) -> Duration {
        let most = usize::try_from(most.as_millis()).unwrap_or(usize::MAX);
        Duration::from_millis(self.below(most.saturating_add(1)) as u64)
    }
}
