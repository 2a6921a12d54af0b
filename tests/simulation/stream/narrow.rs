//! Copies old data through a narrow network, while clients go on sending.

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use ringpost::config::MinCopies;

use super::network::Intake;
use super::run::finish;
use super::scenario::{DiskFate, Fault, MEMORY_AMPLE, MS, SECOND, Scenario, WIDE, Workload};
use super::trace::Trace;
use super::world::World;

/// 8 Mbit/s, in bytes per second. One inbox takes seconds at this rate.
const NARROW: u64 = 1_000_000;
/// The clients fill their inboxes until they have this many bytes together.
const OLD_BYTES: usize = 24_000_000;

/// Returns the size of all copies, in bytes.
fn stored_bytes(world: &World) -> usize {
    world
        .processes()
        .map(|process| process.router.stats().memory().total())
        .sum()
}

fn has_all_copies(world: &World) -> bool {
    let mut processes = world.processes();
    world.all_see_all()
        && processes.all(|process| process.router.under_replicated() == 0)
        && world.wrong_copies().is_none()
}

/// Returns three nodes with [`OLD_BYTES`] in two copies, on a network that has just become narrow.
fn filled_cluster() -> World {
    let scenario = Scenario {
        nodes: 3,
        machines: 4,
        replicas: 2,
        min_copies: MinCopies::Auto,
        zones: 0,
        users: 12,
        inbox_max: 10_000,
        rooms: 0,
        memory: MEMORY_AMPLE,
        large_one_in: 1,
        large_bytes: 30_000,
        bandwidth: WIDE,
        careful: true,
        has_disks: false,
        has_unreliable_log: false,
        max_absence: None,
        end: u64::MAX,
        faults: Vec::new(),
        ..Scenario::random(Workload::Messages, &mut StdRng::seed_from_u64(1))
    };
    let mut world = World::new(scenario, 1, Trace::new(false));
    while stored_bytes(&world) < 2 * OLD_BYTES {
        assert_eq!(world.ledger.wrong, None);
        world.run_until(world.now + SECOND);
    }
    world.scenario.large_one_in = usize::MAX;
    world.run_until(world.now + 3 * SECOND);
    world.scenario.bandwidth = NARROW;
    world.intakes.fill_with(Intake::default);
    world
}

/// Asserts that the copies which a fault makes necessary are made at nearly the speed of the network, and hold up nothing.
fn assert_copies_give_way_after(fault: Fault) {
    let mut world = filled_cluster();
    let start = world.now;
    world.strike(fault);
    world.run_until(start + 4 * SECOND);
    assert!(!has_all_copies(&world), "there is too little to copy");
    // Even one node alone would have all the data by then.
    let deadline = start + 3 * OLD_BYTES as u64 * SECOND / NARROW / 2;
    while !has_all_copies(&world) {
        assert_eq!(world.ledger.wrong, None);
        assert!(world.now < deadline, "the copying does not end");
        world.run_until(world.now + SECOND);
    }
    for intake in &world.intakes {
        // Three nodes may each have their smallest window in the queue, which takes 400 ms here.
        assert!(intake.longest_wait < 500 * MS, "{intake:?}");
    }
    let carried: u64 = world.intakes.iter().map(|intake| intake.bytes).sum();
    assert!(carried < 5 * OLD_BYTES as u64 / 4, "{carried} bytes");
    world.scenario.end = world.now;
    finish(world).unwrap_or_else(|wrong| panic!("{wrong}"));
}

#[test]
fn after_a_crash_new_copies_are_made_without_holding_up_messages() {
    assert_copies_give_way_after(Fault::Crash {
        machine: 2,
        silent: false,
        disk: DiskFate::Intact,
        restart: None,
    });
}

#[test]
fn a_new_node_gets_its_share_without_holding_up_messages() {
    assert_copies_give_way_after(Fault::Start { machine: 3 });
}
