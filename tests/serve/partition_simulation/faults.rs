//! Randomized runs: choosing a configuration, injecting faults, and healing the cluster afterwards.

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_cluster::ring::PartitionId;
use ringpost_common::config::MinReplicas;
use ringpost_map::Removal;
use ringpost_replication::Millis;

use crate::consensus::ConsensusEvent;
use crate::disks::{StopMode, Storage};
use crate::node::{Phase, machine_of, node_id};
use crate::random::Rng;
use crate::workload::Workload;
use crate::world::{Event, Setup, World};

/// Length of the fault injection phase.
const FAULTS_MS: Millis = 45_000;

/// Runs one seed, and returns how often each notable event occurred. Panics if a check fails.
pub fn run<W: Workload>(seed: u64, is_traced: bool) -> BTreeMap<&'static str, u64> {
    let mut rng = Rng::new(seed);
    let machines = rng.choose(&[2, 3, 3, 3, 4, 4, 5, 5, 6]);
    let replicas = rng.choose(&[1, 2, 2, 2, 2, 3, 3]);
    let copies_max = u8::try_from(replicas.min(machines)).expect("fits in a u8");
    let auto = MinReplicas::Auto;
    let one = MinReplicas::Fixed(1);
    let setup = Setup {
        machines,
        replicas,
        min_replicas: rng.choose(&[auto, auto, auto, one, MinReplicas::Fixed(copies_max)]),
        storage: rng.choose(&[
            Storage::Memory,
            Storage::Auto,
            Storage::Auto,
            Storage::Timed,
            Storage::Strict,
        ]),
        latency_ms: rng.choose(&[2, 20, 150]),
        send_interval_ms: rng.choose(&[400, 1000, 4000]),
        chunk_bytes: rng.choose(&[100, 600, 65_536]),
        chunk_delay_ms: rng.choose(&[2, 200, 3000]),
        repair_after_ms: rng.choose(&[Some(0), Some(3000), Some(20_000), None]),
        has_expiry: rng.one_in(5),
        targeted_fault_one_in: rng.choose(&[None, Some(10), Some(40)]),
    };
    // Sometimes leave out the last machine, so that it can join during the run.
    let nodes = machines - usize::from(machines > usize::from(copies_max).max(2) && rng.one_in(3));
    let mut world = World::<W>::new(setup, nodes, rng, is_traced);
    world.agreed.max_absence = world.rng.one_in(4).then_some(Duration::from_secs(5));
    world.settle();
    world.has_faults = true;
    world.agreed.is_unreliable = !world.rng.one_in(4);
    world.add_senders();
    world.after(0, Event::RandomRequest);
    world.after(2000, Event::Fault);
    world.run_for(FAULTS_MS);
    world.heal();
    world.settle();
    if setup.has_expiry {
        assert!(
            world.run_until(60_000, World::has_all_expired),
            "some data never expired"
        );
        world.settle();
    }
    world.check_end();
    world.counts
}

impl<W: Workload> World<W> {
    /// Injects a random fault and schedules the next one.
    pub fn inject_fault(&mut self) {
        let longest = self.rng.choose(&[500, 4000, 9000]);
        let delay = self.rng.below(longest);
        self.after(delay, Event::Fault);
        let one = self.victim();
        let other = self.victim();
        let time = self.duration();
        let all = 0..self.setup.machines;
        match self.rng.below(28) {
            0..8 => self.fail_node(one),
            8 if self.rng.one_in(2) => {
                let stop_mode = self.rng.choose(&[StopMode::Kill, StopMode::Crash]);
                self.log(|| format!("ALL nodes stop: {stop_mode:?}"));
                all.for_each(|machine| self.restart(machine, stop_mode));
            }
            8 | 9 => {
                self.fail_node(one);
                self.fail_node(other);
            }
            10..12 => {
                self.log(|| format!("the connections of n{one} BREAK"));
                all.filter(|machine| *machine != one)
                    .for_each(|machine| self.reconnect(one, machine));
            }
            12 | 13 if one != other => self.block(one, other, time),
            14..17 if one != other => self.mute(one, other, time),
            17 | 18 => self.partition_network(time),
            19 | 20 => {
                self.log(|| format!("gossip SUSPECTS n{one} for {time} ms"));
                for machine in all.filter(|machine| *machine != one) {
                    let until = (self.cluster.now + time) * self.rng.below(2);
                    self.cluster.links[machine][one].suspected_until = until;
                }
            }
            21 | 22 | 25 | 26 => {
                let restarts = !self.rng.one_in(3);
                self.drain(one, restarts);
                self.after(time, Event::Start(one));
            }
            23 => self.remove(one),
            24 if matches!(
                self.setup.min_replicas,
                MinReplicas::Auto | MinReplicas::Fixed(1)
            ) =>
            {
                self.setup.replicas = 1 + self.rng.index(3);
                self.log(|| format!("--replicas is {}", self.setup.replicas));
            }
            _ => {
                self.disks[other].back_up();
                self.start(self.setup.machines - 1);
            }
        }
    }

