//! Single histories of one partition, step by step. All checks of the random ones apply, too.

use ringpost::config::MinCopies;
use ringpost::error::Outcome;
use ringpost_chat::{Millis, PartitionLog, Process, Value};
use ringpost_cluster::map::{Entry, LEASE};
use ringpost_cluster::ring::PartitionId;

use super::clients::{Answer, Request, Ticket, message};
use super::disks::{Ending, Storage};
use super::ledger::stream;
use super::node::{Phase, Rumour, machine_of, node_id, view_of};
use super::random::Rng;
use super::world::{CHUNK_BYTES, RECALLED_BYTES, Setup, World};

const PARTITION: PartitionId = PartitionId(0);
/// Longer than any scenario.
const FOREVER: Millis = 1_000_000;

/// Returns the ring's order for the partition among some machines.
fn ring(machines: impl IntoIterator<Item = usize>) -> Vec<usize> {
    let rumour = |machine| Rumour {
        machine,
        process: Process::default(),
        phase: Phase::Running,
        restarts: false,
        is_down: false,
    };
    let rumours: Vec<Rumour> = machines.into_iter().map(rumour).collect();
    let view = view_of(0, &rumours);
    view.home(PARTITION)
        .map(|place| rumours[place].machine)
        .collect()
}

/// Returns a settled cluster that has message 1, and its machines in the ring's order.
fn cluster<const MACHINES: usize>(replicas: usize, storage: Storage) -> (World, [usize; MACHINES]) {
    let setup = Setup {
        machines: MACHINES,
        replicas,
        min_copies: MinCopies::Auto,
        storage,
        latency_ms: 2,
        pace_ms: 20,
        chunk_bytes: 600,
        copying_ms: 2,
        repair_after_ms: Some(0),
        ages: false,
        strike_one_in: None,
    };
    let seed = super::number("RINGPOST_SIM_SEED");
    let mut world = World::new(setup, MACHINES, Rng::new(seed.unwrap_or(1)), seed.is_some());
    let order: [usize; MACHINES] = ring(0..MACHINES).try_into().expect("all are on the ring");
    world.settle();
    world.store_at(order[0], 1);
    world.settle();
    (world, order)
}

impl World {
    fn entry(&self) -> &Entry {
        self.agreed.map().entries.of(PARTITION)
    }

    fn in_sync(&self) -> Vec<usize> {
        let mut all: Vec<usize> = self
            .entry()
            .in_sync()
            .map(|copy| machine_of(&copy.node))
            .collect();
        all.sort_unstable();
        all
    }

    fn temp_replica(&self) -> Option<usize> {
        self.entry()
            .temp_replicas()
            .next()
            .map(|copy| machine_of(&copy.node))
    }

    fn copy(&self, machine: usize) -> &PartitionLog {
        self.cluster
            .node(machine)
            .of(PARTITION)
            .copy()
            .expect("it has a copy")
    }

    fn has(&self, machine: usize, id: u64) -> bool {
        self.copy(machine)
            .accepted(&message(id).key(&stream(0)))
            .is_some()
    }

    /// Returns the machine that has opened the map's epoch.
    fn serving(&self) -> Option<usize> {
        let machine = self.cluster.find(self.entry().owner?.process)?;
        let state = self.cluster.node(machine).of(PARTITION);
        (state.served().is_some() && **state.entry() == *self.entry()).then_some(machine)
    }

    #[track_caller]
    fn expect(&mut self, condition: impl Fn(&Self) -> bool) {
        assert!(
            self.run_until(40_000, condition),
            "it has not happened: {:?}",
            self.entry()
        );
    }

    #[track_caller]
    fn expect_owner(&mut self) -> usize {
        self.expect(|world| world.serving().is_some());
        self.serving().expect("it serves")
    }

    #[track_caller]
    fn expect_answer(&mut self, ticket: Ticket) -> Answer {
        self.expect(|world| world.answers.contains_key(&ticket));
        self.answers[&ticket]
    }

    /// Expects that no owner opens for longer than any timeout of the protocol.
    #[track_caller]
    fn expect_waiting(&mut self) {
        assert!(!self.run_until(30_000, |world| world.serving().is_some()));
    }

    fn send_to(&mut self, machine: usize, id: u64) -> Ticket {
        self.ask(machine, PARTITION, Request::Send { stream: 0, id })
    }

