//! A healthy majority keeps accepting writes, even if the fault never heals.

use std::time::Duration;

use ringpost_testkit::Signal;
use ringpost_testkit::namespaces::Direction;
use ringpost_testkit::network::Fault;
use ringpost_testkit::node::LateClock;

use crate::inboxes::all_users;
use crate::scenario::{Scenario, except};

const ALL: &[usize] = &[0, 1, 2];

#[test]
fn a_rebooted_node_restores_the_quorum_after_another_has_died() {
    let mut scenario = Scenario::new(3).serving(ALL);
    scenario.stop(&[0]);
    scenario.store(2, &scenario.inboxes);
    scenario.signal(&[1], Signal::Kill);
    scenario.start(&[0]);
    scenario.assert_live(&[0, 2], &[], &scenario.users_on(&[2]));
    scenario.assert_safe_for(Duration::ZERO, &[0, 2]);

    scenario.start(&[1]);
    scenario.assert_recovers(ALL);
}

#[test]
fn two_nodes_accept_no_writes_while_one_restarts() {
    let mut scenario = Scenario::new(2).serving(&[0, 1]);
    scenario.stop(&[1]);
    let failed = scenario.inboxes.write(scenario.node(0).admin, &all_users());
    assert_eq!(failed, all_users());

    scenario.start(&[1]);
    scenario.assert_recovers(&[0, 1]);
}

/// Blocks one direction between `node` and each of its peers, and checks liveness and recovery.
fn survives_firewall(
    mut scenario: Scenario,
    node: usize,
    fault: Fault,
    direction: impl Fn(usize) -> Direction,
) {
    let healthy = except(ALL, &[node]);
    let directions: Vec<_> = healthy.iter().copied().map(direction).collect();
    scenario.network.cut(fault, &directions);
    scenario.assert_live(&healthy, &[node], &all_users());
    scenario.assert_safe_for(Duration::ZERO, ALL);

    scenario.network.heal();
    scenario.assert_recovers(ALL);
}

#[test]
fn writes_continue_when_the_coordinator_is_blocked_inbound() {
    let scenario = Scenario::new(3).serving(ALL);
    let node = scenario.coordinator();
    survives_firewall(scenario, node, Fault::Reject, |peer| (peer, node));
}

#[test]
fn writes_continue_when_the_coordinator_is_blocked_outbound() {
    let scenario = Scenario::new(3).serving(ALL);
    let node = scenario.coordinator();
    survives_firewall(scenario, node, Fault::Drop, |peer| (node, peer));
}

#[test]
fn writes_continue_when_a_follower_is_blocked_inbound() {
    let scenario = Scenario::new(3).serving(ALL);
    let node = (scenario.coordinator() + 1) % 3;
    survives_firewall(scenario, node, Fault::Drop, |peer| (peer, node));
}

#[test]
fn writes_continue_when_a_follower_is_blocked_outbound() {
    let scenario = Scenario::new(3).serving(ALL);
    let node = (scenario.coordinator() + 1) % 3;
    survives_firewall(scenario, node, Fault::Reject, |peer| (node, peer));
}

#[test]
fn a_node_that_restarts_with_an_earlier_clock_serves_its_partitions() {
    let Some(clock) = LateClock::new(Duration::from_hours(2)) else {
        return;
    };
    let mut scenario = Scenario::new(3).serving(ALL);
    scenario.stop(&[2]);
    scenario.hosts[2].clock = Some(clock);
    scenario.start(&[2]);
    scenario.assert_live(ALL, &[], &all_users());
    scenario.assert_recovers(ALL);
}
