//! Hash maps and sets that keep the order of insertion.
//!
//! Users choose most of the keys. With `SipHash` and a random key, they cannot choose keys that collide and are slow.

use std::hash::{BuildHasher as _, Hash, RandomState};
use std::sync::LazyLock;

/// A hash map in the order of insertion, so that simulations with the same seed run alike.
pub type Map<K, V> = indexmap::IndexMap<K, V, RandomState>;
/// A hash set in the order of insertion; see [`Map`].
pub type Set<K> = indexmap::IndexSet<K, RandomState>;

/// Returns a short hash to store instead of a client's text. The key is random, so clients cannot construct collisions.
pub fn secret_hash<T: Hash + ?Sized>(text: &T) -> u64 {
    static KEY: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    KEY.hash_one(text)
}