    /// Sends a message, and expects a receipt. Returns its number of copies.
    #[track_caller]
    fn store_at(&mut self, machine: usize, id: u64) -> usize {
        let ticket = self.send_to(machine, id);
        let answer = self.expect_answer(ticket);
        assert_eq!(answer.outcome, Outcome::Done);
        answer.copies
    }

    /// Lets the owner apply a message that `replica` does not get.
    fn apply_without(&mut self, owner: usize, replica: usize, id: u64) {
        self.mute(owner, replica, 1000);
        self.send_to(owner, id);
        self.expect(|world| world.has(owner, id));
    }

    /// Kills a replica, and returns the stand-in that the owner has got for it. That is not filled.
    fn replace(&mut self, replica: usize) -> usize {
        self.held.chunks = true;
        self.stop(replica, Ending::Crash);
        self.expect(|world| world.temp_replica().is_some() && world.serving().is_some());
        self.temp_replica().expect("there is one")
    }

    /// Gives the partition much old data, and the nodes the default of `--repair-after`. Counts the transfers from now on.
    fn fill_and_delay_repairs(&mut self, owner: usize) {
        self.setup.repair_after_ms = None;
        (100..200).for_each(|id| _ = self.store_at(owner, id));
        self.settle();
        self.counts.clear();
    }

    fn counted(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or(0)
    }

    /// Sends a node SIGTERM, and returns when it has stopped.
    fn terminate(&mut self, machine: usize) {
        self.drain(machine, true);
        assert!(
            self.run_until(5000, |world| world.cluster.nodes[machine].is_none()),
            "the drain takes long"
        );
    }

    /// Heals everything, and checks the end. Returns the messages that are left, and whether there was a loss.
    #[track_caller]
    fn finish(mut self) -> (Vec<u64>, bool) {
        self.heal();
        self.settle();
        self.check_end();
        let messages = self.ledgers[0].data.messages[0].values().copied();
        (messages.collect(), self.entry().loss.is_some())
    }
}

fn sorted<const COUNT: usize>(mut machines: [usize; COUNT]) -> [usize; COUNT] {
    machines.sort_unstable();
    machines
}

#[test]
fn a_failover_goes_as_the_document_says() {
    let (mut world, [n1, n2, n3]) = cluster(2, Storage::Memory);
    let epoch = world.entry().epoch;
    world.held.chunks = true;

    // 1. The replica has message 2, and only the owner has message 3. Neither has a receipt.
    world.mute(n2, n1, FOREVER);
    let ticket = world.send_to(n1, 2);
    world.expect(|world| world.has(n2, 2));
    world.apply_without(n1, n2, 3);
    world.stop(n1, Ending::Crash);
    assert!(!world.answers.contains_key(&ticket));

    // 2. The election leaves the named copies as they are.
    world.expect(|world| world.entry().epoch > epoch);
    assert_eq!(
        world.entry().owner.unwrap().process,
        world.cluster.node(n2).process
    );
    assert_eq!(world.in_sync(), sorted([n1, n2]));

    // 3. and 4. The new owner opens only when a stand-in has replaced the old one.
    assert_eq!(world.expect_owner(), n2);
    assert_eq!(
        (world.in_sync(), world.temp_replica()),
        (vec![n2], Some(n3))
    );
    assert!(world.has(n2, 2) && !world.has(n2, 3) && !world.has(n3, 1));

    // 5. The senders repeat both messages.
    let end = world.copy(n2).end();
    assert_eq!((world.store_at(n2, 2), world.store_at(n2, 3)), (2, 2));
    assert_eq!(world.copy(n2).end(), end + 1);

    // 6. The stand-in fetches the old data.
    world.held.chunks = false;
    world.expect(|world| world.in_sync() == sorted([n2, n3]));
    assert!(world.has(n3, 1));
    assert_eq!(world.finish(), (vec![1, 2, 3], false));
}

#[test]
fn a_new_owner_takes_what_another_in_sync_copy_has_more() {
    let (mut world, [owner, ..]) = cluster::<3>(3, Storage::Memory);
    let [next, other] = ring((0..3).filter(|machine| *machine != owner))[..] else {
        panic!("two are left");
    };
    world.held.chunks = true;
    world.apply_without(owner, next, 2);
    world.expect(|world| world.has(other, 2));
    world.stop(owner, Ending::Crash);
    assert_eq!(world.expect_owner(), next);
    assert!(world.has(next, 2));
    assert_eq!(world.in_sync(), sorted([next, other]), "no copy was reset");
    assert_eq!(world.finish(), (vec![1, 2], false));
}

