//! Randomly generated scenarios. A scenario is plain data that describes a cluster, its clients,
//! and a schedule of faults.

use std::fmt;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use ringpost::config::{DiskSync, MinReplicas};
use ringpost_cluster::ring::Partitions;

use super::ledger::Target;

/// One millisecond. All simulated times are in microseconds.
pub const MS: u64 = 1_000;
/// One second.
pub const SECOND: u64 = 1_000 * MS;

/// What happens to a machine's data directory in a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFate {
    Intact,
    Lost,
    /// The directory is rolled back to an earlier state.
    Old,
}

/// A fault or other change to the cluster. Nodes are identified by their machine's index.
#[derive(Debug, Clone)]
pub enum Fault {
    /// A node crashes, and optionally restarts after a delay.
    Crash {
        machine: usize,
        /// The machine loses power, so its peers do not see the connections close.
        silent: bool,
        disk: DiskFate,
        restart: Option<u64>,
    },
    /// The coordinator crashes and later restarts. With `is_deciding`, the crash happens just after
    /// it submits its next decision.
    CoordinatorCrash { is_deciding: bool, restart: u64 },
    /// Every node in a zone loses power, and restarts after a delay.
    ZoneFails { zone: usize, restart: u64 },
    /// Every node is killed and restarts.
    KillAll,
    /// A backend removes messages.
    Removal,
    /// A node's process is paused for a while.
    Pause { machine: usize, time: u64 },
    /// The streams from one node to another break.
    Break { from: usize, to: usize },
    /// Messages from one node to another have extra latency for a while.
    Slow {
        from: usize,
        to: usize,
        latency: u64,
        time: u64,
    },
    /// All traffic on these routes, given as `(from, to)` pairs, is blocked for a while.
    Block {
        routes: Vec<(usize, usize)>,
        time: u64,
    },
    /// A peer falsely reports a live node as down.
    FalseDown { machine: usize },
    /// A node starts on a machine, unless one is already running there.
    Start { machine: usize },
    /// A node drains and exits, and optionally restarts after a delay.
    Drain {
        machine: usize,
        restart: Option<u64>,
    },
    /// Gossip to a node is delayed for a while.
    Late { machine: usize, by: u64, time: u64 },
    /// A node reports itself as slow for a while, and so leaves the ring if the cluster can spare
    /// it.
    Unstable { machine: usize, time: u64 },
    /// Most clients send more than the nodes can store for a while.
    Flood { time: u64 },
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Crash {
                machine,
                silent,
                disk,
                restart,
            } => {
                let how = if *silent { "loses power" } else { "crashes" };
                write!(f, "m{machine} {how} ({disk:?})")?;
                restart.map_or(Ok(()), |after| {
                    write!(f, " and restarts after {} ms", after / MS)
                })
            }
            Self::CoordinatorCrash { is_deciding, .. } => {
                write!(f, "the coordinator crashes, at a decision: {is_deciding}")
            }
            Self::ZoneFails { zone, restart } => {
                write!(f, "zone {zone} fails for {} ms", restart / MS)
            }
            Self::KillAll => f.write_str("all nodes are killed"),
            Self::Removal => f.write_str("a backend removes messages"),
            Self::Pause { machine, time } => write!(f, "m{machine} pauses for {} ms", time / MS),
            Self::Break { from, to } => write!(f, "the stream from m{from} to m{to} breaks"),
            Self::Slow {
                from,
                to,
                latency,
                time,
            } => write!(
                f,
                "latency from m{from} to m{to} rises by {} ms for {} ms",
                latency / MS,
                time / MS
            ),
            Self::Block { routes, time } => {
                write!(f, "{routes:?} are blocked for {} ms", time / MS)
            }
            Self::FalseDown { machine } => write!(f, "m{machine} is reported as down"),
            Self::Start { machine } => write!(f, "m{machine} starts"),
            Self::Drain { machine, restart } => {
                write!(f, "m{machine} drains")?;
                restart.map_or(Ok(()), |after| {
                    write!(f, " and restarts after {} ms", after / MS)
                })
            }
            Self::Unstable { machine, time } => {
                write!(f, "m{machine} is unstable for {} ms", time / MS)
            }
            Self::Flood { time } => write!(f, "clients flood the nodes for {} ms", time / MS),
            Self::Late { machine, by, time } => write!(
                f,
                "gossip to m{machine} is delayed by {} ms for {} ms",
                by / MS,
                time / MS
            ),
        }
    }
}

