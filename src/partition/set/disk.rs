//! Steps that wait for the node's disk: acknowledgements, commits and flushes.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{PartitionSet, Unwritten};
use crate::partition::context::Context;
use crate::partition::message::ReplicaMessage;
use crate::partition::step::Output;
use crate::ring::PartitionId;
use crate::store::{Journal, PartitionLog, Process};

impl<T> PartitionSet<T> {
    /// Returns the number of changes that must be written before an acknowledgement is sent, or `None` if it goes at once.
    pub(super) fn ack_waits_for(&self, journal: &Journal) -> Option<u64> {
        if journal.delays_acks() && journal.count() > journal.written() {
            return Some(journal.count());
        }
        // No acknowledgement overtakes another one.
        let is_ack = |(.., it): &(_, _, Unwritten<T>)| matches!(it, Unwritten::Output(_));
        self.unwritten.iter().rev().any(is_ack).then_some(0)
    }

    /// Continues with what has waited for the disk.
    pub fn changes_written(&mut self, ctx: &Context<'_>) {
        let written = self.journal.as_ref().map_or(0, |journal| journal.written());
        let done = self.unwritten.iter();
        let done = done.take_while(|(count, ..)| *count <= written).count();
        let mut owned = BTreeMap::new();
        for (_, partition, waiting) in self.unwritten.drain(..done).collect::<Vec<_>>() {
            match waiting {
                Unwritten::Output(output) => self.take_output(ctx, partition, output),
                Unwritten::Own(position) => _ = owned.insert(partition, position),
                Unwritten::Flushed(..) if self.journal.iter().any(|it| it.has_failed()) => {}
                Unwritten::Flushed(to, message) => self.confirm_flush(ctx, partition, to, message),
            }
        }
        for (partition, through) in owned {
            self.change(ctx, partition, |it, step| it.written(step, through));
        }
    }

    /// Handles [`Output::Flush`].
    pub(super) fn flush(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        to: Process,
        answer: ReplicaMessage,
    ) {
        match &self.journal {
            Some(journal) if journal.has_failed() => {}
            Some(journal) if journal.count() > journal.written() => {
                journal.hurry();
                let waiting = Unwritten::Flushed(to, answer);
                (self.unwritten).push_back((journal.count(), partition, waiting));
            }
            _ => self.confirm_flush(ctx, partition, to, answer),
        }
    }

    fn confirm_flush(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        to: Process,
        message: ReplicaMessage,
    ) {
        if to == self.me {
            self.change(ctx, partition, |it, step| it.receive(step, to, message));
        } else {
            self.take_output(ctx, partition, Output::Send { to, message });
        }
    }

    /// Keeps all copies on disk from now on. Takes this shard's part of `copies`; see [`Partition::attach_journal`].
    pub fn attach_journal(
        &mut self,
        journal: &Arc<Journal>,
        copies: &mut BTreeMap<PartitionId, Vec<PartitionLog>>,
        has_loss: bool,
    ) {
        for (id, partition) in self.ids().zip(&mut self.all) {
            let copies = copies.remove(&id).unwrap_or_default();
            partition.attach_journal(journal, id, copies, has_loss);
        }
        self.journal = Some(Arc::clone(journal));
    }
}
