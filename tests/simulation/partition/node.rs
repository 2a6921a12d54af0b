//! One running process: its partitions, and what it knows about the members from gossip and from the map.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use ringpost::id::{Generation, NodeId};
use ringpost_chat::{Budget, Journal, Millis, Offset, Process, Retention, Version};
use ringpost_cluster::map::{DirectoryId, Incarnation, Standing};
use ringpost_cluster::ring::view::{Intent, LazyRing, Member, MemberState, View};
use ringpost_cluster::ring::{PartitionId, Partitions, Seed};
use ringpost_replication::{
    ChunkPriority, IncarnationStatus, Members, Partition, ReplicaMessage, Transfers,
};

use super::clients::{Asker, Request, Ticket};
use super::disks::Waiting;
use super::world::Setup;

pub const PARTITIONS: Partitions = Partitions(1);

/// Returns the id of the node on a machine.
pub fn node_id(machine: usize) -> NodeId {
    NodeId::new(&format!("n{machine}")).expect("a valid name")
}

/// Returns the machine of a node.
pub fn machine_of(node: &NodeId) -> usize {
    usize::from(node.as_str().as_bytes()[1] - b'0')
}

/// Returns the wall clock at a time of the simulation, in microseconds since the Unix epoch.
pub fn unix_us(now: Millis) -> u64 {
    (1_800_000_000_000 + now) * 1000
}

/// What a process has to handle.
#[derive(Debug)]
pub enum Input {
    Connected(Process),
    Message(PartitionId, Process, ReplicaMessage),
    Request(Ticket, PartitionId, Request),
    WantsChunk(PartitionId, Process, ChunkPriority),
    /// The disk has written all changes so far.
    Written,
}

/// How far the drain of a process is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Running,
    /// It has left the ring, and keeps its copies.
    Draining,
    /// It gives up its places.
    Leaving,
}

/// What gossip says about a member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rumour {
    pub machine: usize,
    pub process: Process,
    pub phase: Phase,
    pub restarts: bool,
    pub is_down: bool,
}

/// Returns a view with the real ring.
pub fn view_of(me: usize, rumours: &[Rumour]) -> View {
    // A ring takes longer to build than a whole history takes to run.
    static RINGS: Mutex<BTreeMap<Vec<usize>, Arc<LazyRing>>> = Mutex::new(BTreeMap::new());
    let member = |rumour: &Rumour| Member {
        id: node_id(rumour.machine),
        generation: Generation(rumour.process.started_ms),
        revision: 0,
        peer: "host:1".into(),
        url: "ws://host:2".into(),
        weight: 1,
        zone: None,
        replicas: 2,
        draining: rumour.phase != Phase::Running,
        leaving: rumour.phase == Phase::Leaving,
        restarts: rumour.restarts,
        unstable: None,
        disk: None,
        state: if rumour.is_down {
            MemberState::Down
        } else {
            MemberState::Alive
        },
    };
    let members = rumours.iter().map(member).collect();
    let mut view = View::new(node_id(me), Seed(7), PARTITIONS, members);
    let on_ring = rumours
        .iter()
        .filter(|other| !other.is_down && other.phase == Phase::Running);
    let on_ring = on_ring.map(|rumour| rumour.machine).collect();
    let mut rings = RINGS.lock().expect("not poisoned");
    view.ring = Arc::clone(rings.entry(on_ring).or_insert(view.ring));
    view
}

/// The members of a view and a map, as the router computes them.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Placement {
    map: u64,
    pub me: Option<Incarnation>,
    pub incarnations: Vec<IncarnationStatus>,
    missing: Vec<DirectoryId>,
    /// By partition.
    preferences: Vec<Vec<Process>>,
    sees_majority: bool,
    awaits_leases: bool,
    pub replicas: usize,
    pub min_copies: usize,
    pub repair_after_ms: Option<Millis>,
}

impl Placement {
    pub fn new(node: &Node, setup: &Setup) -> Self {
        let (replicas, min_copies) = (setup.replicas, setup.min_copies);
        let (map, voters) = (&node.standing.map, &node.standing.voters);
        let live = || node.rumours.iter().filter(|rumour| !rumour.is_down);
        let incarnations = map.members.iter().map(|(id, member)| {
            let process = Process::new(id, member.process);
            let is_live = member.has_joined && live().any(|rumour| rumour.process == process);
            let seen = node.view.member(id).filter(|_| is_live);
            IncarnationStatus {
                node: id.clone(),
                incarnation: member.incarnation,
                process,
                is_live,
                intent: seen.map_or(Intent::Stay, Member::intent),
                has_disk: member.has_disk,
                had_copies: member.had_copies,
            }
        });
        let incarnations: Vec<IncarnationStatus> = incarnations.collect();
        let has_joined = |process: &Process| {
            incarnations
                .iter()
                .any(|member| member.is_live && member.process == *process)
        };
        let preference = |partition| {
            let on_ring = node.view.home(partition);
            let on_ring = on_ring.map(|place| node.rumours[place].process);
            let mut order: Vec<Process> = on_ring.filter(has_joined).collect();
            if !order.is_empty() {
                let draining = live().filter(|rumour| rumour.phase == Phase::Draining);
                order.extend(draining.map(|rumour| rumour.process).filter(has_joined));
            }
            order
        };
        let is_live = |voter: &&NodeId| live().any(|rumour| rumour.machine == machine_of(voter));
        let staying = map.members.values().filter(|member| !member.is_leaving);
        Self {
            map: map.stamp.map.name,
            me: node.standing.incarnation,
            missing: map
                .missing
                .iter()
                .map(|(_, member)| member.directory)
                .collect(),
            preferences: PARTITIONS.all().map(preference).collect(),
            incarnations,
            sees_majority: 2 * voters.iter().filter(is_live).count() > voters.len(),
            awaits_leases: map.awaits_leases.is_some(),
            replicas,
            min_copies: min_copies.in_force(staying.count(), replicas),
            repair_after_ms: setup.repair_after_ms,
        }
    }

