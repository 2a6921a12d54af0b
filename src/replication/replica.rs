//! The copies of a node that does not own the partition, and how they follow the owner.

use std::sync::Arc;

use ringpost_chat::{
    Budget, Journal, KeptOperation, Millis, Offset, Operation, PartitionLog, Process,
};
use ringpost_cluster::map::Entry;
use ringpost_cluster::ring::PartitionId;

use super::message::{
    Attempt, Follow, IfBehind, ReplicaMessage, Report, SnapshotChunk, TransferStart,
};
use super::repair::RepairDelay;
use super::step::{Members, Output, Step};
use super::transfers::{ChunkPriority, first_chunk_bytes};

/// Size after which a [`Report`] takes no further operation, in bytes.
const REPORT_BYTES: usize = 256 * 1024;

/// The owner whose [`Follow`] this node has obeyed last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Following {
    owner: Process,
    attempt: Attempt,
}

/// The transfer of what is in the gap of a copy.
#[derive(Debug)]
struct Transfer {
    /// The owner, or a stand-in whose operations continue the former copy.
    from: Process,
    priority: ChunkPriority,
    /// Id of the request that has no answer yet.
    asked: Option<u32>,
}

/// A node's copies of one partition. While the node is the owner, `copy` is in its `Owner` instead.
#[derive(Debug)]
pub(super) struct Replica {
    budget: Arc<Budget>,
    /// The journal for the disk, if there is one, and the partition's id.
    pub(super) journal: Option<(Arc<Journal>, PartitionId)>,
    pub(super) copy: Option<Box<PartitionLog>>,
    /// The copy that the node had before `copy` was reset. It is dropped when `copy` is whole.
    pub(super) former: Option<Box<PartitionLog>>,
    following: Option<Following>,
    /// The former copy may catch up from a stand-in's operations: it fits the owner's last order,
    /// and no such attempt has failed since.
    may_recall: bool,
    repair_delay: RepairDelay,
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
            may_recall: false,
            repair_delay: RepairDelay::NotBegun,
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

    /// Returns the copy with which this node becomes the owner, and drops the other one. That is
    /// normally the present copy. After a loss it is the better one of the two. The same holds if
    /// the present copy has a gap, which means that an earlier process decided on a loss and
    /// stopped before it went on.
    pub(super) fn take_for_owner(&mut self, now: Millis, is_loss: bool) -> Box<PartitionLog> {
        let (copy, former) = (self.copy.take(), self.former.take());
        let has_choice = is_loss || copy.as_ref().is_some_and(|copy| !copy.is_complete());
        let choices = former.filter(|_| has_choice).into_iter().chain(copy);
        let best = choices.max_by_key(|copy| copy.extent.rank());
        best.unwrap_or_else(|| self.new_copy(now))
    }

    /// Accepts no further operations from the present owner.
    pub(super) fn stop_following(&mut self) {
        (self.following, self.transfer) = (None, None);
    }

    /// Returns the copy if this owner may write to it under this attempt.
    pub(super) fn followed(
        &mut self,
        owner: Process,
        attempt: Attempt,
    ) -> Option<&mut PartitionLog> {
        let obeys = self.follows(owner, attempt);
        self.copy.as_deref_mut().filter(|_| obeys)
    }

    fn follows(&self, owner: Process, attempt: Attempt) -> bool {
        self.following == Some(Following { owner, attempt })
    }

    /// Describes the copies to an owner that has the operations up to `after`.
    pub(super) fn report(&self, attempt: Attempt, after: Offset) -> Report {
        self.report_within(attempt, after, REPORT_BYTES)
    }

    /// Answers [`ReplicaMessage::Recall`].
    pub(super) fn recall(
        &self,
        members: &Members<'_>,
        id: u32,
        after: Offset,
        is_first: bool,
    ) -> Report {
        let bytes = members.chunk_bytes;
        self.report_within(
            id,
            after,
            if is_first {
                first_chunk_bytes(bytes)
            } else {
                bytes
            },
        )
    }

