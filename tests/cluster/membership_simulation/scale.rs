//! Takes clusters of different sizes through one scenario, checks them against the same bounds, and
//! prints what it measured.
//!
//! Set `RINGPOST_SIM_NODES=100,1000` to choose the sizes. Large ones need an optimized build.

use std::fmt::Display;
use std::time::{Duration, Instant};

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use ringpost_cluster::ring::Ring;
use ringpost_common::rpc::encode;

use super::cluster::{Cluster, Written};
use super::secs;
use super::world::Traffic;

const DEFAULT_SIZES: &str = "30";
/// How long gossip keeps retransmitting updates after all nodes have received them.
const RETRANSMISSION_TIME: Duration = secs(2);
const IDLE_SECS: usize = 6;
/// What an idle node may send per second on average, at any cluster size. It sends four probes,
/// starts two exchanges, and responds to as many of each.
const IDLE_PACKETS_MAX: usize = 13;
const IDLE_BYTES_MAX: usize = 1200;

#[test]
fn detection_time_and_idle_traffic_stay_bounded_as_the_cluster_grows() {
    let sizes = std::env::var("RINGPOST_SIM_NODES").unwrap_or_else(|_| DEFAULT_SIZES.to_owned());
    let seed = std::env::var("RINGPOST_SIM_SEED").map_or(1, |seed| seed.parse().expect("a number"));
    for size in sizes.split(',') {
        println!("{size} nodes, seed {seed}");
        let mut run = Run::new(size.parse().expect("a number"), seed);
        run.start_together();
        run.stay_idle();
        run.describe_map();
        run.pause_some();
        run.crash_one();
        run.crash_a_tenth();
        run.add_one();
    }
}

fn report(name: &str, value: impl Display) {
    println!("  {name:<50}{value}");
}

/// How long each layer may take to converge after an event.
struct Bounds {
    /// Until every view lists exactly the running nodes.
    gossip: Duration,
    /// Until every partition that has a running replica also has a running owner.
    owners: Duration,
    /// Until every node has joined the map, and the map matches the ring.
    balance: Duration,
}

struct Run {
    cluster: Cluster,
    size: usize,
    rng: StdRng,
}

impl Run {
    fn new(size: usize, seed: u64) -> Self {
        Self {
            // The extra machine is for the node that joins last.
            cluster: Cluster::new(size + 1, seed),
            size,
            rng: StdRng::seed_from_u64(seed),
        }
    }

    fn start_together(&mut self) {
        for machine in 0..self.size {
            self.cluster.start(machine);
        }
        let bounds = Bounds {
            gossip: secs(5),
            owners: secs(5),
            balance: secs(6),
        };
        self.converge("start", &bounds);
        assert_eq!(self.cluster.map().members.len(), self.size);
        assert_eq!(self.cluster.unserved_partitions(), 0);
        // Each node has an update about every other node, which can take several packets.
        self.wait(2 * RETRANSMISSION_TIME);
    }

    fn stay_idle(&mut self) {
        let world = &mut self.cluster.nodes.world;
        let machines = 0..self.size;
        world.traffic = machines.map(|at| (at, Traffic::default())).collect();
        self.cluster.written = Written::default();
        self.wait(secs(IDLE_SECS as u64));
        assert_eq!(self.cluster.written.records, 0, "an idle map has changed");

        let traffic = std::mem::take(&mut self.cluster.nodes.world.traffic);
        let mean_rate = |of: fn(&Traffic) -> usize| {
            let total: usize = traffic.values().map(of).sum();
            let node_secs = self.size * IDLE_SECS;
            (total + node_secs / 2) / node_secs
        };
        let packets = mean_rate(|sent| sent.packets);
        let bytes = mean_rate(|sent| sent.bytes);
        let sent = format!("{packets} packets, {bytes} bytes");
        report("idle: sent per node and second", sent);
        assert!(packets <= IDLE_PACKETS_MAX && bytes <= IDLE_BYTES_MAX);
    }

