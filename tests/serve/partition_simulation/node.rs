//! The state of one running process: its partitions, and its view of the membership from gossip and
//! the partition map.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};

use ringpost_base::id::{Generation, NodeId};
use ringpost_cluster::ring::view::{LazyRing, Member, MemberState, View};
use ringpost_cluster::ring::{PartitionId, Partitions, Seed};
use ringpost_map::advertised::{Intent, Storage};
use ringpost_map::{DirectoryId, Incarnation, MapState};
use ringpost_replication::{
    ChunkPriority, Durability, IncarnationStatus, Journal, Members, MessageOf, Millis, Offset,
    Partition, Process, Transfers,
};

use crate::clients::{Request, RequestId};
use crate::disks::DiskStep;
use crate::workload::{EnvironmentOf, PartitionOf, Workload};
use crate::world::Setup;

pub const PARTITIONS: Partitions = Partitions(1);

/// Returns the ID of the node that runs on a machine.
pub fn node_id(machine: usize) -> NodeId {
    NodeId::new(&format!("n{machine}")).expect("a valid name")
}

/// Returns the machine that a node runs on.
pub fn machine_of(node: &NodeId) -> usize {
    usize::from(node.as_str().as_bytes()[1] - b'0')
}

/// Converts simulated time to microseconds since the Unix epoch.
pub fn unix_us(now: Millis) -> u64 {
    (1_800_000_000_000 + now) * 1000
}

/// An input for a process to handle.
#[derive(Debug)]
pub enum Input<W: Workload> {
    Connected(Process),
    Message(PartitionId, Process, MessageOf<W::State>),
    Request(RequestId, PartitionId, Request<W::Request>),
    WantsChunk(PartitionId, Process, ChunkPriority),
    /// The disk write in progress has completed.
    Written,
}

/// How far a process has progressed in draining.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Running,
    /// The node has left the ring but still keeps its replicas.
    Draining,
    /// The node is handing off its remaining replicas.
    Leaving,
}

/// A member's state according to gossip.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rumor {
    pub machine: usize,
    pub process: Process,
    pub phase: Phase,
    pub restarts: bool,
    pub is_down: bool,
}

/// Builds a membership view that uses the production ring.
pub fn view_of(me: usize, rumors: &[Rumor]) -> View {
    // Rings are cached because building one takes longer than simulating an entire run.
    static RINGS: Mutex<BTreeMap<Vec<usize>, Arc<LazyRing>>> = Mutex::new(BTreeMap::new());
    let member = |rumor: &Rumor| Member {
        id: node_id(rumor.machine),
        generation: Generation(rumor.process.started_ms),
        revision: 0,
        peer: "host:1".into(),
        url: "ws://host:2".into(),
        weight: 1,
        zone: None,
        metadata: Storage::in_memory(2).into(),
        draining: rumor.phase != Phase::Running,
        leaving: rumor.phase == Phase::Leaving,
        restarts: rumor.restarts,
        unstable: None,
        state: if rumor.is_down {
            MemberState::Down
        } else {
            MemberState::Alive
        },
    };
    let members = rumors.iter().map(member).collect();
    let mut view = View::new(node_id(me), Seed(7), PARTITIONS, members);
    let on_ring = rumors
        .iter()
        .filter(|other| !other.is_down && other.phase == Phase::Running);
    let on_ring = on_ring.map(|rumor| rumor.machine).collect();
    let mut rings = RINGS.lock().expect("not poisoned");
    view.ring = Arc::clone(rings.entry(on_ring).or_insert(view.ring));
    view
}

/// The membership as partitions see it, derived from the gossip view and the map in the same way as
/// in the router.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Placement {
    map: u64,
    pub me: Option<Incarnation>,
    pub incarnations: Vec<IncarnationStatus>,
    missing: Vec<DirectoryId>,
    /// The preference list of each partition.
    preferences: Vec<Vec<Process>>,
    sees_quorum: bool,
    awaits_leases: bool,
    pub replicas: usize,
    pub min_replicas: usize,
    pub repair_after_ms: Option<Millis>,
}

impl Placement {
    pub fn new<W: Workload>(node: &Node<W>, setup: &Setup) -> Self {
        let replicas = setup.replicas;
        let min_replicas = setup.min_replicas;
        let map = &node.map_state.map;
        let voters = &node.map_state.voters;
        let live = || node.rumors.iter().filter(|rumor| !rumor.is_down);
        let incarnations = map.members.iter().map(|(id, member)| {
            let process = Process::new(id, member.process);
            let is_live = member.has_joined && live().any(|rumor| rumor.process == process);
            let seen = node.view.member(id).filter(|_| is_live);
            IncarnationStatus {
                node: id.clone(),
                incarnation: member.incarnation,
                process,
                is_live,
                intent: seen.map_or(Intent::Stay, Intent::of),
                has_disk: member.has_disk,
                had_replicas: member.had_replicas,
            }
        });
        let incarnations: Vec<IncarnationStatus> = incarnations.collect();
        let has_joined = |process: &Process| {
            incarnations
                .iter()
                .any(|member| member.is_live && member.process == *process)
        };
        let preference = |partition| {
            let on_ring = node.view.preference_indexes(partition);
            let on_ring = on_ring.map(|place| node.rumors[place].process);
            let mut order: Vec<Process> = on_ring.filter(has_joined).collect();
            if !order.is_empty() {
                let draining = live().filter(|rumor| rumor.phase == Phase::Draining);
                order.extend(draining.map(|rumor| rumor.process).filter(has_joined));
            }
            order
        };
        let is_live = |voter: &&NodeId| live().any(|rumor| rumor.machine == machine_of(voter));
        let staying = map.members.values().filter(|member| !member.is_leaving);
        Self {
            map: map.stamp.map.name,
            me: node.map_state.incarnation,
            missing: map
                .missing
                .iter()
                .map(|(_, member)| member.directory)
                .collect(),
            preferences: PARTITIONS.all().map(preference).collect(),
            incarnations,
            sees_quorum: 2 * voters.iter().filter(is_live).count() > voters.len(),
            awaits_leases: map.awaits_leases.is_some(),
            replicas,
            min_replicas: min_replicas.effective(staying.count(), replicas),
            repair_after_ms: setup.repair_after_ms,
        }
    }

