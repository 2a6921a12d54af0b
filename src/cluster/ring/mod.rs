//! The consistent hash ring: which node should own a key, and which nodes should hold its copies.
//!
//! Hashes are positions on a circle, which is divided into equal arcs, the partitions. Each node
//! has 1,024 points per weight on the circle, and `hashring` gives a partition to the first point
//! clockwise from its middle. Nodes that have their share of partitions are skipped. The successors
//! of an owner are spread over [`zones`]. A ring never changes: another set of nodes is another
//! ring.
//!
//! *Invariant:* the ring depends only on the seed, the number of partitions and the set of (id,
//! weight, zone). Two nodes with equal digests agree about every key.
//!
//! *Invariant:* zones never change an owner.

pub mod uneven;
pub mod view;
pub mod zones;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::hash::{BuildHasherDefault, Hasher};

use hashring::HashRing;
use ringpost_base::id::{NodeId, ZoneName};
use sha1::{Digest as _, Sha1};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Points on the ring for each unit of a node's weight.
pub const POINTS_PER_WEIGHT: usize = 1024;

/// Longest preference list: an owner and up to seven successors.
pub const PREFERENCE_MAX: usize = 8;

/// Maximum number of partitions of a node, in percent of its share by weight.
///
/// The fullest node had this many times the mean in the average of 20 clusters (and in the worst
/// one): 1.03 (1.06) with 3 nodes, 1.05 (1.07) with 10, 1.11 (1.12) with 100, where `hashring`
/// alone gives 1.12 (1.16). A join moves 1/N of the partitions, within 6 %.
const LOAD_MAX_PERCENT: u64 = 112;
/// The load is bounded for owners, for owners with one replica, and so on up to this number of
/// copies.
const COPIES_BOUNDED: usize = 3;

/// A node on the ring. Its name determines its points, and its weight their number.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RingNode {
    /// Unique among the nodes of a ring.
    pub id: NodeId,
    /// Share of the ring, relative to other nodes. A node of weight 0 owns nothing.
    pub weight: u16,
    /// `None`: the node shares its zone with no other node.
    pub zone: Option<ZoneName>,
}

/// The number of partitions of a ring, equal on all nodes of a cluster: 2 to the power of this
/// value, which is 1 to 15.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Partitions(pub u8);

impl Partitions {
    /// The number in every cluster: 4,096, so that each of a hundred nodes has about 40. A change
    /// of owner takes about 0.1 ms of processor time per partition, so more would make starts slow.
    pub const DEFAULT: Self = Self(12);

    /// Returns the number of partitions.
    pub const fn count(self) -> u16 {
        1 << self.0
    }

    /// Returns all partitions, clockwise.
    pub fn all(self) -> impl DoubleEndedIterator<Item = PartitionId> + ExactSizeIterator {
        (0..self.count()).map(PartitionId)
    }

    #[inline]
    #[expect(clippy::cast_possible_truncation, reason = "at most 15 bits are left")]
    fn at(self, position: u64) -> PartitionId {
        PartitionId((position >> self.shift()) as u16)
    }

    const fn shift(self) -> u32 {
        u64::BITS - self.0 as u32
    }
}

/// A partition, counted clockwise from position 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PartitionId(pub u16);

impl PartitionId {
    /// Returns the partition as an index, below [`Partitions::count`].
    pub fn get(self) -> usize {
        usize::from(self.0)
    }
}

/// An index of [`Ring::nodes`], only valid for the ring that returned it.
pub type NodeIndex = u16;

/// The fingerprint of a ring, shown as 16 lower-case hex digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Digest(pub u64);

impl fmt::Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The seed of all hashes, equal on all nodes of a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Seed(pub u64);

impl Seed {
    /// Derives the seed from the name of the cluster.
    pub fn of_cluster(name: &str) -> Self {
        Self(xxh3_64(name.as_bytes()))
    }

    /// The xxh3-64 of some bytes. The streaming form would be 14 times slower for short keys.
    fn hash(self, bytes: &[u8]) -> u64 {
        xxh3_64_with_seed(bytes, self.0)
    }
}

/// The consistent hash ring, compiled into a table with the order of preference of each partition.
/// It never changes.
pub struct Ring {
    seed: Seed,
    partitions: Partitions,
    /// All nodes, sorted by id.
    pub nodes: Vec<RingNode>,
    /// Equal on two nodes if their rings are equal.
    pub digest: Digest,
    /// The list of each partition, one after the other: the owner, then the next distinct nodes
    /// clockwise, spread over zones.
    lists: Vec<NodeIndex>,
    /// Length of each list: the number of nodes with points, at most [`PREFERENCE_MAX`].
    len: usize,
    /// Number of partitions that each node should own.
    owned: Vec<u32>,
}

