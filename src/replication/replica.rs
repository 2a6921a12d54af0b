//! The follower side of replication: applies the owner's operations and backfills missing data.
//!
//! A node holds up to two replicas of a partition. The *current* replica receives new operations.
//! After a reset, the node also keeps its *former* replica until the current one is complete (rule
//! 8 of `docs/concepts/replication.md`).

use std::sync::Arc;

use ringpost_chat::{
    Budget, Journal, Millis, Offset, Operation, PartitionLog, Process, RetainedOperation,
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

/// The owner whose [`Follow`] this node has accepted last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Following {
    owner: Process,
    attempt: Attempt,
}

/// The transfer of what is in the gap of a replica.
#[derive(Debug)]
struct Transfer {
    /// The owner, or a temporary replica whose operations continue the former replica.
    from: Process,
    priority: ChunkPriority,
    /// Id of the request that has no answer yet.
    pending_id: Option<u32>,
}

/// A node's replicas of one partition. While the node is the owner, `current` is in its `Owner`
/// instead.
#[derive(Debug)]
pub(super) struct LocalReplicas {
    budget: Arc<Budget>,
    /// The journal for the disk, if there is one, and the partition's id.
    pub(super) journal: Option<(Arc<Journal>, PartitionId)>,
    pub(super) current: Option<Box<PartitionLog>>,
    /// The replica that the node had before `current` was reset. It is dropped when `current` is
    /// complete.
    pub(super) former: Option<Box<PartitionLog>>,
    following: Option<Following>,
    /// The former replica may catch up from a temporary replica's operations: it fits the owner's
    /// last command, and no such attempt has failed since.
    may_recall: bool,
    repair_delay: RepairDelay,
    transfer: Option<Transfer>,
    last_fetch: u32,
}

impl LocalReplicas {
    /// Begins without a replica. Replicas count against `budget`.
    pub(super) fn new(budget: Arc<Budget>) -> Self {
        Self {
            budget,
            journal: None,
            current: None,
            former: None,
            following: None,
            may_recall: false,
            repair_delay: RepairDelay::NotStarted,
            transfer: None,
            last_fetch: 0,
        }
    }

    /// Returns an empty replica without an epoch, which is kept on disk if the node has one.
    pub(super) fn new_replica(&self, now: Millis) -> Box<PartitionLog> {
        let mut replica = Box::new(PartitionLog::new(&self.budget));
        if let Some((journal, id)) = &self.journal {
            replica.record(now, journal, *id);
        }
        replica
    }

    /// Returns the replica with which this node becomes the owner, and drops the other one. That is
    /// normally the present replica. After a loss it is the better one of the two. The same holds
    /// if the present replica has a gap, which means that an earlier process decided on a loss and
    /// stopped before it went on.
    pub(super) fn take_for_owner(&mut self, now: Millis, is_loss: bool) -> Box<PartitionLog> {
        let replica = self.current.take();
        let former = self.former.take();
        let has_choice = is_loss
            || replica
                .as_ref()
                .is_some_and(|replica| !replica.is_complete());
        let choices = former.filter(|_| has_choice).into_iter().chain(replica);
        let best = choices.max_by_key(|replica| replica.extent.rank());
        best.unwrap_or_else(|| self.new_replica(now))
    }

    /// Accepts no further operations from the present owner.
    pub(super) fn stop_following(&mut self) {
        (self.following, self.transfer) = (None, None);
    }

    /// Returns the replica if this owner may write to it under this attempt.
    pub(super) fn followed(
        &mut self,
        owner: Process,
        attempt: Attempt,
    ) -> Option<&mut PartitionLog> {
        let is_following = self.follows(owner, attempt);
        self.current.as_deref_mut().filter(|_| is_following)
    }

    fn follows(&self, owner: Process, attempt: Attempt) -> bool {
        self.following == Some(Following { owner, attempt })
    }

