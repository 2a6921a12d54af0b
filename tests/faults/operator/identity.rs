//! Bootstrap and cluster IDs: which nodes form a cluster, and which reject each other.

use std::time::Duration;

use ringpost_testkit::holds_for;
use serde_json::json;

use crate::ledger::Ledger;
use crate::rig::{Rig, list, wait};

const ALL: &[usize] = &[0, 1, 2];
/// Longer than the 10 s after which a majority of diskless seeds bootstraps.
const SEED_WAIT: Duration = Duration::from_secs(15);

/// Stops `n1`, a single node with data, and makes all three nodes each other's seeds.
fn about_to_grow() -> Rig {
    let mut rig = Rig::new(3).serving(&[0]);
    rig.stop(&[0]);
    rig.set_seeds(ALL, ALL);
    rig
}

/// Starts `n2` and `n3`, and bootstraps them without `n1`.
fn bootstrap_pair(rig: &mut Rig) {
    rig.start(&[1, 2]);
    wait("the pair has met", || rig.cluster.agreed());
    rig.command(1, "bootstrap").expect("bootstrap succeeds");
    rig.wait_settled(&[1, 2]);
}

/// Gives `node` the peer address of the stopped node `previous`, as happens to pods.
fn reuse_address(rig: &mut Rig, node: usize, previous: usize) {
    rig.hosts[node].address = rig.hosts[previous].address.clone();
    rig.cluster.nodes[node].peer = rig.node(previous).peer;
}

#[track_caller]
fn assert_reports_conflict(rig: &Rig, node: usize, stranger: usize) {
    let id = &rig.node(stranger).id;
    wait("the conflict is reported", || {
        let view = rig.view(node);
        let mut conflicts = list(&view["conflicts"]).iter();
        conflicts.any(|conflict| conflict["node"] == *id && conflict["reason"] == "other_cluster")
    });
    rig.wait_status(node, "conflict", id);
    assert!(rig.node(node).metric("ringpost_cluster_conflicts") > 0);
    assert!(!rig.node(node).view().expect("a view").on_ring(id));
}

#[test]
fn growing_to_three_nodes_waits_for_the_one_with_the_data() {
    let mut rig = about_to_grow();
    rig.start(&[1, 2]);
    rig.assert_safe_for(SEED_WAIT, &[1, 2]);
    let missing = json!([rig.hosts[0].address]);
    assert_eq!(rig.view(1)["bootstrap"]["missing_seeds"], missing);

    rig.start(&[0]);
    rig.assert_recovers(ALL);
}

#[test]
fn the_bootstrap_command_proceeds_without_missing_seeds_and_members() {
    let mut rig = Rig::new(3).with("--min-members", "3");
    rig.start(&[0, 1]);
    holds_for(SEED_WAIT, "the nodes wait", || !rig.is_ready(0));
    assert_eq!(rig.view(0)["bootstrap"]["missing_members"], 1);
    assert_eq!(rig.node(0).metric("ringpost_awaits_bootstrap"), 1);
    rig.wait_status(0, "or", "ringpost bootstrap");

    rig.command(0, "bootstrap").expect("bootstrap succeeds");
    rig.assert_recovers(&[0, 1]);
    let id = rig.view(0)["cluster_id"].take();
    rig.command(1, "bootstrap").expect("it is idempotent");

    rig.start(&[2]);
    rig.assert_recovers(ALL);
    rig.wait_status(2, "cluster", id.as_str().expect("a cluster ID"));
}

#[test]
fn a_cluster_without_writes_dissolves_into_the_established_one() {
    let mut rig = about_to_grow();
    bootstrap_pair(&mut rig);
    rig.start(&[0]);
    rig.assert_recovers(ALL);
}

#[test]
fn two_clusters_with_writes_stay_apart_although_they_share_seeds() {
    let mut rig = about_to_grow();
    bootstrap_pair(&mut rig);
    let pair = Ledger::default();
    rig.store(1, &pair);

    rig.start(&[0]);
    rig.assert_safe_for(SEED_WAIT, &[0]);
    assert_reports_conflict(&rig, 0, 1);
    assert_reports_conflict(&rig, 1, 0);
    rig.assert_recovers(&[0]);
    rig.assert_serves(&[1, 2], &pair);
}

#[test]
fn a_staging_member_at_a_production_address_is_rejected() {
    let mut rig = Rig::new(6).serving(ALL);
    rig.form_cluster(&[3, 4, 5]);
    let staging = Ledger::default();
    rig.store(3, &staging);

    rig.stop(&[2, 5]);
    reuse_address(&mut rig, 5, 2);
    rig.start(&[5]);
    rig.assert_safe_for(SEED_WAIT, &[0, 1]);
    rig.assert_serves(&[3, 4, 5], &staging);
    assert_reports_conflict(&rig, 0, 5);

    rig.stop(&[5]);
    rig.start(&[2]);
    rig.assert_recovers(ALL);
}

#[test]
fn a_fresh_staging_node_at_a_production_address_does_not_join_production() {
    let mut rig = Rig::new(5).serving(ALL);
    rig.stop(&[2]);
    reuse_address(&mut rig, 3, 2);
    rig.set_seeds(&[3, 4], &[3, 4]);
    rig.start(&[3]);
    holds_for(SEED_WAIT, "the node waits for its own seeds", || {
        let production = rig.node(0).view().expect("a view");
        rig.view(3)["cluster_id"].is_null() && !production.on_ring("n4")
    });

    rig.start(&[4]);
    rig.wait_settled(&[3, 4]);
    assert_reports_conflict(&rig, 0, 3);
    rig.assert_serves(&[0, 1], &rig.ledger);
}

#[test]
fn a_diskless_cluster_joins_a_durable_seed() {
    let mut rig = about_to_grow();
    rig.hosts[1].directory = None;
    rig.hosts[2].directory = None;
    rig.start(&[1, 2]);
    rig.wait_settled(&[1, 2]);
    rig.store(1, &Ledger::default());

    rig.start(&[0]);
    rig.assert_recovers(ALL);
}

#[test]
fn a_durable_cluster_never_joins_a_diskless_seed() {
    let mut rig = Rig::new(3);
    rig.hosts[1].directory = None;
    rig.hosts[2].directory = None;
    let mut rig = rig.serving(&[1, 2]);
    // Smaller, younger and without writes: only its disk keeps this cluster from dissolving.
    rig.form_cluster(&[0]);
    let id = rig.view(0)["cluster_id"].take();

    rig.stop(&[0]);
    rig.set_seeds(&[0], ALL);
    rig.start(&[0]);
    rig.assert_safe_for(SEED_WAIT, &[1, 2]);
    assert_reports_conflict(&rig, 0, 1);
    assert_eq!(rig.view(0)["cluster_id"], id);
    rig.assert_recovers(&[1, 2]);
}
