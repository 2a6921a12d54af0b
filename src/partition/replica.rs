//! The copies of a node that does not own the partition, and how they follow the owner.

use std::sync::Arc;

use super::message::{
    Attempt, Follow, IfBehind, ReplicaMessage, Report, SnapshotChunk, TransferStart,
};
use super::step::{Output, Step};
use super::transfers::ChunkWish;
use crate::ring::PartitionId;
use crate::store::{
    Budget, Journal, KeptOperation, Millis, Offset, Operation, PartitionLog, Process,
};

/// Size after which a [`Report`] takes no further operation, in bytes.
const REPORT_BYTES: usize = 256 * 1024;

/// The owner whose [`Follow`] this node has obeyed last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Following {
    owner: Process,
    attempt: Attempt,
}

/// The transfer of what is in the gap of a copy.
#[derive(Debug, Default)]
struct Transfer {
    /// True once the first request is sent.
    has_begun: bool,
    /// Id of the request that has no answer yet.
    asked: Option<u32>,
}

/// A node's copies of one partition. An owner takes `copy` away for the time of its epoch.
#[derive(Debug)]
pub(super) struct Replica {
    budget: Arc<Budget>,
    /// The journal for the disk, if there is one, and the partition's id.
    pub(super) journal: Option<(Arc<Journal>, PartitionId)>,
    pub(super) copy: Option<Box<PartitionLog>>,
    /// What the node had before `copy` began empty. It goes when that is whole.
    pub(super) former: Option<Box<PartitionLog>>,
    following: Option<Following>,
    transfer: Option<Transfer>,
    last_fetch: u32,
}

impl Replica {
    /// Begins without a copy. Copies count against `budget`.
    pub(super) fn new(budget: Arc<Budget>) -> Self {
        Self {
            budget,
            journal: None,
            copy: None,
            former: None,
            following: None,
            transfer: None,
            last_fetch: 0,
        }
    }

    /// Returns an empty copy without an epoch, which is kept on disk if the node has one.
    pub(super) fn new_copy(&self, now: Millis) -> Box<PartitionLog> {
        let mut copy = Box::new(PartitionLog::new(&self.budget));
        if let Some((journal, id)) = &self.journal {
            copy.record(now, journal, *id);
        }
        copy
    }

    /// Gives up the copies, and returns the one with which this node owns the partition. After a loss that is the better one. An
    /// in-sync copy has a gap only if the process that decided on a loss has stopped before it went on.
    pub(super) fn take_for_owner(&mut self, now: Millis, is_loss: bool) -> Box<PartitionLog> {
        let (copy, former) = (self.copy.take(), self.former.take());
        let has_choice = is_loss || copy.as_ref().is_some_and(|copy| !copy.is_complete());
        let choices = former.filter(|_| has_choice).into_iter().chain(copy);
        let best = choices.max_by_key(|copy| copy.extent.rank());
        best.unwrap_or_else(|| self.new_copy(now))
    }

    /// Takes no further operation of the owner so far.
    pub(super) fn stop_following(&mut self) {
        (self.following, self.transfer) = (None, None);
    }

    /// Returns the copy if this owner may write to it under this attempt.
    pub(super) fn followed(
        &mut self,
        owner: Process,
        attempt: Attempt,
    ) -> Option<&mut PartitionLog> {
        let obeys = self.following == Some(Following { owner, attempt });
        self.copy.as_deref_mut().filter(|_| obeys)
    }

    /// Describes the copies to an owner that has the operations up to `after`.
    pub(super) fn report(&self, attempt: Attempt, after: Offset) -> Report {
        let former = self.former.as_ref().map(|former| former.extent.clone());
        let Some(copy) = &self.copy else {
            return Report {
                attempt,
                former,
                ..Report::default()
            };
        };
        let mut bytes = 0;
        let fits = |kept: &&KeptOperation| {
            let has_space = bytes < REPORT_BYTES;
            bytes += kept.operation.size();
            has_space && copy.kept_from() <= after
        };
        Report {
            attempt,
            copy: Some(copy.extent.clone()),
            kept_from: copy.kept_from(),
            operations: copy.kept_after(after).take_while(fits).cloned().collect(),
            former,
        }
    }

