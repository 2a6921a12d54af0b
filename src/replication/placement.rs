//! Combines the gossip view with the partition map to determine where requests are routed and which
//! processes can hold replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ringpost_base::config::MinCopies;
use ringpost_base::id::ZoneName;
use ringpost_chat::Process;
use ringpost_cluster::map::{DirectoryId, Incarnation, MapState};
use ringpost_cluster::ring::view::{Intent, Member, MemberState, View};
use ringpost_cluster::ring::{PartitionId, Partitions};

use super::owner_table::OwnerTable;
use super::step::IncarnationStatus;

/// The owners of all partitions, as this node knows them. Every message reads the table without a
/// lock.
#[derive(Debug)]
pub struct Owners {
    /// The partitions of the cluster. The table has an entry for each.
    pub partitions: Partitions,
    table: Box<[AtomicU64]>,
}

/// Packs a process into one number. The lowest bit stays free.
fn fingerprint(process: Process) -> u64 {
    (process.started_ms.rotate_left(22) ^ u64::from(process.id)) << 1
}

impl Owners {
    /// Creates a table in which no owner is known.
    pub fn new(partitions: Partitions) -> Self {
        Self {
            partitions,
            table: partitions.all().map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Sets the owner of a partition. `is_ready` means that requests are routed to this node, and
    /// that it knows all readers.
    pub(super) fn set(&self, partition: PartitionId, owner: Option<Process>, is_ready: bool) {
        let owner = owner.map_or(0, fingerprint);
        self.table[partition.get()].store(owner | u64::from(is_ready), Ordering::Relaxed);
    }

    /// Returns true if requests for the partition are routed to this node, and it knows all
    /// readers.
    pub fn is_ready(&self, partition: PartitionId) -> bool {
        self.table[partition.get()].load(Ordering::Relaxed) & 1 == 1
    }
}

/// The members of one [`View`] and of one map as processes. It is computed once for both, and must
/// be used only with that view.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Placement {
    /// Processes in the order of the view's members.
    pub(super) processes: Vec<Process>,
    /// For each of them: whether it lives and has joined the map.
    has_joined: Vec<bool>,
    /// The name of the map's generation.
    pub(super) map: u64,
    /// The owners from a peer's map, while that is newer than this node's. Routing follows them.
    pub newer_owners: Option<Arc<OwnerTable>>,
    /// This node's incarnation, once it has joined.
    pub(super) me: Option<Incarnation>,
    /// The members of the map.
    pub(super) incarnations: Vec<IncarnationStatus>,
    pub(super) missing: Vec<DirectoryId>,
    /// This process. Gossip raises its generation if the clock was set back since the last start.
    pub(super) process: Option<Process>,
    /// See [`MapState::maps_abandoned`].
    pub(super) maps_abandoned: u32,
    /// The live members that are off the ring but still keep their replicas, because they drain or
    /// cannot be replaced.
    draining: Vec<Process>,
    /// Number of the map's members, without those that are leaving.
    pub staying: usize,
    /// Number of the map's members that are not live.
    pub absent: usize,
    /// A majority of the voters is live.
    pub sees_majority: bool,
    pub(super) awaits_leases: bool,
    /// Number of other live members that can store a message: those that do not refuse replicas.
    pub(super) storing_peers: usize,
    /// The zones of the live members that have one.
    pub(super) zones: Vec<(Process, ZoneName)>,
    /// Number of nodes that should hold a partition, its owner included.
    pub(super) replicas: usize,
    /// Fingerprints of live processes with their indexes among the members.
    sorted: Vec<(u64, usize)>,
}

impl Placement {
    /// Computes the processes of a view and a map.
    pub fn new(view: &View, map_state: &MapState) -> Self {
        let map = &map_state.map;
        let live = |node| {
            view.member(node)
                .filter(|member| member.state != MemberState::Down)
        };
        let live_voters = map_state.voters.iter().filter_map(live).count();
        let mut all = Self {
            replicas: 1,
            map: map.stamp.map.name,
            me: map_state.incarnation,
            missing: map
                .missing
                .iter()
                .map(|(_, member)| member.directory)
                .collect(),
            process: view.me().map(Process::from),
            maps_abandoned: map_state.maps_abandoned,
            staying: map
                .members
                .values()
                .filter(|member| !member.is_leaving)
                .count(),
            sees_majority: 2 * live_voters > map_state.voters.len(),
            awaits_leases: map.awaits_leases.is_some(),
            ..Self::default()
        };
        // Gossip counts a new node before it has joined the map. Until enough steady nodes have
        // joined, a node that stands aside keeps its replicas, as in a drain.
        let stable = map.members.iter().filter(|(node, joined)| {
            view.member(node).is_some_and(|member| {
                let has_joined = joined.has_joined && member.generation == joined.process;
                has_joined && member.accepts_replicas() && member.unstable.is_none()
            })
        });
        let stable = stable.count();
        let is_replaceable = |member: &Member| stable >= usize::from(member.replicas);
        let intent_of = |member: &Member| {
            if view.is_excluded(member) && is_replaceable(member) {
                Intent::Excluded
            } else {
                member.intent()
            }
        };
        for (node, joined) in &map.members {
            let member = live(node)
                .filter(|member| joined.has_joined && member.generation == joined.process);
            all.absent += usize::from(live(node).is_none());
            all.incarnations.push(IncarnationStatus {
                node: node.clone(),
                incarnation: joined.incarnation,
                process: Process::new(node, joined.process),
                is_live: member.is_some(),
                intent: member.map_or(Intent::Stay, intent_of),
                has_disk: joined.has_disk,
                had_replicas: joined.had_replicas,
            });
        }
        for (index, member) in view.members.iter().enumerate() {
            let process = Process::from(member);
            let has_joined = all
                .incarnations
                .iter()
                .any(|joined| joined.is_live && joined.process == process);
            all.processes.push(process);
            all.has_joined.push(has_joined);
            if member.state == MemberState::Down {
                continue;
            }
            all.zones
                .extend(member.zone.clone().map(|zone| (process, zone)));
            all.sorted.push((fingerprint(process), index));
            // The nodes differ in `--replicas` during a rolling change of it. The highest value
            // counts.
            all.replicas = all.replicas.max(member.replicas.into());
            if member.rejects_replicas() {
                continue;
            }
            all.storing_peers += usize::from(member.id != view.me);
            let is_still_needed = view.is_excluded(member) && !is_replaceable(member);
            if has_joined && (is_still_needed || (member.draining && !member.leaving)) {
                all.draining.push(process);
            }
        }
        all.sorted.sort_unstable();
        all
    }