    /// Returns the membership input for one step of a partition's state machine.
    pub fn members(&self, partition: PartitionId, moment: Moment) -> Members<'_> {
        Members {
            now: moment.now,
            disk: ringpost_replication::LocalDisk::Normal,
            map: self.map,
            me: self.me,
            incarnations: &self.incarnations,
            missing: &self.missing,
            has_quorum: moment.has_quorum,
            awaits_leases: self.awaits_leases,
            preference: self
                .preferences
                .get(partition.get())
                .map_or(&[], Vec::as_slice),
            zones: &[],
            replicas: self.replicas,
            min_replicas: self.min_replicas,
            repair_after_ms: self.repair_after_ms,
            chunk_bytes: moment.chunk_bytes,
            delays: &[],
        }
    }
}

/// The time-dependent part of a step's input.
#[derive(Debug, Clone, Copy)]
pub struct Moment {
    now: Millis,
    has_quorum: bool,
    chunk_bytes: usize,
}

/// One partition's state on one node.
pub struct Slot<W: Workload> {
    pub state: PartitionOf<W>,
    /// Whether the partition has unfinished work and therefore needs ticks.
    pub is_active: bool,
    pub sweeper: W::Sweeper,
    /// The end offset at which the replica's data was last compared with the ledger.
    pub compared: Option<Offset>,
}

pub struct Node<W: Workload> {
    pub id: NodeId,
    pub process: Process,
    pub slots: Vec<Slot<W>>,
    pub environment: EnvironmentOf<W>,
    pub transfers: Transfers,
    pub journal: Option<Arc<Journal<W::State>>>,
    /// Steps waiting for the next disk write, each with the level that it needs.
    pub awaiting_disk: Vec<(PartitionId, DiskStep<W>, Durability)>,
    pub is_writing: bool,
    /// The first write after this time is synced even if nothing waits for that.
    pub sync_due_ms: Millis,
    /// Inputs that arrived while the process was paused.
    pub inbox: VecDeque<Input<W>>,
    pub paused_until: Millis,
    pub phase: Phase,
    /// Whether the node is draining for a restart rather than leaving permanently.
    pub restarts: bool,
    /// In the same order as the members of `view`.
    pub rumors: Vec<Rumor>,
    /// When each machine last responded to a probe.
    pub last_seen: BTreeMap<usize, Millis>,
    pub view: Arc<View>,
    pub map_state: MapState,
    pub placement: Placement,
    /// The quorum status that was last reported to the partitions.
    pub had_quorum: bool,
    /// Number of requests still waiting for a response.
    pub open_requests: usize,
    pub clock_ahead: Millis,
}

impl<W: Workload> Node<W> {
    /// Creates a process that has not discovered any peers yet.
    pub fn new(machine: usize, now: Millis) -> Self {
        let id = node_id(machine);
        let process = Process::new(&id, Generation(now));
        let environment = EnvironmentOf::<W>::default();
        let slot = |partition| Slot {
            state: Partition::new(partition, process, environment.clone()),
            is_active: false,
            sweeper: W::Sweeper::default(),
            compared: None,
        };
        let rumors = vec![Rumor {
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
            environment,
            transfers: Transfers::new(usize::MAX),
            journal: None,
            awaiting_disk: Vec::new(),
            is_writing: false,
            sync_due_ms: now,
            inbox: VecDeque::new(),
            paused_until: 0,
            phase: Phase::Running,
            restarts: false,
            view: Arc::new(view_of(machine, &rumors)),
            rumors,
            last_seen: BTreeMap::new(),
            map_state: MapState::default(),
            placement: Placement::default(),
            had_quorum: false,
            open_requests: 0,
            clock_ahead: 0,
        }
    }

    pub fn of(&self, partition: PartitionId) -> &PartitionOf<W> {
        &self.slots[partition.get()].state
    }

    pub fn has_quorum(&self, now: Millis) -> bool {
        let has_lease = u128::from(now) < self.map_state.lease_until.as_millis();
        self.placement.me.is_some() && self.placement.sees_quorum && has_lease
    }

    /// Returns whether gossip reports a process as up. A node has links only to such processes.
    pub fn sees(&self, process: Process) -> bool {
        self.rumors
            .iter()
            .any(|rumor| rumor.process == process && !rumor.is_down)
    }

    pub fn moment(&self, now: Millis, chunk_bytes: usize) -> Moment {
        Moment {
            now,
            has_quorum: self.has_quorum(now),
            chunk_bytes,
        }
    }

    /// Returns the membership input for a read-only call.
    pub fn members(&self, now: Millis, partition: PartitionId) -> Members<'_> {
        self.placement.members(partition, self.moment(now, 0))
    }
}
