//! Hand-written scenarios for a single partition. All invariants of the randomized runs are checked
//! here as well.
//!
//! A scenario only runs if it is listed in [`scenario_tests`](crate::scenario_tests), at the end of
//! this file.

use ringpost_cluster::ring::PartitionId;
use ringpost_common::config::MinReplicas;
use ringpost_common::error::Outcome;
use ringpost_map::{Entry, EntryChangeKind, LEASE};
use ringpost_replication::{Millis, Process};

use crate::clients::{Request, RequestId, Response};
use crate::disks::{StopMode, Storage};
use crate::node::{Phase, Rumor, machine_of, node_id, view_of};
use crate::random::Rng;
use crate::workload::{Message, Model, ReplicaOf, Workload};
use crate::world::{CHUNK_BYTES, RECALLED_BYTES, Setup, World};

const PARTITION: PartitionId = PartitionId(0);
/// Longer than any scenario runs.
const FOREVER: Millis = 1_000_000;

/// Returns the partition's preference list on a ring of these machines.
fn ring(machines: impl IntoIterator<Item = usize>) -> Vec<usize> {
    let rumor = |machine| Rumor {
        machine,
        process: Process::default(),
        phase: Phase::Running,
        restarts: false,
        is_down: false,
    };
    let rumors: Vec<Rumor> = machines.into_iter().map(rumor).collect();
    let view = view_of(0, &rumors);
    view.preference_indexes(PARTITION)
        .map(|place| rumors[place].machine)
        .collect()
}

/// Returns a settled cluster that holds message 1, along with its machines in preference order.
fn cluster<W: Workload, const MACHINES: usize>(
    replicas: usize,
    storage: Storage,
) -> (World<W>, [usize; MACHINES]) {
    let setup = Setup {
        machines: MACHINES,
        replicas,
        min_replicas: MinReplicas::Auto,
        storage,
        latency_ms: 2,
        send_interval_ms: 20,
        chunk_bytes: 600,
        chunk_delay_ms: 2,
        repair_after_ms: Some(0),
        has_expiry: false,
        targeted_fault_one_in: None,
    };
    let seed = crate::env_number("RINGPOST_SIM_SEED");
    let mut world = World::new(setup, MACHINES, Rng::new(seed.unwrap_or(1)), seed.is_some());
    let order: [usize; MACHINES] = ring(0..MACHINES).try_into().expect("all are on the ring");
    world.settle();
    world.store_at(order[0], 1);
    world.settle();
    (world, order)
}

fn message(id: u64) -> Message {
    Message { stream: 0, id }
}

impl<W: Workload> World<W> {
    fn entry(&self) -> &Entry {
        self.agreed.map().entries.of(PARTITION)
    }

    fn in_sync(&self) -> Vec<usize> {
        let mut all: Vec<usize> = self
            .entry()
            .in_sync()
            .map(|replica| machine_of(&replica.node))
            .collect();
        all.sort_unstable();
        all
    }

    fn temp_replica(&self) -> Option<usize> {
        self.entry()
            .temp_replicas()
            .next()
            .map(|replica| machine_of(&replica.node))
    }

    fn replica(&self, machine: usize) -> &ReplicaOf<W> {
        self.cluster
            .node(machine)
            .of(PARTITION)
            .replica()
            .expect("the node has a replica")
    }

    fn has(&self, machine: usize, id: u64) -> bool {
        W::accepted(self.replica(machine), message(id)).is_some()
    }

    /// Returns the machine that is serving the partition under the map's current entry.
    fn open_owner(&self) -> Option<usize> {
        let machine = self.cluster.find(self.entry().owner?.process)?;
        let state = self.cluster.node(machine).of(PARTITION);
        (state.served().is_some() && **state.entry() == *self.entry()).then_some(machine)
    }

    #[track_caller]
    fn expect(&mut self, condition: impl Fn(&Self) -> bool) {
        assert!(
            self.run_until(40_000, condition),
            "timed out waiting for the condition: {:?}",
            self.entry()
        );
    }

