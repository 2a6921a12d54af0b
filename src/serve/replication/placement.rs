//! Combines the gossip view with the partition map to determine where requests are routed and which
//! processes can hold replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ringpost_base::id::ZoneName;
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_cluster::ring::{PartitionId, Partitions};
use ringpost_common::config::MinReplicas;
use ringpost_map::advertised::{Intent, Storage};
use ringpost_map::epoch::Process;
use ringpost_map::{DirectoryId, Incarnation, MapState};

use crate::owner_table::OwnerTable;
use crate::step::IncarnationStatus;

/// This node's routing table of partition owners. It is lock-free because every request reads it.
#[derive(Debug)]
pub struct Owners {
    pub partitions: Partitions,
    table: Box<[AtomicU64]>,
}

/// Packs a process into one word, leaving the lowest bit free for the ready flag.
fn fingerprint(process: Process) -> u64 {
    (process.started_ms.rotate_left(22) ^ u64::from(process.id)) << 1
}

impl Owners {
    /// Creates a table with no known owners.
    pub fn new(partitions: Partitions) -> Self {
        Self {
            partitions,
            table: partitions.all().map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Sets a partition's owner and whether it [is ready](Self::is_ready).
    pub(super) fn set(&self, partition: PartitionId, owner: Option<Process>, is_ready: bool) {
        let owner = owner.map_or(0, fingerprint);
        self.table[partition.get()].store(owner | u64::from(is_ready), Ordering::Relaxed);
    }

    /// Returns whether the partition is routed to this node and all of its readers have registered.
    pub fn is_ready(&self, partition: PartitionId) -> bool {
        self.table[partition.get()].load(Ordering::Relaxed) & 1 == 1
    }
}

/// The processes of one [`View`] and one map. It is computed once per pair, and must be used only
/// with that view.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Placement {
    /// In the order of the view's members.
    pub(super) processes: Vec<Process>,
    /// Whether each of `processes` is up and has joined the map.
    has_joined: Vec<bool>,
    /// Identifies the map generation.
    pub(super) map: u64,
    /// The owners from a peer's map, which routing uses while that map is newer than this node's.
    pub newer_owners: Option<Arc<OwnerTable>>,
    /// This node's incarnation, once it has joined.
    pub(super) me: Option<Incarnation>,
    /// The members of the map.
    pub(super) incarnations: Vec<IncarnationStatus>,
    pub(super) missing: Vec<DirectoryId>,
    /// This process. Gossip raises its generation if the clock has gone back since the last start.
    pub(super) process: Option<Process>,
    /// See [`MapState::maps_abandoned`].
    pub(super) maps_abandoned: u32,
    /// The live members that are off the ring but keep their replicas, because they are draining or
    /// cannot be replaced.
    draining: Vec<Process>,
    /// The number of map members that are not leaving.
    pub staying: usize,
    /// The number of map members that are down.
    pub absent: usize,
    /// A quorum of the voters is up.
    pub sees_quorum: bool,
    pub(super) awaits_leases: bool,
    /// The number of other live members that can store writes, meaning that they accept replicas.
    pub(super) storing_peers: usize,
    /// The zones of the live members that have one.
    pub(super) zones: Vec<(Process, ZoneName)>,
    pub(super) replicas: usize,
    /// The fingerprints of the live processes, each with its index in the view's members.
    sorted: Vec<(u64, usize)>,
}

impl Placement {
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
            sees_quorum: 2 * live_voters > map_state.voters.len(),
            awaits_leases: map.awaits_leases.is_some(),
            ..Self::default()
        };
        // Gossip counts a new node before it has joined the map. Until enough stable nodes have
        // joined, an excluded node keeps its replicas, as in a drain.
        let stable = map.members.iter().filter(|(node, joined)| {
            view.member(node).is_some_and(|member| {
                let has_joined = joined.has_joined && member.generation == joined.process;
                has_joined && member.can_own() && member.unstable.is_none()
            })
        });
        let stable = stable.count();
        let is_replaceable = |member: &Member| stable >= usize::from(Storage::of(member).replicas);
        let intent_of = |member: &Member| {
            if view.is_excluded(member) && is_replaceable(member) {
                Intent::Excluded
            } else {
                Intent::of(member)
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
            let has_joined = member.state != MemberState::Down
                && map
                    .members
                    .get(&member.id)
                    .is_some_and(|joined| joined.has_joined && joined.process == member.generation);
            all.processes.push(process);
            all.has_joined.push(has_joined);
            if member.state == MemberState::Down {
                continue;
            }
            all.zones
                .extend(member.zone.clone().map(|zone| (process, zone)));
            all.sorted.push((fingerprint(process), index));
            // Nodes disagree on `--replicas` while a change is rolled out. The highest value wins.
            all.replicas = all.replicas.max(Storage::of(member).replicas.into());
            if !member.metadata.is_fit {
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

    /// Returns the number of nodes that should hold a partition, including its owner.
    pub fn replicas(&self) -> usize {
        self.replicas
    }

    /// Returns the number of live members.
    pub fn live(&self) -> usize {
        self.sorted.len()
    }

    /// Returns the number of replicas that a write requires under `setting`.
    pub fn min_replicas(&self, setting: MinReplicas) -> usize {
        setting.effective(self.staying, self.replicas)
    }

    /// Returns a partition's preference list, restricted to the nodes that have joined the map. The
    /// first `replicas` nodes should hold the partition. Draining nodes come last, so that they
    /// keep a replica if too few other nodes are up.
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

    /// Returns the member for `process`, or `None` if the view lacks that node or has a different
    /// generation of it.
    pub fn member<'a>(&self, view: &'a View, process: Process) -> Option<&'a Member> {
        let index = self.processes.iter().position(|known| *known == process)?;
        view.members.get(index)
    }

    /// Returns a partition's owner, or the ring's first node if the map names no live owner.
    pub fn owner<'a>(
        &self,
        view: &'a View,
        owners: &Owners,
        partition: PartitionId,
    ) -> Option<&'a Member> {
        view.members.get(self.owner_index(view, owners, partition)?)
    }

    /// Like [`Self::owner`], but returns an index into the view's members.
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

#[cfg(test)]
mod tests;
