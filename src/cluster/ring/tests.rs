use std::collections::BTreeMap;
use std::hash::{BuildHasher, Hash, Hasher};

use hashring::HashRing;
use proptest::prelude::*;

use super::*;

const CLUSTER: &str = "ringpost";

fn node(id: &str, weight: u16) -> RingNode {
    RingNode {
        id: NodeId::new(id).unwrap(),
        weight,
        zone: None,
    }
}

/// Assigns each node to the zone with the corresponding number.
fn in_zones(nodes: &[RingNode], zones: impl IntoIterator<Item = Option<usize>>) -> Vec<RingNode> {
    let nodes = nodes.iter().zip(zones).map(|(node, zone)| RingNode {
        zone: zone.map(|zone| ZoneName::new(&format!("z{zone}")).unwrap()),
        ..node.clone()
    });
    nodes.collect()
}

/// Returns `count` nodes, assigned round-robin to `zones` zones.
fn in_even_zones(count: usize, zones: usize) -> Vec<RingNode> {
    in_zones(&numbered_nodes(count), (0..zones).cycle().map(Some))
}

fn numbered_nodes(count: usize) -> Vec<RingNode> {
    (1..=count).map(|i| node(&format!("n{i}"), 1)).collect()
}

/// Builds a ring with 2^15 = 32,768 partitions, the maximum. `Partitions` holds the exponent, not
/// the count.
fn ring_of(nodes: &[RingNode]) -> Ring {
    Ring::build(Seed::for_cluster(CLUSTER), Partitions(15), nodes.to_vec())
}

/// Builds a ring with only 2^11 = 2,048 partitions, for tests that need many rings.
fn small_ring_of(nodes: &[RingNode]) -> Ring {
    let partitions = Partitions(11);
    Ring::build(Seed::for_cluster(CLUSTER), partitions, nodes.to_vec())
}

fn ids(ring: &Ring, partition: PartitionId) -> Vec<&str> {
    ring.preference(partition)
        .iter()
        .map(|&slot| ring.nodes[usize::from(slot)].id.as_str())
        .collect()
}

/// Returns the number of partitions in which each node holds one of the first `replicas` slots.
fn loads(ring: &Ring, replicas: usize) -> Vec<u32> {
    let mut loads = vec![0; ring.nodes.len()];
    for partition in ring.partitions.all() {
        for node in ring.preference(partition).iter().take(replicas) {
            loads[usize::from(*node)] += 1;
        }
    }
    loads
}

/// Returns the ratio of the highest load to the mean load.
fn peak(ring: &Ring, replicas: usize) -> f64 {
    let loads = loads(ring, replicas);
    let most = loads.iter().max().copied().unwrap_or(0);
    f64::from(most) * f64::from(u32::try_from(loads.len()).unwrap())
        / f64::from(loads.iter().sum::<u32>())
}

/// Returns the number of replicas that move between two rings.
fn moved(before: &Ring, after: &Ring, replicas: usize) -> u32 {
    let moved = |partition| {
        let before = &ids(before, partition)[..replicas];
        let after = &ids(after, partition)[..replicas];
        after.iter().filter(|id| !before.contains(id)).count()
    };
    let moved: usize = before.partitions.all().map(moved).sum();
    u32::try_from(moved).unwrap()
}

/// Computes the sorted points of `nodes` independently of the code under test.
fn points(seed: Seed, nodes: &[RingNode]) -> BTreeMap<u64, String> {
    let mut points = BTreeMap::new();
    let mut sorted = nodes.to_vec();
    sorted.sort();
    for node in sorted {
        for i in 0..u32::from(node.weight) * 1024 {
            let name = [node.id.as_str().as_bytes(), &i.to_le_bytes()].concat();
            points
                .entry(xxh3_64_with_seed(&name, seed.0))
                .or_insert(node.id.to_string());
        }
    }
    points
}

/// Generates up to 11 nodes with distinct IDs and weights from 1 to 3, in random order.
fn some_nodes() -> impl Strategy<Value = Vec<RingNode>> {
    prop::collection::btree_map("[a-z0-9._-]{1,12}", 1_u16..=3, 1..12)
        .prop_map(|nodes| {
            nodes
                .iter()
                .map(|(id, &weight)| node(id, weight))
                .collect::<Vec<_>>()
        })
        .prop_shuffle()
}

// Nodes that disagree on these golden values would route the same user to different owners, so
// changing them requires a new protocol version. The values come from an independent implementation
// that uses the reference C version of xxHash.

