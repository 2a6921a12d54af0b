//! The consistent hash ring, which determines the desired owner and followers of each partition.
//!
//! The 64-bit hash space is treated as a circle and divided into equal arcs, the partitions. Each
//! node places 1,024 points (virtual nodes) on the circle per unit of weight. A partition's
//! *preference list* consists of the distinct nodes found by walking clockwise from its midpoint,
//! with two adjustments: nodes that already hold too many partitions are skipped, and the nodes
//! after the owner are spread across [`zones`].
//!
//! A [`Ring`] is immutable. A change in membership builds a new one.
//!
//! # Invariants
//!
//! - The ring depends only on the seed, the partition count, and each node's ID, weight and zone.
//!   Two nodes with equal digests agree on the placement of every key.
//! - Zones never affect which node owns a partition.

pub mod view;
pub mod zones;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{BuildHasherDefault, Hasher};
use std::ops::RangeInclusive;

use hashring::HashRing;
use ringpost_base::id::{NodeId, ZoneName};
use serde::{Deserialize, Deserializer, Serialize, de};
use sha1::{Digest as _, Sha1};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// The number of points on the ring per unit of node weight.
pub const POINTS_PER_WEIGHT: usize = 1024;

/// Maximum length of a preference list: an owner and up to seven successors.
pub const PREFERENCE_MAX: usize = 8;

/// Maximum load of a node, as a percentage of its fair share by weight.
///
/// Measured over 20 clusters, the most loaded node had this multiple of the mean load on average
/// (and at worst): 1.03 (1.06) with 3 nodes, 1.05 (1.07) with 10, and 1.11 (1.12) with 100, where
/// plain `hashring` gives 1.12 (1.16). Adding a node moves 1/N of the partitions, to within 6%.
const LOAD_MAX_PERCENT: u64 = 112;
/// The load bound applies to each of the first this many slots in a preference list, counting the
/// earlier slots as well.
const BOUNDED_SLOTS: usize = 3;

/// A node on the ring. Its ID determines where its points are, and its weight how many there are.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RingNode {
    /// Unique within a ring.
    pub id: NodeId,
    /// The node's share of the ring relative to other nodes. A node with weight 0 owns nothing.
    pub weight: u16,
    /// A node without a zone is treated as being alone in its own zone.
    pub zone: Option<ZoneName>,
}

/// The base-2 logarithm of the partition count, from 1 to 15. All nodes in a cluster must use the
/// same value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Partitions(pub u8);

impl Partitions {
    /// The default for `--partitions`, 1,024. An ownership change costs about 0.1 ms of CPU time
    /// per partition, so a higher count slows down every restart.
    pub const DEFAULT: Self = Self(10);
    /// The maximum for `--partitions`, 16,384. Decoders do not know the cluster's count, so they
    /// check against this one.
    pub const MAX: Self = Self(14);

    /// Returns whether `partition` exists. Check a decoded ID before using it as an index.
    pub const fn contains(self, partition: PartitionId) -> bool {
        partition.0 < self.count()
    }

    /// Returns the number of partitions.
    pub const fn count(self) -> u16 {
        1 << self.0
    }

    /// Returns all partitions in clockwise order.
    pub fn all(self) -> impl DoubleEndedIterator<Item = PartitionId> + ExactSizeIterator {
        (0..self.count()).map(PartitionId)
    }

    /// Returns every `step`th partition, starting with the one at index `first`.
    pub fn every(self, first: usize, step: usize) -> impl ExactSizeIterator<Item = PartitionId> {
        // A range skips in constant time, but a mapped iterator visits every item.
        (0..self.count()).skip(first).step_by(step).map(PartitionId)
    }

    /// Returns the partition that contains a position on the circle.
    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "at most 15 bits are left")]
    pub fn at(self, position: u64) -> PartitionId {
        PartitionId((position >> self.shift()) as u16)
    }

    /// Returns the positions that a partition contains.
    pub fn arc(self, partition: PartitionId) -> RangeInclusive<u64> {
        let first = u64::from(partition.0) << self.shift();
        first..=first + (u64::MAX >> self.0)
    }

    const fn shift(self) -> u32 {
        u64::BITS - self.0 as u32
    }
}

/// The index of a partition, counted clockwise from position 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct PartitionId(pub u16);

impl<'de> Deserialize<'de> for PartitionId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let partition = Self(u16::deserialize(deserializer)?);
        let exists = Partitions::MAX.contains(partition);
        exists
            .then_some(partition)
            .ok_or_else(|| de::Error::custom("invalid partition"))
    }
}

