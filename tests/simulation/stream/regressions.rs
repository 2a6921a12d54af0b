//! Regression cases for event orderings that random scenarios rarely reach.

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use ringpost::config::MinCopies;

use super::gossip::machine_of;
use super::ledger::Target;
use super::removals::Scope;
use super::scenario::{DiskFate, Fault, MEMORY_AMPLE, SECOND, Scenario, Workload};
use super::trace::Trace;
use super::world::World;

/// Returns a three-node cluster with disks, whose clients have sent some messages and then stopped.
fn quiet_cluster(workload: Workload, replicas: usize) -> World {
    let scenario = Scenario {
        nodes: 3,
        machines: 3,
        replicas,
        min_copies: MinCopies::Fixed(1),
        zones: 0,
        users: 8,
        rooms: 0,
        memory: MEMORY_AMPLE,
        lossless: false,
        has_disks: true,
        has_unreliable_log: false,
        max_absence: None,
        faults: Vec::new(),
        ..Scenario::random(workload, &mut StdRng::seed_from_u64(1))
    };
    let mut world = World::new(scenario, 1, Trace::new(false));
    world.run_until(7 * SECOND);
    world.quiet = true;
    world.run_until(8 * SECOND);
    world
}

#[test]
fn idle_node_rebuilds_partitions_from_its_disk() {
    let mut world = quiet_cluster(Workload::Conversations, 1);
    world.inject(Fault::Crash {
        machine: 0,
        silent: false,
        disk: DiskFate::Intact,
        restart: Some(0),
    });
    // Make the node return as a new incarnation that still has all its replicas.
    world.machines[0].disk.tokens.clear();
    world.run_until(world.now + 5 * SECOND);
    assert_eq!(world.ledger.violation, None);
    assert!(world.has_recovered());
}

#[test]
fn removal_is_not_confirmed_without_a_falsely_suspected_owner() {
    let mut world = quiet_cluster(Workload::Messages, 2);
    let owner_of = |stream: Target| world.served(&stream.key(), |owner, _, _| owner.pid);
    let coordinator = world.consensus.log.coordinator().map(machine_of);
    let mut accepted = world
        .ledger
        .messages
        .iter()
        .filter(|message| message.accepted);
    let found = accepted.find_map(|message| {
        let via = owner_of(Target::User(message.from))?;
        let owner = owner_of(message.to)?;
        (via != owner && Some(via.machine) != coordinator).then_some((message.from, via, owner))
    });
    let (sender, via, owner) = found.expect("some message was sent to another node");
    // Only `via` receives the false report, so the owner keeps its partitions.
    let mut record = world.process(owner).expect("the owner is running").me();
    record.down = true;
    world
        .late
        .extend((0..3).map(|machine| (machine, 5 * SECOND)));
    world.receive_record(via, owner.machine, record);
    world.run_until(world.now + 3 * SECOND);
    world.remove(via, Scope::SentBy(sender));
    world.run_until(world.now + 2 * SECOND);
    assert_eq!(world.ledger.violation, None);
}