    /// Returns the input of a step.
    pub fn members(&self, partition: PartitionId, moment: Moment) -> Members<'_> {
        Members {
            now: moment.now,
            clock: moment.clock,
            map: self.map,
            me: self.me,
            incarnations: &self.incarnations,
            missing: &self.missing,
            has_majority: moment.has_majority,
            awaits_leases: self.awaits_leases,
            preference: self
                .preferences
                .get(partition.get())
                .map_or(&[], Vec::as_slice),
            zones: &[],
            replicas: self.replicas,
            min_copies: self.min_copies,
            repair_after_ms: self.repair_after_ms,
            chunk_bytes: moment.chunk_bytes,
            delays: &[],
        }
    }
}

/// The part of a step's input that depends on the time.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    now: Millis,
    clock: Version,
    has_majority: bool,
    chunk_bytes: usize,
}

/// A partition on one node.
pub struct Slot {
    pub state: Partition<Asker>,
    /// It is not settled, and so gets ticks.
    pub is_active: bool,
    pub retention: Retention,
    /// The end at which the data of its copy was last compared with the ledger.
    pub compared: Option<Offset>,
}

pub struct Node {
    pub id: NodeId,
    pub process: Process,
    pub slots: Vec<Slot>,
    pub budget: Arc<Budget>,
    pub transfers: Transfers,
    pub journal: Option<Arc<Journal>>,
    /// The steps that wait for the next write.
    pub unwritten: Vec<(PartitionId, Waiting)>,
    pub is_writing: bool,
    /// What has arrived while the process stands still.
    pub inbox: VecDeque<Input>,
    pub paused_until: Millis,
    pub phase: Phase,
    /// It drains, and is expected back.
    pub restarts: bool,
    /// In the order of the view's members.
    pub rumours: Vec<Rumour>,
    /// The time of the last news of each machine.
    pub heard: BTreeMap<usize, Millis>,
    pub view: Arc<View>,
    pub standing: Standing,
    pub placement: Placement,
    /// The partitions were last told that the node has a majority.
    pub had_majority: bool,
    /// Number of requests that wait for their outcomes.
    pub open_requests: usize,
    pub clock_ahead: Millis,
}

impl Node {
    /// Returns a process that knows only itself.
    pub fn new(machine: usize, now: Millis) -> Self {
        let id = node_id(machine);
        let (process, budget) = (Process::new(&id, Generation(now)), Arc::default());
        let slot = |partition| Slot {
            state: Partition::new(partition, process, Arc::clone(&budget)),
            is_active: false,
            retention: Retention::default(),
            compared: None,
        };
        let rumours = vec![Rumour {
            machine,
            process,
            phase: Phase::Running,
            restarts: false,
            is_down: false,
        }];
        Self {
            id,
            process,
            slots: PARTITIONS.all().map(slot).collect(),
            budget,
            transfers: Transfers::new(usize::MAX),
            journal: None,
            unwritten: Vec::new(),
            is_writing: false,
            inbox: VecDeque::new(),
            paused_until: 0,
            phase: Phase::Running,
            restarts: false,
            view: Arc::new(view_of(machine, &rumours)),
            rumours,
            heard: BTreeMap::new(),
            standing: Standing::default(),
            placement: Placement::default(),
            had_majority: false,
            open_requests: 0,
            clock_ahead: 0,
        }
    }

    pub fn of(&self, partition: PartitionId) -> &Partition<Asker> {
        &self.slots[partition.get()].state
    }

    pub fn has_majority(&self, now: Millis) -> bool {
        let has_lease = u128::from(now) < self.standing.lease_until.as_millis();
        self.placement.me.is_some() && self.placement.sees_majority && has_lease
    }

    /// Returns true if gossip says that a process lives. Otherwise this node has no link to it.
    pub fn sees(&self, process: Process) -> bool {
        self.rumours
            .iter()
            .any(|rumour| rumour.process == process && !rumour.is_down)
    }

    pub fn moment(&self, now: Millis, chunk_bytes: usize) -> Moment {
        Moment {
            now,
            clock: Version(unix_us(now + self.clock_ahead)),
            has_majority: self.has_majority(now),
            chunk_bytes,
        }
    }

    /// Returns the input of a call that changes nothing.
    pub fn members(&self, now: Millis, partition: PartitionId) -> Members<'_> {
        self.placement.members(partition, self.moment(now, 0))
    }
}
