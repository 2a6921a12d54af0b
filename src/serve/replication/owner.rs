//! The owner role, for a node whose replica is in sync.
//!
//! The owner orders and commits operations, brings followers up to date, replaces those that stop
//! responding, and hands off the partition when the ring prefers another node.

use std::collections::VecDeque;

use ringpost_common::config::DiskSync;
use ringpost_map::advertised::Intent;
use ringpost_map::epoch::{EpochId, Offset, Process};
use ringpost_map::{Entry, EntryChangeKind, Incarnation};

use crate::durability::Durability;
use crate::fencing::Fencing;
use crate::flush::Flushes;
use crate::follower::{Follower, Progress};
use crate::history::Position;
use crate::message::{Attempt, Follow, IfBehind, ReplicaMessage, ReportOf, SnapshotChunk};
use crate::own_disk::OwnDisk;
use crate::replica::Replica;
use crate::replica_set::{ReplicaSetInputs, next_replica_set};
use crate::retained::RetainedOperation;
use crate::snapshot::{ChunkSpace, TransferStart};
use crate::state_machine::{CursorOf, Millis, Operation as _, StateMachine};
use crate::step::{LocalDisk, Members, Output, Step};
use crate::waiters::Waiter;

/// How long to wait before retrying an unresponsive follower.
const RETRY_MS: Millis = 5000;
/// Minimum interval between `Follow`s to a node that rejects them, as a node does until it has seen
/// its own join in the map.
const FOLLOW_RETRY_MS: Millis = 100;
/// How long commits wait for another replica when fewer are listed than desired.
const TEMP_REPLICA_WAIT_MS: Millis = 500;
/// How long a successor must have been ready before the owner hands off to it.
const SETTLED_MS: Millis = 1000;
/// How long a handoff may pause writes before the owner accepts them again.
const HANDOFF_TIMEOUT_MS: Millis = 1000;
/// How long commits may be stalled, such as by a replica that has yet to be replaced, before
/// waiting requests are abandoned.
const STALLED_MS: Millis = 5000;
/// No other owner can open the partition within this time of a confirmation, because a failover
/// takes longer.
const FRESH_MS: Millis = 1000;
/// The commit offset normally piggybacks on the next operation. The owner sends it separately if an
/// idle follower's commit offset lags by more than this.
const COMMIT_LAG_MAX: Offset = 8;
/// How many append times an idle owner keeps capacity for. A node has thousands of idle partitions.
const IDLE_APPENDS_MAX: usize = 4;

/// An owner's state for one epoch.
#[derive(Debug)]
pub(super) struct Owner<S: StateMachine, T> {
    me: Incarnation,
    epoch: EpochId,
    pub(super) replica: Box<Replica<S>>,
    /// The last offset that readers may see. It is `None` until the owner has *opened* the
    /// partition by committing all the operations that it started with.
    pub(super) committed: Option<Offset>,
    followers: Vec<Follower<S>>,
    /// The listed replicas other than this one.
    listed: Vec<Incarnation>,
    /// `listed`, plus the replicas in the pending proposal. Every commit needs all of them.
    required: Vec<Incarnation>,
    /// Nodes that have failed as followers, each with the time of its next retry.
    backoff: Vec<(Process, Millis)>,
    /// When a required replica started failing or this node lost its quorum. The owner rejects
    /// requests while this is set.
    stalled_since: Option<Millis>,
    /// The round of the last [`ReplicaMessage::Confirm`].
    round: u64,
    /// An outstanding confirmation round and its start time.
    timed_round: Option<(u64, Millis)>,
    /// The start time of the last timed round that all required replicas confirmed. See
    /// [`FRESH_MS`].
    confirmed_ms: Option<Millis>,
    /// When the uncommitted operations were appended, with at most one entry per millisecond.
    uncommitted_ms: VecDeque<(Offset, Millis)>,
    /// When the last committed operation was appended. The time of the commit itself would prove
    /// nothing, because acknowledgments can be delayed.
    committed_ms: Option<Millis>,
    /// In arrival order.
    waiters: VecDeque<Waiter<T>>,
    pub(super) flushes: Flushes<T>,
    /// The number of other replicas that should be listed.
    desired_followers: usize,
    /// When the number of listed followers fell below `desired_followers`.
    under_replicated_since: Option<Millis>,
    /// When a successor became ready. The successor is the ring's first node once all desired
    /// replicas are in sync or, during a drain, any in-sync node that is staying.
    ready_since: Option<Millis>,
    /// Writes are paused so that everything is committed at the handoff, and no caller has to
    /// retry.
    is_handing_off: bool,
    /// `None` if the node has no data directory.
    disk: Option<OwnDisk>,
}

