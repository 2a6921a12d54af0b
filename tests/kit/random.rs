//! Seeded randomness for tests with real processes.
//!
//! A seed fixes a test's choices but not the timing of the processes, so reproducing a failure can
//! take several attempts.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

/// A seeded generator that threads can share. Give a thread its own [fork](Self::fork) to make its
/// choices independent of scheduling.
#[derive(Debug)]
pub struct Rng(Mutex<StdRng>);

impl Rng {
    pub fn new(seed: u64) -> Self {
        Self(Mutex::new(StdRng::seed_from_u64(seed)))
    }

    /// Seeds a generator from `RINGPOST_CHAOS_SEED`, or randomly if that is unset, and prints the
    /// seed.
    pub fn from_env() -> Self {
        let seed = crate::env_or("RINGPOST_CHAOS_SEED", rand::random::<u32>().into());
        println!("RINGPOST_CHAOS_SEED={seed}");
        Self::new(seed)
    }

    /// Derives an independent generator.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self::new(self.lock().random())
    }

    pub fn range<T: SampleUniform>(&self, range: impl SampleRange<T>) -> T {
        self.lock().random_range(range)
    }

    /// Returns `true` with the given probability.
    pub fn chance(&self, probability: f64) -> bool {
        self.lock().random_bool(probability)
    }

    /// Returns a duration between zero and `max`.
    pub fn up_to(&self, max: Duration) -> Duration {
        max.mul_f64(self.lock().random())
    }

    /// Returns a random element of a non-empty slice.
    pub fn pick<'a, T>(&self, items: &'a [T]) -> &'a T {
        items
            .choose(&mut *self.lock())
            .expect("the slice is not empty")
    }

    /// Returns a random item, or `None` if there are none.
    pub fn choose<T: Copy>(&self, items: impl IntoIterator<Item = T>) -> Option<T> {
        // Collect before locking, because the iterator may itself use this generator.
        let items: Vec<T> = items.into_iter().collect();
        items.choose(&mut *self.lock()).copied()
    }

    pub fn shuffle<T>(&self, items: &mut [T]) {
        items.shuffle(&mut *self.lock());
    }

    fn lock(&self) -> MutexGuard<'_, StdRng> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
