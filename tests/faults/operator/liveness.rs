//! A healthy majority keeps accepting writes, even if the fault never heals.

use std::time::Duration;

use ringpost_testkit::Signal;
use ringpost_testkit::namespaces::Way;
use ringpost_testkit::network::Fault;
use ringpost_testkit::node::runner_with_late_clock;

use crate::ledger::all_users;
use crate::rig::{Rig, except};

const ALL: &[usize] = &[0, 1, 2];

#[test]
fn a_rebooted_node_restores_the_quorum_after_another_has_died() {
    let mut rig = Rig::new(3).serving(ALL);
    rig.stop(&[0]);
    rig.store(2, &rig.ledger);
    rig.signal(&[1], Signal::Kill);
    rig.start(&[0]);
    rig.assert_live(&[0, 2], &[], &rig.users_on(&[2]));
    rig.assert_safe_for(Duration::ZERO, &[0, 2]);

    rig.start(&[1]);
    rig.assert_recovers(ALL);
}

#[test]
fn two_nodes_accept_no_writes_while_one_restarts() {
    let mut rig = Rig::new(2).serving(&[0, 1]);
    rig.stop(&[1]);
    let failed = rig.ledger.write(rig.node(0).admin, &all_users());
    assert_eq!(failed, all_users());

    rig.start(&[1]);
    rig.assert_recovers(&[0, 1]);
}

/// Blocks one direction between a node and each of its peers.
fn survives_firewall(mut rig: Rig, node: usize, fault: Fault, way: impl Fn(usize) -> Way) {
    let healthy = except(ALL, &[node]);
    let ways: Vec<_> = healthy.iter().copied().map(way).collect();
    rig.network.cut(fault, &ways);
    rig.assert_live(&healthy, &[node], &all_users());
    rig.assert_safe_for(Duration::ZERO, ALL);

    rig.network.heal();
    rig.assert_recovers(ALL);
}

#[test]
fn writes_continue_when_the_coordinator_is_blocked_inbound() {
    let rig = Rig::new(3).serving(ALL);
    let node = rig.coordinator();
    survives_firewall(rig, node, Fault::Reject, |peer| (peer, node));
}

#[test]
fn writes_continue_when_the_coordinator_is_blocked_outbound() {
    let rig = Rig::new(3).serving(ALL);
    let node = rig.coordinator();
    survives_firewall(rig, node, Fault::Drop, |peer| (node, peer));
}

#[test]
fn writes_continue_when_a_follower_is_blocked_inbound() {
    let rig = Rig::new(3).serving(ALL);
    let node = (rig.coordinator() + 1) % 3;
    survives_firewall(rig, node, Fault::Drop, |peer| (peer, node));
}

#[test]
fn writes_continue_when_a_follower_is_blocked_outbound() {
    let rig = Rig::new(3).serving(ALL);
    let node = (rig.coordinator() + 1) % 3;
    survives_firewall(rig, node, Fault::Reject, |peer| (node, peer));
}

#[test]
fn a_node_that_restarts_with_an_earlier_clock_serves_its_partitions() {
    let Some(clock) = runner_with_late_clock(Duration::from_secs(2 * 3600)) else {
        return;
    };
    let mut rig = Rig::new(3).serving(ALL);
    rig.stop(&[2]);
    rig.hosts[2].clock = clock;
    rig.start(&[2]);
    rig.assert_live(ALL, &[], &all_users());
    rig.assert_recovers(ALL);
}