impl Fault {
    /// Returns how long the fault may stall replication, or `None` if nodes notice it immediately.
    fn stall_duration(&self) -> Option<u64> {
        match self {
            Self::Pause { time, .. } | Self::Slow { time, .. } | Self::Block { time, .. } => {
                Some((*time).max(MS))
            }
            Self::Crash { .. }
            | Self::CoordinatorCrash { .. }
            | Self::ZoneFails { .. }
            | Self::KillAll
            | Self::Removal
            | Self::Break { .. }
            | Self::FalseDown { .. }
            | Self::Start { .. }
            | Self::Drain { .. }
            | Self::Unstable { .. }
            | Self::Flood { .. }
            | Self::Late { .. } => None,
        }
    }
}

/// What the clients in a scenario do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    /// Clients join rooms and send to users and rooms.
    Messages,
    /// Clients are members of conversations, and change their messages after sending them.
    Conversations,
    /// Like `Conversations`, but in a short run with few nodes and a few very active users.
    DenseConversations,
}

/// A cluster, its clients, and a schedule of faults.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Scenario {
    /// Number of machines that run a node from the start. The rest may join later.
    pub nodes: usize,
    pub machines: usize,
    pub replicas: usize,
    pub min_replicas: MinReplicas,
    /// Number of zones, or 0 for none. Machines are assigned to zones round-robin.
    pub zones: usize,
    pub users: usize,
    /// Maximum number of messages in an inbox.
    pub inbox_max: usize,
    /// Number of rooms without members, which clients can join.
    pub rooms: usize,
    /// Number of conversations. A scenario has either rooms or conversations, never both.
    pub conversations: usize,
    /// See [`Workload::DenseConversations`].
    pub is_dense: bool,
    /// Whether nodes have data directories.
    pub has_disks: bool,
    /// `--sync`, if they do.
    pub sync: DiskSync,
    /// Whether nodes are configured with a webhook and an archive.
    pub has_feed: bool,
    /// Whether failovers of the archive's database lose transactions.
    pub has_rollbacks: bool,
    /// The value of `--passivate-after`, if it is short enough to passivate rooms during a run.
    pub passivate_after: Option<u64>,
    /// The value of `--max-rooms-per-user`.
    pub user_rooms_max: usize,
    /// Maximum number of messages in a room.
    pub room_max: usize,
    /// Each node's memory limit for replicas, in bytes.
    pub memory: usize,
    /// One in this many messages is large.
    pub large_one_in: usize,
    /// Size of a large body, in bytes.
    pub large_bytes: usize,
    /// Each machine's total inbound bandwidth, in bytes per second.
    pub bandwidth: u64,
    /// How long a node tries to deliver a message before failing it.
    pub request_timeout: u64,
    /// If set, a node crashes only when the others retain a quorum and all data, so the map must
    /// never declare a loss.
    pub lossless: bool,
    /// Whether map records and their results are sometimes lost, duplicated or delayed by seconds.
    pub has_unreliable_log: bool,
    /// The value of `--max-absence`, if it is short enough to remove members during a run.
    pub max_absence: Option<u64>,
    /// The value of `--repair-after`.
    pub repair_after: u64,
    /// When fault injection ends.
    pub end: u64,
    pub faults: Vec<(u64, Fault)>,
}

/// An inbox limit that clients sometimes reach.
const INBOX_SMALL: usize = 8;
/// A room limit that causes messages to be dropped early.
const ROOM_SMALL: usize = 8;
/// A body size that nearly fills a chunk, in bytes.
const BODY_LARGE: usize = 60_000;
/// 10 Gbit/s, in bytes per second.
pub const BANDWIDTH_HIGH: u64 = 1_250_000_000;
/// 100 Mbit/s, in bytes per second.
pub const BANDWIDTH_MODEST: u64 = 12_500_000;
/// A memory limit that is never reached, in bytes.
pub const MEMORY_AMPLE: usize = 1 << 32;

impl Scenario {
    /// Returns the partition count: 16, or 4 for conversations, which use fewer streams.
    ///
    /// The count is low so that most partitions hold several streams, and because even an empty
    /// partition costs time on every tick.
    pub fn partitions(&self) -> Partitions {
        Partitions(if self.conversations > 0 { 2 } else { 4 })
    }

