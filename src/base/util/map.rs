//! Insertion-ordered hash maps and sets.
//!
//! Most keys are chosen by users, so these use randomly keyed `SipHash` to resist hash flooding.

use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::LazyLock;

/// A hash map that iterates in insertion order, which keeps seeded simulations deterministic.
pub type Map<K, V> = indexmap::IndexMap<K, V, RandomState>;
/// A hash set that iterates in insertion order. See [`Map`].
pub type Set<K> = indexmap::IndexSet<K, RandomState>;

/// Returns a 64-bit hash to store in place of client-supplied text. The hash key is random per
/// process, so clients cannot construct collisions.
pub fn secret_hash<T: Hash + ?Sized>(text: &T) -> u64 {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    KEY.hash_one(text)
}