    // ---- the owner's operations ------------------------------------------------------------------

    /// Obeys the order to follow an owner, or answers with a report if that would take from a copy that the owner counts on.
    pub(super) fn follow<T>(&mut self, step: &mut Step<'_, T>, owner: Process, follow: &Follow) {
        self.stop_following();
        let attempt = follow.order.attempt;
        let Some(copy) = self.prepare(step.now, follow) else {
            let report = self.report(attempt, follow.history.end());
            return step.send(owner, ReplicaMessage::Report(Box::new(report)));
        };
        copy.continue_with(step.now, &follow.history, &follow.earlier);
        if copy.history().position(0).epoch != follow.order.epoch {
            // The owner has left out operations, which no correct one does.
            return step.send(owner, ReplicaMessage::Refused { attempt });
        }
        self.following = Some(Following { owner, attempt });
        self.acknowledge(step, false);
        self.fetch_missing(step);
    }

    /// Returns a copy that can take the operations after the order's start, unless the order forbids what that takes.
    fn prepare(&mut self, now: Millis, follow: &Follow) -> Option<&mut PartitionLog> {
        let Follow {
            history,
            start,
            if_behind,
            ..
        } = follow;
        let usable = self.copy.as_deref().filter(|copy| is_usable(copy, follow));
        let is_behind = usable.map_or(*start > 0 || self.copy.is_some(), |copy| {
            copy.end() < *start
        });
        let must_stay_whole =
            |copy: &PartitionLog| *if_behind == IfBehind::KeepFormer && copy.is_complete();
        if is_behind && *if_behind == IfBehind::Refuse {
            return None;
        }
        if usable.is_none_or(|copy| is_behind && must_stay_whole(copy)) {
            self.reset(now, follow.forgotten);
        }
        let copy = self.copy.as_deref_mut()?;
        if copy.end() < *start {
            copy.skip_to(history, *start);
        }
        Some(copy)
    }

    /// Begins an empty copy. The best old one stays until the new one is whole, in case all others are lost before.
    fn reset(&mut self, now: Millis, forgotten: Offset) {
        let mut new = self.new_copy(now);
        // It gets nothing that the forgotten marks have removed.
        new.forgotten.offset = forgotten;
        let old = self.copy.replace(new).into_iter().chain(self.former.take());
        self.former = old.max_by_key(|copy| copy.extent.rank());
    }

    /// Handles [`ReplicaMessage::Append`]. Returns false if the operations do not fit.
    pub(super) fn append<T>(
        &mut self,
        step: &mut Step<'_, T>,
        (owner, attempt): (Process, Attempt),
        (before, committed): (Offset, Offset),
        operations: &[Operation],
    ) -> bool {
        let copy = self.followed(owner, attempt);
        let Some(copy) = copy.filter(|copy| before <= copy.end()) else {
            return false;
        };
        copy.commit(committed);
        // After a new connection the owner repeats all that is not committed.
        let (mut offset, end) = (before, copy.end());
        for operation in operations {
            if offset >= end {
                copy.apply(step.now, operation);
            }
            offset = operation.offset_after(offset);
        }
        if !operations.is_empty() {
            self.acknowledge(step, false);
        }
        true
    }

    /// Acknowledges all operations so far. A whole copy replaces the former one.
    fn acknowledge<T>(&mut self, step: &mut Step<'_, T>, is_just_filled: bool) {
        let (Some(Following { owner, attempt }), Some(copy)) = (self.following, &self.copy) else {
            return;
        };
        if copy.is_complete() {
            self.former = None;
        }
        // This acknowledgement covers the one before, if this step has several operations.
        step.out.pop_if(|last| {
            matches!(
                last,
                Output::Acknowledge {
                    is_just_filled: false,
                    ..
                }
            )
        });
        step.out.push(Output::Acknowledge {
            to: owner,
            message: ReplicaMessage::Acked {
                attempt,
                offset: copy.end(),
                tail: copy.extent.tail,
            },
            is_just_filled,
        });
    }