    /// Returns all rooms and inboxes.
    pub fn streams(&self) -> impl Iterator<Item = Target> + use<> {
        let rooms = (0..self.rooms.max(self.conversations)).map(Target::Room);
        rooms.chain((0..self.users).map(Target::User))
    }

    /// Returns the user that removals erase in conversation scenarios. This user reacts but sends
    /// no stored messages, because the model does not cover erased messages.
    pub fn erasable_user(&self) -> Option<usize> {
        (self.conversations > 0).then(|| self.users - 1)
    }

    /// Returns whether inboxes may fill up and drop acked messages.
    pub fn may_fill(&self) -> bool {
        self.inbox_max == INBOX_SMALL || self.memory < MEMORY_AMPLE
    }

    /// Returns whether large bodies are common enough that a backfill takes many chunks.
    pub fn has_large_bodies(&self) -> bool {
        self.large_bytes == BODY_LARGE
    }

    /// Returns whether rooms may drop messages that a client has not received yet.
    pub fn rooms_may_drop(&self) -> bool {
        self.room_max == ROOM_SMALL || self.memory < MEMORY_AMPLE
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} nodes, {} replicas, min-replicas {:?}, {} zones, {} users, inboxes of {}, \
             {} rooms and {} conversations of {}, disks: {}, sync: {:?}, lossless: {}, \
             unreliable log: {}, max-absence: {:?}, repair-after: {}, {} bytes of memory, \
             one in {} bodies of {} bytes, {} bytes per second",
            self.nodes,
            self.replicas,
            self.min_replicas,
            self.zones,
            self.users,
            self.inbox_max,
            self.rooms,
            self.conversations,
            self.room_max,
            self.has_disks,
            self.sync,
            self.lossless,
            self.has_unreliable_log,
            self.max_absence,
            self.repair_after,
            self.memory,
            self.large_one_in,
            self.large_bytes,
            self.bandwidth
        )?;
        if self.has_feed {
            write!(
                f,
                ", an archive with rollbacks: {}, passivate-after: {:?}, {} rooms per user",
                self.has_rollbacks, self.passivate_after, self.user_rooms_max
            )?;
        }
        for (at, fault) in &self.faults {
            write!(f, "\n    {:>6} ms: {fault}", at / MS)?;
        }
        Ok(())
    }
}

impl Scenario {
    /// Generates a random scenario.
    pub fn random(workload: Workload, rng: &mut StdRng) -> Self {
        let is_dense = workload == Workload::DenseConversations;
        let (nodes_max, spare_max, seconds) = if is_dense {
            (3, 1, 8..=9)
        } else {
            (7, 2, 12..=40)
        };
        let nodes = rng.random_range(3..=nodes_max);
        let machines = nodes + rng.random_range(0..=spare_max);
        let long_faults = rng.random_bool(0.6);
        let lossless = rng.random_bool(0.7);
        let end = rng.random_range(seconds) * SECOND;
        let mut scenario = Self {
            nodes,
            machines,
            replicas: *[1, 2, 2, 2, 2, 2, 2, 3, 3].choose(rng).unwrap_or(&2),
            users: rng.random_range(8..=30),
            inbox_max: if rng.random_bool(0.15) {
                INBOX_SMALL
            } else {
                10_000
            },
            min_replicas: MinReplicas::Fixed(1),
            zones: 0,
            rooms: 0,
            conversations: 0,
            is_dense,
            has_disks: rng.random_bool(0.4),
            sync: if rng.random_bool(0.7) {
                DiskSync::Auto
            } else {
                DiskSync::Always
            },
            has_feed: false,
            has_rollbacks: false,
            passivate_after: None,
            user_rooms_max: 2000,
            room_max: 10_000,
            memory: MEMORY_AMPLE,
            large_one_in: 50,
            large_bytes: 20_000,
            bandwidth: BANDWIDTH_HIGH,
            request_timeout: *[15, 15, 5].choose(rng).unwrap_or(&15) * SECOND,
            lossless,
            has_unreliable_log: rng.random_bool(0.3),
            max_absence: (!lossless && rng.random_bool(0.4)).then_some(5 * SECOND),
            repair_after: *[0, 3, 10].choose(rng).unwrap_or(&0) * SECOND,
            end,
            faults: Vec::new(),
        };
        let mut at = rng.random_range(2 * SECOND..if is_dense { 3 } else { 5 } * SECOND);
        for machine in nodes..machines {
            let at = rng.random_range(2 * SECOND..end);
            scenario.faults.push((at, Fault::Start { machine }));
        }
        // Faults come in bursts, because overlapping faults are the hardest to handle. With
        // `churn`, nodes only start and stop, each before the cluster has settled from the last.
        let churn = rng.random_bool(0.25);
        let (within, between) = if churn || is_dense {
            (600, 1500)
        } else {
            (1500, 6000)
        };
        while at < end {
            for _ in 0..rng.random_range(1..=3) {
                let fault = scenario.fault(rng, churn, long_faults);
                if let Some(time) = fault.stall_duration()
                    && rng.random_bool(0.4)
                {
                    // Crash a node while it may be waiting for the stalled one.
                    let crash = scenario.crash(rng);
                    scenario
                        .faults
                        .push((at + rng.random_range(0..time), crash));
                }
                scenario.faults.push((at, fault));
                at += rng.random_range(0..within * MS);
            }
            at += rng.random_range(0..between * MS);
        }
        if rng.random_bool(0.2) {
            scenario.flap(rng);
        }
        if rng.random_bool(0.6) {
            scenario.rooms = rng.random_range(1..=3);
            if rng.random_bool(0.25) {
                scenario.room_max = ROOM_SMALL;
            }
        }
        scenario.vary_storage(rng);
        if workload != Workload::Messages {
            scenario.use_conversations(rng);
        } else if !scenario.has_large_bodies() && rng.random_bool(0.15) {
            let at = rng.random_range(3..8);
            let time = rng.random_range(3..6);
            let flood = Fault::Flood {
                time: time * SECOND,
            };
            scenario.faults.push((at * SECOND, flood));
        }
        scenario.destabilize(rng);
        scenario.faults.sort_by_key(|(at, _)| *at);
        scenario.faults.retain(|(at, _)| *at < end);
        scenario
    }

