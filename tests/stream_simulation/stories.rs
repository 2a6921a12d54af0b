//! Orders of events that random scenarios reach too rarely.

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use ringpost::config::MinCopies;

use super::gossip::machine_of;
use super::ledger::Target;
use super::removals::Scope;
use super::run::finish;
use super::scenario::{DiskFate, Fault, MEMORY_AMPLE, SECOND, Scenario, Workload};
use super::trace::Trace;
use super::world::World;

/// Returns nodes with disks, whose clients have been sending for a while.
fn busy_cluster(workload: Workload, nodes: usize, replicas: usize) -> World {
    let scenario = Scenario {
        nodes,
        machines: nodes,
        replicas,
        min_copies: MinCopies::Fixed(1),
        zones: 0,
        users: 8,
        rooms: 0,
        memory: MEMORY_AMPLE,
        careful: false,
        has_disks: true,
        has_unreliable_log: false,
        max_absence: None,
        faults: Vec::new(),
        ..Scenario::random(workload, &mut StdRng::seed_from_u64(1))
    };
    let mut world = World::new(scenario, 1, Trace::new(false));
    world.run_until(7 * SECOND);
    world
}

/// Returns three nodes with disks, whose clients have sent some messages and send no more.
fn quiet_cluster(workload: Workload, replicas: usize) -> World {
    let mut world = busy_cluster(workload, 3, replicas);
    world.quiet = true;
    world.run_until(8 * SECOND);
    world
}

#[test]
fn a_node_that_writes_nothing_else_rebuilds_partitions_from_its_disk() {
    let mut world = quiet_cluster(Workload::Conversations, 1);
    world.strike(Fault::Crash {
        machine: 0,
        silent: false,
        disk: DiskFate::Intact,
        restart: Some(0),
    });
    // The node returns as another holder, with all its copies.
    world.machines[0].disk.tokens.clear();
    world.run_until(world.now + 5 * SECOND);
    assert_eq!(world.ledger.wrong, None);
    assert!(world.has_recovered());
}

#[test]
fn a_removal_is_not_confirmed_without_an_owner_that_its_node_takes_for_dead() {
    let mut world = quiet_cluster(Workload::Messages, 2);
    let owner_of = |stream: Target| world.served(&stream.key(), |owner, _, _| owner.pid);
    let coordinator = world.agreement.log.coordinator().map(machine_of);
    let mut accepted = world
        .ledger
        .messages
        .iter()
        .filter(|message| message.accepted);
    let found = accepted.find_map(|message| {
        let (via, owner) = (owner_of(Target::User(message.from))?, owner_of(message.to)?);
        (via != owner && Some(via.machine) != coordinator).then_some((message.from, via, owner))
    });
    let (sender, via, owner) = found.expect("some message has gone to another node");
    // Only this node hears the report, so the owner keeps its partitions.
    let mut record = world.process(owner).expect("it runs").me();
    record.down = true;
    world
        .late
        .extend((0..3).map(|machine| (machine, 5 * SECOND)));
    world.hear(via, owner.machine, record);
    world.run_until(world.now + 3 * SECOND);
    world.remove(via, Scope::SentBy(sender));
    world.run_until(world.now + 2 * SECOND);
    assert_eq!(world.ledger.wrong, None);
}

#[test]
fn no_text_has_a_hole_after_a_power_failure_has_lost_acknowledged_appends() {
    let mut world = busy_cluster(Workload::Conversations, 3, 2);
    let machines = world.machines.iter();
    let synced: Vec<_> = machines.map(|machine| machine.disk.records.len()).collect();
    world.run_until(world.now + SECOND / 2);
    world.cut_power();
    for (machine, synced) in world.machines.iter_mut().zip(synced) {
        machine.disk.records.truncate(synced);
        machine.disk.tokens.clear();
    }
    world.scenario.end = world.now + 5 * SECOND;
    assert_eq!(finish(world).err(), None);
}

#[test]
fn a_node_that_restarts_without_a_majority_reports_no_connected_user_as_offline() {
    let mut world = busy_cluster(Workload::Messages, 5, 2);
    let pids = world.pids();
    // The first node misses its own failover, and then only one other node is left.
    for victims in [&pids[..1], &pids[1..4]] {
        for &pid in victims {
            world.kill(pid, false, None);
        }
        world.run_until(world.now + 8 * SECOND);
    }
    world.start(pids[0].machine);
    world.run_until(world.now + 30 * SECOND);
    assert_eq!(world.agreement.log.coordinator(), None);
    assert_eq!(world.ledger.wrong, None);
}