    #[track_caller]
    fn expect_owner(&mut self) -> usize {
        self.expect(|world| world.open_owner().is_some());
        self.open_owner().expect("the partition is open")
    }

    #[track_caller]
    fn expect_response(&mut self, request_id: RequestId) -> Response {
        self.expect(|world| world.responses.contains_key(&request_id));
        self.responses[&request_id]
    }

    /// Asserts that the partition stays unavailable for longer than any protocol timeout.
    #[track_caller]
    fn expect_waiting(&mut self) {
        assert!(!self.run_until(30_000, |world| world.open_owner().is_some()));
    }

    fn send_to(&mut self, machine: usize, id: u64) -> RequestId {
        self.send_request(machine, PARTITION, Request::Send(message(id)))
    }

    /// Sends a message and asserts that it is accepted. Returns the receipt's `replicas`.
    #[track_caller]
    fn store_at(&mut self, machine: usize, id: u64) -> usize {
        let request_id = self.send_to(machine, id);
        let response = self.expect_response(request_id);
        assert_eq!(response.outcome, Outcome::Done);
        response.replicas
    }

    /// Makes the owner apply a message that never reaches `replica`.
    fn apply_without(&mut self, owner: usize, replica: usize, id: u64) {
        self.mute(owner, replica, 1000);
        self.send_to(owner, id);
        self.expect(|world| world.has(owner, id));
    }

    /// Crashes a replica and returns the temporary replica that replaces it. Backfill is held back.
    fn replace(&mut self, replica: usize) -> usize {
        self.held.chunks = true;
        self.stop(replica, StopMode::Crash);
        self.expect(|world| world.temp_replica().is_some() && world.open_owner().is_some());
        self.temp_replica().expect("a temporary replica is listed")
    }

    /// Fills the partition with old data, switches to the default `--repair-after`, and resets the
    /// transfer counters.
    fn fill_and_delay_repairs(&mut self, owner: usize) {
        self.setup.repair_after_ms = None;
        (100..200).for_each(|id| _ = self.store_at(owner, id));
        self.settle();
        self.counts.clear();
    }

    fn counted(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or(0)
    }

    /// Drains a node as SIGTERM would, and waits for it to exit.
    fn terminate(&mut self, machine: usize) {
        self.drain(machine, true);
        assert!(
            self.run_until(5000, |world| world.cluster.nodes[machine].is_none()),
            "the drain took too long"
        );
    }

    /// Heals all faults and runs the final checks. Returns the surviving messages and whether a
    /// loss was declared.
    #[track_caller]
    fn finish(mut self) -> (Vec<u64>, bool) {
        self.heal();
        self.settle();
        self.check_end();
        (
            self.ledgers[0].model.message_ids(0),
            self.entry().loss.is_some(),
        )
    }
}

fn sorted<const COUNT: usize>(mut machines: [usize; COUNT]) -> [usize; COUNT] {
    machines.sort_unstable();
    machines
}

pub fn failover_follows_the_documented_example<W: Workload>() {
    let (mut world, [n1, n2, n3]) = cluster::<W, 3>(2, Storage::Memory);
    let epoch = world.entry().epoch;
    world.held.chunks = true;

    // 1. The follower holds message 2, and only the owner holds message 3. Neither has a receipt.
    world.mute(n2, n1, FOREVER);
    let request_id = world.send_to(n1, 2);
    world.expect(|world| world.has(n2, 2));
    world.apply_without(n1, n2, 3);
    world.stop(n1, StopMode::Crash);
    assert!(!world.responses.contains_key(&request_id));

    // 2. The election does not change the listed replicas.
    world.expect(|world| world.entry().epoch > epoch);
    assert_eq!(
        world.entry().owner.expect("an owner was elected").process,
        world.cluster.node(n2).process
    );
    assert_eq!(world.in_sync(), sorted([n1, n2]));

    // 3 and 4. The new owner opens only after a temporary replica has replaced the old owner.
    assert_eq!(world.expect_owner(), n2);
    assert_eq!(
        (world.in_sync(), world.temp_replica()),
        (vec![n2], Some(n3))
    );
    assert!(world.has(n2, 2) && !world.has(n2, 3) && !world.has(n3, 1));

    // 5. The senders retry both messages, and message 2 is deduplicated.
    let end = world.replica(n2).end();
    assert_eq!((world.store_at(n2, 2), world.store_at(n2, 3)), (2, 2));
    assert_eq!(world.replica(n2).end(), end + 1);

    // 6. The temporary replica is backfilled.
    world.held.chunks = false;
    world.expect(|world| world.in_sync() == sorted([n2, n3]));
    assert!(world.has(n3, 1));
    assert_eq!(world.finish(), (vec![1, 2, 3], false));
}