#[test]
fn golden_owners_and_successors_never_change() {
    let ring = ring_of(&numbered_nodes(5));
    let longest = "x".repeat(256);
    let golden: [(&str, u64, &[&str]); 12] = [
        (
            "alice",
            0xfb73_8dde_a601_fbf1,
            &["n4", "n1", "n2", "n3", "n5"],
        ),
        (
            "bob",
            0x1c49_5db4_1953_ab5f,
            &["n3", "n5", "n1", "n4", "n2"],
        ),
        (
            "carol",
            0x9edd_23b2_5c7b_4e60,
            &["n2", "n4", "n5", "n3", "n1"],
        ),
        (
            "dave",
            0xbbb3_5420_8d2a_a215,
            &["n5", "n2", "n1", "n3", "n4"],
        ),
        (
            "Zoë",
            0x4920_039e_1a5f_b874,
            &["n3", "n4", "n1", "n2", "n5"],
        ),
        (
            "用户",
            0x7d4a_938b_29c5_362d,
            &["n5", "n2", "n4", "n3", "n1"],
        ),
        ("🦀", 0x333f_69bb_28d9_e6f7, &["n1", "n2", "n4", "n3", "n5"]),
        ("a", 0x794f_f6df_78a7_cc13, &["n4", "n2", "n3", "n1", "n5"]),
        (
            "user-0001",
            0xfb8f_a258_13a4_1fce,
            &["n1", "n2", "n3", "n4", "n5"],
        ),
        (
            "customer/4711",
            0x6469_f239_9dee_59b2,
            &["n3", "n5", "n2", "n1", "n4"],
        ),
        (
            "4f0c2d1e-9a57-4d43-8f3c-5b1f2d6c7e80",
            0x5855_b95d_ebf6_7ddf,
            &["n2", "n4", "n5", "n1", "n3"],
        ),
        (
            &longest,
            0xae8f_afa4_9cbb_f175,
            &["n3", "n5", "n2", "n1", "n4"],
        ),
    ];
    for (user, hash, preference) in golden {
        let key = ring.hash(user.as_bytes());
        assert_eq!((user, key), (user, hash));
        let partition = ring.partition(user.as_bytes());
        assert_eq!((user, ids(&ring, partition).as_slice()), (user, preference));
    }
}

#[test]
fn golden_weighted_owners_never_change() {
    let seed = Seed(0x1266_fe33_5b08_cc53);
    let nodes = vec![
        node("eu-1", 1),
        node("eu-2", 2),
        node("us.1", 3),
        node("us.2", 1),
    ];
    let ring = Ring::build(seed, Partitions(15), nodes);
    let golden = [
        ("alice", ["eu-2", "eu-1", "us.1", "us.2"]),
        ("bob", ["eu-2", "eu-1", "us.1", "us.2"]),
        ("support-desk", ["us.1", "eu-2", "eu-1", "us.2"]),
    ];
    for (user, preference) in golden {
        assert_eq!(ids(&ring, ring.partition(user.as_bytes())), preference);
    }
}

#[test]
fn golden_owners_with_bounded_loads_never_change() {
    let ring = Ring::build(
        Seed::for_cluster(CLUSTER),
        Partitions(6),
        numbered_nodes(12),
    );
    let golden: [[u8; 64]; 3] = [
        [
            3, 1, 2, 8, 4, 11, 7, 8, 4, 7, 9, 1, 5, 8, 5, 8, 11, 11, 9, 10, 5, 4, 2, 2, 9, 2, 7, 4,
            10, 12, 9, 8, 7, 12, 3, 6, 9, 10, 6, 1, 2, 10, 11, 3, 7, 3, 5, 1, 12, 11, 7, 12, 11, 4,
            4, 10, 10, 2, 9, 6, 5, 1, 5, 12,
        ],
        [
            7, 2, 4, 1, 6, 7, 8, 9, 12, 9, 11, 8, 11, 7, 9, 4, 1, 12, 10, 11, 1, 11, 3, 5, 12, 8,
            11, 1, 5, 5, 1, 10, 8, 7, 6, 5, 3, 2, 8, 5, 8, 11, 9, 4, 4, 5, 12, 2, 2, 7, 4, 2, 7, 1,
            10, 1, 6, 12, 8, 4, 9, 6, 3, 2,
        ],
        [
            1, 9, 9, 10, 7, 4, 10, 7, 9, 8, 5, 2, 1, 4, 1, 10, 12, 10, 1, 4, 3, 10, 5, 7, 3, 5, 9,
            8, 11, 3, 12, 11, 6, 1, 12, 8, 6, 4, 5, 8, 5, 12, 12, 7, 10, 11, 9, 11, 9, 12, 12, 11,
            5, 6, 12, 2, 9, 6, 7, 10, 11, 7, 8, 1,
        ],
    ];
    for (slot, golden) in golden.iter().enumerate() {
        let nodes = ring
            .partitions
            .all()
            .map(|partition| ids(&ring, partition)[slot]);
        let golden: Vec<_> = golden.iter().map(|number| format!("n{number}")).collect();
        assert_eq!(nodes.collect::<Vec<_>>(), golden, "{slot}");
    }
}