impl<S: StateMachine, T> Owner<S, T> {
    /// Starts the entry's epoch. `sync` is `None` if the node has no data directory. Call
    /// [`Self::set_required`] and [`Self::advance`] afterward.
    pub(super) fn new(
        me: Incarnation,
        entry: &Entry,
        mut replica: Box<Replica<S>>,
        sync: Option<DiskSync>,
    ) -> Self {
        // The owner that declared the last loss may have stopped before recording it in its
        // history. If so, this epoch records it instead.
        let is_loss_unrecorded = entry.loss > Some(replica.history().position(0).epoch);
        let is_loss =
            entry.loss == Some(entry.epoch) || is_loss_unrecorded || !replica.is_complete();
        replica.open(entry.epoch, is_loss);
        Self {
            me,
            epoch: entry.epoch,
            replica,
            committed: None,
            followers: Vec::new(),
            listed: Vec::new(),
            required: Vec::new(),
            backoff: Vec::new(),
            stalled_since: None,
            round: 0,
            timed_round: None,
            confirmed_ms: None,
            uncommitted_ms: VecDeque::new(),
            committed_ms: None,
            waiters: VecDeque::new(),
            flushes: Flushes::default(),
            desired_followers: 0,
            under_replicated_since: None,
            ready_since: None,
            is_handing_off: false,
            disk: sync.map(OwnDisk::new),
        }
    }

    /// Ends the epoch and returns the replica. Uncommitted requests get an unknown outcome.
    pub(super) fn stop(mut self, step: &mut Step<'_, S, T>) -> Box<Replica<S>> {
        self.abandon_waiters(step);
        self.replica
    }

    fn abandon_waiters(&mut self, step: &mut Step<'_, S, T>) {
        step.out.extend(self.waiters.drain(..).map(Waiter::abandon));
        step.out.extend(std::mem::take(&mut self.flushes).abandon());
    }

    /// Recomputes the listed and required replicas from the entry and the pending proposal.
    pub(super) fn set_required(&mut self, entry: &Entry, proposal: Option<&EntryChangeKind>) {
        let listed = entry.listed.iter().map(|replica| replica.incarnation);
        self.listed = listed
            .filter(|incarnation| *incarnation != self.me)
            .collect();
        if let Some(disk) = &mut self.disk {
            disk.set_alone(self.listed.is_empty());
        }
        self.required.clone_from(&self.listed);
        if let Some(EntryChangeKind::SetReplicas(proposed)) = proposal {
            let proposed = proposed.iter().map(|replica| replica.incarnation);
            self.required
                .extend(proposed.filter(|incarnation| !entry.lists(*incarnation)));
        }
    }

    // ---- State ----------------------------------------------------------------------------------

    fn follower(&self, incarnation: Incarnation) -> Option<&Follower<S>> {
        self.followers
            .iter()
            .find(|follower| follower.incarnation == incarnation)
    }

    fn named_followers(&self) -> impl Iterator<Item = &Follower<S>> {
        self.followers
            .iter()
            .filter(|follower| self.listed.contains(&follower.incarnation))
    }

    /// Returns whether the partition is open and commits are not stalled.
    pub(super) fn is_available(&self) -> bool {
        self.committed.is_some() && self.stalled_since.is_none()
    }

    /// Returns whether the followers have confirmed this owner within [`FRESH_MS`].
    pub(super) fn is_fresh(&self, now: Millis) -> bool {
        self.required.is_empty()
            || self
                .confirmed_ms
                .is_some_and(|confirmed| now < confirmed + FRESH_MS)
    }

    /// Returns whether an operation that was appended within [`FRESH_MS`] has committed.
    pub(super) fn has_recent_commit(&self, now: Millis) -> bool {
        self.committed_ms.is_some_and(|ms| now < ms + FRESH_MS)
    }

