//! Which node owns each partition, and which processes can hold copies.

use std::sync::atomic::{AtomicU64, Ordering};

use crate::config::MinCopies;
use crate::id::ZoneName;
use crate::ring::view::{DiskState, Member, MemberState, View};
use crate::ring::{PartitionId, Partitions};
use crate::store::Process;

/// The owners of all partitions, as this node knows them. Every message reads the table without a lock.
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

    /// Sets the owner of a partition. `is_ready` means that the owner is this node and knows all readers.
    pub(super) fn set(&self, partition: PartitionId, owner: Option<Process>, is_ready: bool) {
        let owner = owner.map_or(0, fingerprint);
        self.table[partition.get()].store(owner | u64::from(is_ready), Ordering::Relaxed);
    }

    /// Returns true if this node owns the partition and knows all readers.
    pub fn is_ready(&self, partition: PartitionId) -> bool {
        self.table[partition.get()].load(Ordering::Relaxed) & 1 == 1
    }
}

/// The members of one [`View`] as processes. It is computed once for each view, and must be used only with that view.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Placement {
    /// Processes in the order of the view's members.
    pub(super) processes: Vec<Process>,
    /// Live members, this node included.
    pub(super) live: Vec<Process>,
    /// Live members that are about to stop, and still keep their copies.
    pub(super) draining: Vec<Process>,
    /// Live members with a data directory that works.
    pub(crate) disks: Vec<Process>,
    /// Number of other live members that can store a message: those that do not refuse copies.
    pub(super) others_storing: usize,
    /// The zones of the live members that have one.
    pub(super) zones: Vec<(Process, ZoneName)>,
    /// Number of nodes that should hold a partition, its owner included.
    pub(super) replicas: usize,
    /// Fingerprints of live processes with their indexes among the members.
    sorted: Vec<(u64, usize)>,
}

impl Placement {
    /// Computes the processes of a view.
    pub fn new(view: &View) -> Self {
        let mut all = Self {
            replicas: 1,
            ..Self::default()
        };
        for (place, member) in view.members.iter().enumerate() {
            let process = Process::from(member);
            all.processes.push(process);
            if member.state == MemberState::Down {
                continue;
            }
            all.live.push(process);
            (all.zones).extend(member.zone.clone().map(|zone| (process, zone)));
            all.sorted.push((fingerprint(process), place));
            // While nodes are restarted with another number, the highest one counts.
            all.replicas = all.replicas.max(member.replicas.into());
            if (member.disk).is_some_and(|disk| disk.state == DiskState::Working) {
                all.disks.push(process);
            }
            if member.refuses_copies() {
                continue;
            }
            all.others_storing += usize::from(member.id != view.me);
            if member.draining && !member.leaving {
                all.draining.push(process);
            }
        }
        all.sorted.sort_unstable();
        all
    }

    /// Returns the number of copies that a message needs under this setting.
    pub fn min_copies(&self, view: &View, setting: MinCopies) -> usize {
        setting.in_force(view.census.known, self.replicas)
    }

    /// Returns true if members are absent, and too few are live to accept a message.
    pub fn is_cut_off(&self, view: &View, setting: MinCopies) -> bool {
        view.census.absent > 0 && self.live.len() < self.min_copies(view, setting)
    }

    /// Returns the member that is this process, or `None` if the view has no such member or another generation of it.
    pub fn member<'a>(&self, view: &'a View, process: Process) -> Option<&'a Member> {
        let place = self.processes.iter().position(|known| *known == process)?;
        view.members.get(place)
    }

    /// Returns the owner of a partition, or the node that should own it while no owner is known.
    pub fn owner<'a>(
        &self,
        view: &'a View,
        owners: &Owners,
        partition: PartitionId,
    ) -> Option<&'a Member> {
        view.members.get(self.place(view, owners, partition)?)
    }

    /// Like [`Self::owner`], as an index of the view's members.
    pub fn place(&self, view: &View, owners: &Owners, partition: PartitionId) -> Option<usize> {
        let owner = owners.table[partition.get()].load(Ordering::Relaxed) & !1;
        match self.sorted.binary_search_by_key(&owner, |(key, _)| *key) {
            Ok(known) => Some(self.sorted[known].1),
            Err(_) => view.home(partition).next(),
        }
    }
}
