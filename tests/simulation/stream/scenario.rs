//! Random scenarios, as data: a cluster, its clients and its faults.

use std::fmt;

use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use ringpost::config::MinCopies;
use ringpost_cluster::ring::Partitions;

use super::ledger::Target;

/// A millisecond. All simulated times are in microseconds.
pub const MS: u64 = 1_000;
/// A second.
pub const SECOND: u64 = 1_000 * MS;

/// What a machine with a data directory has after a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFate {
    Intact,
    Lost,
    /// An earlier state of the directory.
    Old,
}

/// A fault or another change of the cluster. Nodes are named by the numbers of their machines.
#[derive(Debug, Clone)]
pub enum Fault {
    /// A node ends without notice. Another one may start on its machine after a while.
    Crash {
        machine: usize,
        /// The machine loses its power, so other nodes do not see that its connections end.
        silent: bool,
        disk: DiskFate,
        restart: Option<u64>,
    },
    /// The coordinator crashes and starts again: at once, or when it has just submitted its next decision.
    CoordinatorCrash { is_deciding: bool, restart: u64 },
    /// All nodes of a zone lose their power, and others start on their machines after a while.
    ZoneFails { zone: usize, restart: u64 },
    /// All machines lose their power, and start again.
    PowerCut,
    /// A backend removes messages.
    Removal,
    /// A node does nothing for a while.
    Pause { machine: usize, time: u64 },
    /// The streams from one node to another break.
    Break { from: usize, to: usize },
    /// Messages from one node to another have an additional latency for a while.
    Slow {
        from: usize,
        to: usize,
        latency: u64,
        time: u64,
    },
    /// No messages pass on these ways for a while.
    Block {
        ways: Vec<(usize, usize)>,
        time: u64,
    },
    /// Another node reports a live node as down.
    FalseDown { machine: usize },
    /// A node starts on a machine that has none.
    Start { machine: usize },
    /// A node drains and ends. Another one may start on its machine after a while.
    Drain {
        machine: usize,
        restart: Option<u64>,
    },
    /// A node gets membership news later for a while.
    Late { machine: usize, by: u64, time: u64 },
    /// A node says for a while that it is slow, and so stands aside if the others can do without it.
    Unstable { machine: usize, time: u64 },
    /// Most clients send more than the nodes can store, for a while.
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
                let how = if *silent {
                    "loses its power"
                } else {
                    "crashes"
                };
                write!(f, "m{machine} {how} ({disk:?})")?;
                restart.map_or(Ok(()), |after| {
                    write!(f, ", and starts again after {} ms", after / MS)
                })
            }
            Self::CoordinatorCrash { is_deciding, .. } => {
                write!(f, "the coordinator crashes, at a decision: {is_deciding}")
            }
            Self::ZoneFails { zone, restart } => {
                write!(f, "zone {zone} fails for {} ms", restart / MS)
            }
            Self::PowerCut => f.write_str("all machines lose their power"),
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
                "from m{from} to m{to} all takes {} ms longer, for {} ms",
                latency / MS,
                time / MS
            ),
            Self::Block { ways, time } => write!(f, "{ways:?} are cut for {} ms", time / MS),
            Self::FalseDown { machine } => write!(f, "m{machine} is reported as down"),
            Self::Start { machine } => write!(f, "m{machine} starts"),
            Self::Drain { machine, restart } => {
                write!(f, "m{machine} drains")?;
                restart.map_or(Ok(()), |after| {
                    write!(f, ", and starts again {} ms later", after / MS)
                })
            }
            Self::Unstable { machine, time } => {
                write!(f, "m{machine} is unsteady for {} ms", time / MS)
            }
            Self::Flood { time } => write!(f, "clients flood the nodes for {} ms", time / MS),
            Self::Late { machine, by, time } => write!(
                f,
                "m{machine} gets news {} ms later, for {} ms",
                by / MS,
                time / MS
            ),
        }
    }
}

