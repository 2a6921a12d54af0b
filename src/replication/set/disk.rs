//! Defers acknowledgments, commits and flush responses until the journal has been written to disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use ringpost_chat::{Journal, PartitionLog, Process};
use ringpost_cluster::ring::PartitionId;

use super::{DiskWait, Effect, PartitionSet};
use crate::context::Context;
use crate::message::ReplicaMessage;

impl<T> PartitionSet<T> {
    /// Handles [`crate::Output::Acknowledge`].
    pub(super) fn acknowledge(
        &mut self,
        partition: PartitionId,
        to: Process,
        ack: ReplicaMessage,
        completes_backfill: bool,
    ) {
        // Wait for the disk if the journal demands it. Also wait if the replica has just become
        // complete: the owner may then drop other replicas, so this one must survive a crash.
        let needs_disk = self.journal.as_ref().is_some_and(|journal| {
            journal.count() > journal.written() && (completes_backfill || journal.delays_acks())
        });
        // No acknowledgment overtakes another one of its partition.
        let is_before = |(_, id, step): &(_, _, DiskWait)| {
            *id == partition && matches!(step, DiskWait::Ack(..))
        };
        if !needs_disk && !self.unwritten.iter().rev().any(is_before) {
            return self.effects.push_back(Effect::Send(to, partition, ack));
        }
        if self.journal.iter().any(|journal| journal.rejects()) {
            // With a failed disk the node acknowledges nothing. But it keeps the acknowledgment of
            // a replica that has just become complete, because that is given only once. It replaces
            // the earlier ones that wait.
            if !completes_backfill {
                return;
            }
            self.unwritten
                .retain(|(_, id, step)| *id != partition || matches!(step, DiskWait::Own(_)));
        }
        if needs_disk {
            self.await_disk(partition, DiskWait::Ack(to, ack));
        } else {
            // This acknowledgment only keeps its order. If it waited for a write of its own, it
            // would hold back the next one in turn, and so on for as long as operations come.
            self.unwritten
                .push_back((0, partition, DiskWait::Ack(to, ack)));
        }
    }

    /// Lets an action wait until all changes so far are on disk.
    pub(super) fn await_disk(&mut self, partition: PartitionId, step: DiskWait) {
        if let Some(journal) = &self.journal {
            journal.request_flush();
            self.unwritten.push_back((journal.count(), partition, step));
        }
    }

    /// Continues with what has waited for the disk.
    pub fn changes_written(&mut self, ctx: &Context<'_>) {
        let written = self.journal.as_ref().map_or(0, |journal| journal.written());
        let done = self
            .unwritten
            .iter()
            .take_while(|(count, ..)| *count <= written)
            .count();
        let mut owned = BTreeMap::new();
        for (_, partition, waiting) in self.unwritten.drain(..done).collect::<Vec<_>>() {
            match waiting {
                DiskWait::Ack(to, ack) => self.effects.push_back(Effect::Send(to, partition, ack)),
                DiskWait::Own(position) => _ = owned.insert(partition, position),
                DiskWait::Flushed(..)
                    if self.journal.iter().any(|journal| journal.has_failed()) => {}
                DiskWait::Flushed(to, message) => self.confirm_flush(ctx, partition, to, message),
            }
        }
        for (partition, through) in owned {
            self.change(ctx, partition, |machine, step| {
                machine.written(step, through);
            });
        }
    }

    /// Handles [`crate::Output::Flush`].
    pub(super) fn flush(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        to: Option<Process>,
        response: ReplicaMessage,
    ) {
        match &self.journal {
            Some(journal) if journal.has_failed() => {}
            Some(journal) if journal.count() > journal.written() => {
                self.await_disk(partition, DiskWait::Flushed(to, response));
            }
            _ => self.confirm_flush(ctx, partition, to, response),
        }
    }

    fn confirm_flush(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        to: Option<Process>,
        message: ReplicaMessage,
    ) {
        let me = self.me;
        match to {
            Some(to) => self.effects.push_back(Effect::Send(to, partition, message)),
            None => self.change(ctx, partition, |machine, step| {
                machine.receive(step, me, message);
            }),
        }
    }

    /// Keeps all replicas on disk from now on. Takes this shard's part of `replicas`; see
    /// [`crate::Partition::attach_journal`].
    pub fn attach_journal(
        &mut self,
        journal: &Arc<Journal>,
        replicas: &mut BTreeMap<PartitionId, Vec<PartitionLog>>,
    ) {
        for (id, partition) in self.ids().zip(&mut self.all) {
            let replicas = replicas.remove(&id).unwrap_or_default();
            partition.attach_journal(journal, replicas);
        }
        self.journal = Some(Arc::clone(journal));
    }
}