impl Ring {
    /// Builds the ring of these nodes, in milliseconds. If a node is named twice, its larger weight
    /// counts. Panics with too many nodes or points. The code that admits members bounds both.
    pub fn build(seed: Seed, partitions: Partitions, mut nodes: Vec<RingNode>) -> Self {
        nodes.sort_unstable_by(|a, b| (&a.id, b.weight, &a.zone).cmp(&(&b.id, a.weight, &b.zone)));
        nodes.dedup_by(|next, kept| next.id == kept.id);
        assert!(nodes.len() <= 1 << 16, "a ring has at most 65,536 nodes");
        let len = nodes.iter().filter(|node| node.weight > 0).count();
        let len = len.min(PREFERENCE_MAX);
        let zones = ZoneTable::new(&nodes);
        let mut lists = candidates(partitions, &points(seed, &nodes), &zones, len);
        let owned = place_copies(partitions, &nodes, &zones, &mut lists, len);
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

    /// The position of a key on the circle, equal on all rings with the same seed.
    #[inline]
    pub fn hash(&self, key: &[u8]) -> u64 {
        self.seed.hash(key)
    }

    /// The partition of a key, equal on all rings with the same seed and number of partitions.
    #[inline]
    pub fn partition(&self, key: &[u8]) -> PartitionId {
        self.partitions.at(self.hash(key))
    }

    /// The nodes that should serve a partition: the owner, then its distinct successors. Empty on
    /// an empty ring.
    #[inline]
    pub fn preference(&self, partition: PartitionId) -> &[NodeIndex] {
        &self.lists[partition.get() * self.len..][..self.len]
    }

    /// The node that should own a partition; `None` on an empty ring.
    #[inline]
    pub fn owner(&self, partition: PartitionId) -> Option<NodeIndex> {
        self.preference(partition).first().copied()
    }

    /// The share of all partitions that a node should own, 0 to 1.
    pub fn share(&self, index: usize) -> f64 {
        f64::from(self.owned[index]) / f64::from(self.partitions.count())
    }

    /// The owners at this number of equally distant positions on the circle, for a drawing.
    pub fn sampled(&self, places: u32) -> Vec<NodeIndex> {
        let part = u64::MAX / u64::from(places.max(1));
        let owner = |number| self.owner(self.partitions.at(part * u64::from(number) + part / 2));
        (0..places).filter_map(owner).collect()
    }

    /// Returns whether no node can own anything.
    pub fn is_empty(&self) -> bool {
        self.preference(PartitionId(0)).is_empty()
    }
}

/// The first 64 bits of the SHA-1 of everything that determines a ring. Numbers are little-endian.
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
            // No id has this length, so a zone is never taken for a node.
            hash.update((!index).to_le_bytes());
            hash.update((zone.as_str().len() as u64).to_le_bytes());
            hash.update(zone.as_str());
        }
    }
    let hash = hash.finalize();
    let first = hash.first_chunk().expect("20 bytes begin with 8");
    Digest(u64::from_le_bytes(*first))
}

// ---- placement ----------------------------------------------------------------------------------

/// The zones of a ring's nodes as numbers. A node without a zone has a number of its own.
struct ZoneTable {
    /// For each node, the index of the first node in its zone.
    of_node: Vec<usize>,
    /// For each zone, the number of its nodes that have points.
    sizes: Vec<usize>,
}

impl ZoneTable {
    fn new(nodes: &[RingNode]) -> Self {
        let mut numbers = BTreeMap::new();
        let (mut of_node, mut sizes) = (Vec::new(), vec![0; nodes.len()]);
        for (index, node) in nodes.iter().enumerate() {
            let zone = node.zone.as_ref();
            let zone = zone.map_or(index, |zone| *numbers.entry(zone).or_insert(index));
            of_node.push(zone);
            sizes[zone] += usize::from(node.weight > 0);
        }
        Self { of_node, sizes }
    }

    fn zone(&self, node: NodeIndex) -> usize {
        self.of_node[usize::from(node)]
    }

    /// Returns the zone of a node, unless the node is alone in it.
    fn shared_zone(&self, node: NodeIndex) -> Option<usize> {
        Some(self.zone(node)).filter(|zone| self.sizes[*zone] > 1)
    }

    /// Returns the number of nodes that all zones have together, if each gives at most `per_zone`.
    fn supply(&self, per_zone: usize) -> usize {
        self.sizes.iter().map(|size| per_zone.min(*size)).sum()
    }
}

