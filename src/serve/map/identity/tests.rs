use super::*;
use crate::fixture::node;

const NOW: Duration = Duration::from_secs(100);

/// Returns an established, durable cluster whose generations have the given names.
fn identity(cluster: u64, names: &[u64]) -> ClusterIdentity {
    let generations = (1..).zip(names);
    ClusterIdentity {
        cluster,
        created_ms: cluster,
        generations: generations
            .map(|(generation, &name)| MapId { generation, name })
            .collect(),
        is_durable: true,
        is_established: true,
        directory: Some(DirectoryId(1)),
        forced_out: Vec::new(),
        disowned: None,
    }
}

fn filter(own: &ClusterIdentity) -> PeerFilter {
    let mut filter = PeerFilter::new(own.is_durable);
    filter.set_identity(own.clone());
    filter
}

fn meet(
    filter: &mut PeerFilter,
    name: &str,
    peer: &ClusterIdentity,
    relation: Relation,
) -> Result<(), Rejection> {
    let contact = Contact {
        node: &node(name),
        address: &"host:1",
        relation,
        identity: Some(peer),
    };
    filter.check(NOW, contact)
}

#[test]
fn only_peers_with_the_same_id_and_history_are_admitted() {
    for (peer, conflict) in [
        (identity(1, &[1]), None),
        (identity(1, &[1, 2, 3]), None),
        (identity(1, &[1, 9, 3]), Some(ConflictKind::Diverged)),
        (
            ClusterIdentity {
                disowned: Some(MapId {
                    generation: 2,
                    name: 2,
                }),
                ..identity(1, &[1])
            },
            Some(ConflictKind::Diverged),
        ),
        (identity(2, &[2]), Some(ConflictKind::OtherCluster)),
    ] {
        let mut filter = filter(&identity(1, &[1, 2]));
        let result = meet(&mut filter, "b", &peer, Relation::Seed);
        assert_eq!(result.err(), conflict.map(Rejection::Conflict));
        let listed = filter.conflicts(NOW).next();
        assert_eq!(listed.map(|listed| listed.kind), conflict);
        assert_eq!(filter.conflicts(NOW + CONFLICT_TTL).count(), 0);
        assert_eq!(filter.take_dissolve_target(), None);
    }
}

#[test]
fn a_new_node_joins_a_cluster_only_if_its_seeds_agree_on_one() {
    let mut filter = PeerFilter::new(true);
    let first = identity(1, &[1]);
    let second = identity(2, &[2]);
    let result = meet(&mut filter, "b", &second, Relation::Unknown);
    assert_eq!(result, Err(Rejection::NotJoined));
    assert!(meet(&mut filter, "c", &first, Relation::Seed).is_err());
    filter.join_seeds(NOW + SEED_WINDOW);
    assert!(meet(&mut filter, "c", &first, Relation::Seed).is_ok());
    assert!(meet(&mut filter, "b", &second, Relation::Seed).is_err());
    assert_eq!(filter.identity(NOW + SEED_WINDOW + JOIN_TIMEOUT), None);

    let mut conflicted = PeerFilter::new(true);
    for seed in [first, second] {
        assert!(meet(&mut conflicted, "b", &seed, Relation::Seed).is_err());
        conflicted.join_seeds(NOW);
    }
    conflicted.join_seeds(NOW + SEED_WINDOW);
    assert_eq!(
        (conflicted.identity(NOW), conflicted.conflicts(NOW).count()),
        (None, 1)
    );
}

#[test]
fn a_cluster_dissolves_only_into_a_durable_seed_and_never_with_data_on_disk() {
    let cluster = |id, kind: &str| ClusterIdentity {
        is_durable: kind.contains("disk"),
        is_established: kind.contains("data"),
        ..identity(id, &[id])
    };
    for (own, seed, dissolves) in [
        (cluster(1, "disk"), cluster(2, "disk data"), true),
        (cluster(2, "disk"), cluster(1, "disk"), true),
        (cluster(1, "disk"), cluster(2, "disk"), false),
        (cluster(2, "disk data"), cluster(1, "disk data"), false),
        (cluster(1, "data"), cluster(2, "disk data"), true),
        (cluster(2, "data"), cluster(1, "disk"), false),
        (cluster(2, "disk"), cluster(1, "data"), false),
    ] {
        let mut filter = filter(&own);
        assert!(meet(&mut filter, "b", &seed, Relation::Unknown).is_err());
        assert_eq!(filter.take_dissolve_target(), None);
        assert!(meet(&mut filter, "b", &seed, Relation::Seed).is_err());
        let target = filter.take_dissolve_target();
        assert_eq!(target.is_some(), dissolves, "{own:?} {seed:?}");
    }
}

#[test]
fn both_sides_agree_that_a_directory_was_forced_out() {
    let mut cluster = identity(1, &[1, 2]);
    cluster.forced_out.push(DirectoryId(7));
    for (directory, names, is_out) in [
        (Some(7), &[1, 2][..], true),
        (Some(7), &[1], true),
        (Some(8), &[1, 2], false),
        (None, &[1], false),
    ] {
        let returning = ClusterIdentity {
            directory: directory.map(DirectoryId),
            ..identity(1, names)
        };
        let mut a = filter(&cluster);
        let mut b = filter(&returning);
        let at_a = meet(&mut a, "b", &returning, Relation::Member);
        assert_eq!(meet(&mut b, "a", &cluster, Relation::Seed), at_a);
        assert_eq!(at_a.is_err(), is_out, "{returning:?}");
        assert_eq!((a.is_forced_out(), b.is_forced_out()), (false, is_out));
    }
}

#[test]
fn sides_that_forced_each_other_out_stay_separate_and_keep_running() {
    let side = |names, directory, lost| ClusterIdentity {
        directory: Some(DirectoryId(directory)),
        forced_out: vec![DirectoryId(lost)],
        ..identity(1, names)
    };
    let majority = side(&[1], 2, 1);
    // Directory 3 joined the minority after the network partition.
    for minority in [side(&[1, 2], 1, 2), side(&[1, 2], 3, 2)] {
        for (own, peer) in [(&majority, &minority), (&minority, &majority)] {
            let mut filter = filter(own);
            let result = meet(&mut filter, "b", peer, Relation::Seed);
            assert_eq!(result, Err(Rejection::Conflict(ConflictKind::Diverged)));
            assert!(!filter.is_forced_out());
        }
    }
}
