//! The follower side of replication: applies the owner's operations and backfills missing data.
//!
//! A node holds up to two replicas of a partition. The *current* replica receives new operations.
//! After a reset, the node also keeps its *former* replica until the current one is complete (rule
//! 8 of `docs/internals/replication.md`).

use std::sync::Arc;

use ringpost_cluster::ring::PartitionId;
use ringpost_map::Entry;
use ringpost_map::epoch::{Offset, Process};

use crate::journal::Journal;
use crate::message::{Attempt, Follow, IfBehind, ReplicaMessage, Report, ReportOf, SnapshotChunk};
use crate::repair::RepairDelay;
use crate::replica::Replica;
use crate::retained::RetainedOperation;
use crate::snapshot::{TransferStart, first_chunk_bytes};
use crate::state_machine::{Millis, Operation as _, StateMachine};
use crate::step::{Members, Output, Step};
use crate::transfers::ChunkPriority;

/// A [`Report`] includes no further operations once it exceeds this size.
const REPORT_BYTES: usize = 256 * 1024;

/// The owner whose [`Follow`] this node accepted last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Following {
    owner: Process,
    attempt: Attempt,
}

/// An incoming transfer that fills a replica's gap.
#[derive(Debug)]
struct Transfer {
    /// The owner, or a temporary replica whose operations extend the former replica.
    from: Process,
    priority: ChunkPriority,
    /// The ID of the outstanding request.
    pending_id: Option<u32>,
}

/// A node's replicas of one partition. While the node is the owner, `current` is moved into its
/// [`Owner`](crate::owner::Owner).
#[derive(Debug)]
pub(super) struct LocalReplicas<S: StateMachine> {
    environment: S::Environment,
    /// `None` if the node has no data directory.
    pub(super) journal: Option<(Arc<Journal<S>>, PartitionId)>,
    pub(super) current: Option<Box<Replica<S>>>,
    /// The replica that the node held before the last reset, kept until `current` is complete.
    pub(super) former: Option<Box<Replica<S>>>,
    following: Option<Following>,
    /// The former replica may catch up from a temporary replica: it is compatible with the owner's
    /// last `Follow`, and no recall has failed since.
    may_recall: bool,
    repair_delay: RepairDelay,
    transfer: Option<Transfer>,
    last_fetch: u32,
}