impl PartitionId {
    /// Returns the index as a `usize`, which is less than [`Partitions::count`].
    pub fn get(self) -> usize {
        usize::from(self.0)
    }
}

/// An index into [`Ring::nodes`]. It is only valid for the ring that returned it.
pub type NodeIndex = u16;

/// A ring's fingerprint, displayed as 16 lowercase hex digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Digest(pub u64);

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The seed for all ring hashes. All nodes in a cluster use the same seed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Seed(pub u64);

impl Seed {
    /// Derives the seed from the cluster name.
    pub fn for_cluster(name: &str) -> Self {
        Self(xxh3_64(name.as_bytes()))
    }

    /// Uses one-shot xxh3-64, because the streaming API is 14 times slower for short keys.
    fn hash(self, bytes: &[u8]) -> u64 {
        xxh3_64_with_seed(bytes, self.0)
    }
}

/// An immutable consistent hash ring, precomputed into one preference list per partition.
pub struct Ring {
    seed: Seed,
    partitions: Partitions,
    /// All nodes, sorted by ID.
    pub nodes: Vec<RingNode>,
    /// Lets two nodes check cheaply whether their rings are equal.
    pub digest: Digest,
    /// The preference lists of all partitions, concatenated.
    lists: Vec<NodeIndex>,
    /// The length of each list: the number of nodes with nonzero weight, capped at
    /// [`PREFERENCE_MAX`].
    len: usize,
    /// The number of partitions that each node should own.
    owned: Vec<u32>,
}

impl Ring {
    /// Builds the ring for `nodes`, which takes milliseconds. If an ID appears more than once, the
    /// largest weight is used.
    ///
    /// # Panics
    ///
    /// Panics if there are more than 65,536 nodes, or 2^31 points or more. Member admission
    /// enforces lower limits on both.
    pub fn build(seed: Seed, partitions: Partitions, mut nodes: Vec<RingNode>) -> Self {
        // Sort by ID and then by descending weight, so that deduplication keeps the largest weight.
        nodes.sort_unstable_by(|a, b| (&a.id, b.weight, &a.zone).cmp(&(&b.id, a.weight, &b.zone)));
        nodes.dedup_by(|next, kept| next.id == kept.id);
        assert!(nodes.len() <= 1 << 16, "a ring has at most 65,536 nodes");
        let len = nodes
            .iter()
            .filter(|node| node.weight > 0)
            .count()
            .min(PREFERENCE_MAX);
        let zones = ZoneTable::new(&nodes);
        let mut lists = candidates(partitions, &points(seed, &nodes), &zones, len);
        let owned = fill_slots(partitions, &nodes, &zones, &mut lists, len);
        Self {
            seed,
            partitions,
            digest: digest_of(seed, partitions, &nodes),
            lists: lists
                .iter()
                .flat_map(|list| &list[..len])
                .copied()
                .collect(),
            len,
            owned,
            nodes,
        }
    }

    /// Returns a key's position on the circle, which depends only on the seed.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        self.seed.hash(key)
    }

    /// Returns a key's partition, which depends only on the seed and the partition count.
    #[inline]
    pub fn partition(&self, key: &[u8]) -> PartitionId {
        self.partitions.at(self.hash(key))
    }

    /// Returns a partition's preference list: the desired owner, followed by its successors. The
    /// list is empty if the ring is.
    #[inline]
    pub fn preference(&self, partition: PartitionId) -> &[NodeIndex] {
        &self.lists[partition.get() * self.len..][..self.len]
    }

    /// Returns a partition's desired owner, or `None` if the ring is empty.
    #[inline]
    pub fn owner(&self, partition: PartitionId) -> Option<NodeIndex> {
        self.preference(partition).first().copied()
    }

    /// Returns the fraction of all partitions that the node at `index` should own, from 0 to 1.
    pub fn share(&self, index: usize) -> f64 {
        f64::from(self.owned[index]) / f64::from(self.partitions.count())
    }

    /// Returns the owners at `count` evenly spaced positions on the circle, for visualizing the
    /// ring.
    pub fn sample_owners(&self, count: u32) -> Vec<NodeIndex> {
        let spacing = u64::MAX / u64::from(count.max(1));
        let owner = |number| {
            self.owner(
                self.partitions
                    .at(spacing * u64::from(number) + spacing / 2),
            )
        };
        (0..count).filter_map(owner).collect()
    }

    /// Returns true if the ring has no node with a nonzero weight.
    pub fn is_empty(&self) -> bool {
        self.preference(PartitionId(0)).is_empty()
    }
}