    /// Returns the number of listed replicas, including this one, if the owner accepts writes.
    pub(super) fn accepting(&self) -> Option<usize> {
        (self.is_available() && !self.is_handing_off).then_some(1 + self.listed.len())
    }

    /// Returns whether no follower still needs a backfill.
    pub(super) fn are_replicas_complete(&self) -> bool {
        // An absent required replica has no follower. It is not reset when it returns, so it may
        // still need to learn of deletions.
        let is_present = |incarnation: &Incarnation| self.follower(*incarnation).is_some();
        let is_complete = |follower: &Follower<S>| follower.tail() == Some(0);
        self.required.iter().all(is_present) && self.followers.iter().all(is_complete)
    }

    /// Returns whether everything is committed and the in-sync replicas are exactly the desired
    /// ones.
    pub(super) fn is_settled(&self, members: &Members<'_>, entry: &Entry) -> bool {
        let end = self.replica.end();
        let desired = members.desired();
        let is_settled = |follower: &Follower<S>| {
            follower.acked() == Some(end)
                && follower.sent_committed + COMMIT_LAG_MAX >= end
                && follower.confirmed == self.round
                && desired.contains(&follower.process)
        };
        self.committed == Some(end)
            && self.stalled_since.is_none()
            && self.waiters.is_empty()
            && self.flushes.is_empty()
            && self.backoff.is_empty()
            && members.first() == Some(self.me)
            && members.are_desired_in_sync(entry)
            && entry.listed.len() == desired.len()
            && self.followers.len() + 1 == desired.len()
            && self.followers.iter().all(is_settled)
            && members.has_quorum
    }

    // ---- Writes and reads -----------------------------------------------------------------------

    /// Applies an operation, sends it to the followers, and returns its offset. Call
    /// [`Self::commit`] afterward.
    pub(super) fn append(&mut self, step: &mut Step<'_, S, T>, operation: &S::Operation) -> Offset {
        let committed = self
            .committed
            .expect("an owner must reconcile the listed replicas before it appends");
        let before = self.replica.end();
        let offset = self.replica.apply(step.now, operation);
        if self
            .uncommitted_ms
            .back()
            .is_none_or(|(_, ms)| *ms < step.now)
        {
            self.uncommitted_ms.push_back((offset, step.now));
        }
        let retained = self
            .replica
            .retained_after(before)
            .next()
            .expect("uncommitted operations are retained");
        for follower in self
            .followers
            .iter_mut()
            .filter(|follower| follower.is_replicating())
        {
            follower.reset_timeout_if_idle(step.now, before, self.round);
            follower.send(step, retained, committed);
        }
        offset
    }

    /// Asks the followers whether they still follow this owner. Returns the confirmation round for
    /// [`Waiter::round`].
    pub(super) fn request_confirmation(&mut self, step: &mut Step<'_, S, T>) -> u64 {
        let round = self.round + 1;
        for follower in self
            .followers
            .iter_mut()
            .filter(|follower| follower.is_replicating())
        {
            follower.reset_timeout_if_idle(step.now, self.replica.end(), self.round);
            let attempt = follower.attempt;
            step.send(follower.process, ReplicaMessage::Confirm { attempt, round });
        }
        self.round = round;
        self.timed_round.get_or_insert((round, step.now));
        round
    }

    /// Queues a waiter. Waiters complete in arrival order.
    pub(super) fn wait(&mut self, step: &mut Step<'_, S, T>, waiter: Waiter<T>) {
        self.waiters.push_back(waiter);
        self.commit(step);
    }

    /// See [`Partition::written`](crate::Partition::written).
    pub(super) fn written(
        &mut self,
        step: &mut Step<'_, S, T>,
        through: Position,
        level: Durability,
    ) {
        if let Some(disk) = self.disk.as_mut().filter(|_| through.epoch == self.epoch) {
            disk.complete(through.offset, level);
            self.commit(step);
        }
    }