pub fn new_owner_adopts_operations_from_an_in_sync_replica<W: Workload>() {
    let (mut world, [owner, ..]) = cluster::<W, 3>(3, Storage::Memory);
    let [next, other] = ring((0..3).filter(|machine| *machine != owner))[..] else {
        panic!("two machines should remain");
    };
    world.held.chunks = true;
    world.apply_without(owner, next, 2);
    world.expect(|world| world.has(other, 2));
    world.stop(owner, StopMode::Crash);
    assert_eq!(world.expect_owner(), next);
    assert!(world.has(next, 2));
    assert_eq!(
        world.in_sync(),
        sorted([next, other]),
        "no replica should be reset"
    );
    assert_eq!(world.finish(), (vec![1, 2], false));
}

pub fn old_owner_discards_operations_that_the_new_owner_lacks<W: Workload>() {
    let (mut world, [owner, replica, _]) = cluster::<W, 3>(2, Storage::Timed);
    world.apply_without(owner, replica, 2);
    world.stop(owner, StopMode::Clean);
    assert_eq!(world.expect_owner(), replica);
    world.store_at(replica, 3);
    assert_eq!(world.finish(), (vec![1, 3], false));
}

pub fn partition_waits_for_absent_replicas<W: Workload>() {
    let (mut world, [owner, replica, ..]) = cluster::<W, 5>(2, Storage::Strict);
    world.stop(owner, StopMode::Crash);
    world.stop(replica, StopMode::Crash);
    world.expect_waiting();
    world.start(replica);
    assert_eq!(world.expect_owner(), replica);
    assert_eq!(world.finish(), (vec![1], false));
}

pub fn rebuilds_from_a_stale_replica_and_a_temp_replica<W: Workload>() {
    let (mut world, [owner, replica, ..]) = cluster::<W, 5>(2, Storage::Strict);
    world.replace(replica);
    assert_eq!(world.store_at(owner, 2), 2);
    world.stop(owner, StopMode::Wipe);
    world.expect_waiting();
    world.start(replica);
    assert_eq!(world.expect_owner(), replica);
    assert_eq!(world.finish(), (vec![1, 2], false));
}

pub fn rebuilds_from_a_former_replica_and_a_temp_replica<W: Workload>() {
    let (mut world, [owner, replica, ..]) = cluster::<W, 5>(2, Storage::Strict);
    world.replace(replica);
    world.store_at(owner, 2);
    world.start(replica);
    world.expect(|world| {
        world
            .cluster
            .node(replica)
            .of(PARTITION)
            .all_replicas()
            .count()
            == 2
    });
    world.store_at(owner, 3);
    world.stop(owner, StopMode::Wipe);
    assert_eq!(world.expect_owner(), replica);
    assert_eq!(world.finish(), (vec![1, 2, 3], false));
}