    /// Randomly adds memory pressure or large bodies, `--min-replicas auto`, zone failures, power
    /// cuts and removals.
    fn vary_storage(&mut self, rng: &mut StdRng) {
        match rng.random_range(0..10) {
            0 | 1 => self.memory = rng.random_range(150_000..600_000),
            2 => (self.large_one_in, self.large_bytes) = (12, BODY_LARGE),
            _ => {}
        }
        if self.replicas > 1 && rng.random_bool(0.5) {
            self.min_replicas = MinReplicas::Auto;
        }
        if self.replicas > 1 && rng.random_bool(0.3) {
            self.zones = rng.random_range(2..=3);
            let fault = Fault::ZoneFails {
                zone: rng.random_range(0..self.zones),
                restart: rng.random_range(0..9 * SECOND),
            };
            self.faults
                .push((rng.random_range(2 * SECOND..self.end), fault));
        }
        if self.has_disks {
            for _ in 0..rng.random_range(0..=2) {
                let at = rng.random_range(3 * SECOND..self.end - 4 * SECOND);
                self.faults.push((at, Fault::KillAll));
            }
        }
        if rng.random_bool(0.4) {
            for _ in 0..rng.random_range(1..=8) {
                self.faults
                    .push((rng.random_range(2 * SECOND..self.end), Fault::Removal));
            }
        }
    }

    /// Makes any number of nodes report themselves as unstable for a while.
    fn destabilize(&mut self, rng: &mut StdRng) {
        while rng.random_bool(0.3) {
            let at = rng.random_range(2 * SECOND..self.end);
            let machine = rng.random_range(0..self.machines);
            let time = rng.random_range(0..self.end - at);
            self.faults.push((at, Fault::Unstable { machine, time }));
        }
    }

    /// Adds a webhook and an archive. Most conversations are then passivated whenever possible.
    pub fn use_feed(&mut self, rng: &mut StdRng) {
        self.has_feed = true;
        self.has_rollbacks = rng.random_bool(0.4);
        if self.conversations == 0 || rng.random_bool(0.15) {
            return;
        }
        let longest = if rng.random() { 300 * MS } else { 2 * SECOND };
        self.passivate_after = Some(rng.random_range(50 * MS..longest));
        if rng.random_bool(0.25) {
            self.user_rooms_max = rng.random_range(1..=2);
        }
        if !self.has_large_bodies() && rng.random_bool(0.1) {
            self.memory = rng.random_range(100_000..200_000);
        }
    }