    /// Commits the operations that all required replicas have acknowledged, and completes their
    /// waiters.
    pub(super) fn commit(&mut self, step: &mut Step<'_, S, T>) {
        let epoch = self.epoch;
        let offset = self.replica.end();
        if let Some(disk) = &mut self.disk {
            disk.request(step, Position { epoch, offset });
        }
        if let Some(committed) = self.acknowledged(step) {
            self.commit_through(step, committed);
            self.complete_waiters(step, committed);
        }
        if !self.flushes.is_empty() {
            let mut flushes = std::mem::take(&mut self.flushes);
            flushes.advance(step, self.committed, |offset| {
                let replicas = self
                    .named_followers()
                    .filter(|follower| follower.covers(offset));
                replicas
                    .map(|follower| (follower.process, follower.attempt))
                    .collect()
            });
            self.flushes = flushes;
        }
    }

    /// Returns the highest offset that can commit, or `None` if commits are currently blocked.
    fn acknowledged(&mut self, members: &Members<'_>) -> Option<Offset> {
        // If too few replicas are listed, wait briefly for a temporary replica, so that writes are
        // still fully replicated.
        if self.listed.len() >= self.desired_followers {
            self.under_replicated_since = None;
        } else if members.now
            < *self.under_replicated_since.get_or_insert(members.now) + TEMP_REPLICA_WAIT_MS
        {
            return None;
        }
        let follows = |incarnation: &Incarnation| {
            self.follower(*incarnation)
                .and_then(Follower::acked)
                .is_some()
        };
        if !members.has_quorum || !self.required.iter().all(follows) {
            return None;
        }
        // Commits also wait for followers that are not listed yet. Otherwise, a slow one would
        // never catch up with the commit offset, as it must to be listed, and its queue would be
        // unbounded.
        let end = self.replica.end();
        let acked = self.followers.iter().filter_map(Follower::acked);
        let acked = acked.chain(self.disk.as_ref().map(OwnDisk::acked));
        let acked = acked.min().unwrap_or(end);
        match self.committed {
            // The first commit opens the partition, and must cover everything that the owner
            // started with (rule 4). A follower added later may be behind, but a commit is never
            // revoked.
            None => (acked == end).then_some(end),
            Some(committed) => Some(acked.max(committed)),
        }
    }

    fn commit_through(&mut self, step: &mut Step<'_, S, T>, committed: Offset) {
        assert!(
            committed <= self.replica.end(),
            "only applied operations can commit"
        );
        assert!(
            self.committed <= Some(committed),
            "a commit is never revoked"
        );
        if self.committed.replace(committed).is_none() {
            step.out.push(Output::Serving);
        }
        while let Some(&(offset, ms)) = self.uncommitted_ms.front()
            && offset <= committed
        {
            self.uncommitted_ms.pop_front();
            self.committed_ms = Some(ms);
        }
        if self.uncommitted_ms.is_empty() {
            self.uncommitted_ms.shrink_to(IDLE_APPENDS_MAX);
        }
        let done = self
            .replica
            .retained_after(0)
            .take_while(|retained| retained.before < committed);
        let mut topics: Vec<_> = done
            .filter_map(|retained| retained.operation.topic().cloned())
            .collect();
        topics.dedup();
        self.replica.commit(committed);
        step.out.extend(topics.into_iter().map(Output::Committed));
    }

    fn complete_waiters(&mut self, step: &mut Step<'_, S, T>, committed: Offset) {
        let required = self
            .required
            .iter()
            .filter_map(|incarnation| self.follower(*incarnation));
        // A round is confirmed only once all required replicas have responded (rule 7).
        let confirmed = required.map(|follower| follower.confirmed).min();
        let confirmed = confirmed.unwrap_or(self.round);
        if let Some((_, sent_ms)) = self.timed_round.take_if(|(round, _)| *round <= confirmed) {
            self.confirmed_ms = Some(sent_ms);
        }
        if step.disk == LocalDisk::Rejecting {
            // These writes cannot commit for now, and must not hold up the reads behind them.
            let waiters = std::mem::take(&mut self.waiters).into_iter();
            let (stuck, others): (VecDeque<_>, _) = waiters.partition(|it| it.last > committed);
            self.waiters = others;
            step.out.extend(stuck.into_iter().map(Waiter::abandon));
        }
        let is_done = |waiter: &Waiter<T>| waiter.last <= committed && waiter.round <= confirmed;
        while self.waiters.front().is_some_and(is_done) {
            let waiter = self.waiters.pop_front().expect("the queue is not empty");
            let offsets = waiter.outcomes.iter().map(|(offset, _)| *offset);
            if let Some(oldest) = offsets.filter(|offset| *offset > 0).min() {
                self.expedite_backfill(step, oldest);
            }
            let count_replicas = |offset| self.count_replicas_with(offset);
            let positions = waiter.positions(self.replica.history());
            step.out.push(waiter.settle(
                step.min_replicas,
                step.replicas,
                count_replicas,
                positions,
            ));
        }
        if self.waiters.is_empty() {
            // Release the capacity, because a node has thousands of idle partitions.
            self.waiters = VecDeque::new();
        }
    }