pub fn former_replica_that_is_ahead_is_not_listed_until_the_rebuild_is_recorded<W: Workload>() {
    let (mut world, [first, second, third]) = cluster::<W, 3>(2, Storage::Strict);
    // The first owner returns as a temporary replica, with message 3 only in its former replica.
    world.store_at(first, 2);
    world.apply_without(first, second, 3);
    world.run_for(100);
    assert_eq!(world.replace(first), third);
    world.start(first);
    world.mute(second, third, FOREVER);
    world.send_request(second, PARTITION, Request::Confirm);
    world.expect(|world| world.temp_replica() == Some(first) && world.open_owner().is_some());

    // The second owner applies message 4 at the same offset, and returns in the middle of the
    // rebuild. Starting it checks that the listed replicas do not conflict.
    world.apply_without(second, first, 4);
    world.stop(second, StopMode::Clean);
    world.held.proposals = Some(Vec::new());
    world.expect(|world| {
        let mut proposals = world.held.proposals.iter().flatten();
        proposals.any(|held| {
            held.partition == PARTITION && matches!(held.kind, EntryChangeKind::Rebuilt { .. })
        })
    });
    world.start(second);
    world.run_for(1);
    world.stop(second, StopMode::Clean);

    world.held.proposals = None;
    assert_eq!(world.expect_owner(), first);
    assert_eq!(world.finish(), (vec![1, 2, 3], false));
}

pub fn unclean_recovery_waits_for_an_absent_former_replica<W: Workload>() {
    let (mut world, [owner, replica, ..]) = cluster::<W, 5>(2, Storage::Strict);
    world.replace(replica);
    world.store_at(owner, 2);
    world.stop(owner, StopMode::Wipe);
    world.start(owner);
    world.expect_waiting();
    world.start(replica);
    assert_eq!(world.finish(), (vec![1, 2], false));
}

pub fn losing_all_replicas_resets_the_partition_and_notifies_readers<W: Workload>() {
    let (mut world, [owner, replica, ..]) = cluster::<W, 5>(2, Storage::Memory);
    world
        .read(owner, PARTITION, 0)
        .expect("the owner serves reads");
    assert_eq!(world.read(owner, PARTITION, 0), Some(true));
    world.stop(owner, StopMode::Crash);
    world.stop(replica, StopMode::Crash);
    world.start(owner);
    world.expect_waiting();
    world.start(replica);
    let owner = world.expect_owner();
    assert_eq!(world.read(owner, PARTITION, 0), Some(false));
    assert_eq!(world.read(owner, PARTITION, 0), Some(true));
    assert_eq!(world.finish(), (vec![], true));
}

pub fn unclean_recovery_uses_the_latest_replica<W: Workload>() {
    let (mut world, [owner, replica, _]) = cluster::<W, 3>(2, Storage::Strict);
    world.disks[owner].back_up();
    world.store_at(owner, 2);
    world.disks[replica].back_up();
    world.store_at(owner, 3);
    world.stop(owner, StopMode::Restore);
    world.stop(replica, StopMode::Restore);
    assert_eq!(world.finish(), (vec![1, 2], true));
}

pub fn falling_back_to_a_former_replica_is_marked_as_a_loss<W: Workload>() {
    let (mut world, [first, second, third]) = cluster::<W, 3>(2, Storage::Strict);
    world.store_at(first, 2);
    world.apply_without(first, second, 3);
    world.run_for(100);
    assert_eq!(world.replace(first), third);
    world.store_at(second, 4);
    world.start(first);
    world.mute(second, third, FOREVER);
    world.send_to(second, 5);
    world.expect(|world| world.temp_replica() == Some(first));
    world.stop(second, StopMode::Wipe);
    world.start(second);
    assert_eq!(world.expect_owner(), first);
    assert_eq!(world.finish(), (vec![1, 2, 3], true));
}

pub fn replica_returning_after_a_loss_is_reset_despite_an_equal_end_offset<W: Workload>() {
    let (mut world, [owner, replica, ..]) = cluster::<W, 5>(2, Storage::Strict);
    let temp_replica = world.replace(replica);
    world.stop(owner, StopMode::Wipe);
    world.run_for(3000);
    world.remove(owner);
    world.remove(replica);
    assert!(!world.run_until(20_000, |world| world.entry().loss.is_some()));
    // The operator abandons both directories, and later finds a snapshot of the follower's.
    world.agreed.mounted.clear();
    assert_eq!(world.expect_owner(), temp_replica);
    world.disks[replica].number += 100;
    world.disks[replica].tokens.clear();
    world.start(replica);
    assert_eq!(world.finish(), (vec![], true));
}