    /// Like [`Self::report`]. It takes no further operation once it has `bytes_max` bytes.
    fn report_within(&self, attempt: Attempt, after: Offset, bytes_max: usize) -> Report {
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
            let has_space = bytes <= bytes_max;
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

    /// Obeys the order to follow an owner. If that would need a reset or a gap in a copy that the
    /// owner awaits, it answers with a report instead (rule 6).
    pub(super) fn follow<T>(&mut self, step: &mut Step<'_, T>, owner: Process, follow: &Follow) {
        self.stop_following();
        let attempt = follow.order.attempt;
        let Some(copy) = self.prepare(step.now, follow) else {
            let report = self.report(attempt, follow.history.end());
            return step.send(owner, ReplicaMessage::Report(Box::new(report)));
        };
        copy.continue_with(step.now, &follow.history, &follow.earlier);
        if copy.history().position(0).epoch != follow.order.epoch {
            // The order lacks some operations of earlier epochs. A correct owner never sends such
            // an order.
            return step.send(owner, ReplicaMessage::Rejected { attempt });
        }
        self.following = Some(Following { owner, attempt });
        self.may_recall = self.former.as_ref().is_some_and(|former| {
            is_usable(former, follow) && follow.if_behind == IfBehind::KeepFormer
        });
        self.acknowledge(step, false);
    }

    /// Returns a copy that can take the operations after the order's start. This may reset the copy
    /// or give it a gap. Returns `None` if that is needed and the order forbids it.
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
        if is_behind && *if_behind == IfBehind::Reject {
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

    /// Begins an empty copy. The best old copy stays until the new one is whole, in case all other
    /// copies are lost before then.
    fn reset(&mut self, now: Millis, forgotten: Offset) {
        let mut new = self.new_copy(now);
        // An empty copy cannot have data that the owner's forgotten marks have removed, so it has
        // not missed them.
        new.forgotten.offset = forgotten;
        self.repair_delay = RepairDelay::NotBegun;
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
        // After a new connection the owner repeats all uncommitted operations. Skip those that the
        // copy has.
        let (mut offset, end) = (before, copy.end());
        for operation in operations {
            if offset >= end {
                copy.apply(step.now, operation);
            }
            offset = operation.offset_after(offset);
        }
        // A copy with a gap keeps its operations as a list, also on disk, until it is whole.
        // Deleted text must not stay in that list for all of `--repair-after`, so the copy fetches
        // its old data now.
        let tail = copy.extent.tail;
        if tail > 0
            && operations
                .iter()
                .any(|operation| operation.erases_from(tail))
        {
            self.repair_delay = RepairDelay::Over;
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
            (self.former, self.repair_delay) = (None, RepairDelay::NotBegun);
        }
        // Acknowledgements are cumulative, so this one replaces an earlier one of the same step.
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

    /// Returns true if the copy lacks old data, and does not fetch it yet because an absent node is
    /// expected back.
    pub(super) fn is_put_off(&self) -> bool {
        self.is_filling() && self.repair_delay != RepairDelay::Over
    }

    /// Handles [`ReplicaMessage::FillNow`]. [`Self::fetch_missing`] has to follow.
    pub(super) fn fill_now(&mut self, owner: Process, attempt: Attempt) {
        if self.follows(owner, attempt) && self.is_filling() {
            self.repair_delay = RepairDelay::Over;
        }
    }

    /// Queues the transfer of what the copy lacks, if that is due and not under way.
    pub(super) fn fetch_missing<T>(&mut self, step: &mut Step<'_, T>, entry: &Entry) {
        let copy = self.copy.as_deref().filter(|copy| !copy.is_complete());
        let (Some(Following { owner, .. }), Some(copy)) = (self.following, copy) else {
            return;
        };
        if !self.repair_delay.advance(step, entry, copy) {
            return;
        }
        let copies = entry
            .in_sync()
            .filter(|copy| step.is_incarnation_live(copy.incarnation))
            .count();
        // A transfer is under way. Only its priority may have changed.
        if let Some(transfer) = &mut self.transfer {
            if std::mem::replace(&mut transfer.priority.copies, copies) != copies {
                step.out
                    .push(Output::WantsChunk(transfer.from, transfer.priority));
            }
            return;
        }
        let mut from = owner;
        if let Some((former, copy)) = self.continuable() {
            // Ask the stand-in with the longest list of operations. Rule 9 can use the former copy
            // only if it reaches up to that list.
            let temp_replica = entry
                .temp_replicas()
                .min_by_key(|temp_replica| temp_replica.first);
            let me = step.me.and_then(|me| step.of_incarnation(me));
            if temp_replica.is_none() && me.is_some_and(|me| entry.mentions(&me.node)) {
                // The owner has told this node to keep its former copy, so its map has a stand-in.
                // Wait until this node's map has it, too.
                return;
            }
            // No stand-in is needed if the present copy keeps all operations that the former one
            // lacks. If there is none to ask, the former copy goes on with a gap.
            if former.end() >= copy.kept_from()
                || (temp_replica.is_none() && copy.keeps_all_after_gap())
            {
                return self.go_on_from_former(step);
            }
            let live = step.others().find(|member| {
                temp_replica
                    .is_some_and(|temp_replica| temp_replica.incarnation == member.incarnation)
            });
            from = live.map_or(owner, |member| member.process);
        }
        let has_begun = false;
        self.want(step, from, ChunkPriority { copies, has_begun });
    }

    fn want<T>(&mut self, step: &mut Step<'_, T>, from: Process, priority: ChunkPriority) {
        let asked = None;
        self.transfer = Some(Transfer {
            from,
            priority,
            asked,
        });
        step.out.push(Output::WantsChunk(from, priority));
    }

    /// Ends the transfer from a node, and returns true if there was one. The next tick begins
    /// another one if it is still needed.
    pub(super) fn end_transfer(&mut self, from: Process) -> bool {
        self.transfer
            .take_if(|transfer| transfer.from == from)
            .is_some()
    }

    /// Like [`Self::end_transfer`], for a node that sends nothing. If that node is a stand-in, the
    /// next transfer is from the owner.
    pub(super) fn give_up_transfer(&mut self, from: Process) {
        if self.end_transfer(from) {
            self.may_recall = false;
        }
    }

    /// Requests the next chunk. Returns false if none is wanted from this node any more.
    pub(super) fn next_chunk<T>(&mut self, step: &mut Step<'_, T>, from: Process) -> bool {
        let transfer = self.transfer.as_mut();
        let transfer =
            transfer.filter(|transfer| transfer.from == from && transfer.asked.is_none());
        let (Some(Following { owner, attempt }), Some(transfer), Some(copy)) =
            (self.following, transfer, &self.copy)
        else {
            return false;
        };
        self.last_fetch = self.last_fetch.wrapping_add(1);
        let (id, is_first) = (self.last_fetch, !transfer.priority.has_begun);
        (transfer.priority.has_begun, transfer.asked) = (true, Some(id));
        let message = if from == owner {
            let (whole, resume) = (copy.extent.whole, &copy.resume_point);
            let begin = is_first.then(|| {
                Box::new(TransferStart {
                    whole,
                    resume: resume.clone(),
                })
            });
            ReplicaMessage::Fetch { attempt, id, begin }
        } else {
            let after = self.former.as_ref().map_or(0, |former| former.end());
            ReplicaMessage::Recall {
                id,
                after,
                is_first,
            }
        };
        step.send(from, message);
        true
    }

    /// Ends the transfer if it waits for this answer, and returns the priority of its next chunk.
    fn take_answered(&mut self, from: Process, id: u32) -> Option<ChunkPriority> {
        let is_asked =
            |transfer: &mut Transfer| transfer.from == from && transfer.asked == Some(id);
        self.transfer
            .take_if(is_asked)
            .map(|transfer| transfer.priority)
    }

    /// Adds a chunk to the copy, if it answers the last request.
    pub(super) fn add_chunk<T>(
        &mut self,
        step: &mut Step<'_, T>,
        from: Process,
        chunk: SnapshotChunk,
    ) {
        let Some(priority) = self.take_answered(from, chunk.id) else {
            return;
        };
        // A chunk shows the owner's state after the operation `chunk.end`. It can be applied only
        // to a copy that ends at the same operation.
        let Some(copy) = self.copy.as_mut().filter(|copy| copy.end() == chunk.end) else {
            return;
        };
        copy.add(step.now, chunk.content);
        if chunk.is_last {
            copy.fill();
            return self.acknowledge(step, true);
        }
        self.want(step, from, priority);
    }

    // ---- a former copy that catches up -----------------------------------------------------------

    /// Returns the former copy and the present one, if the operations between them would make the
    /// former one whole and up to date.
    fn continuable(&self) -> Option<(&PartitionLog, &PartitionLog)> {
        let (former, copy) = (self.former.as_deref()?, self.copy.as_deref()?);
        let fits = former.is_complete() && former.history().is_prefix_of(copy.history());
        (self.may_recall && fits).then_some((former, copy))
    }

    /// Applies a stand-in's operations to the former copy, which stays whole. The caller has to
    /// call [`Self::fetch_missing`] afterwards.
    pub(super) fn add_recalled<T>(
        &mut self,
        step: &mut Step<'_, T>,
        from: Process,
        report: &Report,
    ) {
        let priority = self.take_answered(from, report.attempt);
        let (Some(priority), Some((former, copy))) = (priority, self.continuable()) else {
            return;
        };
        // The former copy needs only the operations before those that the present copy keeps. All
        // of them are committed.
        let (before, needed) = (former.end(), copy.history().through(copy.kept_from()));
        let other = report.copy.as_ref().map(|other| &other.history);
        let is_same =
            other.is_some_and(|other| other.common(&needed) >= other.end().min(needed.end()));
        if is_same && report.kept_from > before && copy.keeps_all_after_gap() {
            // The stand-in's list does not reach back to the former copy, so rule 9 could not use
            // that, and it need not stay whole. Going on from it with a gap still saves most of the
            // transfer.
            return self.go_on_from_former(step);
        }
        if let Some(former) = self.former.as_mut().filter(|_| is_same) {
            former.continue_with(step.now, &needed, &report.operations);
            former.commit(former.end());
            if former.end() >= needed.end() {
                return;
            } else if former.end() > before {
                return self.want(step, from, priority);
            }
        }
        self.may_recall = false;
    }

    /// Gives the former copy the operations of the present one, which it then replaces.
    fn go_on_from_former<T>(&mut self, step: &mut Step<'_, T>) {
        if let Some((copy, mut former)) = self.copy.as_mut().zip(self.former.take()) {
            former.catch_up_with(step.now, copy);
            *copy = former;
            self.acknowledge(step, true);
        }
    }
}

/// Returns true if the operations and the chunks of an owner can make a copy equal to the owner's.
fn is_usable(copy: &PartitionLog, follow: &Follow) -> bool {
    let whole = copy.extent.whole;
    // A snapshot tells a copy of removals by their marks. That fails if the owner has forgotten
    // marks that the copy has missed.
    let is_outdated = whole.max(copy.forgotten.offset) < follow.forgotten;
    // After a loss the owner may have gone on from a copy with a gap. It may then lack data that
    // this copy has, and a snapshot of later changes would not make them equal.
    let known = copy.history().position(0).epoch;
    let mut unknown = follow
        .history
        .0
        .iter()
        .rev()
        .take_while(|epoch| epoch.id != known);
    let is_before_loss = unknown.any(|epoch| epoch.lossy && whole + 1 < epoch.first);
    let is_awaited = follow.if_behind == IfBehind::Reject;
    copy.history().is_prefix_of(&follow.history) && (is_awaited || !(is_outdated || is_before_loss))
}