    // ---- the transfer of old data ----------------------------------------------------------------

    /// Returns true if the copy follows an owner, and lacks old data.
    pub(super) fn is_filling(&self) -> bool {
        self.following.is_some() && self.copy.as_ref().is_some_and(|copy| !copy.is_complete())
    }

    /// Queues the transfer of what the copy lacks, unless it is under way.
    pub(super) fn fetch_missing<T>(&mut self, step: &mut Step<'_, T>) {
        if let Some(Following { owner, .. }) = self.following
            && self.is_filling()
            && self.transfer.is_none()
        {
            self.transfer = Some(Transfer::default());
            step.out.push(Output::WantsChunk(owner, ChunkWish::First));
        }
    }

    /// Ends the transfer from a node. The next tick begins another one if it is still needed.
    pub(super) fn give_up_transfer(&mut self, from: Process) {
        if self
            .following
            .is_some_and(|following| following.owner == from)
        {
            self.transfer = None;
        }
    }

    /// Requests the next chunk. Returns false if none is wanted from this node any more.
    pub(super) fn next_chunk<T>(&mut self, step: &mut Step<'_, T>, from: Process) -> bool {
        let following = self.following.filter(|following| following.owner == from);
        let transfer = self
            .transfer
            .as_mut()
            .filter(|transfer| transfer.asked.is_none());
        let (Some(Following { attempt, .. }), Some(transfer), Some(copy)) =
            (following, transfer, &self.copy)
        else {
            return false;
        };
        self.last_fetch = self.last_fetch.wrapping_add(1);
        let id = self.last_fetch;
        let begin = (!transfer.has_begun).then(|| {
            Box::new(TransferStart {
                whole: copy.extent.whole,
                resume: copy.resume_point.clone(),
            })
        });
        (transfer.has_begun, transfer.asked) = (true, Some(id));
        step.send(from, ReplicaMessage::Fetch { attempt, id, begin });
        true
    }

    /// Adds a chunk to the copy, if it answers the last request.
    pub(super) fn add_chunk<T>(
        &mut self,
        step: &mut Step<'_, T>,
        from: Process,
        chunk: SnapshotChunk,
    ) {
        let is_owner = self
            .following
            .is_some_and(|following| following.owner == from);
        let is_asked = |transfer: &mut Transfer| is_owner && transfer.asked == Some(chunk.id);
        let Some(mut transfer) = self.transfer.take_if(is_asked) else {
            return;
        };
        // A chunk is the owner's state between two operations. This copy has missed some if it ends elsewhere.
        let Some(copy) = self.copy.as_mut().filter(|copy| copy.end() == chunk.end) else {
            return;
        };
        copy.add(step.now, chunk.content);
        if chunk.is_last {
            copy.fill();
            return self.acknowledge(step, true);
        }
        transfer.asked = None;
        self.transfer = Some(transfer);
        step.out.push(Output::WantsChunk(from, ChunkWish::Next));
    }
}

/// Returns true if the operations and the chunks of an owner can make a copy equal to the owner's.
fn is_usable(copy: &PartitionLog, follow: &Follow) -> bool {
    let whole = copy.extent.whole;
    // Chunks bring marks in place of what was removed, and the owner has forgotten some that the copy lacks.
    let is_outdated = whole.max(copy.forgotten.offset) < follow.forgotten;
    // The owner may have begun again from a copy with a gap, and lack data from before `whole`.
    let known = copy.history().position(0).epoch;
    let mut unknown = (follow.history.0.iter().rev()).take_while(|epoch| epoch.id != known);
    let is_before_loss = unknown.any(|epoch| epoch.lossy && whole + 1 < epoch.first);
    let is_awaited = follow.if_behind == IfBehind::Refuse;
    copy.history().is_prefix_of(&follow.history) && (is_awaited || !(is_outdated || is_before_loss))
}
