//! Hash maps and sets that keep the order of insertion.
//!
//! Users choose most of the keys. With `SipHash` and a random key, they cannot choose keys that collide and are slow.

use std::hash::RandomState;

pub type Map<K, V> = indexmap::IndexMap<K, V, RandomState>;
pub type Set<K> = indexmap::IndexSet<K, RandomState>;