    /// Returns the number of live members.
    pub fn live(&self) -> usize {
        self.sorted.len()
    }

    /// Returns the number of replicas that a message needs under this setting.
    pub fn min_copies(&self, setting: MinCopies) -> usize {
        setting.effective(self.staying, self.replicas)
    }

    /// Returns the ring's order of preference for a partition, among the nodes that have joined the
    /// map. Draining nodes come last, so that they keep a replica while too few other nodes live.
    /// The first `replicas` nodes should hold the partition.
    pub(super) fn preference(&self, view: &View, partition: PartitionId) -> Vec<Process> {
        let joined = view
            .preference_indexes(partition)
            .filter(|index| self.has_joined[*index]);
        let mut order: Vec<Process> = joined.map(|index| self.processes[index]).collect();
        if !order.is_empty() {
            order.extend(&self.draining);
        }
        order
    }

    /// Returns the member that is this process, or `None` if the view has no such member or another
    /// generation of it.
    pub fn member<'a>(&self, view: &'a View, process: Process) -> Option<&'a Member> {
        let index = self.processes.iter().position(|known| *known == process)?;
        view.members.get(index)
    }

    /// Returns the owner of a partition, or the ring's first node while the map gives no owner that
    /// lives.
    pub fn owner<'a>(
        &self,
        view: &'a View,
        owners: &Owners,
        partition: PartitionId,
    ) -> Option<&'a Member> {
        view.members.get(self.owner_index(view, owners, partition)?)
    }

    /// Like [`Self::owner`], as an index of the view's members.
    pub fn owner_index(
        &self,
        view: &View,
        owners: &Owners,
        partition: PartitionId,
    ) -> Option<usize> {
        let owner = owners.table[partition.get()].load(Ordering::Relaxed) & !1;
        match self.sorted.binary_search_by_key(&owner, |(key, _)| *key) {
            Ok(known) => Some(self.sorted[known].1),
            Err(_) => view.preference_indexes(partition).next(),
        }
    }
}
