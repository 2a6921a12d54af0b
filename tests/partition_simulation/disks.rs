//! The disks of nodes that do not run: what is on them, and how they get old or damaged.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use ringpost::partition::Partition;
use ringpost::ring::PartitionId;
use ringpost::store::{Budget, Changes, Journal, PartitionLog, Replay};

use super::clients::MessageId;
use super::excuses::Excuse;
use super::world::{PARTITIONS, World};

/// The copies that a disk gives back, by partition.
pub type Copies = BTreeMap<PartitionId, Vec<PartitionLog>>;

/// Returns the id of a partition in the journal.
pub fn partition_id(partition: usize) -> PartitionId {
    PartitionId(u16::try_from(partition).expect("small"))
}

/// Returns the messages for which these copies answer. One in the gap of a copy may go with an unfinished transfer.
fn claimed<'a>(copies: impl Iterator<Item = &'a PartitionLog>) -> HashSet<MessageId> {
    let mut all = HashSet::new();
    for copy in copies {
        let gap = copy.branch.whole + 1..copy.branch.tail;
        let entries = copy.streams().flat_map(|(_, stream)| stream.after(0));
        all.extend(
            entries
                .filter(|it| !gap.contains(&it.offset))
                .map(MessageId::of),
        );
    }
    all
}

impl World {
    /// Returns the copies on the disk of a node, for a process with this journal and budget.
    pub fn replay(&self, node: u32, journal: &Arc<Journal>, budget: &Arc<Budget>) -> Copies {
        let mut replay = Replay::new(journal, budget, 0);
        let disk = self.disks.get(&node).into_iter().flatten();
        disk.for_each(|changes| replay.repeat(changes.clone()));
        replay.end()
    }

    /// Notes what is on the disk of a node that has died.
    pub fn shelve(&mut self, node: u32) {
        if self.sync.is_some() {
            let copies = self.replay(node, &Arc::default(), &Arc::default());
            self.shelves.insert(node, copies);
        }
    }

    /// Returns the copies of a partition on the disks of nodes that do not run.
    pub fn shelved(&self, partition: usize) -> impl Iterator<Item = &PartitionLog> {
        let disks = self.shelves.values();
        disks
            .filter_map(move |copies| copies.get(&partition_id(partition)))
            .flatten()
    }

    /// Keeps the present state of a node's disk, to which the node may go back at a later start.
    pub fn copy_disk(&mut self, node: u32) {
        if let Some(disk) = self.disks.get(&node) {
            self.old_disks.entry(node).or_insert_with(|| disk.clone());
        }
    }

    /// Returns the copies with which a node starts, and whether it knows that they may lack something. Some disks are old or
    /// damaged by then.
    pub fn read_disk(
        &mut self,
        node: u32,
        journal: &Arc<Journal>,
        budget: &Arc<Budget>,
    ) -> (Copies, bool) {
        let Some(whole) = self.shelves.remove(&node) else {
            return (Copies::new(), false);
        };
        if !self.has_bad_disks || !self.rng.one_in(3) {
            return (self.replay(node, journal, budget), !journal.is_strict);
        }
        let disk = self.disks.remove(&node).unwrap_or_default();
        let (disk, missing) = self.spoil(node, disk);
        self.disks.insert(node, disk);
        let mut copies = self.replay(node, journal, budget);
        if let Some(partition) = missing {
            copies.remove(&partition_id(partition));
        }
        self.note_loss(&whole, &copies);
        self.disk_lost_at = Some(self.now);
        self.spoilt.insert(node);
        self.shelves.insert(node, copies);
        self.check_writes_stored(true);
        let copies = self.shelves.remove(&node).unwrap_or_default();
        (copies, true)
    }

    /// Returns an earlier state of a disk, or a prefix of its journal, or the disk and a partition that cannot be read.
    fn spoil(&mut self, node: u32, mut disk: Vec<Changes>) -> (Vec<Changes>, Option<usize>) {
        if let Some(old) = self.old_disks.remove(&node) {
            self.count("old disks");
            self.log(|| format!("n{node} has an OLD disk"));
            return (old, None);
        }
        self.count("damaged disks");
        if self.rng.one_in(2) {
            let partition = self.rng.index(PARTITIONS);
            self.log(|| format!("n{node} has a DAMAGED disk without p{partition}"));
            return (disk, Some(partition));
        }
        disk.truncate(self.rng.index(disk.len() + 1));
        self.log(|| format!("n{node} has a DAMAGED disk with {} writes", disk.len()));
        (disk, None)
    }

    /// Excuses the messages of which a spoilt disk had the last copy.
    fn note_loss(&mut self, whole: &Copies, left: &Copies) {
        self.is_restored = false;
        let running = self.processes.values().flat_map(|it| &it.partitions);
        let on_disks = self
            .shelves
            .values()
            .chain([left])
            .flat_map(Copies::values)
            .flatten();
        let elsewhere = claimed(running.flat_map(Partition::all_copies).chain(on_disks));
        let left = claimed(left.values().flatten());
        for id in MessageId::all_in(whole.values().flatten()).filter(|id| !left.contains(id)) {
            let Some(sent) = self.accepted.get_mut(&id).filter(|sent| !sent.is_gone) else {
                continue;
            };
            // Another holder may have got the message just now, and has the time of the timed sync to write it.
            sent.at = self.now;
            let is_lost = !elsewhere.contains(&id);
            sent.is_gone = is_lost;
            self.excuse(Excuse::LostWithDisk, is_lost);
        }
    }
}
