//! Seedable randomness for jitter and unique IDs. Simulations seed the generator to make their runs
//! reproducible.
//!
//! Never use this module for keys or other secrets. Use [`rand::random`] instead.

use std::cell::RefCell;

use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

thread_local! {
    static GENERATOR: RefCell<StdRng> = RefCell::new(StdRng::from_seed(rand::random()));
}

/// Reseeds the calling thread's generator, making all of its subsequent output deterministic.
pub fn seed_thread(seed: u64) {
    GENERATOR.set(StdRng::seed_from_u64(seed));
}

/// Returns 64 random bits.
pub fn bits() -> u64 {
    GENERATOR.with_borrow_mut(StdRng::random)
}

/// Returns a random value in `range`, which must not be empty.
pub fn within<T: SampleUniform>(range: impl SampleRange<T>) -> T {
    GENERATOR.with_borrow_mut(|generator| generator.random_range(range))
}