#[test]
fn golden_digests_never_change() {
    let golden = [
        (Seed::for_cluster(CLUSTER), vec![], "9ab8ced228cd8d6e"),
        (
            Seed::for_cluster(CLUSTER),
            numbered_nodes(1),
            "d67f5876ee713918",
        ),
        (
            Seed::for_cluster(CLUSTER),
            numbered_nodes(5),
            "2b90260309c6b351",
        ),
        (
            Seed::for_cluster("other"),
            numbered_nodes(5),
            "ef6019997c276f18",
        ),
        (
            Seed::for_cluster(CLUSTER),
            vec![node("n1", 1), node("n2", 3)],
            "3f1541c0cda4e990",
        ),
        (
            Seed(0x1266_fe33_5b08_cc53),
            numbered_nodes(5),
            "3f03650e35e3b4e6",
        ),
    ];
    for (seed, nodes, digest) in golden {
        let ring = Ring::build(seed, Partitions(15), nodes);
        assert_eq!(ring.digest.to_string(), digest);
    }
}

#[test]
fn an_empty_ring_owns_nothing() {
    let ring = ring_of(&[]);
    assert!(ring.is_empty());
    for partition in ring.partitions.all() {
        assert_eq!(ring.owner(partition), None);
        assert!(ring.preference(partition).is_empty());
    }
}

#[test]
fn a_node_of_weight_0_is_listed_but_owns_nothing() {
    let ring = ring_of(&[node("a", 1), node("idle", 0)]);
    assert_eq!(ring.nodes.len(), 2);
    assert!(ring.share(1).abs() < f64::EPSILON);
    assert!(
        ring.partitions
            .all()
            .all(|partition| ids(&ring, partition) == ["a"])
    );
    assert!(ring_of(&[node("idle", 0)]).is_empty());
}

#[test]
fn a_duplicate_node_counts_once_with_its_larger_weight() {
    let twice = ring_of(&[node("a", 1), node("b", 1), node("a", 2)]);
    let once = ring_of(&[node("a", 2), node("b", 1)]);
    assert_eq!(twice.nodes, once.nodes);
    assert_eq!(twice.digest, once.digest);
}

#[test]
fn a_digest_is_16_lower_case_hex_digits() {
    assert_eq!(Digest(0xAB).to_string(), "00000000000000ab");
}

#[test]
fn a_digest_depends_on_seed_ids_weights_zones_and_number_of_partitions() {
    let seed = Seed::for_cluster(CLUSTER);
    let large = Partitions(15);
    let digests = [
        digest_of(seed, large, &[]),
        digest_of(seed, large, &[node("ab", 1)]),
        digest_of(seed, large, &[node("ab", 2)]),
        digest_of(seed, large, &[node("a", 1), node("b", 1)]),
        digest_of(Seed::for_cluster("other"), large, &[node("ab", 1)]),
        digest_of(seed, Partitions(12), &[node("ab", 1)]),
        digest_of(seed, large, &numbered_nodes(2)),
        digest_of(seed, large, &in_zones(&numbered_nodes(2), [Some(1), None])),
        digest_of(seed, large, &in_zones(&numbered_nodes(2), [None, Some(1)])),
        digest_of(seed, large, &in_zones(&numbered_nodes(2), [None, Some(2)])),
    ];
    for (i, digest) in digests.iter().enumerate() {
        assert!(!digests[..i].contains(digest), "{i}");
    }
}

#[test]
fn partitions_are_equal_ranges_of_hashes() {
    for bits in [1, 3, 15] {
        let partitions = Partitions(bits);
        let count = 1_u16 << bits;
        // This is 2^64 / `count`, computed in two steps because 2^64 does not fit in a `u64`.
        let width = (1 << 63) / u64::from(count) * 2;
        for partition in [0, 1, count / 2, count - 1] {
            let first = u64::from(partition) * width;
            for key in [first, first + (width - 1)] {
                assert_eq!(partitions.at(key), PartitionId(partition));
            }
        }
    }
}

