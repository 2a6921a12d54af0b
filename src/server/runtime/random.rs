//! Random numbers that spread work over time, or make an id unique. A simulation fixes them, so that a seed repeats its run.
//!
//! Keys and other secrets must not come from here, but from [`rand::random`].

use std::cell::RefCell;

use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

thread_local! {
    static GENERATOR: RefCell<StdRng> = RefCell::new(StdRng::from_seed(rand::random()));
}

/// Makes all further numbers of this thread follow from `seed`.
pub fn seed_thread(seed: u64) {
    GENERATOR.set(StdRng::seed_from_u64(seed));
}

/// Returns 64 random bits.
pub(crate) fn bits() -> u64 {
    GENERATOR.with_borrow_mut(StdRng::random)
}

/// Returns a number in a range, which must not be empty.
pub(crate) fn within<T: SampleUniform>(range: impl SampleRange<T>) -> T {
    GENERATOR.with_borrow_mut(|generator| generator.random_range(range))
}
