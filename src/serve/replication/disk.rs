//! Defers acknowledgments, commits and flush responses until the journal has been written.

use std::collections::VecDeque;
use std::sync::Arc;

use ringpost_cluster::ring::PartitionId;
use ringpost_map::epoch::Process;

use crate::history::Position;
use crate::journal::Journal;
use crate::message::MessageOf;
use crate::state_machine::StateMachine;

/// An action that must wait until all earlier changes are on disk.
#[derive(Debug)]
pub(crate) enum Deferred<S: StateMachine> {
    /// An acknowledgment to the owner.
    Ack(Process, MessageOf<S>),
    /// See [`Output::AwaitDisk`](crate::Output::AwaitDisk).
    Written(Position),
    /// See [`Output::Flush`](crate::Output::Flush).
    Flushed(Option<Process>, MessageOf<S>),
}

/// The deferred actions of one shard. The journal's backpressure bounds their number.
#[derive(Debug)]
pub(crate) struct DiskQueue<S: StateMachine> {
    /// `None` if the node has no data directory.
    pub journal: Option<Arc<Journal<S>>>,
    /// Each action with the [`Journal::count`] that must be written first.
    waiting: VecDeque<(u64, PartitionId, Deferred<S>)>,
}

impl<S: StateMachine> DiskQueue<S> {
    pub fn new() -> Self {
        Self {
            journal: None,
            waiting: VecDeque::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns an acknowledgment if it may be sent now. Otherwise, defers or drops it.
    pub fn acknowledge(
        &mut self,
        partition: PartitionId,
        to: Process,
        ack: MessageOf<S>,
        completes_backfill: bool,
    ) -> Option<MessageOf<S>> {
        // A replica that has just become complete must survive a crash, because the owner may now
        // drop other replicas.
        let needs_disk = self.journal.as_ref().is_some_and(|journal| {
            journal.count() > journal.written() && (completes_backfill || journal.delays_acks())
        });
        // A partition's acknowledgments must stay in order.
        let is_earlier_ack = |(_, id, action): &(_, _, Deferred<S>)| {
            *id == partition && matches!(action, Deferred::Ack(..))
        };
        if !needs_disk && !self.waiting.iter().rev().any(is_earlier_ack) {
            return Some(ack);
        }
        if self.journal.iter().any(|journal| journal.rejects()) {
            // A node with a failed disk acknowledges nothing. The end of a backfill is acknowledged
            // only once, though, so keep that one in place of the earlier ones.
            if !completes_backfill {
                return None;
            }
            self.waiting.retain(|(_, id, action)| {
                *id != partition || matches!(action, Deferred::Written(_))
            });
        }
        if needs_disk {
            self.defer(partition, Deferred::Ack(to, ack));
        } else {
            // Only wait in line. Waiting for a write of its own would hold back the next
            // acknowledgment in turn, for as long as operations keep arriving.
            self.waiting
                .push_back((0, partition, Deferred::Ack(to, ack)));
        }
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
            Some(journal) if journal.count() > journal.written() => {
                self.defer(partition, Deferred::Flushed(to, response));
                None
            }
            _ => Some(response),
        }
    }

    /// Holds an action until all changes so far are on disk.
    pub fn defer(&mut self, partition: PartitionId, action: Deferred<S>) {
        if let Some(journal) = &self.journal {
            journal.request_flush();
            self.waiting.push_back((journal.count(), partition, action));
        }
    }

    /// Takes the actions whose changes have been written, oldest first.
    pub fn take_ready(&mut self) -> Vec<(PartitionId, Deferred<S>)> {
        let Some(journal) = &self.journal else {
            return Vec::new();
        };
        let written = journal.written();
        let ready = self
            .waiting
            .iter()
            .take_while(|(count, ..)| *count <= written)
            .count();
        // A failed disk counts changes as written without storing them.
        let is_valid = |action: &Deferred<S>| {
            !(matches!(action, Deferred::Flushed(..)) && journal.has_failed())
        };
        let actions = self
            .waiting
            .drain(..ready)
            .map(|(_, partition, action)| (partition, action));
        actions.filter(|(_, action)| is_valid(action)).collect()
    }
}