    /// Returns the number of listed replicas that have the operation at `offset`, or will receive
    /// it before any later one.
    fn count_replicas_with(&self, offset: Offset) -> usize {
        1 + self
            .named_followers()
            .filter(|follower| follower.covers(offset))
            .count()
    }

    /// Tells temporary replicas to backfill immediately if too few replicas have the operation at
    /// `offset`, which a caller is waiting for.
    pub(super) fn expedite_backfill(&self, step: &mut Step<'_, S, T>, offset: Offset) {
        if self.count_replicas_with(offset) >= step.min_replicas {
            return;
        }
        for follower in self
            .named_followers()
            .filter(|follower| follower.tail() > Some(offset))
        {
            let attempt = follower.attempt;
            step.send(follower.process, ReplicaMessage::BackfillNow { attempt });
        }
    }

    // ---- Follower messages ----------------------------------------------------------------------

    /// Returns the follower that sent a response, or `None` if the response is stale.
    fn current_follower(&mut self, from: Process, attempt: Attempt) -> Option<&mut Follower<S>> {
        self.followers.iter_mut().find(|follower| {
            follower.process == from && follower.attempt == attempt && follower.is_replicating()
        })
    }

    /// Handles an acknowledgment. Returns `true` if it cannot affect the replica set, in which case
    /// [`Self::commit`] suffices instead of the more expensive [`Self::advance`].
    pub(super) fn handle_ack(
        &mut self,
        now: Millis,
        from: Process,
        attempt: Attempt,
        offset: Offset,
        tail: Offset,
    ) -> bool {
        let end = self.replica.end();
        let is_steady = self.is_available() && !self.is_handing_off;
        let Some(follower) = self
            .current_follower(from, attempt)
            .filter(|_| offset <= end)
        else {
            return true;
        };
        let is_tail_unchanged = follower.tail() == Some(tail);
        follower.progress = Progress::Acked { offset, tail };
        follower.confirmed = follower.confirmed.max(follower.round_at_follow);
        (follower.last_response_ms, follower.is_reported) = (now, false);
        let incarnation = follower.incarnation;
        is_steady
            && is_tail_unchanged
            && (self.listed.contains(&incarnation) || self.listed.len() >= self.desired_followers)
    }

    /// Handles [`ReplicaMessage::Confirmed`].
    pub(super) fn handle_confirmed(
        &mut self,
        now: Millis,
        from: Process,
        attempt: Attempt,
        round: u64,
    ) {
        let last_round = self.round;
        let end = self.replica.end();
        if let Some(follower) = self
            .current_follower(from, attempt)
            .filter(|_| round <= last_round)
        {
            follower.confirmed = follower.confirmed.max(round);
            // A follower with a hung disk still responds to `Confirm`, but acknowledges nothing. It
            // must time out, so this response counts only if the follower has caught up.
            if follower.acked() == Some(end) {
                follower.last_response_ms = now;
            }
        }
    }

    /// Handles [`ReplicaMessage::Rejected`].
    pub(super) fn handle_rejection(&mut self, from: Process, attempt: Attempt) {
        if let Some(follower) = self.current_follower(from, attempt) {
            follower.progress = Progress::NeedsFollow;
        }
    }

    /// Schedules an immediate `Follow`, because messages on the old connection may have been lost.
    pub(super) fn connected(&mut self, now: Millis, node: Process) {
        for follower in self
            .followers
            .iter_mut()
            .filter(|follower| follower.process == node)
        {
            follower.reset_timeout_if_idle(now, self.replica.end(), self.round);
            (follower.progress, follower.attempt) = (Progress::NeedsFollow, 0);
        }
    }