impl<S: StateMachine> LocalReplicas<S> {
    pub(super) fn new(environment: S::Environment) -> Self {
        Self {
            environment,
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

    /// Creates an empty replica without an epoch, which is journaled if the node has a disk.
    pub(super) fn new_replica(&self, now: Millis) -> Replica<S> {
        let mut replica = Replica::<S>::new(&self.environment);
        if let Some((journal, id)) = &self.journal {
            replica.record(now, journal, *id);
        }
        replica
    }

    /// Takes the replica with which this node becomes the owner, and drops the other one.
    ///
    /// This is normally the current replica. It is the better of the two after a loss, or if the
    /// current replica has a gap, which means that a rebuild chose the former replica.
    pub(super) fn take_for_owner(&mut self, now: Millis, is_loss: bool) -> Box<Replica<S>> {
        let replica = self.current.take();
        let former = self.former.take();
        let has_choice = is_loss
            || replica
                .as_ref()
                .is_some_and(|replica| !replica.is_complete());
        let choices = former.filter(|_| has_choice).into_iter().chain(replica);
        let best = choices.max_by_key(|replica| replica.extent().rank());
        best.unwrap_or_else(|| Box::new(self.new_replica(now)))
    }

    pub(super) fn stop_following(&mut self) {
        (self.following, self.transfer) = (None, None);
    }

    /// Returns the current replica if `owner` may write to it under `attempt`.
    pub(super) fn followed(&mut self, owner: Process, attempt: Attempt) -> Option<&mut Replica<S>> {
        let is_following = self.follows(owner, attempt);
        self.current.as_deref_mut().filter(|_| is_following)
    }

    fn follows(&self, owner: Process, attempt: Attempt) -> bool {
        self.following == Some(Following { owner, attempt })
    }

    /// Describes the replicas to an owner that has the operations through `after`.
    pub(super) fn report(&self, attempt: Attempt, after: Offset) -> ReportOf<S> {
        self.report_within(attempt, after, REPORT_BYTES)
    }

    /// Returns the response to [`ReplicaMessage::Recall`].
    pub(super) fn recall(
        &self,
        members: &Members<'_>,
        id: u32,
        after: Offset,
        is_first: bool,
    ) -> ReportOf<S> {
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

    /// Like [`Self::report`], but stops adding operations once they exceed `bytes_max`.
    fn report_within(&self, attempt: Attempt, after: Offset, bytes_max: usize) -> ReportOf<S> {
        let former = self.former.as_ref().map(|former| former.extent().clone());
        let Some(replica) = &self.current else {
            return Report {
                former,
                ..Report::empty(attempt)
            };
        };
        let mut bytes = 0;
        let fits = |retained: &&RetainedOperation<S::Operation>| {
            let has_space = bytes <= bytes_max;
            bytes += retained.operation.size();
            has_space && replica.retained_from() <= after
        };
        Report {
            attempt,
            current: Some(replica.extent().clone()),
            retained_from: replica.retained_from(),
            operations: replica
                .retained_after(after)
                .take_while(fits)
                .cloned()
                .collect(),
            former,
        }
    }

    // ---- Following ------------------------------------------------------------------------------

    /// Starts following an owner. If that would reset a required replica or leave a gap in it,
    /// responds with a report instead (rule 6).
    pub(super) fn follow<T>(
        &mut self,
        step: &mut Step<'_, S, T>,
        owner: Process,
        follow: &Follow<S::Operation>,
    ) {
        self.stop_following();
        let attempt = follow.token.attempt;
        let Some(replica) = self.prepare(step.now, follow) else {
            let report = self.report(attempt, follow.history.end());
            return step.send(owner, ReplicaMessage::Report(Box::new(report)));
        };
        replica.continue_with(step.now, &follow.history, &follow.earlier);
        if replica.history().position(0).epoch != follow.token.epoch {
            // The `Follow` omits operations from earlier epochs, which a correct owner never does.
            return step.send(owner, ReplicaMessage::Rejected { attempt });
        }
        self.following = Some(Following { owner, attempt });
        self.may_recall = self.former.as_ref().is_some_and(|former| {
            is_usable(former, follow) && follow.if_behind == IfBehind::KeepFormer
        });
        self.acknowledge(step, false);
    }

    /// Prepares the replica for the operations after `follow.start`, resetting it or leaving a gap
    /// if necessary. Returns `None` if that is necessary but `follow` forbids it.
    fn prepare(&mut self, now: Millis, follow: &Follow<S::Operation>) -> Option<&mut Replica<S>> {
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
            |replica: &Replica<S>| *if_behind == IfBehind::KeepFormer && replica.is_complete();
        if is_behind && *if_behind == IfBehind::Reject {
            return None;
        }
        if usable.is_none_or(|replica| is_behind && must_stay_complete(replica)) {
            self.reset(now, follow.horizon);
        }
        let replica = self.current.as_deref_mut()?;
        if replica.end() < *start {
            replica.skip_to(history, *start);
        }
        Some(replica)
    }

    /// Starts an empty replica. The best old replica is kept until the new one is complete, in case
    /// all other replicas are lost in the meantime.
    fn reset(&mut self, now: Millis, horizon: Offset) {
        let mut new = Box::new(self.new_replica(now));
        // An empty replica has no data to delete, so it has missed no deletions before the horizon.
        new.local_state_mut().set_horizon(horizon);
        self.repair_delay = RepairDelay::NotStarted;
        let old = self
            .current
            .replace(new)
            .into_iter()
            .chain(self.former.take());
        self.former = old.max_by_key(|replica| replica.extent().rank());
    }

    /// Handles [`ReplicaMessage::Append`], and returns whether it was accepted.
    pub(super) fn append<T>(
        &mut self,
        step: &mut Step<'_, S, T>,
        owner: Process,
        attempt: Attempt,
        before: Offset,
        committed: Offset,
        operations: &[S::Operation],
    ) -> bool {
        let replica = self.followed(owner, attempt);
        let Some(replica) = replica.filter(|replica| before <= replica.end()) else {
            return false;
        };
        replica.commit(committed);
        // The owner resends all uncommitted operations after a reconnect, so skip duplicates.
        let mut offset = before;
        let end = replica.end();
        for operation in operations {
            if offset >= end {
                replica.apply(step.now, operation);
            }
            offset = operation.offset_after(offset);
        }
        // A replica with a gap retains its operations, in memory and on disk, until it is complete.
        // Deleted content must not linger there for all of `--repair-after`, so backfill now.
        let tail = replica.extent().tail;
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

    /// Acknowledges all operations so far, and drops the former replica if this one is complete.
    fn acknowledge<T>(&mut self, step: &mut Step<'_, S, T>, completes_backfill: bool) {
        let (Some(Following { owner, attempt }), Some(replica)) = (self.following, &self.current)
        else {
            return;
        };
        if replica.is_complete() {
            (self.former, self.repair_delay) = (None, RepairDelay::NotStarted);
        }
        // Acknowledgments are cumulative, so this one supersedes the previous one in the step.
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
                tail: replica.extent().tail,
            },
            completes_backfill,
        });
    }

    // ---- Backfill -------------------------------------------------------------------------------

    /// Returns whether the replica is following an owner but is incomplete.
    pub(super) fn is_backfilling(&self) -> bool {
        self.following.is_some()
            && self
                .current
                .as_ref()
                .is_some_and(|replica| !replica.is_complete())
    }

    /// Returns whether the backfill is on hold because an absent node is expected back.
    pub(super) fn is_backfill_delayed(&self) -> bool {
        self.is_backfilling() && self.repair_delay != RepairDelay::Elapsed
    }

    /// Handles [`ReplicaMessage::BackfillNow`]. Call [`Self::schedule_backfill`] afterward.
    pub(super) fn backfill_now(&mut self, owner: Process, attempt: Attempt) {
        if self.follows(owner, attempt) && self.is_backfilling() {
            self.repair_delay = RepairDelay::Elapsed;
        }
    }

    /// Queues a backfill if one is due and not already in progress.
    pub(super) fn schedule_backfill<T>(&mut self, step: &mut Step<'_, S, T>, entry: &Entry) {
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
        // If a transfer is in progress, only its priority can have changed.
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
            // Ask the temporary replica with the longest log. The former replica is usable for rule
            // 9 only if it extends to the start of that log.
            let temp_replica = entry
                .temp_replicas()
                .min_by_key(|temp_replica| temp_replica.first);
            let me = step.me.and_then(|me| step.of_incarnation(me));
            if temp_replica.is_none() && me.is_some_and(|me| entry.mentions(&me.node)) {
                // The owner told this node to keep its former replica, so the owner's map lists a
                // temporary replica. Wait for this node's map to catch up.
                return;
            }
            // No recall is needed if the current replica retains everything that the former one
            // lacks. If there is no temporary replica to ask, the former one continues with a gap.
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

    fn queue_request<T>(
        &mut self,
        step: &mut Step<'_, S, T>,
        from: Process,
        priority: ChunkPriority,
    ) {
        let pending_id = None;
        self.transfer = Some(Transfer {
            from,
            priority,
            pending_id,
        });
        step.out.push(Output::WantsChunk(from, priority));
    }

    /// Ends the transfer from a node, and returns whether there was one. The next tick starts
    /// another if necessary.
    pub(super) fn end_transfer(&mut self, from: Process) -> bool {
        self.transfer
            .take_if(|transfer| transfer.from == from)
            .is_some()
    }

    /// Like [`Self::end_transfer`], but for an unresponsive node. If it is a temporary replica, the
    /// next transfer uses the owner instead.
    pub(super) fn abort_transfer(&mut self, from: Process) {
        if self.end_transfer(from) {
            self.may_recall = false;
        }
    }

    /// Requests the next chunk. Returns `false` if none is needed from this node anymore.
    pub(super) fn next_chunk<T>(&mut self, step: &mut Step<'_, S, T>, from: Process) -> bool {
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
            let complete_through = replica.extent().complete_through;
            let start = is_first.then(|| {
                Box::new(TransferStart {
                    complete_through,
                    resume: replica.resume_point().cloned(),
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

    /// Takes the transfer if it is waiting for this response, and returns its priority.
    fn take_pending(&mut self, from: Process, id: u32) -> Option<ChunkPriority> {
        let is_pending =
            |transfer: &mut Transfer| transfer.from == from && transfer.pending_id == Some(id);
        self.transfer
            .take_if(is_pending)
            .map(|transfer| transfer.priority)
    }

    /// Installs a chunk if it is the response to the outstanding request.
    pub(super) fn add_chunk<T>(
        &mut self,
        step: &mut Step<'_, S, T>,
        from: Process,
        chunk: SnapshotChunk<S::Chunk>,
    ) {
        let Some(priority) = self.take_pending(from, chunk.id) else {
            return;
        };
        // A chunk reflects the owner's state at `chunk.end`, so it is valid only for a replica that
        // ends at the same offset.
        let Some(replica) = self
            .current
            .as_mut()
            .filter(|replica| replica.end() == chunk.end)
        else {
            return;
        };
        replica.install(step.now, chunk.content);
        if chunk.is_last {
            replica.fill();
            return self.acknowledge(step, true);
        }
        self.queue_request(step, from, priority);
    }

    // ---- Catching up the former replica ---------------------------------------------------------

    /// Returns the former and current replicas if the operations between them would leave the
    /// former one complete and up to date.
    fn continuable(&self) -> Option<(&Replica<S>, &Replica<S>)> {
        let former = self.former.as_deref()?;
        let replica = self.current.as_deref()?;
        let fits = former.is_complete() && former.history().is_prefix_of(replica.history());
        (self.may_recall && fits).then_some((former, replica))
    }

    /// Applies a temporary replica's operations to the former replica, which remains complete. Call
    /// [`Self::schedule_backfill`] afterward.
    pub(super) fn add_recalled<T>(
        &mut self,
        step: &mut Step<'_, S, T>,
        from: Process,
        report: &ReportOf<S>,
    ) {
        let priority = self.take_pending(from, report.attempt);
        let (Some(priority), Some((former, replica))) = (priority, self.continuable()) else {
            return;
        };
        // The former replica needs only the operations before those that the current replica
        // retains, all of which are committed.
        let before = former.end();
        let needed = replica.history().through(replica.retained_from());
        let other = report.current.as_ref().map(|other| &other.history);
        let is_same =
            other.is_some_and(|other| other.common(&needed) >= other.end().min(needed.end()));
        if is_same && report.retained_from > before && replica.retains_all_after_gap() {
            // The temporary replica's log does not reach back to the former replica, which is thus
            // of no use for rule 9 and need not remain complete. Continuing from it with a gap
            // still avoids most of the transfer.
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

    /// Applies the current replica's operations to the former one, which then replaces it.
    fn resume_from_former<T>(&mut self, step: &mut Step<'_, S, T>) {
        if let Some((replica, mut former)) = self.current.as_mut().zip(self.former.take()) {
            former.catch_up_with(step.now, replica);
            *replica = former;
            self.acknowledge(step, true);
        }
    }
}

/// Returns whether the owner's operations and chunks can make `replica` identical to its own.
fn is_usable<S: StateMachine>(replica: &Replica<S>, follow: &Follow<S::Operation>) -> bool {
    let complete_through = replica.extent().complete_through;
    // Snapshots omit deletions up to the horizon, so the replica must have applied them already.
    let is_outdated = complete_through.max(replica.horizon()) < follow.horizon;
    // After a loss, the owner may have resumed from a replica with a gap. It may then lack data
    // that this replica has, which an incremental snapshot would not remove.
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