/// Puts the first `len` nodes of each partition's list in their final order. Returns the number of
/// partitions that each node owns.
///
/// Skips nodes that have [`LOAD_MAX_PERCENT`] of their share, first among the owners, then among
/// their successors. If all are full, the first one takes the partition. For successors, the zone
/// counts more than the load.
///
/// Partitions choose in the order of their bit-reversed numbers. Those that choose last are the
/// ones that skip full nodes, and this order spreads them over the circle.
fn place_copies(
    partitions: Partitions,
    nodes: &[RingNode],
    zones: &ZoneTable,
    lists: &mut [Vec<NodeIndex>],
    len: usize,
) -> Vec<u32> {
    let weights: u64 = nodes.iter().map(|node| u64::from(node.weight)).sum();
    let zone_of = |node: &NodeIndex| zones.shared_zone(*node);
    let mut held = vec![0_u32; nodes.len()];
    let mut owned = held.clone();
    for place in 0..len {
        let copies = u64::from(partitions.count()) * (place as u64 + 1);
        let most = |node: &RingNode| {
            (copies * u64::from(node.weight) * LOAD_MAX_PERCENT).div_ceil(weights * 100)
        };
        let most: Vec<u64> = nodes.iter().map(most).collect();
        for number in 0..partitions.count() {
            let list = &mut lists[partitions.at(u64::from(number).reverse_bits()).get()];
            // The owner is chosen among the first `len` nodes. The later ones are in the list only
            // because of their zones, and zones must not change an owner.
            let end = if place == 0 { len } else { list.len() };
            let is_full = |node: &NodeIndex| {
                let node = usize::from(*node);
                place < COPIES_BOUNDED && u64::from(held[node]) >= most[node]
            };
            zones::choose(&mut list[..end], place, zone_of, is_full);
            held[usize::from(list[place])] += 1;
        }
        if place == 0 {
            owned.clone_from(&held);
        }
    }
    owned
}

/// A position of a node on the circle.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Point {
    hash: u64,
    node: NodeIndex,
}

/// A hasher that returns the `u64` written to it, since points and keys are hashed already.
#[derive(Default)]
struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }

    /// Ignores the index that `hashring` keeps with each point.
    fn write_usize(&mut self, _: usize) {}

    fn write(&mut self, _: &[u8]) {
        unreachable!("points and keys write one u64");
    }

    fn finish(&self) -> u64 {
        self.0
    }
}

/// Returns the points of all nodes, sorted. Each is the hash of the node's id and a number.
fn points(seed: Seed, nodes: &[RingNode]) -> Vec<Point> {
    let count = nodes.iter().map(points_of).sum();
    assert!(count < 1 << 31, "a ring has at most 2^31 points");
    let mut points = Vec::with_capacity(count);
    for (node, ring_node) in (0..=u16::MAX).zip(nodes) {
        let mut name = ring_node.id.as_str().as_bytes().to_vec();
        for number in (0_u32..).take(points_of(ring_node)) {
            name.truncate(ring_node.id.as_str().len());
            name.extend_from_slice(&number.to_le_bytes());
            let hash = seed.hash(&name);
            points.push(Point { hash, node });
        }
    }
    sort_points(&mut points);
    points
}

/// Sorts points. Of several points at one position, only the one with the smallest node id stays,
/// since `hashring` could return any of them.
fn sort_points(points: &mut Vec<Point>) {
    points.sort_unstable();
    points.dedup_by_key(|point| point.hash);
}

fn points_of(node: &RingNode) -> usize {
    usize::from(node.weight) * POINTS_PER_WEIGHT
}

/// Returns for each partition the first `len` distinct nodes clockwise from its middle, and after
/// them those that a list of this length needs from other zones. `points` are sorted.
fn candidates(
    partitions: Partitions,
    points: &[Point],
    zones: &ZoneTable,
    len: usize,
) -> Vec<Vec<NodeIndex>> {
    let mut ring = HashRing::with_hasher(BuildHasherDefault::<IdentityHasher>::default());
    let hashes = points.iter().map(|point| point.hash);
    ring.batch_add(hashes.zip(0_usize..).collect());
    let middle = 1 << (partitions.shift() - 1);
    // A list takes nodes in rounds, one from each zone in each round. It needs all nodes of the
    // complete rounds, and the first ones of the last round.
    let is_complete = |rounds: &usize| zones.supply(*rounds) < len;
    let rounds = (1..len).take_while(is_complete).count();
    let in_rounds = zones.supply(rounds);
    let list_of = |PartitionId(number)| {
        let key = (u64::from(number) << partitions.shift()) + middle;
        let first = ring.get(&key).map_or(0, |(_, index)| *index);
        let mut clockwise = points[first..].iter().chain(&points[..first]);
        let mut list: Vec<NodeIndex> = Vec::with_capacity(len);
        let (mut of_rounds, mut of_last_round) = (0, 0);
        // Points of light nodes are far apart, but all partitions together take only about ten
        // steps for each point.
        while (of_rounds < in_rounds || of_rounds + of_last_round < len)
            && let Some(&Point { node, .. }) = clockwise.next()
        {
            if list.contains(&node) {
                continue;
            }
            let is_neighbour = |other: &&NodeIndex| zones.zone(**other) == zones.zone(node);
            let round = list.iter().filter(is_neighbour).count();
            if round <= rounds || list.len() < len {
                list.push(node);
                of_rounds += usize::from(round < rounds);
                of_last_round += usize::from(round == rounds);
            }
        }
        list
    };
    partitions.all().map(list_of).collect()
}
