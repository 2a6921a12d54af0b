//! Tests that backfill over a slow network neither stalls nor delays the messages that clients keep
//! sending.

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use ringpost::config::MinReplicas;

use super::network::Ingress;
use super::run::finish;
use super::scenario::{
    BANDWIDTH_HIGH, DiskFate, Fault, MEMORY_AMPLE, MS, SECOND, Scenario, Workload,
};
use super::trace::Trace;
use super::world::World;

/// 8 Mbit/s, in bytes per second. Transferring a single inbox takes seconds at this rate.
const BANDWIDTH_LOW: u64 = 1_000_000;
/// Total size of all inboxes when the test starts.
const OLD_BYTES: usize = 24_000_000;

/// Returns the total size of all replicas, in bytes.
fn stored_bytes(world: &World) -> usize {
    world
        .processes()
        .map(|process| process.router.stats().memory().total())
        .sum()
}

fn is_fully_replicated(world: &World) -> bool {
    let mut processes = world.processes();
    world.has_gossip_converged()
        && processes.all(|process| process.router.under_replicated() == 0)
        && world.misplaced_replica().is_none()
}

/// Returns a three-node cluster that holds two replicas of [`OLD_BYTES`] of data, and whose network
/// has just been throttled.
fn filled_cluster() -> World {
    let scenario = Scenario {
        nodes: 3,
        machines: 4,
        replicas: 2,
        min_replicas: MinReplicas::Auto,
        zones: 0,
        users: 12,
        inbox_max: 10_000,
        rooms: 0,
        memory: MEMORY_AMPLE,
        large_one_in: 1,
        large_bytes: 30_000,
        bandwidth: BANDWIDTH_HIGH,
        lossless: true,
        has_disks: false,
        has_unreliable_log: false,
        max_absence: None,
        end: u64::MAX,
        faults: Vec::new(),
        ..Scenario::random(Workload::Messages, &mut StdRng::seed_from_u64(1))
    };
    let mut world = World::new(scenario, 1, Trace::new(false));
    while stored_bytes(&world) < 2 * OLD_BYTES {
        assert_eq!(world.ledger.violation, None);
        world.run_until(world.now + SECOND);
    }
    world.scenario.large_one_in = usize::MAX;
    world.run_until(world.now + 3 * SECOND);
    world.scenario.bandwidth = BANDWIDTH_LOW;
    world.ingress_queues.fill_with(Ingress::default);
    world
}

/// Asserts that the backfill caused by `fault` runs at close to line rate without delaying other
/// traffic.
fn assert_backfill_yields_after(fault: Fault) {
    let mut world = filled_cluster();
    let start = world.now;
    world.inject(fault);
    world.run_until(start + 4 * SECOND);
    assert!(!is_fully_replicated(&world), "too little data to backfill");
    // This is enough time even if a single node has to receive all the data.
    let deadline = start + 3 * OLD_BYTES as u64 * SECOND / BANDWIDTH_LOW / 2;
    while !is_fully_replicated(&world) {
        assert_eq!(world.ledger.violation, None);
        assert!(world.now < deadline, "backfill did not finish in time");
        world.run_until(world.now + SECOND);
    }
    for ingress in &world.ingress_queues {
        // Three nodes may each have a minimum-size window queued, which takes 400 ms at this rate.
        assert!(ingress.longest_wait < 500 * MS, "{ingress:?}");
    }
    let transferred: u64 = world
        .ingress_queues
        .iter()
        .map(|ingress| ingress.bytes)
        .sum();
    assert!(
        transferred < 5 * OLD_BYTES as u64 / 4,
        "{transferred} bytes"
    );
    world.scenario.end = world.now;
    finish(world).unwrap_or_else(|violation| panic!("{violation}"));
}

#[test]
fn repair_after_a_crash_does_not_delay_messages() {
    assert_backfill_yields_after(Fault::Crash {
        machine: 2,
        silent: false,
        disk: DiskFate::Intact,
        restart: None,
    });
}

#[test]
#[ignore = "slow without optimization; .ci/run runs it"]
fn rebalancing_to_a_new_node_does_not_delay_messages() {
    assert_backfill_yields_after(Fault::Start { machine: 3 });
}