#[test]
fn no_node_greatly_exceeds_its_fair_share() {
    for (count, most) in [(3, 1.10), (10, 1.10), (100, 1.13)] {
        for cluster in ["ringpost", "eu", "staging"] {
            let ring = Ring::build(
                Seed::for_cluster(cluster),
                Partitions(15),
                numbered_nodes(count),
            );
            let peaks = [1, 2, 3].map(|replicas| peak(&ring, replicas));
            assert!(
                peaks.iter().all(|peak| *peak < most),
                "{cluster}, {count} nodes: {peaks:?}"
            );
        }
    }
}

#[test]
fn a_join_moves_about_one_nth_of_the_partitions() {
    // `share` is one node's fair share of the 32,768 partitions.
    for (count, share) in [(10, 3276.8), (100, 327.68)] {
        let before = ring_of(&numbered_nodes(count - 1));
        let after = ring_of(&numbered_nodes(count));
        for (replicas, share) in [(1, share), (2, 2.0 * share), (3, 3.0 * share)] {
            let moved = f64::from(moved(&before, &after, replicas)) / share;
            assert!(
                (0.9..1.1).contains(&moved),
                "{count} nodes, {replicas} replicas: {moved}"
            );
        }
    }
}

#[test]
fn shares_match_the_distribution_of_users() {
    let ring = ring_of(&numbered_nodes(10));
    let mut owned = [0_u32; 10];
    for i in 0..100_000 {
        let partition = ring.partition(format!("user-{i}").as_bytes());
        owned[usize::from(ring.owner(partition).unwrap())] += 1;
    }
    for (slot, owned) in owned.into_iter().enumerate() {
        let seen = f64::from(owned) / 100_000.0;
        let share = ring.share(slot);
        assert!((seen - share).abs() < 0.005, "{slot}: {seen} {share}");
    }
}

#[test]
fn weights_give_proportional_shares() {
    let ring = ring_of(&[node("a", 1), node("b", 2), node("c", 4), node("d", 8)]);
    for (slot, weight) in [1.0, 2.0, 4.0, 8.0].into_iter().enumerate() {
        // The weights add up to 15, so `got` is 1 for an exactly fair share. The upper bound is
        // `LOAD_MAX_PERCENT` (1.12), plus a margin because capacities round up to whole partitions.
        let got = ring.share(slot) * 15.0 / weight;
        assert!((0.85..1.121).contains(&got), "{slot}: {got}");
    }
}

#[test]
fn even_zones_keep_the_load_balanced_and_limit_movement_on_a_join() {
    for (count, zones) in [(6, 3), (6, 2), (30, 3)] {
        let ring = small_ring_of(&in_even_zones(count, zones));
        let peaks = [1, 2, 3].map(|replicas| peak(&ring, replicas));
        assert!(peaks.iter().all(|peak| *peak < 1.15), "{count}: {peaks:?}");
        let larger = small_ring_of(&in_even_zones(count + 1, zones));
        let moved = moved(&ring, &larger, 2);
        let taken = loads(&larger, 2);
        let most = taken.iter().max().unwrap();
        assert!(moved < most * 3 / 2, "{count}: {moved} of {taken:?}");
    }
}

#[test]
fn a_single_node_zone_holds_a_replica_of_every_partition() {
    let zones = std::iter::once(Some(0)).chain(std::iter::repeat(Some(1)));
    let ring = small_ring_of(&in_zones(&numbered_nodes(40), zones));
    let has_it = |partition| ids(&ring, partition)[..2].contains(&"n1");
    assert!(ring.partitions.all().all(has_it));
}