    /// Picks a machine, preferring those that hold a listed replica.
    fn victim(&mut self) -> usize {
        let partition = PartitionId(u16::from(self.rng.one_in(3)));
        let listed: Vec<usize> = self
            .agreed
            .map()
            .entries
            .of(partition)
            .listed
            .iter()
            .map(|replica| machine_of(&replica.node))
            .collect();
        let listed = self.rng.pick(&listed).filter(|_| !self.rng.one_in(4));
        listed.unwrap_or_else(|| self.rng.index(self.setup.machines))
    }

    /// Picks a fault duration. The longest outlast both a lease and the wait for leases to expire.
    fn duration(&mut self) -> Millis {
        let longest = self.rng.choose(&[1000, 3000, 3000, 7000, 7000, 25_000]);
        1 + self.rng.below(longest)
    }

    /// Stops, pauses or isolates the process on a machine.
    pub fn fail_node(&mut self, machine: usize) {
        let time = self.duration();
        match self.rng.below(18) {
            0..3 => self.restart(machine, StopMode::Kill),
            3..6 => self.restart(machine, StopMode::Crash),
            6 => self.restart(machine, StopMode::Clean),
            7 => self.restart(machine, StopMode::Damage),
            8 => self.restart(machine, StopMode::Wipe),
            9 => self.restart(machine, StopMode::Restore),
            10..14 => self.pause(machine, time),
            14 | 15 if self.setup.storage != Storage::Memory => self.unmount(machine, time),
            _ => {
                for other in (0..self.setup.machines).filter(|other| *other != machine) {
                    self.block(machine, other, time);
                    self.block(other, machine, time);
                }
            }
        }
    }

    /// Occasionally schedules a fault on a node that is in the middle of a map change.
    pub fn maybe_fail_node(&mut self, machine: usize) {
        if self
            .setup
            .targeted_fault_one_in
            .is_some_and(|count| self.rng.one_in(count))
        {
            let delay = self.rng.below(2) * self.rng.below(200);
            self.after(delay, Event::FailNode(machine));
        }
    }

    /// Occasionally follows a Raft event with a fault on the coordinator or on a likely replica.
    pub fn maybe_fail_after(&mut self, news: &ConsensusEvent) {
        let machine = match news {
            ConsensusEvent::Elected(node) | ConsensusEvent::Decided(node) => machine_of(node),
            ConsensusEvent::Applied { change: None, .. } => return,
            ConsensusEvent::Applied { .. } | ConsensusEvent::Bootstrapped { .. } => self.victim(),
        };
        self.maybe_fail_node(machine);
    }

    fn restart(&mut self, machine: usize, stop_mode: StopMode) {
        self.stop(machine, stop_mode);
        let delay = self.duration();
        self.after(delay, Event::Start(machine));
    }

    /// Restarts a node on an empty directory, and remounts the real one after `time`.
    fn unmount(&mut self, machine: usize, time: Millis) {
        let stop_mode = self.rng.choose(&[StopMode::Clean, StopMode::Crash]);
        self.stop(machine, stop_mode);
        let disk = &mut self.disks[machine];
        if self.cluster.nodes[machine].is_none() && disk.unmounted.is_none() {
            let real = std::mem::take(disk);
            let directory = real.number.wrapping_add(machine as u64);
            self.agreed.unmounted.insert(node_id(machine), directory);
            (disk.number, disk.unmounted) = (self.rng.next(), Some(Box::new(real)));
            self.log(|| format!("n{machine} is UNMOUNTED for {time} ms"));
            self.after(time, Event::Remount(machine));
        }
        self.start(machine);
    }