impl Fault {
    /// Returns how long the fault may delay copies, or `None` if nodes notice the fault at once.
    fn hinders_for(&self) -> Option<u64> {
        match self {
            Self::Pause { time, .. } | Self::Slow { time, .. } | Self::Block { time, .. } => {
                Some((*time).max(MS))
            }
            Self::Crash { .. }
            | Self::CoordinatorCrash { .. }
            | Self::ZoneFails { .. }
            | Self::PowerCut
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

/// What the clients of a scenario do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    /// They send to users and rooms, and join rooms.
    Messages,
    /// They are members of rooms, and their messages change.
    Conversations,
    /// The same in a short run of few nodes and users, who act often.
    DenseConversations,
}

/// A cluster, its clients and its faults.
#[derive(Debug, Clone)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Scenario {
    /// Number of machines that run a node from the start. Others may join.
    pub nodes: usize,
    pub machines: usize,
    pub replicas: usize,
    pub min_copies: MinCopies,
    /// Number of zones, or 0 if nodes have none. The machines are dealt to them in turn.
    pub zones: usize,
    pub users: usize,
    /// Maximum number of messages in an inbox.
    pub inbox_max: usize,
    /// Number of rooms. Some clients join them.
    pub rooms: usize,
    /// Number of rooms with members. A scenario that has some has no other rooms.
    pub conversations: usize,
    /// See [`Workload::DenseConversations`].
    pub is_dense: bool,
    /// Nodes have data directories.
    pub has_disks: bool,
    /// The nodes have a webhook and an archive.
    pub has_feed: bool,
    /// Maximum number of messages in a room.
    pub room_max: usize,
    /// Memory of each node for its copies, in bytes.
    pub memory: usize,
    /// One in this many messages is large.
    pub large_one_in: usize,
    /// Size of a large body, in bytes.
    pub large_bytes: usize,
    /// Bytes that each machine takes in from all others together, per second.
    pub bandwidth: u64,
    /// Time limit for the outcome of a message.
    pub request_timeout: u64,
    /// A node crashes only when the others keep a majority and all data. Then the map must decide on no loss.
    pub careful: bool,
    /// Records of the map and their results are sometimes lost, repeated, or seconds late.
    pub has_unreliable_log: bool,
    /// `--max-absence`, if it is so short that members are removed during a run.
    pub max_absence: Option<u64>,
    /// `--repair-after`.
    pub repair_after: u64,
    /// Time limit for all faults.
    pub end: u64,
    pub faults: Vec<(u64, Fault)>,
}

/// Inbox size that is sometimes too small.
const INBOX_SMALL: usize = 8;
/// Room size with which messages are dropped soon.
const ROOM_SMALL: usize = 8;
/// Size of a body that nearly fills a chunk, in bytes.
const BODY_LARGE: usize = 60_000;
/// 10 Gbit/s, in bytes per second.
pub const WIDE: u64 = 1_250_000_000;
/// 100 Mbit/s, in bytes per second.
pub const MODEST: u64 = 12_500_000;
/// Memory that is never short, in bytes.
pub const MEMORY_AMPLE: usize = 1 << 32;

impl Scenario {
    /// Returns so many partitions that most have several streams: 16, or 4 for the few streams of conversations. Each
    /// costs its ticks, whether it has streams or not.
    pub fn partitions(&self) -> Partitions {
        Partitions(if self.conversations > 0 { 2 } else { 4 })
    }

    /// Returns all rooms and inboxes.
    pub fn streams(&self) -> impl Iterator<Item = Target> + use<> {
        let rooms = (0..self.rooms.max(self.conversations)).map(Target::Room);
        rooms.chain((0..self.users).map(Target::User))
    }

    /// Returns the user whom the removals in conversations erase. It reacts, but sends no stored message, because the model
    /// does not know of erased ones.
    pub fn erasable_user(&self) -> Option<usize> {
        (self.conversations > 0).then(|| self.users - 1)
    }

    /// Returns whether inboxes may be full, and may drop acked messages.
    pub fn may_fill(&self) -> bool {
        self.inbox_max == INBOX_SMALL || self.memory < MEMORY_AMPLE
    }

    /// Returns whether so many bodies are large that a copy takes many chunks.
    pub fn has_large_bodies(&self) -> bool {
        self.large_bytes == BODY_LARGE
    }

    /// Returns whether rooms may drop messages that a client still wants.
    pub fn rooms_forget(&self) -> bool {
        self.room_max == ROOM_SMALL || self.memory < MEMORY_AMPLE
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} nodes, {} replicas, min-copies {:?}, {} zones, {} users, inboxes of {}, {} rooms and {} conversations of {}, disks: {}, careful: {}, unreliable log: {}, \
             max-absence: {:?}, repair-after: {}, {} bytes of memory, one in {} bodies of {} bytes, {} bytes per second",
            self.nodes,
            self.replicas,
            self.min_copies,
            self.zones,
            self.users,
            self.inbox_max,
            self.rooms,
            self.conversations,
            self.room_max,
            self.has_disks,
            self.careful,
            self.has_unreliable_log,
            self.max_absence,
            self.repair_after,
            self.memory,
            self.large_one_in,
            self.large_bytes,
            self.bandwidth
        )?;
        for (at, fault) in &self.faults {
            write!(f, "\n    {:>6} ms: {fault}", at / MS)?;
        }
        Ok(())
    }
}