    /// Handles the report of a required replica that cannot follow. If the partition is not open
    /// yet and that replica extends this one, adopts its additional operations (rule 4).
    ///
    /// Returns the replica's incarnation if it should take over, because it has committed
    /// operations that this node lacks.
    pub(super) fn handle_report(
        &mut self,
        now: Millis,
        from: Process,
        report: &ReportOf<S>,
    ) -> Option<Incarnation> {
        let follower = self.current_follower(from, report.attempt)?;
        follower.progress = Progress::Incompatible;
        let incarnation = follower.incarnation;
        let end = self.replica.end();
        let other = report
            .current
            .as_ref()
            .filter(|_| self.committed.is_none())?;
        if other.history.end() <= end || !self.replica.history().is_prefix_of(&other.history) {
            return None;
        }
        self.replica
            .continue_with(now, &other.history, &report.operations);
        // Restart this epoch after the adopted operations. The followers were told an earlier
        // start, but this is safe because the epoch has had no operations or readers yet.
        self.replica.open(self.epoch, false);
        if self.replica.end() == end {
            // The other replica no longer retains the missing operations, so they were committed.
            // This node must be running on a stale directory from an undeclared restore.
            return (!other.has_gap()).then_some(incarnation);
        }

        // The owner's history has changed, so all followers need a new `Follow`.
        for follower in &mut self.followers {
            (
                follower.progress,
                follower.attempt,
                follower.last_response_ms,
            ) = (Progress::NeedsFollow, 0, now);
        }
        None
    }

    /// Handles [`ReplicaMessage::Fetch`].
    pub(super) fn send_chunk(
        &mut self,
        step: &mut Step<'_, S, T>,
        to: Process,
        attempt: Attempt,
        id: u32,
        start: Option<Box<TransferStart<CursorOf<S>>>>,
    ) {
        let mut followers = self
            .followers
            .iter_mut()
            .filter(|follower| follower.is_replicating());
        let follower =
            followers.find(|follower| follower.process == to && follower.attempt == attempt);
        let chunk = follower.and_then(|follower| {
            let end = self.replica.end();
            let mut space = ChunkSpace::new(step.chunk_bytes, start.is_some());
            if let Some(start) = start {
                follower.transfer = Some(Box::new(self.replica.begin_snapshot(end, *start)));
            }
            let snapshot = follower.transfer.as_mut()?;
            let content = self.replica.next_chunk(snapshot, step.now, end, &mut space);
            let is_last = !space.is_full();
            follower.transfer.take_if(|_| is_last);
            Some(Box::new(SnapshotChunk {
                id,
                end,
                content,
                is_last,
            }))
        });
        step.send(to, ReplicaMessage::Snapshot(chunk));
    }

    /// Tells a node to drop its replica if all desired replicas are in sync and this one is neither
    /// required nor desired (rule 6).
    pub(super) fn release(
        &mut self,
        step: &mut Step<'_, S, T>,
        entry: &Entry,
        fencing: &mut Fencing,
        node: Process,
    ) {
        let member = step.others().find(|member| member.process == node);
        let is_needed = member.is_none_or(|member| self.required.contains(&member.incarnation));
        // An owner that has just become the only replica must first sync what it committed earlier.
        let is_durable = |disk: &OwnDisk| Some(disk.acked()) >= self.committed;
        let is_redundant =
            self.disk.as_ref().is_none_or(is_durable) && step.are_desired_in_sync(entry);
        if !is_needed && is_redundant && !step.desired().contains(&node) {
            self.followers.retain(|follower| follower.process != node);
            self.flushes.remove_node(node);
            let token = fencing.issue(step, self.epoch);
            step.send(node, ReplicaMessage::Drop(token));
        }
    }

    // ---- Membership and time --------------------------------------------------------------------

