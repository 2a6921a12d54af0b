//! Traces a run in two forms: a hash for checking determinism, and a log for debugging failures.

use std::fmt;

use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The trace of a run so far.
#[derive(Debug, Default)]
pub struct Trace {
    hash: u64,
    now: u64,
    verbose: bool,
}

impl Trace {
    pub fn new(verbose: bool) -> Self {
        Self {
            verbose,
            ..Self::default()
        }
    }

    /// Advances the trace to the time of the next event.
    pub fn step(&mut self, now: u64) {
        self.now = now;
        self.bytes(&now.to_le_bytes());
    }

    /// Hashes bytes that must be identical in every run of the same seed.
    pub fn bytes(&mut self, bytes: &[u8]) {
        self.hash = xxh3_64_with_seed(bytes, self.hash);
    }

    pub fn hash(&self) -> u64 {
        self.hash
    }

    pub fn is_verbose(&self) -> bool {
        self.verbose
    }

    pub fn log(&self, text: fmt::Arguments<'_>) {
        if self.verbose {
            println!("{:>6}.{:03} {text}", self.now / 1000, self.now % 1000);
        }
    }
}
