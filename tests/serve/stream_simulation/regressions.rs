//! Regression cases for event orderings that random scenarios rarely reach.

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use ringpost::config::MinReplicas;

use super::gossip::machine_of;
use super::ledger::Target;
use super::removals::Scope;
use super::run::finish;
use super::scenario::{DiskFate, Fault, MEMORY_AMPLE, SECOND, Scenario, Workload};
use super::trace::Trace;
use super::world::World;

/// Returns a scenario for three nodes with disks, without random faults.
fn three_nodes(workload: Workload, replicas: usize) -> Scenario {
    Scenario {
        nodes: 3,
        machines: 3,
        replicas,
        min_replicas: MinReplicas::Fixed(1),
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
    }
}

/// Returns a cluster whose clients have sent some messages and then stopped.
fn quiet_cluster(workload: Workload, replicas: usize) -> World {
    let scenario = three_nodes(workload, replicas);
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

#[test]
fn rewriting_a_deposed_owners_late_write_does_not_skip_its_successors() {
    let scenario = Scenario {
        machines: 4,
        users: 16,
        lossless: true,
        has_feed: true,
        end: u64::MAX,
        ..three_nodes(Workload::Messages, 2)
    };
    let mut world = World::new(scenario, 1, Trace::new(false));
    world.run_until(7 * SECOND);
    // The first stall builds up a backlog, so that each node's next write covers many partitions.
    world.database.stalled = vec![0, 1, 2];
    world.run_until(9 * SECOND);
    world.release_writes();
    world.run_until(10 * SECOND);

    // A new node takes over some of these partitions and archives them. The writes complete later.
    world.inject(Fault::Start { machine: 3 });
    world.run_until(20 * SECOND);
    world.database.stalled.clear();
    world.release_writes();
    world.run_until(22 * SECOND);

    // The old owners are the first to repair a rollback.
    world.database.stalled = vec![3];
    world.database.roll_back(10 * SECOND);
    world.run_until(26 * SECOND);
    world.database.stalled.clear();
    world.release_writes();
    world.scenario.end = world.now;
    finish(world).unwrap_or_else(|violation| panic!("{violation}"));
}