/// Returns the first 64 bits of a SHA-1 hash over all inputs to the ring. Integers are encoded as
/// little-endian.
fn digest_of(seed: Seed, partitions: Partitions, nodes: &[RingNode]) -> Digest {
    let mut hash = Sha1::new();
    hash.update(seed.0.to_le_bytes());
    hash.update((POINTS_PER_WEIGHT as u64).to_le_bytes());
    hash.update(partitions.count().to_le_bytes());
    for node in nodes {
        let id = node.id.as_str().as_bytes();
        hash.update((id.len() as u64).to_le_bytes());
        hash.update(id);
        hash.update(node.weight.to_le_bytes());
    }
    for (index, node) in (0_u64..).zip(nodes) {
        if let Some(zone) = &node.zone {
            // No ID has this length, so a zone cannot be confused with a node.
            hash.update((!index).to_le_bytes());
            hash.update((zone.as_str().len() as u64).to_le_bytes());
            hash.update(zone.as_str());
        }
    }
    let hash = hash.finalize();
    let first = hash.first_chunk().expect("a SHA-1 digest has 20 bytes");
    Digest(u64::from_le_bytes(*first))
}

// ---- Placement ----

/// Assigns each zone a number. A node without a zone is assigned a number of its own.
struct ZoneTable {
    /// Each node's zone number, which is the index of the first node in that zone.
    node_zones: Vec<usize>,
    /// The number of nodes with nonzero weight in each zone.
    sizes: Vec<usize>,
}

impl ZoneTable {
    fn new(nodes: &[RingNode]) -> Self {
        let mut numbers = BTreeMap::new();
        let mut node_zones = Vec::new();
        let mut sizes = vec![0; nodes.len()];
        for (index, node) in nodes.iter().enumerate() {
            let zone = node.zone.as_ref();
            let zone = zone.map_or(index, |zone| *numbers.entry(zone).or_insert(index));
            node_zones.push(zone);
            sizes[zone] += usize::from(node.weight > 0);
        }
        Self { node_zones, sizes }
    }

    fn zone(&self, node: NodeIndex) -> usize {
        self.node_zones[usize::from(node)]
    }

    /// Returns a node's zone, or `None` if the node is alone in it.
    fn shared_zone(&self, node: NodeIndex) -> Option<usize> {
        Some(self.zone(node)).filter(|zone| self.sizes[*zone] > 1)
    }

    /// Returns how many nodes are available if each zone contributes at most `per_zone`.
    fn supply(&self, per_zone: usize) -> usize {
        self.sizes.iter().map(|size| per_zone.min(*size)).sum()
    }
}

/// Puts the first `len` nodes of each partition's list in their final order, and returns the number
/// of partitions that each node owns.
///
/// Slots are filled one at a time, starting with the owners. Nodes that have reached
/// [`LOAD_MAX_PERCENT`] of their share are skipped, and if all candidates are full, the first one
/// is used. For successors, zone diversity takes priority over load.
///
/// Partitions choose in bit-reversed order. The last ones to choose are those that have to skip
/// full nodes, and this order spreads them evenly around the circle.
fn fill_slots(
    partitions: Partitions,
    nodes: &[RingNode],
    zones: &ZoneTable,
    lists: &mut [Vec<NodeIndex>],
    len: usize,
) -> Vec<u32> {
    let total_weight: u64 = nodes.iter().map(|node| u64::from(node.weight)).sum();
    let zone_of = |node: &NodeIndex| zones.shared_zone(*node);
    let mut loads = vec![0_u32; nodes.len()];
    let mut owned = loads.clone();
    for slot in 0..len {
        // Loads accumulate across slots, so a node's capacity is based on all slots so far.
        let total_slots = u64::from(partitions.count()) * (slot as u64 + 1);
        let capacity = |node: &RingNode| {
            (total_slots * u64::from(node.weight) * LOAD_MAX_PERCENT).div_ceil(total_weight * 100)
        };
        let capacities: Vec<u64> = nodes.iter().map(capacity).collect();
        for number in 0..partitions.count() {
            let list = &mut lists[partitions.at(u64::from(number).reverse_bits()).get()];
            // The owner is chosen from the first `len` nodes. Later nodes are only in the list
            // because of their zones, and zones must not affect ownership.
            let end = if slot == 0 { len } else { list.len() };
            let is_full = |node: &NodeIndex| {
                let node = usize::from(*node);
                slot < BOUNDED_SLOTS && u64::from(loads[node]) >= capacities[node]
            };
            zones::choose(&mut list[..end], slot, zone_of, is_full);
            loads[usize::from(list[slot])] += 1;
        }
        if slot == 0 {
            owned.clone_from(&loads);
        }
    }
    owned
}

