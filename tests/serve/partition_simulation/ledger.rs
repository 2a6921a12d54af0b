//! The reference model of one partition: the operations that its owners have committed, and the
//! resulting data. Replicas and responses are checked against it.

use std::collections::{BTreeMap, BTreeSet};

use ringpost_map::Stamp;
use ringpost_replication::{EpochId, History, Offset, Position, Process};

use crate::workload::{Model, OperationOf, ReplicaOf, Workload};

pub struct Ledger<W: Workload> {
    /// The history up to the last committed operation.
    pub history: History,
    /// The latest epoch in which an owner opened the partition.
    pub epoch: EpochId,
    pub model: W::Model,
    /// Number of losses so far.
    pub era: u32,
    /// The stamp of the map that declared the latest loss.
    pub loss_stamp: Stamp,
    /// Whether no owner has opened since the latest loss, so the surviving data is still unknown.
    pub is_recovering: bool,
    /// Every operation that any owner has appended, with the era in which it was appended.
    appended: BTreeMap<Position, (u32, OperationOf<W>)>,
    /// For each owner and offset, the processes that reported the operation as flushed to disk.
    pub flushed: BTreeMap<(Process, Offset), BTreeSet<Process>>,
}

impl<W: Workload> Ledger<W> {
    pub fn new() -> Self {
        Self {
            history: History::default(),
            epoch: EpochId::default(),
            model: W::Model::default(),
            era: 0,
            loss_stamp: Stamp::default(),
            is_recovering: false,
            appended: BTreeMap::new(),
            flushed: BTreeMap::new(),
        }
    }

    /// Records the operation that an owner is about to append to its replica.
    pub fn record_append(&mut self, replica: &ReplicaOf<W>, operation: OperationOf<W>) {
        let position = replica.history().position(replica.end() + 1);
        let earlier = self.appended.insert(position, (self.era, operation));
        assert!(earlier.is_none(), "two operations at {position:?}");
    }

    /// Records a loss declared by the map with this stamp.
    pub fn record_loss(&mut self, loss_stamp: Stamp) {
        (self.era, self.loss_stamp, self.is_recovering) = (self.era + 1, loss_stamp, true);
    }

    /// Checks and records an owner's progress when it opens the partition or commits more
    /// operations. `map` is the stamp of the owner's map.
    pub fn commit(&mut self, map: Stamp, replica: &ReplicaOf<W>, committed: Offset) {
        let history = replica.history().through(committed);
        if map < self.loss_stamp {
            // An acknowledgment sent before the loss may arrive late and commit an old operation,
            // but nothing appended after the loss may commit on this owner.
            let last = history.operation(committed).map(|at| self.appended[&at].0);
            return assert!(
                last < Some(self.era),
                "a stale owner committed after a loss: {history:?}"
            );
        }
        let epoch = history.position(0).epoch;
        if std::mem::take(&mut self.is_recovering) {
            (self.model, self.history, self.epoch) = (W::Model::of(replica), history, epoch);
            return;
        }
        self.epoch = self.epoch.max(epoch);
        let end = self.history.end();
        assert!(
            history.common(&self.history) == end.min(committed),
            "conflicting commits: {history:?} is committed after {:?}",
            self.history
        );
        for offset in end + 1..=committed {
            let at = history.operation(offset).expect("the epoch is recent");
            self.model.apply(offset, &self.appended[&at].1);
        }
        if committed > end || (committed == end && epoch == self.epoch) {
            self.history = history;
        }
    }
}