#[test]
fn an_old_owner_gives_up_what_the_new_one_lacks() {
    let (mut world, [owner, replica, _]) = cluster(2, Storage::Timed);
    world.apply_without(owner, replica, 2);
    world.stop(owner, Ending::Clean);
    assert_eq!(world.expect_owner(), replica);
    world.store_at(replica, 3);
    assert_eq!(world.finish(), (vec![1, 3], false));
}

#[test]
fn a_partition_waits_for_its_absent_copies() {
    let (mut world, [owner, replica, ..]) = cluster::<5>(2, Storage::Strict);
    world.stop(owner, Ending::Crash);
    world.stop(replica, Ending::Crash);
    world.expect_waiting();
    world.start(replica);
    assert_eq!(world.expect_owner(), replica);
    assert_eq!(world.finish(), (vec![1], false));
}

#[test]
fn an_old_copy_and_a_temp_replica_are_the_whole_partition() {
    let (mut world, [owner, replica, ..]) = cluster::<5>(2, Storage::Strict);
    world.replace(replica);
    assert_eq!(world.store_at(owner, 2), 2);
    world.stop(owner, Ending::Wipe);
    world.expect_waiting();
    world.start(replica);
    assert_eq!(world.expect_owner(), replica);
    assert_eq!(world.finish(), (vec![1, 2], false));
}

#[test]
fn a_former_copy_and_a_temp_replica_are_the_whole_partition() {
    let (mut world, [owner, replica, ..]) = cluster::<5>(2, Storage::Strict);
    world.replace(replica);
    world.store_at(owner, 2);
    world.start(replica);
    world.expect(|world| {
        world
            .cluster
            .node(replica)
            .of(PARTITION)
            .all_copies()
            .count()
            == 2
    });
    world.store_at(owner, 3);
    world.stop(owner, Ending::Wipe);
    assert_eq!(world.expect_owner(), replica);
    assert_eq!(world.finish(), (vec![1, 2, 3], false));
}

#[test]
fn a_partition_waits_for_an_absent_former_copy_before_it_begins_again() {
    let (mut world, [owner, replica, ..]) = cluster::<5>(2, Storage::Strict);
    world.replace(replica);
    world.store_at(owner, 2);
    world.stop(owner, Ending::Wipe);
    world.start(owner);
    world.expect_waiting();
    world.start(replica);
    assert_eq!(world.finish(), (vec![1, 2], false));
}

#[test]
fn a_partition_begins_again_when_its_copies_are_gone_and_its_readers_are_told() {
    let (mut world, [owner, replica, ..]) = cluster::<5>(2, Storage::Memory);
    world.read(owner, PARTITION, 0).unwrap();
    assert_eq!(world.read(owner, PARTITION, 0), Some(true));
    world.stop(owner, Ending::Crash);
    world.stop(replica, Ending::Crash);
    world.start(owner);
    world.expect_waiting();
    world.start(replica);
    let owner = world.expect_owner();
    assert_eq!(world.read(owner, PARTITION, 0), Some(false));
    assert_eq!(world.read(owner, PARTITION, 0), Some(true));
    assert_eq!(world.finish(), (vec![], true));
}

#[test]
fn a_partition_begins_again_from_the_latest_copy() {
    let (mut world, [owner, replica, _]) = cluster(2, Storage::Strict);
    world.disks[owner].back_up();
    world.store_at(owner, 2);
    world.disks[replica].back_up();
    world.store_at(owner, 3);
    world.stop(owner, Ending::Restore);
    world.stop(replica, Ending::Restore);
    assert_eq!(world.finish(), (vec![1, 2], true));
}

#[test]
fn a_temp_replica_that_goes_back_to_its_former_copy_marks_a_loss() {
    let (mut world, [first, second, third]) = cluster(2, Storage::Strict);
    world.store_at(first, 2);
    world.apply_without(first, second, 3);
    world.run_for(100);
    assert_eq!(world.replace(first), third);
    world.store_at(second, 4);
    world.start(first);
    world.mute(second, third, FOREVER);
    world.send_to(second, 5);
    world.expect(|world| world.temp_replica() == Some(first));
    world.stop(second, Ending::Wipe);
    world.start(second);
    assert_eq!(world.expect_owner(), first);
    assert_eq!(world.finish(), (vec![1, 2, 3], true));
}