    /// Performs any work that is due. Returns the change to propose if no proposal is pending.
    pub(super) fn advance(
        &mut self,
        step: &mut Step<'_, S, T>,
        entry: &Entry,
        fencing: &mut Fencing,
    ) -> Option<EntryChangeKind> {
        self.drop_failing_followers(step);
        let failing = self
            .followers
            .iter()
            .filter(|follower| follower.is_failing(step));
        let failing = failing.map(|follower| follower.process);
        let unavailable: Vec<Process> = failing
            .chain(self.backoff.iter().map(|(node, _)| *node))
            .collect();
        // The next node on the ring replaces an unresponsive one.
        let targets = step.desired_without(&unavailable);
        self.desired_followers = targets.len().saturating_sub(1);
        for member in step.others() {
            let is_needed =
                targets.contains(&member.process) || self.required.contains(&member.incarnation);
            if is_needed && self.follower(member.incarnation).is_none() {
                self.followers.reserve_exact(1);
                self.followers
                    .push(Follower::new(step.now, member.incarnation, member.process));
            }
        }
        let all: Vec<Process> = self
            .followers
            .iter()
            .map(|follower| follower.process)
            .collect();
        for node in all.into_iter().filter(|node| !targets.contains(node)) {
            self.release(step, entry, fencing, node);
        }
        for index in 0..self.followers.len() {
            self.send_due(step, entry, fencing, index);
        }
        self.commit(step);
        self.note_stall(step);
        let inputs = ReplicaSetInputs {
            me: self.me,
            entry,
            followers: &self.followers,
            targets: &targets,
            committed: self.committed.unwrap_or(self.replica.end()),
        };
        let listed = next_replica_set(step, &inputs).filter(|_| !self.has_unwritten_loss());
        let listed = listed.map(EntryChangeKind::SetReplicas);
        let successor = if step.intent_of(self.me) == Intent::Stay {
            let is_ready = unavailable.is_empty() && step.are_desired_in_sync(entry);
            step.first().filter(|first| is_ready && *first != self.me)
        } else {
            // A draining or excluded node does not wait for all desired replicas to be in sync. If
            // it is restarting, the temporary replicas may never be backfilled.
            let mut candidates = step.eligible_owners(entry);
            let candidate = candidates.find(|candidate| !unavailable.contains(&candidate.process));
            candidate.map(|candidate| candidate.incarnation)
        };
        // Only one proposal can be pending, and a replica set change takes priority.
        let successor = successor.filter(|_| listed.is_none() && self.is_available());
        let successor = self.prepare_handoff(step.now, successor);
        listed.or(successor.map(EntryChangeKind::HandOver))
    }

    /// Returns whether this epoch follows a loss and the owner's replica is not on disk yet. After
    /// a crash, this node would resume from a different state, which would conflict with any
    /// replica that it had listed in the meantime.
    fn has_unwritten_loss(&self) -> bool {
        let is_unwritten = |disk: &OwnDisk| disk.acked() < self.replica.end();
        self.committed.is_none()
            && self.replica.history().follows_loss()
            && self.disk.as_ref().is_some_and(is_unwritten)
    }

    /// Removes dead followers, and unless they are required, those that are failing, excluded or
    /// about to stop. A failing follower is not retried for [`RETRY_MS`].
    fn drop_failing_followers(&mut self, step: &mut Step<'_, S, T>) {
        let now = step.now;
        let end = self.replica.end();
        self.backoff
            .retain(|(node, until)| now < *until && step.is_live(*node));
        self.followers.retain_mut(|follower| {
            let mut others = step.others();
            if !others.any(|member| {
                (member.incarnation, member.process) == (follower.incarnation, follower.process)
            }) {
                return false;
            }
            follower.reset_timeout_if_idle(now, end, self.round);
            let is_required = self.required.contains(&follower.incarnation);
            if !follower.is_failing(step) {
                return is_required
                    || !step
                        .intent_of(follower.incarnation)
                        .yields_to_temp_replicas();
            }
            if !std::mem::replace(&mut follower.is_reported, true) {
                step.out.push(Output::Unresponsive(follower.process));
            }
            if !is_required {
                self.backoff.push((follower.process, now + RETRY_MS));
            }
            is_required
        });
    }

