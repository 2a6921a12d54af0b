//! Defers acknowledgments, commits and flush responses until their changes are durable.

use std::collections::VecDeque;
use std::sync::Arc;

use ringpost_cluster::ring::PartitionId;
use ringpost_map::epoch::Process;

use crate::durability::{ByDurability, Durability};
use crate::history::Position;
use crate::journal::Journal;
use crate::message::MessageOf;
use crate::state_machine::StateMachine;

/// An action that must wait until all earlier changes are durable.
#[derive(Debug)]
pub(crate) enum Deferred<S: StateMachine> {
    /// An acknowledgment to the owner.
    Ack(Process, MessageOf<S>),
    /// See [`Output::AwaitDisk`](crate::Output::AwaitDisk).
    Written(Position, Durability),
    /// See [`Output::Flush`](crate::Output::Flush).
    Flushed(Option<Process>, MessageOf<S>),
}

/// An action that is ready once the journal's first `count` changes have reached `level`.
#[derive(Debug)]
struct Waiting<S: StateMachine> {
    count: u64,
    level: Durability,
    partition: PartitionId,
    action: Deferred<S>,
}

/// The deferred actions of one shard. The journal's backpressure bounds their number.
#[derive(Debug)]
pub(crate) struct DiskQueue<S: StateMachine> {
    /// `None` if the node has no data directory.
    pub journal: Option<Arc<Journal<S>>>,
    /// Oldest first. Each level has its own queue, so that a sync does not hold up the partitions
    /// that need only a write.
    queues: ByDurability<VecDeque<Waiting<S>>>,
}

impl<S: StateMachine> DiskQueue<S> {
    pub fn new() -> Self {
        Self {
            journal: None,
            queues: ByDurability::default(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.queues[Durability::Written].is_empty() && self.queues[Durability::Synced].is_empty()
    }

    /// Returns an acknowledgment if it may be sent now. Otherwise, defers or drops it.
    pub fn acknowledge(
        &mut self,
        partition: PartitionId,
        to: Process,
        ack: MessageOf<S>,
        completes_backfill: bool,
    ) -> Option<MessageOf<S>> {
        let Some(journal) = &self.journal else {
            return Some(ack);
        };
        // A replica that has just become complete must survive a power failure, because the owner
        // may now drop other replicas.
        let level = if completes_backfill {
            Durability::Synced
        } else {
            Durability::required(journal.sync, false)
        };
        // A partition's acknowledgments must stay in order.
        let is_earlier_ack = |waiting: &Waiting<S>| {
            waiting.partition == partition && matches!(waiting.action, Deferred::Ack(..))
        };
        let has_earlier_ack =
            |queue: Durability| self.queues[queue].iter().rev().any(is_earlier_ack);
        let queue = if level == Durability::Synced || has_earlier_ack(Durability::Synced) {
            Durability::Synced
        } else {
            Durability::Written
        };
        if journal.is_all(level)
            && !has_earlier_ack(Durability::Written)
            && !has_earlier_ack(Durability::Synced)
        {
            return Some(ack);
        }
        if journal.has_failed() {
            // A node with a failed disk acknowledges nothing. The end of a backfill is acknowledged
            // only once, though, so keep that one in place of the earlier ones.
            if !completes_backfill {
                return None;
            }
            self.queues[queue].retain(|waiting| !is_earlier_ack(waiting));
        }
        self.push(queue, partition, level, Deferred::Ack(to, ack));
        None
    }

    /// Returns a flush response if it may be sent now. Otherwise, defers it, or drops it if the
    /// disk has failed.
    pub fn flush(
        &mut self,
        partition: PartitionId,
        to: Option<Process>,
        response: MessageOf<S>,
    ) -> Option<MessageOf<S>> {
        match &self.journal {
            Some(journal) if journal.has_failed() => None,
            Some(journal) if !journal.is_all(Durability::Synced) => {
                self.defer(
                    partition,
                    Durability::Synced,
                    Deferred::Flushed(to, response),
                );
                None
            }
            _ => Some(response),
        }
    }

    /// Holds an action until all changes so far have reached `level`.
    pub fn defer(&mut self, partition: PartitionId, level: Durability, action: Deferred<S>) {
        self.push(level, partition, level, action);
    }

    /// Like [`Self::defer`], but the action also waits for those ahead of it in `queue`.
    fn push(
        &mut self,
        queue: Durability,
        partition: PartitionId,
        level: Durability,
        action: Deferred<S>,
    ) {
        if let Some(journal) = &self.journal {
            journal.request(level);
            self.queues[queue].push_back(Waiting {
                count: journal.count(),
                level,
                partition,
                action,
            });
        }
    }

    /// Takes the actions whose changes are durable. A partition's acknowledgments are in order.
    pub fn take_ready(&mut self) -> Vec<(PartitionId, Deferred<S>)> {
        let Some(journal) = &self.journal else {
            return Vec::new();
        };
        // Another thread advances both counts. Reading them once, and the synced one first, keeps
        // an acknowledgment that needs a sync from overtaking an earlier one that does not.
        let mut reached = ByDurability::<u64>::default();
        for level in [Durability::Synced, Durability::Written] {
            reached[level] = journal.reached(level);
        }
        let is_ready = |waiting: &mut Waiting<S>| waiting.count <= reached[waiting.level];
        let mut ready = Vec::new();
        for queue in [Durability::Written, Durability::Synced] {
            while let Some(waiting) = self.queues[queue].pop_front_if(is_ready) {
                ready.push((waiting.partition, waiting.action));
            }
        }
        ready
    }
}