#[test]
fn a_whole_copy_that_returns_after_a_loss_is_reset_although_it_has_the_same_end() {
    let (mut world, [owner, replica, ..]) = cluster::<5>(2, Storage::Strict);
    let temp_replica = world.replace(replica);
    world.stop(owner, Ending::Wipe);
    world.run_for(3000);
    world.remove(owner);
    world.remove(replica);
    assert!(!world.run_until(20_000, |world| world.entry().loss.is_some()));
    // The operator gives up both directories, and later finds a snapshot of the replica's.
    world.agreed.mounted.clear();
    assert_eq!(world.expect_owner(), temp_replica);
    world.disks[replica].number += 100;
    world.disks[replica].tokens.clear();
    world.start(replica);
    assert_eq!(world.finish(), (vec![], true));
}

#[test]
fn a_partition_begins_again_only_after_the_lease_of_its_removed_owner() {
    let (mut world, [owner, ..]) = cluster::<3>(1, Storage::Memory);
    let lease_ms = u64::try_from(LEASE.as_millis()).unwrap();
    world.pause(owner, FOREVER);
    world.run_for(2000);
    world.remove(owner);
    assert!(!world.run_until(lease_ms, |world| world.entry().loss.is_some()));
    world.expect(|world| world.entry().loss.is_some());
    let tickets = [
        world.send_to(owner, 2),
        world.ask(owner, PARTITION, Request::Confirm),
    ];
    world.run_for(10);
    world.pause(owner, 0);
    for ticket in tickets {
        assert_ne!(world.expect_answer(ticket).outcome, Outcome::Done);
    }
    assert_eq!(world.finish(), (vec![], true));
}

#[test]
fn a_hand_over_leaves_no_outcome_unknown() {
    let (mut world, [owner, ..]) = cluster::<3>(2, Storage::Memory);
    world.add_senders();
    world.drain(owner, false);
    world.expect(|world| world.cluster.nodes[owner].is_none());
    assert!(!world.agreed.map().members.contains_key(&node_id(owner)));
    assert_ne!(world.expect_owner(), owner);
    assert!(
        world
            .answers
            .values()
            .all(|answer| answer.outcome != Outcome::Unknown)
    );
    assert!(!world.finish().1);
}

#[test]
fn a_cluster_shrinks_to_one_node_by_drains() {
    let (mut world, [first, second, last]) = cluster(2, Storage::Memory);
    for machine in [first, second] {
        world.drain(machine, false);
        world.expect(|world| world.cluster.nodes[machine].is_none());
    }
    world.settle();
    assert_eq!(world.store_at(last, 2), 1);
    assert_eq!(world.finish(), (vec![1, 2], false));
}

#[test]
fn an_owner_that_has_stood_still_commits_and_confirms_nothing() {
    let (mut world, [owner, replica, _]) = cluster(2, Storage::Memory);
    world.pause(owner, FOREVER);
    let requests = [
        Request::Confirm,
        Request::Reject,
        Request::Send { stream: 0, id: 2 },
    ];
    let tickets = requests.map(|request| world.ask(owner, PARTITION, request));
    world.expect(|world| world.serving() == Some(replica));
    world.store_at(replica, 3);
    assert!(
        world.cluster.node(owner).has_majority(world.cluster.now),
        "its lease lasts"
    );
    world.pause(owner, 0);
    let outcomes = tickets.map(|ticket| world.expect_answer(ticket).outcome);
    assert_eq!(outcomes, [Outcome::Busy, Outcome::Busy, Outcome::Unknown]);
    assert_eq!(world.finish(), (vec![1, 3], false));
}

#[test]
fn an_owner_whose_proposal_is_rejected_makes_another_one() {
    let (mut world, [owner, replica, ..]) = cluster::<5>(2, Storage::Memory);
    world.held.proposals = Some(Vec::new());
    world.stop(replica, Ending::Crash);
    world.expect(|world| {
        world
            .held
            .proposals
            .iter()
            .flatten()
            .any(|lost| lost.partition == PARTITION)
    });

    // The copy that the owner has proposed is gone before the map gets the proposal.
    let has_copy = |machine: &usize| world.cluster.node(*machine).of(PARTITION).copy().is_some();
    let mut others = world
        .cluster
        .running()
        .into_iter()
        .filter(|machine| *machine != owner);
    let proposed = others.find(has_copy).expect("one follows");
    let incarnation = |world: &World| world.agreed.map().members[&node_id(proposed)].incarnation;
    let (gone, before) = (incarnation(&world), world.entry().clone());
    world.stop(proposed, Ending::Crash);
    world.start(proposed);
    world.expect(|world| incarnation(world) != gone);
    world.held.proposals = None;
    world.expect(|world| world.entry().version > before.version);
    assert_eq!(world.entry().named, before.named);

    world.expect(|world| !world.in_sync().contains(&replica) && world.in_sync().len() == 2);
    assert_eq!(world.finish(), (vec![1], false));
}

