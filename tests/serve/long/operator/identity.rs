//! Bootstrap and cluster IDs: which nodes form a cluster, and which reject each other.

use std::time::Duration;

use ringpost_testkit::holds_for;
use serde_json::json;

use crate::inboxes::Inboxes;
use crate::scenario::{Scenario, list, wait};

const ALL: &[usize] = &[0, 1, 2];
/// Longer than the 10 s after which a majority of diskless seeds bootstraps.
const SEED_WAIT: Duration = Duration::from_secs(15);

/// Returns a stopped single-node cluster with data, `n1`, with all three nodes as each other's
/// seeds.
fn about_to_grow() -> Scenario {
    let mut scenario = Scenario::new(3).serving(&[0]);
    scenario.stop(&[0]);
    scenario.set_seeds(ALL, ALL);
    scenario
}

/// Starts `n2` and `n3`, and bootstraps them without `n1`.
fn bootstrap_pair(scenario: &mut Scenario) {
    scenario.start(&[1, 2]);
    wait("the pair has met", || scenario.cluster.agreed());
    scenario
        .command(1, "bootstrap")
        .expect("bootstrap succeeds");
    scenario.wait_settled(&[1, 2]);
}

/// Gives `node` the peer address of the stopped node `previous`, as can happen with pods.
fn reuse_address(scenario: &mut Scenario, node: usize, previous: usize) {
    scenario.hosts[node].address = scenario.hosts[previous].address.clone();
    scenario.cluster.nodes[node].peer = scenario.node(previous).peer;
}

#[track_caller]
fn assert_reports_conflict(scenario: &Scenario, node: usize, foreign: usize) {
    let id = &scenario.node(foreign).id;
    wait("the conflict is reported", || {
        let view = scenario.view(node);
        let mut conflicts = list(&view["conflicts"]).iter();
        conflicts.any(|conflict| conflict["node"] == *id && conflict["reason"] == "other_cluster")
    });
    scenario.wait_status(node, "conflict", id);
    assert!(scenario.node(node).metric("ringpost_cluster_conflicts") > 0);
    assert!(!scenario.node(node).view().expect("a view").on_ring(id));
}

#[test]
fn growing_to_three_nodes_waits_for_the_one_with_the_data() {
    let mut scenario = about_to_grow();
    scenario.start(&[1, 2]);
    scenario.assert_safe_for(SEED_WAIT, &[1, 2]);
    let missing = json!([scenario.hosts[0].address]);
    assert_eq!(scenario.view(1)["bootstrap"]["missing_seeds"], missing);

    scenario.start(&[0]);
    scenario.assert_recovers(ALL);
}

#[test]
fn the_bootstrap_command_proceeds_without_missing_seeds_and_members() {
    let mut scenario = Scenario::new(3).with("--min-members", "3");
    scenario.start(&[0, 1]);
    holds_for(SEED_WAIT, "the nodes wait", || !scenario.is_ready(0));
    assert_eq!(scenario.view(0)["bootstrap"]["missing_members"], 1);
    assert_eq!(scenario.node(0).metric("ringpost_awaits_bootstrap"), 1);
    scenario.wait_status(0, "or", "ringpost bootstrap");

    scenario
        .command(0, "bootstrap")
        .expect("bootstrap succeeds");
    scenario.assert_recovers(&[0, 1]);
    let id = scenario.view(0)["cluster_id"].take();
    scenario.command(1, "bootstrap").expect("it is idempotent");

    scenario.start(&[2]);
    scenario.assert_recovers(ALL);
    scenario.wait_status(2, "cluster", id.as_str().expect("a cluster ID"));
}

#[test]
fn a_cluster_without_writes_dissolves_into_the_established_one() {
    let mut scenario = about_to_grow();
    bootstrap_pair(&mut scenario);
    scenario.start(&[0]);
    scenario.assert_recovers(ALL);
}

#[test]
fn two_clusters_with_writes_stay_apart_although_they_share_seeds() {
    let mut scenario = about_to_grow();
    bootstrap_pair(&mut scenario);
    let pair = Inboxes::new();
    scenario.store(1, &pair);

    scenario.start(&[0]);
    scenario.assert_safe_for(SEED_WAIT, &[0]);
    assert_reports_conflict(&scenario, 0, 1);
    assert_reports_conflict(&scenario, 1, 0);
    scenario.assert_recovers(&[0]);
    scenario.assert_serves(&[1, 2], &pair);
}

#[test]
fn a_staging_member_at_a_production_address_is_rejected() {
    let mut scenario = Scenario::new(6).serving(ALL);
    scenario.form_cluster(&[3, 4, 5]);
    let staging = Inboxes::new();
    scenario.store(3, &staging);

    scenario.stop(&[2, 5]);
    reuse_address(&mut scenario, 5, 2);
    scenario.start(&[5]);
    scenario.assert_safe_for(SEED_WAIT, &[0, 1]);
    scenario.assert_serves(&[3, 4, 5], &staging);
    assert_reports_conflict(&scenario, 0, 5);

    scenario.stop(&[5]);
    scenario.start(&[2]);
    scenario.assert_recovers(ALL);
}

#[test]
fn a_fresh_staging_node_at_a_production_address_does_not_join_production() {
    let mut scenario = Scenario::new(5).serving(ALL);
    scenario.stop(&[2]);
    reuse_address(&mut scenario, 3, 2);
    scenario.set_seeds(&[3, 4], &[3, 4]);
    scenario.start(&[3]);
    holds_for(SEED_WAIT, "the node waits for its own seeds", || {
        let production = scenario.node(0).view().expect("a view");
        scenario.view(3)["cluster_id"].is_null() && !production.on_ring("n4")
    });

    scenario.start(&[4]);
    scenario.wait_settled(&[3, 4]);
    assert_reports_conflict(&scenario, 0, 3);
    scenario.assert_serves(&[0, 1], &scenario.inboxes);
}

#[test]
fn a_diskless_cluster_joins_a_durable_seed() {
    let mut scenario = about_to_grow();
    scenario.hosts[1].directory = None;
    scenario.hosts[2].directory = None;
    scenario.start(&[1, 2]);
    scenario.wait_settled(&[1, 2]);
    scenario.store(1, &Inboxes::new());

    scenario.start(&[0]);
    scenario.assert_recovers(ALL);
}

#[test]
fn a_durable_cluster_never_joins_a_diskless_seed() {
    let mut scenario = Scenario::new(3);
    scenario.hosts[1].directory = None;
    scenario.hosts[2].directory = None;
    let mut scenario = scenario.serving(&[1, 2]);
    // This cluster is smaller, younger and has no writes, so only its disk keeps it from
    // dissolving.
    scenario.form_cluster(&[0]);
    let id = scenario.view(0)["cluster_id"].take();

    scenario.stop(&[0]);
    scenario.set_seeds(&[0], ALL);
    scenario.start(&[0]);
    scenario.assert_safe_for(SEED_WAIT, &[1, 2]);
    assert_reports_conflict(&scenario, 0, 1);
    assert_eq!(scenario.view(0)["cluster_id"], id);
    scenario.assert_recovers(&[1, 2]);
}