pub fn unclean_recovery_waits_for_the_lease_of_a_removed_owner<W: Workload>() {
    let (mut world, [owner, ..]) = cluster::<W, 3>(1, Storage::Memory);
    let lease_ms = u64::try_from(LEASE.as_millis()).expect("a short lease");
    world.pause(owner, FOREVER);
    world.run_for(2000);
    world.remove(owner);
    assert!(!world.run_until(lease_ms, |world| world.entry().loss.is_some()));
    world.expect(|world| world.entry().loss.is_some());
    let request_ids = [
        world.send_to(owner, 2),
        world.send_request(owner, PARTITION, Request::Confirm),
    ];
    world.run_for(10);
    world.pause(owner, 0);
    for request_id in request_ids {
        assert_ne!(world.expect_response(request_id).outcome, Outcome::Done);
    }
    assert_eq!(world.finish(), (vec![], true));
}

pub fn handoff_leaves_no_outcome_unknown<W: Workload>() {
    let (mut world, [owner, ..]) = cluster::<W, 3>(2, Storage::Memory);
    // Draining the coordinator also causes a Raft election, which can outlast the handoff's pause.
    while world.agreed.coordinator() == Some(&node_id(owner)) {
        world.agreed.depose();
        world.expect(|world| world.agreed.coordinator().is_some());
    }
    world.add_senders();
    world.drain(owner, false);
    world.expect(|world| world.cluster.nodes[owner].is_none());
    assert!(!world.agreed.map().members.contains_key(&node_id(owner)));
    assert_ne!(world.expect_owner(), owner);
    assert!(
        world
            .responses
            .values()
            .all(|response| response.outcome != Outcome::Unknown)
    );
    assert!(!world.finish().1);
}

pub fn cluster_can_be_drained_down_to_one_node<W: Workload>() {
    let (mut world, [first, second, last]) = cluster::<W, 3>(2, Storage::Memory);
    for machine in [first, second] {
        world.drain(machine, false);
        world.expect(|world| world.cluster.nodes[machine].is_none());
    }
    world.settle();
    assert_eq!(world.store_at(last, 2), 1);
    assert_eq!(world.finish(), (vec![1, 2], false));
}

pub fn deposed_owner_commits_and_confirms_nothing_after_a_pause<W: Workload>() {
    let (mut world, [owner, replica, _]) = cluster::<W, 3>(2, Storage::Memory);
    world.pause(owner, FOREVER);
    let requests = [
        Request::Confirm,
        Request::Custom(W::REJECTED),
        Request::Send(message(2)),
    ];
    let request_ids = requests.map(|request| world.send_request(owner, PARTITION, request));
    world.expect(|world| world.open_owner() == Some(replica));
    world.store_at(replica, 3);
    assert!(
        world.cluster.node(owner).has_quorum(world.cluster.now),
        "the lease should still be valid"
    );
    world.pause(owner, 0);
    let outcomes = request_ids.map(|request_id| world.expect_response(request_id).outcome);
    assert_eq!(outcomes, [Outcome::Busy, Outcome::Busy, Outcome::Unknown]);
    assert_eq!(world.finish(), (vec![1, 3], false));
}

pub fn owner_proposes_again_after_a_rejection<W: Workload>() {
    let (mut world, [owner, replica, ..]) = cluster::<W, 5>(2, Storage::Memory);
    world.held.proposals = Some(Vec::new());
    world.stop(replica, StopMode::Crash);
    world.expect(|world| {
        world
            .held
            .proposals
            .iter()
            .flatten()
            .any(|lost| lost.partition == PARTITION)
    });

    // The proposed replica is gone by the time the proposal reaches the map.
    let has_replica = |machine: &usize| {
        world
            .cluster
            .node(*machine)
            .of(PARTITION)
            .replica()
            .is_some()
    };
    let mut others = world
        .cluster
        .running()
        .into_iter()
        .filter(|machine| *machine != owner);
    let proposed = others
        .find(has_replica)
        .expect("another node has a replica");
    let incarnation = |world: &World<W>| world.agreed.map().members[&node_id(proposed)].incarnation;
    let gone = incarnation(&world);
    let before = world.entry().clone();
    world.stop(proposed, StopMode::Crash);
    world.start(proposed);
    world.expect(|world| incarnation(world) != gone);
    world.held.proposals = None;
    world.expect(|world| world.entry().version > before.version);
    assert_eq!(world.entry().listed, before.listed);

    world.expect(|world| !world.in_sync().contains(&replica) && world.in_sync().len() == 2);
    assert_eq!(world.finish(), (vec![1], false));
}