impl Scenario {
    /// Returns a random scenario.
    pub fn random(workload: Workload, rng: &mut StdRng) -> Self {
        let is_dense = workload == Workload::DenseConversations;
        let (nodes_max, spare_max, seconds) = if is_dense {
            (3, 1, 8..=9)
        } else {
            (7, 2, 12..=40)
        };
        let nodes = rng.random_range(3..=nodes_max);
        let machines = nodes + rng.random_range(0..=spare_max);
        let splits = rng.random_bool(0.6);
        let careful = rng.random_bool(0.7);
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
            min_copies: MinCopies::Fixed(1),
            zones: 0,
            rooms: 0,
            conversations: 0,
            is_dense,
            has_disks: rng.random_bool(0.4),
            has_feed: false,
            room_max: 10_000,
            memory: MEMORY_AMPLE,
            large_one_in: 50,
            large_bytes: 20_000,
            bandwidth: WIDE,
            request_timeout: *[15, 15, 5].choose(rng).unwrap_or(&15) * SECOND,
            careful,
            has_unreliable_log: rng.random_bool(0.3),
            max_absence: (!careful && rng.random_bool(0.4)).then_some(5 * SECOND),
            repair_after: *[0, 3, 10].choose(rng).unwrap_or(&0) * SECOND,
            end,
            faults: Vec::new(),
        };
        let mut at = rng.random_range(2 * SECOND..if is_dense { 3 } else { 5 } * SECOND);
        for machine in nodes..machines {
            let at = rng.random_range(2 * SECOND..end);
            scenario.faults.push((at, Fault::Start { machine }));
        }
        // Faults come in groups, because simultaneous faults are the difficult ones. With `churn`, nodes only come and
        // go, and the next one does so before the cluster has settled.
        let churn = rng.random_bool(0.25);
        let (within, between) = if churn || is_dense {
            (600, 1500)
        } else {
            (1500, 6000)
        };
        while at < end {
            for _ in 0..rng.random_range(1..=3) {
                let fault = scenario.fault(rng, churn, splits);
                if let Some(time) = fault.hinders_for()
                    && rng.random_bool(0.4)
                {
                    // A node that waits for the hindered one may crash.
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
            scenario.converse(rng);
        } else if !scenario.has_large_bodies() && rng.random_bool(0.15) {
            let (at, time) = (rng.random_range(3..8), rng.random_range(3..6));
            let flood = Fault::Flood {
                time: time * SECOND,
            };
            scenario.faults.push((at * SECOND, flood));
        }
        while rng.random_bool(0.3) {
            let at = rng.random_range(2 * SECOND..end);
            let (machine, time) = (rng.random_range(0..machines), rng.random_range(0..end - at));
            scenario
                .faults
                .push((at, Fault::Unstable { machine, time }));
        }
        scenario.faults.sort_by_key(|(at, _)| *at);
        scenario.faults.retain(|(at, _)| *at < end);
        scenario
    }

    /// Adds memory pressure or large bodies, `--min-copies auto`, zones that fail, power cuts, and removals.
    fn vary_storage(&mut self, rng: &mut StdRng) {
        match rng.random_range(0..10) {
            0 | 1 => self.memory = rng.random_range(150_000..600_000),
            2 => (self.large_one_in, self.large_bytes) = (12, BODY_LARGE),
            _ => {}
        }
        if self.replicas > 1 && rng.random_bool(0.5) {
            self.min_copies = MinCopies::Auto;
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
                self.faults.push((at, Fault::PowerCut));
            }
        }
        if rng.random_bool(0.4) {
            for _ in 0..rng.random_range(1..=8) {
                self.faults
                    .push((rng.random_range(2 * SECOND..self.end), Fault::Removal));
            }
        }
    }

    /// Replaces the rooms by conversations.
    fn converse(&mut self, rng: &mut StdRng) {
        (self.rooms, self.conversations) = (0, rng.random_range(1..=3));
        self.users = rng.random_range(3..=8);
        if self.is_dense {
            (self.conversations, self.users) = (
                1 + usize::from(rng.random_bool(0.25)),
                rng.random_range(3..=4),
            );
            // A short run would seldom drop a message otherwise.
            if rng.random_bool(0.25) {
                self.room_max = ROOM_SMALL;
            }
        }
    }

    /// Lets some nodes leave at the same time as soon as they have joined, again and again. The next owner may then
    /// have a copy from before they joined.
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

    /// Returns a fault. Only with `splits` may it last so long that a live node is reported as down.
    fn fault(&self, rng: &mut StdRng, churn: bool, splits: bool) -> Fault {
        let machine = rng.random_range(0..self.machines);
        let to = (machine + rng.random_range(1..self.machines)) % self.machines;
        let kinds = if splits { 16 } else { 10 };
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
                ways: vec![(machine, to), (to, machine)],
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
                ways: vec![(machine, to)],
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
        let mut ways: Vec<(usize, usize)> = Vec::new();
        let both = rng.random_bool(0.7);
        for a in some {
            for b in others {
                ways.push((*a, *b));
                if both {
                    ways.push((*b, *a));
                }
            }
        }
        let time = long_time(rng);
        Fault::Block { ways, time }
    }
}

/// Returns the length of a long fault. Some outlast a lease.
fn long_time(rng: &mut StdRng) -> u64 {
    let longest = if rng.random_bool(0.2) { 25 } else { 8 };
    rng.random_range(SECOND..longest * SECOND)
}