    fn describe_map(&self) {
        let snapshot_bytes = encode(self.cluster.map()).len();
        report("map: snapshot", format!("{snapshot_bytes} bytes"));

        let mut counts = self.cluster.partitions_per_member();
        counts.sort_unstable();
        let (min, max) = (counts[0], counts[counts.len() - 1]);
        let without = counts.partition_point(|count| *count == 0);
        let spread = format!("{min} to {max}; {without} nodes own none");
        report("map: partitions per node", spread);

        let view = self.cluster.coordinator_view().expect("a coordinator");
        let nodes = view.ring.nodes.clone();
        let started = Instant::now();
        let ring = Ring::build(view.seed, view.partitions, nodes);
        let build_time = started.elapsed();
        assert_eq!(ring.digest, view.ring.digest);
        report("ring: build, in real time", format!("{build_time:.0?}"));
    }

    /// Provokes suspicions, whose refutations must cross the cluster before they expire.
    fn pause_some(&mut self) {
        let paused = (0..self.size).sample(&mut self.rng, self.size.div_ceil(100));
        self.cluster.nodes.world.loss = 0.01;
        for machine in &paused {
            self.cluster.nodes.world.pause(*machine);
        }
        self.wait(secs(1));
        for machine in &paused {
            self.cluster.nodes.world.resume(*machine);
        }
        self.wait(secs(2));
        self.cluster.nodes.world.loss = 0.0;
        self.wait(RETRANSMISSION_TIME);
    }

    fn crash_one(&mut self) {
        self.crash(1);
        let bounds = Bounds {
            gossip: secs(5),
            owners: secs(5),
            balance: secs(6),
        };
        self.converge("one crash", &bounds);
        assert_eq!(self.cluster.unserved_partitions(), 0);
        self.wait(RETRANSMISSION_TIME);
    }

    fn crash_a_tenth(&mut self) {
        self.crash(self.size / 10);
        // Probe targets are random, so the last of many failures is found later than a single one.
        let bounds = Bounds {
            gossip: secs(10),
            owners: secs(10),
            balance: secs(11),
        };
        self.converge("a tenth crash", &bounds);
        let stranded = self.cluster.stranded_partitions();
        report("a tenth crash: partitions with no replica up", stranded);
        self.wait(RETRANSMISSION_TIME);
    }

    fn add_one(&mut self) {
        self.cluster.start(self.size);
        let bounds = Bounds {
            gossip: secs(3),
            owners: secs(3),
            balance: secs(4),
        };
        self.converge("one join", &bounds);
    }

    fn crash(&mut self, count: usize) {
        let machines = self.cluster.ordinary_machines();
        for machine in machines.sample(&mut self.rng, count) {
            self.cluster.crash(*machine);
        }
    }

    /// Runs until all layers have converged at the same time, and reports when each last did so.
    fn converge(&mut self, event: &str, bounds: &Bounds) {
        let start = self.cluster.now();
        self.cluster.written = Written::default();
        let (mut gossip, mut owners) = (None, None);
        let (gossip, owners, balance) = loop {
            self.step();
            let cluster = &mut self.cluster;
            let elapsed = cluster.now().abs_diff(start);
            let agreement = cluster.nodes.world.all_agree();
            let ownerless = cluster.unserved_partitions() - cluster.stranded_partitions();
            gossip = agreement.is_ok().then(|| gossip.unwrap_or(elapsed));
            owners = (ownerless == 0).then(|| owners.unwrap_or(elapsed));
            if let Some((gossip, owners)) = gossip.zip(owners)
                && cluster.is_balanced()
            {
                break (gossip, owners, elapsed);
            }
            assert!(
                elapsed < bounds.balance,
                "{event}: not balanced after {elapsed:?}; {ownerless} partitions have no owner; \
                 gossip: {agreement:?}"
            );
        };
        let Written { records, bytes } = self.cluster.written;
        let times = format!("{gossip:.2?}, {owners:.2?}, {balance:.2?}");
        report(&format!("{event}: views agree, all owned, balanced"), times);
        let written = format!("{records}, {bytes} bytes");
        report(&format!("{event}: map records"), written);
        assert!(gossip <= bounds.gossip, "{event}: the views agreed late");
        assert!(owners <= bounds.owners, "{event}: owners were elected late");
    }

    fn wait(&mut self, time: Duration) {
        let until = self.cluster.now() + time;
        while self.cluster.now() < until {
            self.step();
        }
    }

    fn step(&mut self) {
        self.cluster.step();
        if let Some(first) = self.cluster.nodes.world.false_downs.first() {
            panic!("a running node was declared down: {first}");
        }
    }
}