pub fn flushed_write_survives_a_power_cut<W: Workload>() {
    let (mut world, [owner, ..]) = cluster::<W, 3>(2, Storage::Timed);
    let request_id = world.send_request(owner, PARTITION, Request::Custom(W::FLUSHED));
    assert_eq!(world.expect_response(request_id).outcome, Outcome::Done);
    let end = world.replica(owner).end();
    (0..3).for_each(|machine| world.stop(machine, StopMode::Crash));
    (0..3).for_each(|machine| world.start(machine));
    assert_eq!(world.replica(owner).end(), end);
    assert_eq!(world.finish(), (vec![1], true));
}

pub fn power_cut_under_sync_always_loses_nothing<W: Workload>() {
    let (mut world, [owner, ..]) = cluster::<W, 3>(2, Storage::Strict);
    world.store_at(owner, 2);
    (0..3).for_each(|machine| world.stop(machine, StopMode::Crash));
    assert_eq!(world.finish(), (vec![1, 2], false));
}

pub fn killing_every_process_loses_nothing<W: Workload>() {
    for storage in [Storage::Auto, Storage::Timed] {
        let (mut world, [owner, ..]) = cluster::<W, 3>(2, storage);
        (2..5).for_each(|id| _ = world.store_at(owner, id));
        (0..3).for_each(|machine| world.stop(machine, StopMode::Kill));
        assert_eq!(world.finish(), (vec![1, 2, 3, 4], false));
    }
}

pub fn write_with_one_replica_survives_a_power_cut<W: Workload>() {
    let (mut world, [owner, ..]) = cluster::<W, 3>(1, Storage::Auto);
    (2..5).for_each(|id| _ = world.store_at(owner, id));
    world.stop(owner, StopMode::Crash);
    assert_eq!(world.finish().0, [1, 2, 3, 4]);
}

pub fn write_in_flight_is_synced_if_its_owner_becomes_the_only_replica<W: Workload>() {
    let (mut world, [owner, replica, third]) = cluster::<W, 3>(2, Storage::Auto);
    world.setup.min_replicas = MinReplicas::Fixed(1);
    world.setup.replicas = 3;
    world.settle();
    world.cluster.node_mut(owner).sync_due_ms = FOREVER;
    world.mute(owner, replica, 20_000);
    world.mute(owner, third, 20_000);
    assert_eq!(world.store_at(owner, 2), 1);
    world.stop(owner, StopMode::Crash);
    assert_eq!(world.finish().0, [1, 2]);
}

pub fn restarted_node_fetches_only_missed_operations<W: Workload>() {
    for place in 0..2 {
        let (mut world, order) = cluster::<W, 3>(2, Storage::Timed);
        let restarted = order[place];
        let other = order[1 - place];
        world.fill_and_delay_repairs(order[0]);
        world.terminate(restarted);
        assert_eq!(
            (world.in_sync(), world.temp_replica()),
            (vec![other], Some(order[2]))
        );
        assert_eq!(
            (world.open_owner(), world.store_at(other, 2)),
            (Some(other), 2)
        );
        world.run_for(50_000);
        world.start(restarted);
        world.settle();
        assert!(world.has(restarted, 2) && world.counted(RECALLED_BYTES) > 0);
        assert_eq!(world.counted(CHUNK_BYTES), 0);
        assert!(!world.finish().1);
    }
}