#[test]
fn single_node_zones_do_not_change_placement() {
    let plain = small_ring_of(&numbered_nodes(12));
    let zones = [Some(0), Some(1)]
        .into_iter()
        .chain(std::iter::repeat(None));
    assert_eq!(
        small_ring_of(&in_zones(&numbered_nodes(12), zones)).lists,
        plain.lists
    );
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, ..ProptestConfig::default() })]

    #[test]
    fn zones_keep_owners_and_each_slot_goes_to_a_least_used_zone(
        zones in (1_usize..12).prop_flat_map(|count| {
            prop::collection::vec(prop::option::weighted(0.9, 0..count), 1..24)
        }),
    ) {
        let nodes = numbered_nodes(zones.len());
        let build = |nodes| Ring::build(Seed::for_cluster(CLUSTER), Partitions(8), nodes);
        let ring = build(in_zones(&nodes, zones));
        let plain = build(nodes);
        let zone = |node: NodeIndex| ring.nodes[usize::from(node)].zone.as_ref();
        for partition in ring.partitions.all() {
            prop_assert_eq!(ring.owner(partition), plain.owner(partition));
            let list = ring.preference(partition);
            prop_assert_eq!(list.len(), ring.nodes.len().min(PREFERENCE_MAX));
            for slot in 0..list.len() {
                let earlier = &list[..slot];
                let replicas = |node: NodeIndex| {
                    let is_same_zone = |other: &&NodeIndex| zone(node).is_some() && zone(**other) == zone(node);
                    earlier.iter().filter(is_same_zone).count()
                };
                let others = (0..).take(ring.nodes.len()).filter(|node| !earlier.contains(node));
                prop_assert!(!earlier.contains(&list[slot]));
                prop_assert_eq!(Some(replicas(list[slot])), others.map(replicas).min());
            }
        }
    }

    #[test]
    fn the_order_of_nodes_never_changes_an_owner(
        nodes in some_nodes(),
        other in any::<prop::sample::Index>(),
    ) {
        let ring = small_ring_of(&nodes);
        let mut reordered = nodes.clone();
        reordered.rotate_left(other.index(nodes.len()));
        reordered.reverse();
        let reordered = small_ring_of(&reordered);
        prop_assert_eq!(ring.digest, reordered.digest);
        prop_assert_eq!(&ring.nodes, &reordered.nodes);
        for partition in ring.partitions.all() {
            prop_assert_eq!(ring.preference(partition), reordered.preference(partition));
        }
    }

    /// Compares the ring with one built directly on `hashring`.
    #[test]
    fn preferences_match_hashring_and_skip_only_full_nodes(
        nodes in some_nodes(),
    ) {
        let ring = small_ring_of(&nodes);
        let mut theirs = HashRing::with_hasher(BuildIdentityHasher);
        let points = points(Seed::for_cluster(CLUSTER), &nodes);
        theirs.batch_add(points.into_iter().map(TestPoint).collect());
        let owned = loads(&ring, 1);
        let weights: u32 = nodes.iter().map(|node| u32::from(node.weight)).sum();
        // A node is full at `LOAD_MAX_PERCENT` (112%) of its fair share of the 2,048 partitions.
        let is_full = |id: &str| {
            let index = ring.nodes.iter().position(|node| node.id.as_str() == id).unwrap();
            let share = 2048.0 * f64::from(ring.nodes[index].weight) / f64::from(weights);
            f64::from(owned[index]) >= 1.12 * share
        };
        for partition in ring.partitions.all() {
            // Start at the partition's midpoint. The top 11 bits of a hash select the partition, so
            // each one spans 2^53 hashes. Then walk clockwise, collecting up to `PREFERENCE_MAX`
            // (8) distinct nodes.
            let mut key = (u64::from(partition.0) << 53) + (1 << 52);
            let mut expected: Vec<&str> = Vec::new();
            while expected.len() < nodes.len().min(8) {
                let TestPoint((end, id)) = theirs.get(&key).unwrap();
                if !expected.contains(&id.as_str()) {
                    expected.push(id);
                }
                key = end.wrapping_add(1);
            }
            let mut list = ids(&ring, partition);
            let skipped = expected.iter().take_while(|id| **id != list[0]);
            prop_assert!(skipped.copied().all(is_full), "{:?} {:?}", expected, list);
            expected.sort_unstable();
            list.sort_unstable();
            prop_assert_eq!(list, expected);
        }
    }
}

/// A point in the reference `hashring`.
struct TestPoint((u64, String));

impl Hash for TestPoint {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.0.0);
    }
}

struct BuildIdentityHasher;

impl BuildHasher for BuildIdentityHasher {
    type Hasher = LastWriteHasher;
    fn build_hasher(&self) -> LastWriteHasher {
        LastWriteHasher(0)
    }
}

struct LastWriteHasher(u64);

impl Hasher for LastWriteHasher {
    fn write(&mut self, bytes: &[u8]) {
        self.0 = u64::from_ne_bytes(bytes.try_into().unwrap());
    }
    fn finish(&self) -> u64 {
        self.0
    }
}

#[test]
fn the_smallest_node_id_wins_if_points_collide() {
    let point = |hash, node| Point { hash, node };
    let orders = [
        [(5, 1), (5, 0), (3, 2), (5, 2)],
        [(5, 0), (5, 2), (5, 1), (3, 2)],
    ];
    for order in orders {
        let mut points: Vec<_> = order.map(|(hash, node)| point(hash, node)).into();
        sort_points(&mut points);
        assert!(points == [point(3, 2), point(5, 0)]);
    }
}