/// A virtual node: one of a node's positions on the circle.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Point {
    hash: u64,
    node: NodeIndex,
}

/// A hasher that returns the `u64` written to it, because points and keys are already hashed.
#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    /// Ignores the index that is stored with each point in `hashring`.
    fn write_usize(&mut self, _: usize) {}

    fn write(&mut self, _: &[u8]) {
        unreachable!("points and keys hash as a single u64");
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// Returns the points of all nodes, sorted. Each point is the hash of the node's ID and a counter.
fn points(seed: Seed, nodes: &[RingNode]) -> Vec<Point> {
    let count = nodes.iter().map(point_count).sum();
    assert!(count < 1 << 31, "a ring has at most 2^31 points");
    let mut points = Vec::with_capacity(count);
    for (node, ring_node) in (0..=u16::MAX).zip(nodes) {
        let mut name = ring_node.id.as_str().as_bytes().to_vec();
        for number in (0_u32..).take(point_count(ring_node)) {
            name.truncate(ring_node.id.as_str().len());
            name.extend_from_slice(&number.to_le_bytes());
            let hash = seed.hash(&name);
            points.push(Point { hash, node });
        }
    }
    sort_points(&mut points);
    points
}

/// Sorts points and resolves collisions in favor of the smallest node ID. `hashring` could
/// otherwise return any of the colliding points.
fn sort_points(points: &mut Vec<Point>) {
    points.sort_unstable();
    points.dedup_by_key(|point| point.hash);
}

fn point_count(node: &RingNode) -> usize {
    usize::from(node.weight) * POINTS_PER_WEIGHT
}

/// Returns each partition's candidates: the first `len` distinct nodes clockwise from its midpoint,
/// followed by any further nodes needed to spread `len` slots across zones. `points` must be
/// sorted.
fn candidates(
    partitions: Partitions,
    points: &[Point],
    zones: &ZoneTable,
    len: usize,
) -> Vec<Vec<NodeIndex>> {
    let mut ring = HashRing::with_hasher(BuildHasherDefault::<IdentityHasher>::default());
    let hashes = points.iter().map(|point| point.hash);
    ring.batch_add(hashes.zip(0_usize..).collect());
    let midpoint = 1 << (partitions.shift() - 1);
    // To spread replicas across zones, a list is filled in rounds, each of which takes one node
    // from every zone that has one left. We need all nodes from the complete rounds, and the first
    // few from the final round. For example, with three large zones and `len` = 8, two complete
    // rounds supply six nodes and the final round supplies two.
    let is_complete = |rounds: &usize| zones.supply(*rounds) < len;
    let rounds = (1..len).take_while(is_complete).count();
    let full_rounds_len = zones.supply(rounds);
    let list_of = |PartitionId(number)| {
        let key = (u64::from(number) << partitions.shift()) + midpoint;
        let first = ring.get(&key).map_or(0, |(_, index)| *index);
        let mut clockwise = points[first..].iter().chain(&points[..first]);
        let mut list: Vec<NodeIndex> = Vec::with_capacity(len);
        let mut from_full_rounds = 0;
        let mut from_last_round = 0;
        // The points of low-weight nodes are far apart, but in total the partitions take only about
        // ten steps per point.
        while (from_full_rounds < full_rounds_len || from_full_rounds + from_last_round < len)
            && let Some(&Point { node, .. }) = clockwise.next()
        {
            if list.contains(&node) {
                continue;
            }
            // A zone's first node belongs to round 0, its second to round 1, and so on.
            let is_same_zone = |other: &&NodeIndex| zones.zone(**other) == zones.zone(node);
            let round = list.iter().filter(is_same_zone).count();
            if round <= rounds || list.len() < len {
                list.push(node);
                from_full_rounds += usize::from(round < rounds);
                from_last_round += usize::from(round == rounds);
            }
        }
        list
    };
    partitions.all().map(list_of).collect()
}