    /// Replaces the scenario's rooms with conversations.
    fn use_conversations(&mut self, rng: &mut StdRng) {
        (self.rooms, self.conversations) = (0, rng.random_range(1..=3));
        self.users = rng.random_range(3..=8);
        if self.is_dense {
            (self.conversations, self.users) = (
                1 + usize::from(rng.random_bool(0.25)),
                rng.random_range(3..=4),
            );
            // Otherwise a short run would rarely drop a message.
            if rng.random_bool(0.25) {
                self.room_max = ROOM_SMALL;
            }
        }
    }

    /// Makes a group of nodes repeatedly drain together just after rejoining. The next owner may
    /// then hold a replica that predates their return.
    fn flap(&mut self, rng: &mut StdRng) {
        let first = rng.random_range(0..self.machines);
        let together = rng.random_range(1..=self.replicas.min(self.machines - 2));
        let mut at = rng.random_range(2 * SECOND..5 * SECOND);
        while at < self.end {
            for next in 0..together {
                let fault = Fault::Drain {
                    machine: (first + next) % self.machines,
                    restart: Some(rng.random_range(0..50 * MS)),
                };
                self.faults.push((at + rng.random_range(0..50 * MS), fault));
            }
            at += rng.random_range(300 * MS..3 * SECOND);
        }
    }

    /// Picks a random fault. Only with `long_faults` can it cause a live node to be reported as
    /// down.
    fn fault(&self, rng: &mut StdRng, churn: bool, long_faults: bool) -> Fault {
        let machine = rng.random_range(0..self.machines);
        let to = (machine + rng.random_range(1..self.machines)) % self.machines;
        let kinds = if long_faults { 16 } else { 10 };
        let kind = if churn {
            *[0, 6, 6, 7].choose(rng).unwrap_or(&0)
        } else {
            rng.random_range(0..kinds)
        };
        match kind {
            0 | 1 => self.crash(rng),
            2 => Fault::Pause {
                machine,
                time: rng.random_range(300 * MS..1500 * MS),
            },
            3 => Fault::Break { from: machine, to },
            4 => Fault::Slow {
                from: machine,
                to,
                latency: rng.random_range(20 * MS..600 * MS),
                time: rng.random_range(0..4 * SECOND),
            },
            5 => Fault::Block {
                routes: vec![(machine, to), (to, machine)],
                time: rng.random_range(0..1500 * MS),
            },
            6 => Fault::Start { machine },
            7 => Fault::Drain {
                machine,
                restart: rng.random_bool(0.4).then(|| rng.random_range(0..SECOND)),
            },
            8 => Fault::CoordinatorCrash {
                is_deciding: rng.random(),
                restart: rng.random_range(0..5 * SECOND),
            },
            9 => Fault::Late {
                machine,
                by: rng.random_range(500 * MS..1500 * MS),
                time: rng.random_range(SECOND..4 * SECOND),
            },
            10 | 11 => Fault::Pause {
                machine,
                time: long_time(rng),
            },
            12 => Fault::FalseDown { machine },
            13 => Fault::Block {
                routes: vec![(machine, to)],
                time: long_time(rng),
            },
            _ => self.partition(rng),
        }
    }

    fn crash(&self, rng: &mut StdRng) -> Fault {
        Fault::Crash {
            machine: rng.random_range(0..self.machines),
            silent: rng.random(),
            disk: match rng.random_range(0..4) {
                0 if self.has_disks => DiskFate::Lost,
                1 if self.has_disks => DiskFate::Old,
                _ => DiskFate::Intact,
            },
            restart: match rng.random_range(0..4) {
                0 => None,
                1 | 2 => Some(rng.random_range(0..300 * MS)),
                _ => Some(rng.random_range(0..9 * SECOND)),
            },
        }
    }

    fn partition(&self, rng: &mut StdRng) -> Fault {
        let mut order: Vec<usize> = (0..self.machines).collect();
        order.shuffle(rng);
        let (some, others) = order.split_at(rng.random_range(1..self.machines));
        let mut routes: Vec<(usize, usize)> = Vec::new();
        let both = rng.random_bool(0.7);
        for a in some {
            for b in others {
                routes.push((*a, *b));
                if both {
                    routes.push((*b, *a));
                }
            }
        }
        let time = long_time(rng);
        Fault::Block { routes, time }
    }
}

/// Picks the duration of a long fault. Some outlast a lease.
fn long_time(rng: &mut StdRng) -> u64 {
    let longest = if rng.random_bool(0.2) { 25 } else { 8 };
    rng.random_range(SECOND..longest * SECOND)
}