pub fn rolled_back_node_fetches_only_missing_messages<W: Workload>() {
    let (mut world, [owner, replica, _]) = cluster::<W, 3>(2, Storage::Timed);
    world.fill_and_delay_repairs(owner);
    world.disks[replica].back_up();
    (2..5).for_each(|id| _ = world.store_at(owner, id));
    world.stop(replica, StopMode::Restore);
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

pub fn repair_delay_depends_on_whether_the_absent_node_has_a_disk<W: Workload>() {
    for (storage, delay) in [(Storage::Strict, 60_000), (Storage::Memory, 10_000)] {
        let (mut world, [owner, replica, third]) = cluster::<W, 3>(2, storage);
        world.fill_and_delay_repairs(owner);
        world.stop(replica, StopMode::Crash);
        world.expect(|world| world.temp_replica() == Some(third));
        assert!(!world.run_until(delay - 2000, |world| world.has(third, 1)));
        assert!(world.run_until(5000, |world| world.in_sync() == sorted([owner, third])));
    }
}

pub fn repair_starts_immediately_after_a_removal_or_for_a_waiting_sender<W: Workload>() {
    for is_removed in [true, false] {
        let (mut world, [owner, replica, ..]) = cluster::<W, 4>(2, Storage::Strict);
        world.fill_and_delay_repairs(owner);
        world.stop(replica, StopMode::Crash);
        world.expect(|world| world.temp_replica().is_some() && world.open_owner().is_some());
        if is_removed {
            world.remove(replica);
        } else {
            let retry = world.send_to(owner, 1);
            assert_eq!(world.expect_response(retry).outcome, Outcome::Unknown);
        }
        assert!(world.run_until(3000, |world| world.in_sync().len() == 2));
    }
}

pub fn restarts_change_neither_the_voters_nor_min_replicas<W: Workload>() {
    let (mut world, [first, second, _]) = cluster::<W, 3>(2, Storage::Timed);
    world.fill_and_delay_repairs(first);
    world.terminate(first);
    world.store_at(second, 2);
    assert_eq!(world.agreed.voters().count(), 3);
    assert_eq!(world.cluster.node(second).placement.min_replicas, 2);
    assert!(!world.finish().1);
}

/// Defines a test for each scenario, running on the given [`Workload`].
#[macro_export]
macro_rules! scenario_tests {
    ($workload:ty) => {
        $crate::scenario_tests!($workload:
            failover_follows_the_documented_example
            new_owner_adopts_operations_from_an_in_sync_replica
            old_owner_discards_operations_that_the_new_owner_lacks
            partition_waits_for_absent_replicas
            rebuilds_from_a_stale_replica_and_a_temp_replica
            rebuilds_from_a_former_replica_and_a_temp_replica
            former_replica_that_is_ahead_is_not_listed_until_the_rebuild_is_recorded
            unclean_recovery_waits_for_an_absent_former_replica
            losing_all_replicas_resets_the_partition_and_notifies_readers
            unclean_recovery_uses_the_latest_replica
            falling_back_to_a_former_replica_is_marked_as_a_loss
            replica_returning_after_a_loss_is_reset_despite_an_equal_end_offset
            unclean_recovery_waits_for_the_lease_of_a_removed_owner
            handoff_leaves_no_outcome_unknown
            cluster_can_be_drained_down_to_one_node
            deposed_owner_commits_and_confirms_nothing_after_a_pause
            owner_proposes_again_after_a_rejection
            flushed_write_survives_a_power_cut
            power_cut_under_sync_always_loses_nothing
            killing_every_process_loses_nothing
            write_with_one_replica_survives_a_power_cut
            write_in_flight_is_synced_if_its_owner_becomes_the_only_replica
            restarted_node_fetches_only_missed_operations
            rolled_back_node_fetches_only_missing_messages
            repair_delay_depends_on_whether_the_absent_node_has_a_disk
            repair_starts_immediately_after_a_removal_or_for_a_waiting_sender
            restarts_change_neither_the_voters_nor_min_replicas
        );
    };
    ($workload:ty: $($name:ident)*) => {
        $(
            #[test]
            fn $name() {
                $crate::scenarios::$name::<$workload>();
            }
        )*
    };
}