#[test]
fn a_write_that_waits_for_disks_survives_a_power_cut() {
    let (mut world, [owner, ..]) = cluster::<3>(2, Storage::Timed);
    let ticket = world.ask(owner, PARTITION, Request::Set(Value::Number(7)));
    assert_eq!(world.expect_answer(ticket).outcome, Outcome::Done);
    let end = world.copy(owner).end();
    (0..3).for_each(|machine| world.stop(machine, Ending::Crash));
    (0..3).for_each(|machine| world.start(machine));
    assert_eq!(world.copy(owner).end(), end);
    assert_eq!(world.finish(), (vec![1], true));
}

#[test]
fn a_power_cut_under_sync_always_loses_nothing() {
    let (mut world, [owner, ..]) = cluster::<3>(2, Storage::Strict);
    world.store_at(owner, 2);
    (0..3).for_each(|machine| world.stop(machine, Ending::Crash));
    assert_eq!(world.finish(), (vec![1, 2], false));
}

#[test]
fn a_node_that_restarts_fetches_only_the_operations_that_it_has_missed() {
    for place in 0..2 {
        let (mut world, order) = cluster::<3>(2, Storage::Timed);
        let (away, other) = (order[place], order[1 - place]);
        world.fill_and_delay_repairs(order[0]);
        world.terminate(away);
        assert_eq!(
            (world.in_sync(), world.temp_replica()),
            (vec![other], Some(order[2]))
        );
        assert_eq!(
            (world.serving(), world.store_at(other, 2)),
            (Some(other), 2)
        );
        world.run_for(50_000);
        world.start(away);
        world.settle();
        assert!(world.has(away, 2) && world.counted(RECALLED_BYTES) > 0);
        assert_eq!(world.counted(CHUNK_BYTES), 0);
        assert!(!world.finish().1);
    }
}

#[test]
fn a_node_that_has_lost_its_last_writes_fetches_only_the_messages_that_it_lacks() {
    let (mut world, [owner, replica, _]) = cluster(2, Storage::Timed);
    world.fill_and_delay_repairs(owner);
    world.disks[replica].back_up();
    (2..5).for_each(|id| _ = world.store_at(owner, id));
    world.stop(replica, Ending::Restore);
    world.expect(|world| world.temp_replica().is_some());
    world.start(replica);
    world.settle();
    assert!(
        (1..2000).contains(&world.counted(CHUNK_BYTES)),
        "{:?}",
        world.counts
    );
    assert!(!world.finish().1);
}

#[test]
fn the_old_data_of_an_absent_node_is_copied_after_a_time_that_depends_on_its_disk() {
    for (storage, delay) in [(Storage::Strict, 60_000), (Storage::Memory, 10_000)] {
        let (mut world, [owner, replica, third]) = cluster(2, storage);
        world.fill_and_delay_repairs(owner);
        world.stop(replica, Ending::Crash);
        world.expect(|world| world.temp_replica() == Some(third));
        assert!(!world.run_until(delay - 2000, |world| world.has(third, 1)));
        assert!(world.run_until(5000, |world| world.in_sync() == sorted([owner, third])));
    }
}

#[test]
fn the_old_data_is_copied_at_once_if_its_node_is_removed_or_a_sender_waits_for_it() {
    for is_removed in [true, false] {
        let (mut world, [owner, replica, ..]) = cluster::<4>(2, Storage::Strict);
        world.fill_and_delay_repairs(owner);
        world.stop(replica, Ending::Crash);
        world.expect(|world| world.temp_replica().is_some() && world.serving().is_some());
        if is_removed {
            world.remove(replica);
        } else {
            let repeat = world.send_to(owner, 1);
            assert_eq!(world.expect_answer(repeat).outcome, Outcome::Unknown);
        }
        assert!(world.run_until(3000, |world| world.in_sync().len() == 2));
    }
}

#[test]
fn restarts_change_neither_the_voters_nor_the_number_of_copies() {
    let (mut world, [first, second, _]) = cluster(2, Storage::Timed);
    world.fill_and_delay_repairs(first);
    world.terminate(first);
    world.store_at(second, 2);
    assert_eq!(world.agreed.voters().count(), 3);
    assert_eq!(world.cluster.node(second).placement.min_copies, 2);
    assert!(!world.finish().1);
}