    pub fn remount(&mut self, machine: usize) {
        if self.disks[machine].unmounted.is_none() {
            return;
        }
        self.stop(machine, StopMode::Clean);
        if self.cluster.nodes[machine].is_some() {
            return self.after(1, Event::Remount(machine));
        }
        self.disks[machine] = *self.disks[machine].unmounted.take().expect("checked above");
        self.agreed.unmounted.remove(&node_id(machine));
        self.count("late volumes");
        self.start(machine);
    }

    /// Removes a member, as an operator would. If the node is still running, it rejoins.
    pub fn remove(&mut self, machine: usize) {
        let record = self
            .agreed
            .map()
            .removal(&node_id(machine), Removal::Operator);
        if let (Some(record), Some(coordinator)) = (record, self.agreed.coordinator()) {
            self.submit(machine_of(coordinator), record);
        }
    }

    fn partition_network(&mut self, time: Millis) {
        let sides = self.rng.next();
        let is_one_way = self.rng.one_in(4);
        let is_first_side = |machine: &usize| (sides >> machine) & 1 == 1;
        for one in (0..self.setup.machines).filter(is_first_side) {
            for other in (0..self.setup.machines).filter(|other| !is_first_side(other)) {
                self.block(one, other, time);
                if !is_one_way {
                    self.block(other, one, time);
                }
            }
        }
    }

    /// Drops all traffic from one machine to another for `time`.
    fn block(&mut self, from: usize, to: usize, time: Millis) {
        self.log(|| format!("n{from} to n{to} is BLOCKED for {time} ms"));
        self.cluster.links[from][to].blocked_until = self.cluster.now + time;
        self.after(time, Event::Reconnect(from, to));
    }

    /// Like [`Self::block`], but lets gossip and Raft traffic through.
    pub fn mute(&mut self, from: usize, to: usize, time: Millis) {
        self.log(|| format!("n{from} to n{to} is MUTED for {time} ms"));
        self.cluster.links[from][to].muted_until = self.cluster.now + time;
        self.after(time, Event::Reconnect(from, to));
    }

    /// Ends all faults and starts the nodes that the cluster needs. Each sender finishes its
    /// current message and sends one more.
    pub fn heal(&mut self) {
        self.log(|| "all faults END".to_owned());
        (self.has_faults, self.agreed.is_unreliable) = (false, false);
        (self.held.chunks, self.held.proposals) = (false, None);
        (self.setup.chunk_bytes, self.setup.chunk_delay_ms) = (self.setup.chunk_bytes.max(600), 50);
        self.senders
            .iter_mut()
            .for_each(|sender| sender.remaining = 2);
        let now = self.cluster.now;
        let machines = self.setup.machines;
        for from in 0..machines {
            for to in 0..machines {
                let link = &mut self.cluster.links[from][to];
                let was_closed = now < link.blocked_until.max(link.muted_until);
                (link.blocked_until, link.muted_until, link.suspected_until) = (0, 0, 0);
                if was_closed {
                    self.reconnect(from, to);
                }
            }
            self.pause(from, 0);
            self.remount(from);
        }
        let is_draining = |world: &Self| {
            let mut nodes = world.cluster.nodes.iter().flatten();
            nodes.any(|node| node.phase != Phase::Running)
        };
        self.run_until(20_000, |world| !is_draining(world));
        self.run_for(1);
        let map = self.agreed.map();
        let can_shrink =
            self.agreed.coordinator().is_some() && self.setup.min_replicas == MinReplicas::Auto;
        let is_expected = |machine: &usize| {
            let node = node_id(*machine);
            !can_shrink
                || map.directories_of(&node).next().is_some()
                || self.agreed.voters().any(|voter| *voter == node)
        };
        for machine in (0..machines).filter(is_expected).collect::<Vec<_>>() {
            self.start(machine);
        }
    }
}