    /// Sends a follower a new `Follow` if one is due, or else the commit offset if it is lagging.
    fn send_due(
        &mut self,
        step: &mut Step<'_, S, T>,
        entry: &Entry,
        fencing: &mut Fencing,
        index: usize,
    ) {
        let follower = &mut self.followers[index];
        let end = self.replica.end();
        let committed = self.committed.unwrap_or_default();
        let is_due = match follower.progress {
            Progress::NeedsFollow => {
                follower.attempt == 0 || step.now >= follower.follow_sent_ms + FOLLOW_RETRY_MS
            }
            // Periodically resend `Follow` to an unresponsive follower, whose acknowledgment may
            // have been dropped during a disk failure.
            _ => {
                follower.is_failing(step)
                    && step.now >= follower.follow_sent_ms.max(follower.last_response_ms) + RETRY_MS
            }
        };
        if is_due {
            self.send_follow(step, entry, fencing, index);
        } else if follower.acked() == Some(end)
            && follower.sent_committed + COMMIT_LAG_MAX < committed
        {
            follower.sent_committed = committed;
            let message = ReplicaMessage::Append {
                attempt: follower.attempt,
                before: end,
                committed,
                operations: Vec::new(),
            };
            step.send(follower.process, message);
        }
    }

    /// Restarts replication under a new token, and resends every operation that is not known to be
    /// committed.
    fn send_follow(
        &mut self,
        step: &mut Step<'_, S, T>,
        entry: &Entry,
        fencing: &mut Fencing,
        index: usize,
    ) {
        let follower = &mut self.followers[index];
        let member = step
            .others()
            .find(|member| member.incarnation == follower.incarnation);
        let if_behind = if self.required.contains(&follower.incarnation) {
            IfBehind::Reject
        } else if member.is_some_and(|member| entry.has_former(&member.node)) {
            IfBehind::KeepFormer
        } else {
            IfBehind::Backfill
        };
        let history = self.replica.history().clone();
        let start = self.replica.retained_from();
        let opened = history.0.last().map_or(0, |epoch| epoch.first - 1);
        let is_earlier = |retained: &&RetainedOperation<S::Operation>| retained.before < opened;
        let token = fencing.issue(step, self.epoch);
        let follow = Follow {
            token,
            history,
            start,
            earlier: self
                .replica
                .retained_after(start)
                .take_while(is_earlier)
                .cloned()
                .collect(),
            horizon: self.replica.horizon(),
            if_behind,
        };
        (follower.attempt, follower.progress) = (token.attempt, Progress::Pending);
        (follower.follow_sent_ms, follower.round_at_follow) = (step.now, self.round);
        (follower.sent_committed, follower.transfer) = (0, None);
        step.send(follower.process, ReplicaMessage::Follow(Box::new(follow)));
        for retained in self.replica.retained_after(opened) {
            follower.send(step, retained, self.committed.unwrap_or_default());
        }
    }

    /// Tracks whether commits are stalled. After [`STALLED_MS`], abandons all waiters so that they
    /// cannot pile up.
    fn note_stall(&mut self, step: &mut Step<'_, S, T>) {
        let works = |incarnation: &Incarnation| {
            self.follower(*incarnation)
                .is_some_and(|follower| !follower.is_failing(step))
        };
        if step.has_quorum && self.required.iter().all(works) {
            self.stalled_since = None;
        } else if step.now >= *self.stalled_since.get_or_insert(step.now) + STALLED_MS {
            self.abandon_waiters(step);
        }
    }

    /// Prepares a handoff to `to`, if any. Pauses writes after [`SETTLED_MS`], and returns `to`
    /// once all operations have committed.
    fn prepare_handoff(&mut self, now: Millis, to: Option<Incarnation>) -> Option<Incarnation> {
        if to.is_none()
            || self
                .ready_since
                .is_some_and(|since| now > since + SETTLED_MS + HANDOFF_TIMEOUT_MS)
        {
            // There is no successor, or the followers or the coordinator are too slow, so resume
            // writes. Ownership can safely change at any time; the pause only avoids retries.
            self.ready_since = None;
        }
        let ready_since = to.map(|_| *self.ready_since.get_or_insert(now));
        self.is_handing_off = ready_since.is_some_and(|since| now >= since + SETTLED_MS);
        // Confirmations continue during the pause, so waiting for them could take forever.
        let is_idle = self.committed == Some(self.replica.end())
            && self.waiters.iter().all(|waiter| waiter.last == 0)
            && self.flushes.is_empty();
        to.filter(|_| self.is_handing_off && is_idle)
    }
}