    /// Describes the replicas to an owner that has the operations up to `after`.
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
        let Some(replica) = &self.current else {
            return Report {
                attempt,
                former,
                ..Report::default()
            };
        };
        let mut bytes = 0;
        let fits = |retained: &&RetainedOperation| {
            let has_space = bytes <= bytes_max;
            bytes += retained.operation.size();
            has_space && replica.retained_from() <= after
        };
        Report {
            attempt,
            current: Some(replica.extent.clone()),
            retained_from: replica.retained_from(),
            operations: replica
                .retained_after(after)
                .take_while(fits)
                .cloned()
                .collect(),
            former,
        }
    }

    // ---- the owner's operations ------------------------------------------------------------------

    /// Accepts the command to follow an owner. If that would need a reset or a gap in a required
    /// replica, it answers with a report instead (rule 6).
    pub(super) fn follow<T>(&mut self, step: &mut Step<'_, T>, owner: Process, follow: &Follow) {
        self.stop_following();
        let attempt = follow.command.attempt;
        let Some(replica) = self.prepare(step.now, follow) else {
            let report = self.report(attempt, follow.history.end());
            return step.send(owner, ReplicaMessage::Report(Box::new(report)));
        };
        replica.continue_with(step.now, &follow.history, &follow.earlier);
        if replica.history().position(0).epoch != follow.command.epoch {
            // The command lacks some operations of earlier epochs. A correct owner never sends such
            // a command.
            return step.send(owner, ReplicaMessage::Rejected { attempt });
        }
        self.following = Some(Following { owner, attempt });
        self.may_recall = self.former.as_ref().is_some_and(|former| {
            is_usable(former, follow) && follow.if_behind == IfBehind::KeepFormer
        });
        self.acknowledge(step, false);
    }

    /// Returns a replica that can take the operations after the command's start. This may reset the
    /// replica or give it a gap. Returns `None` if that is needed and the command forbids it.
    fn prepare(&mut self, now: Millis, follow: &Follow) -> Option<&mut PartitionLog> {
        let Follow {
            history,
            start,
            if_behind,
            ..
        } = follow;
        let usable = self
            .current
            .as_deref()
            .filter(|replica| is_usable(replica, follow));
        let is_behind = usable.map_or(*start > 0 || self.current.is_some(), |replica| {
            replica.end() < *start
        });
        let must_stay_complete =
            |replica: &PartitionLog| *if_behind == IfBehind::KeepFormer && replica.is_complete();
        if is_behind && *if_behind == IfBehind::Reject {
            return None;
        }
        if usable.is_none_or(|replica| is_behind && must_stay_complete(replica)) {
            self.reset(now, follow.expired);
        }
        let replica = self.current.as_deref_mut()?;
        if replica.end() < *start {
            replica.skip_to(history, *start);
        }
        Some(replica)
    }

    /// Begins an empty replica. The best old replica stays until the new one is complete, in case
    /// all other replicas are lost before then.
    fn reset(&mut self, now: Millis, expired: Offset) {
        let mut new = self.new_replica(now);
        // An empty replica cannot have data that the owner's forgotten tombstones have removed, so
        // it has not missed them.
        new.expired.offset = expired;
        self.repair_delay = RepairDelay::NotStarted;
        let old = self
            .current
            .replace(new)
            .into_iter()
            .chain(self.former.take());
        self.former = old.max_by_key(|replica| replica.extent.rank());
    }

    /// Handles [`ReplicaMessage::Append`]. Returns false if the operations do not fit.
    pub(super) fn append<T>(
        &mut self,
        step: &mut Step<'_, T>,
        owner: Process,
        attempt: Attempt,
        before: Offset,
        committed: Offset,
        operations: &[Operation],
    ) -> bool {
        let replica = self.followed(owner, attempt);
        let Some(replica) = replica.filter(|replica| before <= replica.end()) else {
            return false;
        };
        replica.commit(committed);
        // After a new connection the owner repeats all uncommitted operations. Skip those that the
        // replica has.
        let mut offset = before;
        let end = replica.end();
        for operation in operations {
            if offset >= end {
                replica.apply(step.now, operation);
            }
            offset = operation.offset_after(offset);
        }
        // A replica with a gap keeps its operations as a list, also on disk, until it is complete.
        // Deleted text must not stay in that list for all of `--repair-after`, so the replica
        // fetches its old data now.
        let tail = replica.extent.tail;
        if tail > 0
            && operations
                .iter()
                .any(|operation| operation.erases_from(tail))
        {
            self.repair_delay = RepairDelay::Elapsed;
        }
        if !operations.is_empty() {
            self.acknowledge(step, false);
        }
        true
    }

    /// Acknowledges all operations so far. A complete replica replaces the former one.
    fn acknowledge<T>(&mut self, step: &mut Step<'_, T>, completes_backfill: bool) {
        let (Some(Following { owner, attempt }), Some(replica)) = (self.following, &self.current)
        else {
            return;
        };
        if replica.is_complete() {
            (self.former, self.repair_delay) = (None, RepairDelay::NotStarted);
        }
        // Acknowledgments are cumulative, so this one replaces an earlier one of the same step.
        step.out.pop_if(|last| {
            matches!(
                last,
                Output::Acknowledge {
                    completes_backfill: false,
                    ..
                }
            )
        });
        step.out.push(Output::Acknowledge {
            to: owner,
            message: ReplicaMessage::Acked {
                attempt,
                offset: replica.end(),
                tail: replica.extent.tail,
            },
            completes_backfill,
        });
    }

    // ---- the transfer of old data ----------------------------------------------------------------

    /// Returns true if the replica follows an owner, and lacks old data.
    pub(super) fn is_backfilling(&self) -> bool {
        self.following.is_some()
            && self
                .current
                .as_ref()
                .is_some_and(|replica| !replica.is_complete())
    }

    /// Returns true if the replica lacks old data, and does not fetch it yet because an absent node
    /// is expected back.
    pub(super) fn is_backfill_delayed(&self) -> bool {
        self.is_backfilling() && self.repair_delay != RepairDelay::Elapsed
    }

    /// Handles [`ReplicaMessage::BackfillNow`]. [`Self::schedule_backfill`] has to follow.
    pub(super) fn backfill_now(&mut self, owner: Process, attempt: Attempt) {
        if self.follows(owner, attempt) && self.is_backfilling() {
            self.repair_delay = RepairDelay::Elapsed;
        }
    }

    /// Queues the transfer of what the replica lacks, if that is due and not under way.
    pub(super) fn schedule_backfill<T>(&mut self, step: &mut Step<'_, T>, entry: &Entry) {
        let replica = self
            .current
            .as_deref()
            .filter(|replica| !replica.is_complete());
        let (Some(Following { owner, .. }), Some(replica)) = (self.following, replica) else {
            return;
        };
        if !self.repair_delay.advance(step, entry, replica) {
            return;
        }
        let in_sync_count = entry
            .in_sync()
            .filter(|replica| step.is_incarnation_live(replica.incarnation))
            .count();
        // A transfer is under way. Only its priority may have changed.
        if let Some(transfer) = &mut self.transfer {
            if std::mem::replace(&mut transfer.priority.in_sync_count, in_sync_count)
                != in_sync_count
            {
                step.out
                    .push(Output::WantsChunk(transfer.from, transfer.priority));
            }
            return;
        }
        let mut from = owner;
        if let Some((former, replica)) = self.continuable() {
            // Ask the temporary replica with the longest list of operations. Rule 9 can use the
            // former replica only if it reaches up to that list.
            let temp_replica = entry
                .temp_replicas()
                .min_by_key(|temp_replica| temp_replica.first);
            let me = step.me.and_then(|me| step.of_incarnation(me));
            if temp_replica.is_none() && me.is_some_and(|me| entry.mentions(&me.node)) {
                // The owner has told this node to keep its former replica, so its map has a
                // temporary replica. Wait until this node's map has it, too.
                return;
            }
            // No temporary replica is needed if the present replica keeps all operations that the
            // former one lacks. If there is none to ask, the former replica goes on with a gap.
            if former.end() >= replica.retained_from()
                || (temp_replica.is_none() && replica.retains_all_after_gap())
            {
                return self.resume_from_former(step);
            }
            let live = step.others().find(|member| {
                temp_replica
                    .is_some_and(|temp_replica| temp_replica.incarnation == member.incarnation)
            });
            from = live.map_or(owner, |member| member.process);
        }
        let has_started = false;
        self.queue_request(
            step,
            from,
            ChunkPriority {
                in_sync_count,
                has_started,
            },
        );
    }

    fn queue_request<T>(&mut self, step: &mut Step<'_, T>, from: Process, priority: ChunkPriority) {
        let pending_id = None;
        self.transfer = Some(Transfer {
            from,
            priority,
            pending_id,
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

    /// Like [`Self::end_transfer`], for a node that sends nothing. If that node is a temporary
    /// replica, the next transfer is from the owner.
    pub(super) fn abort_transfer(&mut self, from: Process) {
        if self.end_transfer(from) {
            self.may_recall = false;
        }
    }

    /// Requests the next chunk. Returns false if none is wanted from this node any more.
    pub(super) fn next_chunk<T>(&mut self, step: &mut Step<'_, T>, from: Process) -> bool {
        let transfer = self.transfer.as_mut();
        let transfer =
            transfer.filter(|transfer| transfer.from == from && transfer.pending_id.is_none());
        let (Some(Following { owner, attempt }), Some(transfer), Some(replica)) =
            (self.following, transfer, &self.current)
        else {
            return false;
        };
        self.last_fetch = self.last_fetch.wrapping_add(1);
        let id = self.last_fetch;
        let is_first = !transfer.priority.has_started;
        (transfer.priority.has_started, transfer.pending_id) = (true, Some(id));
        let message = if from == owner {
            let complete_through = replica.extent.complete_through;
            let resume = &replica.resume_point;
            let start = is_first.then(|| {
                Box::new(TransferStart {
                    complete_through,
                    resume: resume.clone(),
                })
            });
            ReplicaMessage::Fetch { attempt, id, start }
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
    fn take_pending(&mut self, from: Process, id: u32) -> Option<ChunkPriority> {
        let is_pending =
            |transfer: &mut Transfer| transfer.from == from && transfer.pending_id == Some(id);
        self.transfer
            .take_if(is_pending)
            .map(|transfer| transfer.priority)
    }

    /// Adds a chunk to the replica, if it answers the last request.
    pub(super) fn add_chunk<T>(
        &mut self,
        step: &mut Step<'_, T>,
        from: Process,
        chunk: SnapshotChunk,
    ) {
        let Some(priority) = self.take_pending(from, chunk.id) else {
            return;
        };
        // A chunk shows the owner's state after the operation `chunk.end`. It can be applied only
        // to a replica that ends at the same operation.
        let Some(replica) = self
            .current
            .as_mut()
            .filter(|replica| replica.end() == chunk.end)
        else {
            return;
        };
        replica.add(step.now, chunk.content);
        if chunk.is_last {
            replica.fill();
            return self.acknowledge(step, true);
        }
        self.queue_request(step, from, priority);
    }

    // ---- a former copy that catches up -----------------------------------------------------------

    /// Returns the former replica and the present one, if the operations between them would make
    /// the former one complete and up to date.
    fn continuable(&self) -> Option<(&PartitionLog, &PartitionLog)> {
        let former = self.former.as_deref()?;
        let replica = self.current.as_deref()?;
        let fits = former.is_complete() && former.history().is_prefix_of(replica.history());
        (self.may_recall && fits).then_some((former, replica))
    }

    /// Applies a temporary replica's operations to the former replica, which stays complete. The
    /// caller has to call [`Self::schedule_backfill`] afterwards.
    pub(super) fn add_recalled<T>(
        &mut self,
        step: &mut Step<'_, T>,
        from: Process,
        report: &Report,
    ) {
        let priority = self.take_pending(from, report.attempt);
        let (Some(priority), Some((former, replica))) = (priority, self.continuable()) else {
            return;
        };
        // The former replica needs only the operations before those that the present replica keeps.
        // All of them are committed.
        let before = former.end();
        let needed = replica.history().through(replica.retained_from());
        let other = report.current.as_ref().map(|other| &other.history);
        let is_same =
            other.is_some_and(|other| other.common(&needed) >= other.end().min(needed.end()));
        if is_same && report.retained_from > before && replica.retains_all_after_gap() {
            // The temporary replica's list does not reach back to the former replica, so rule 9
            // could not use that, and it need not stay complete. Going on from it with a gap still
            // saves most of the transfer.
            return self.resume_from_former(step);
        }
        if let Some(former) = self.former.as_mut().filter(|_| is_same) {
            former.continue_with(step.now, &needed, &report.operations);
            former.commit(former.end());
            if former.end() >= needed.end() {
                return;
            } else if former.end() > before {
                return self.queue_request(step, from, priority);
            }
        }
        self.may_recall = false;
    }

    /// Gives the former replica the operations of the present one, which it then replaces.
    fn resume_from_former<T>(&mut self, step: &mut Step<'_, T>) {
        if let Some((replica, mut former)) = self.current.as_mut().zip(self.former.take()) {
            former.catch_up_with(step.now, replica);
            *replica = former;
            self.acknowledge(step, true);
        }
    }
}

/// Returns true if the operations and the chunks of an owner can make a replica equal to the
/// owner's.
fn is_usable(replica: &PartitionLog, follow: &Follow) -> bool {
    let complete_through = replica.extent.complete_through;
    // A snapshot tells a replica of removals by their tombstones. That fails if the owner has
    // forgotten tombstones that the replica has missed.
    let is_outdated = complete_through.max(replica.expired.offset) < follow.expired;
    // After a loss the owner may have gone on from a replica with a gap. It may then lack data that
    // this replica has, and a snapshot of later changes would not make them equal.
    let known = replica.history().position(0).epoch;
    let mut unknown = follow
        .history
        .0
        .iter()
        .rev()
        .take_while(|epoch| epoch.id != known);
    let is_before_loss = unknown.any(|epoch| epoch.lossy && complete_through + 1 < epoch.first);
    let is_required = follow.if_behind == IfBehind::Reject;
    replica.history().is_prefix_of(&follow.history)
        && (is_required || !(is_outdated || is_before_loss))
}
