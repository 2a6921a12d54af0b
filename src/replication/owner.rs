//! The owner role, for a node whose replica is in sync.
//!
//! The owner orders and commits operations, brings followers up to date, replaces those that stop
//! responding, and hands off the partition when the ring prefers another node.

use std::collections::VecDeque;

use ringpost_base::id::StreamKey;
use ringpost_chat::{
    EpochId, Millis, Offset, Operation, PartitionLog, Position, Process, RetainedOperation,
};
use ringpost_cluster::map::{Entry, EntryChangeKind, Incarnation};
use ringpost_cluster::ring::view::Intent;

use super::fencing::Fencing;
use super::flush::Flushes;
use super::follower::{Follower, Progress};
use super::member_log::MemberLog;
use super::message::{Attempt, Follow, IfBehind, ReplicaMessage, Report, TransferStart};
use super::replica_set::{ReplicaSetInputs, next_replica_set};
use super::snapshot::OutgoingSnapshot;
use super::step::{Members, Output, Step};
use super::waiters::Waiter;

/// Time before a follower that was silent is tried again.
const RETRY_MS: Millis = 5000;
/// Minimum time between two commands to a follower that refuses them. A node does that until it has
/// seen its own join in the map.
const FOLLOW_RETRY_MS: Millis = 100;
/// Time for which commits wait for another replica, while fewer replicas are listed than are
/// desired.
const TEMP_REPLICA_WAIT_MS: Millis = 500;
/// Time for which the ring's first node must have been ready before the owner hands over.
const SETTLED_MS: Millis = 1000;
/// Time after which an owner takes operations again although its handoff has not ended.
const HANDOFF_TIMEOUT_MS: Millis = 1000;
/// Time without a commit after which senders and readers no longer wait, although a replica still
/// has to be replaced.
const STALLED_MS: Millis = 5000;
/// For this long after a confirmation, no other owner can have opened the partition, because
/// replacing this one takes a longer silence.
const FRESH_MS: Millis = 1000;
/// A follower learns of commits with the next operation. If none comes, the owner tells it
/// separately once it keeps more committed operations than this.
const COMMIT_LAG_MAX: Offset = 8;

/// The disk of the owner's node under `--sync always`. Operations are committed only when they are
/// on it.
#[derive(Debug, Default)]
struct StrictDisk {
    /// Last operation that is on it.
    written: Offset,
    /// Last operation that the owner waits for.
    requested: Offset,
}

/// The state of an owner, for one epoch.
#[derive(Debug)]
pub(super) struct Owner<T> {
    me: Incarnation,
    epoch: EpochId,
    pub(super) replica: Box<PartitionLog>,
    /// Last operation that readers may see. `None` until the owner has *opened* the partition,
    /// which it does when all operations that it began with are committed.
    pub(super) committed: Option<Offset>,
    followers: Vec<Follower>,
    /// The other replicas that the entry lists.
    listed: Vec<Incarnation>,
    /// The listed replicas, and those in the open proposal. No operation is committed without all
    /// of them.
    required: Vec<Incarnation>,
    /// Nodes that have failed as followers, each with the time from which it is tried again.
    backoff: Vec<(Process, Millis)>,
    /// Time since which a required replica fails, or this node has no majority. Meanwhile the owner
    /// takes no request.
    stalled_since: Option<Millis>,
    /// The number of the last [`ReplicaMessage::Confirm`].
    round: u64,
    /// A `Confirm` whose answers are still missing, and the time at which it was sent.
    timed_round: Option<(u64, Millis)>,
    /// The time at which the last timed `Confirm` was sent that all required replicas have
    /// answered; see [`FRESH_MS`].
    confirmed_ms: Option<Millis>,
    /// In the order of their arrival.
    waiters: VecDeque<Waiter<T>>,
    /// Those who wait until their operations are also on enough disks.
    pub(super) flushes: Flushes<T>,
    pub(super) member_log: MemberLog,
    /// Number of other replicas that should be listed.
    desired_followers: usize,
    /// Time since which fewer replicas are listed than `desired_followers`.
    under_replicated_since: Option<Millis>,
    /// Time since which another node could take over: the ring's first node once all desired
    /// replicas are in sync or, in a drain, any in-sync node that stays.
    ready_since: Option<Millis>,
    /// The owner accepts nothing new, so that no operation is uncommitted at the handoff and no
    /// sender has to repeat its message.
    is_handing_off: bool,
    disk: Option<StrictDisk>,
}

impl<T> Owner<T> {
    /// Begins the epoch of an entry. [`Self::set_required`] and [`Self::advance`] have to follow.
    pub(super) fn new(
        me: Incarnation,
        entry: &Entry,
        mut replica: Box<PartitionLog>,
        is_strict: bool,
    ) -> Self {
        // The owner that decided on the last loss may have stopped before it marked the loss in its
        // replica. Then this epoch gets the mark.
        let is_loss_unrecorded = entry.loss > Some(replica.history().position(0).epoch);
        let is_loss =
            entry.loss == Some(entry.epoch) || is_loss_unrecorded || !replica.is_complete();
        replica.open(entry.epoch, is_loss);
        Self {
            me,
            epoch: entry.epoch,
            member_log: MemberLog::new(replica.end()),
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
            waiters: VecDeque::new(),
            flushes: Flushes::default(),
            desired_followers: 0,
            under_replicated_since: None,
            ready_since: None,
            is_handing_off: false,
            disk: is_strict.then(StrictDisk::default),
        }
    }

    /// Ends the epoch, and returns the replica. The outcome of all that is not committed is
    /// unknown.
    pub(super) fn stop(mut self, step: &mut Step<'_, T>) -> Box<PartitionLog> {
        self.abandon_waiters(step);
        self.replica
    }

    fn abandon_waiters(&mut self, step: &mut Step<'_, T>) {
        step.out.extend(self.waiters.drain(..).map(Waiter::abandon));
        step.out.extend(std::mem::take(&mut self.flushes).abandon());
    }

    /// Sets the replicas without which nothing is committed: those of the entry, and those of the
    /// open proposal.
    pub(super) fn set_required(&mut self, entry: &Entry, proposal: Option<&EntryChangeKind>) {
        let listed = entry.listed.iter().map(|replica| replica.incarnation);
        self.listed = listed
            .filter(|incarnation| *incarnation != self.me)
            .collect();
        self.required.clone_from(&self.listed);
        if let Some(EntryChangeKind::SetReplicas(proposed)) = proposal {
            let proposed = proposed.iter().map(|replica| replica.incarnation);
            self.required
                .extend(proposed.filter(|incarnation| !entry.lists(*incarnation)));
        }
    }

    // ---- state -----------------------------------------------------------------------------------

    fn follower(&self, incarnation: Incarnation) -> Option<&Follower> {
        self.followers
            .iter()
            .find(|follower| follower.incarnation == incarnation)
    }

    fn named_followers(&self) -> impl Iterator<Item = &Follower> {
        self.followers
            .iter()
            .filter(|follower| self.listed.contains(&follower.incarnation))
    }

    /// Returns true if the owner has opened, and can expect its replicas to answer.
    pub(super) fn is_available(&self) -> bool {
        self.committed.is_some() && self.stalled_since.is_none()
    }

    /// Returns true if the followers have confirmed this owner a moment ago.
    pub(super) fn is_fresh(&self, now: Millis) -> bool {
        self.required.is_empty()
            || self
                .confirmed_ms
                .is_some_and(|confirmed| now < confirmed + FRESH_MS)
    }

    /// Returns the number of replicas that a new message will have, if the owner takes one now.
    pub(super) fn accepting(&self) -> Option<usize> {
        (self.is_available() && !self.is_handing_off).then_some(1 + self.listed.len())
    }

    /// Returns true if no follower still has to fetch old data.
    pub(super) fn are_replicas_complete(&self) -> bool {
        // A required replica that is absent has no follower. It is not reset when it returns, so it
        // may still need the tombstones.
        let is_present = |incarnation: &Incarnation| self.follower(*incarnation).is_some();
        let is_complete = |follower: &Follower| follower.tail() == Some(0);
        self.required.iter().all(is_present) && self.followers.iter().all(is_complete)
    }

    /// Returns true if everything is committed, and exactly the desired nodes have their replicas
    /// in sync.
    pub(super) fn is_settled(&self, members: &Members<'_>, entry: &Entry) -> bool {
        let end = self.replica.end();
        let desired = members.desired();
        let is_settled = |follower: &Follower| {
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
            && members.has_majority
    }

    // ---- operations and reads ----------------------------------------------------------------------

    /// Applies an operation and sends it to the followers. The operation may need others with it.
    /// Before it come the events and the mentions of messages that it drops, and the changes that
    /// take off the reactions of a user whose messages it removes. After it comes the change of a
    /// conversation's tally. Returns the last offset. The caller has to call [`Self::commit`]
    /// afterwards.
    pub(super) fn append(&mut self, step: &mut Step<'_, T>, operation: &Operation) -> Offset {
        assert!(
            self.committed.is_some(),
            "an owner must reconcile the listed replicas before it appends"
        );
        let mut preceding = self.replica.unreact_operations(operation, step.clock);
        preceding.extend(
            self.replica
                .report_unfinished_operations(operation, step.feed, step.clock),
        );
        preceding.extend(self.replica.preserve_mentions_operations(operation));
        for preceding in &preceding {
            self.append_one(step, preceding);
        }
        let recount = self.replica.recount_operation(operation);
        let offset = self.append_one(step, operation);
        recount.map_or(offset, |recount| self.append_one(step, &recount))
    }

    fn append_one(&mut self, step: &mut Step<'_, T>, operation: &Operation) -> Offset {
        self.member_log
            .note(step.now, &self.replica, operation.plain());
        let reported = self
            .replica
            .reported_operation(operation, step.feed, step.clock);
        let before = self.replica.end();
        let offset = self
            .replica
            .apply(step.now, reported.as_ref().unwrap_or(operation));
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
            follower.send(step, retained, self.committed.unwrap_or_default());
        }
        offset
    }

    /// Asks the followers whether they still follow this owner. Returns the confirmation round for
    /// [`Waiter::round`].
    pub(super) fn request_confirmation(&mut self, step: &mut Step<'_, T>) -> u64 {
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

    /// Queues a waiter. Waiters are answered in the order of their arrival.
    pub(super) fn wait(&mut self, step: &mut Step<'_, T>, waiter: Waiter<T>) {
        self.waiters.push_back(waiter);
        self.commit(step);
    }

    /// See [`super::Partition::written`].
    pub(super) fn written(&mut self, step: &mut Step<'_, T>, through: Position) {
        if let Some(disk) = self.disk.as_mut().filter(|_| through.epoch == self.epoch) {
            disk.written = disk.written.max(through.offset);
            self.commit(step);
        }
    }

    /// Commits the operations that all required replicas have acknowledged, and answers those who
    /// have waited for them.
    pub(super) fn commit(&mut self, step: &mut Step<'_, T>) {
        let epoch = self.epoch;
        let offset = self.replica.end();
        if let Some(disk) = self.disk.as_mut().filter(|disk| disk.requested < offset) {
            disk.requested = offset;
            // Waiting for this position includes the wait for an earlier one in the same step.
            step.out.pop_if(|last| matches!(last, Output::AwaitDisk(_)));
            step.out.push(Output::AwaitDisk(Position { epoch, offset }));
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

    /// Returns the last operation that may be committed, or `None` if no commit is possible now.
    fn acknowledged(&mut self, members: &Members<'_>) -> Option<Offset> {
        // While too few replicas are listed, wait a moment for a temporary replica, so that
        // messages get the desired number of replicas.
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
        if !members.has_majority || !self.required.iter().all(follows) {
            return None;
        }
        // Commits also wait for a follower that is replicating but is not listed yet. Otherwise a
        // slow one would never have all committed operations, which it needs to be listed, and
        // nothing would bound the queue to it.
        let end = self.replica.end();
        let acked = self.followers.iter().filter_map(Follower::acked);
        let acked = acked.chain(self.disk.as_ref().map(|disk| disk.written));
        let acked = acked.min().unwrap_or(end);
        match self.committed {
            // The first commit opens the partition, and must include all that the owner began with
            // (rule 4). Later, a new follower may be behind, but a commit is never taken back.
            None => (acked == end).then_some(end),
            Some(committed) => Some(acked.max(committed)),
        }
    }

    fn commit_through(&mut self, step: &mut Step<'_, T>, committed: Offset) {
        debug_assert!(committed <= self.replica.end());
        if self.committed.replace(committed).is_none() {
            step.out.push(Output::Serving);
        }
        self.member_log.commit(committed);
        let done = self
            .replica
            .retained_after(0)
            .take_while(|retained| retained.before < committed);
        let streams = done.filter_map(|retained| retained.operation.stream().cloned());
        let mut streams: Vec<StreamKey> = streams.collect();
        streams.dedup();
        self.replica.commit(committed);
        step.out.extend(streams.into_iter().map(Output::Committed));
    }

    fn complete_waiters(&mut self, step: &mut Step<'_, T>, committed: Offset) {
        let required = self
            .required
            .iter()
            .filter_map(|incarnation| self.follower(*incarnation));
        // A round counts as confirmed only when all required replicas have answered it (rule 7).
        let confirmed = required.map(|follower| follower.confirmed).min();
        let confirmed = confirmed.unwrap_or(self.round);
        if let Some((_, sent_ms)) = self.timed_round.take_if(|(round, _)| *round <= confirmed) {
            self.confirmed_ms = Some(sent_ms);
        }
        let is_done = |waiter: &Waiter<T>| waiter.last <= committed && waiter.round <= confirmed;
        while self.waiters.front().is_some_and(is_done) {
            let waiter = self.waiters.pop_front().expect("the queue is not empty");
            let offsets = waiter.outcomes.iter().map(|(offset, _)| *offset);
            if let Some(oldest) = offsets.filter(|offset| *offset > 0).min() {
                self.expedite_backfill(step, oldest);
            }
            let count_replicas = |offset| self.count_replicas_with(offset);
            let positions = waiter.positions(&self.replica);
            step.out
                .push(waiter.settle(step.min_copies, step.replicas, count_replicas, positions));
        }
        if self.waiters.is_empty() {
            // Free the capacity: a node has thousands of idle partitions.
            self.waiters = VecDeque::new();
        }
    }

    /// Returns the number of listed replicas that have the operation at this offset, or get it
    /// before any later one.
    fn count_replicas_with(&self, offset: Offset) -> usize {
        1 + self
            .named_followers()
            .filter(|follower| follower.covers(offset))
            .count()
    }

    /// Tells the temporary replicas to fetch the old data now, if too few replicas have an
    /// operation for which a sender waits.
    pub(super) fn expedite_backfill(&self, step: &mut Step<'_, T>, offset: Offset) {
        if self.count_replicas_with(offset) >= step.min_copies {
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

    // ---- the answers of replicas -------------------------------------------------------------------

    /// Returns the follower that an answer is from, or `None` if the answer belongs to an earlier
    /// command.
    fn current_follower(&mut self, from: Process, attempt: Attempt) -> Option<&mut Follower> {
        self.followers.iter_mut().find(|follower| {
            follower.process == from && follower.attempt == attempt && follower.is_replicating()
        })
    }

    /// Handles an acknowledgment. Returns true if it cannot change which replicas should be listed.
    /// The caller then only calls [`Self::commit`], and saves the more expensive [`Self::advance`].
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
            // A follower whose disk hangs still answers `Confirm`, but acknowledges no operations.
            // It must count as silent, so this answer counts only if the follower has them all.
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

    /// Makes the owner send a new `Follow` to a follower at once, because messages on the old
    /// connection may be lost.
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

    /// Handles the report of a required replica that cannot follow. If the owner has not opened yet
    /// and that replica continues its own, it takes the additional operations (rule 4). Returns an
    /// incarnation that should own the partition instead, if that has committed operations which
    /// this node lacks.
    pub(super) fn handle_report(
        &mut self,
        now: Millis,
        from: Process,
        report: &Report,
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
        // Begin this epoch again, after the new operations. That is safe although the followers
        // were told an earlier start, because the epoch has had no operation and no reader yet.
        self.replica.open(self.epoch, false);
        if self.replica.end() == end {
            // The other replica no longer keeps the operations that this one lacks, so they were
            // committed. This node's directory must be an old one that was restored without being
            // declared.
            return (!other.has_gap()).then_some(incarnation);
        }
        self.member_log = MemberLog::new(self.replica.end());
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

    /// Sends the next chunk of what a follower lacks.
    pub(super) fn send_chunk(
        &mut self,
        step: &mut Step<'_, T>,
        to: Process,
        attempt: Attempt,
        id: u32,
        start: Option<Box<TransferStart>>,
    ) {
        let mut followers = self
            .followers
            .iter_mut()
            .filter(|follower| follower.is_replicating());
        let follower =
            followers.find(|follower| follower.process == to && follower.attempt == attempt);
        let chunk = follower.and_then(|follower| {
            if let Some(start) = start {
                follower.transfer = Some(Box::new(OutgoingSnapshot::new(&self.replica, *start)));
            }
            let chunk = follower
                .transfer
                .as_mut()?
                .next_chunk(step, id, &self.replica);
            follower.transfer.take_if(|_| chunk.is_last);
            Some(Box::new(chunk))
        });
        step.send(to, ReplicaMessage::Snapshot(chunk));
    }

    /// Tells a node to drop its replica, if the desired ones are in sync and the owner does not
    /// count on this one (rule 6).
    pub(super) fn release(
        &mut self,
        step: &mut Step<'_, T>,
        entry: &Entry,
        fencing: &mut Fencing,
        node: Process,
    ) {
        let member = step.others().find(|member| member.process == node);
        let is_needed = member.is_none_or(|member| self.required.contains(&member.incarnation));
        if !is_needed && step.are_desired_in_sync(entry) && !step.desired().contains(&node) {
            self.followers.retain(|follower| follower.process != node);
            self.flushes.remove_node(node);
            let command = fencing.issue(step, self.epoch);
            step.send(node, ReplicaMessage::Drop(command));
        }
    }

    // ---- time and members ------------------------------------------------------------------------

    /// Does the work that is due. Returns what the owner would propose now, if it has no proposal
    /// open.
    pub(super) fn advance(
        &mut self,
        step: &mut Step<'_, T>,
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
        // The ring's next node replaces one that does not answer.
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
        let listed = next_replica_set(step, inputs).filter(|_| !self.has_unwritten_loss());
        let listed = listed.map(EntryChangeKind::SetReplicas);
        let successor = if step.intent_of(self.me) == Intent::Stay {
            let is_ready = unavailable.is_empty() && step.are_desired_in_sync(entry);
            step.first().filter(|first| is_ready && *first != self.me)
        } else {
            // A node that drains or stands aside does not wait until all desired replicas are in
            // sync. If it is restarting, its temporary replicas may never be filled.
            let mut candidates = step.eligible_owners(entry);
            let candidate = candidates.find(|candidate| !unavailable.contains(&candidate.process));
            candidate.map(|candidate| candidate.incarnation)
        };
        // Only one proposal can be open, and a change of the listed replicas goes first.
        let successor = successor.filter(|_| listed.is_none() && self.is_available());
        let successor = self.prepare_handoff(step.now, successor);
        listed.or(successor.map(EntryChangeKind::HandOver))
    }

    /// Returns true while this epoch follows a loss and the owner's disk does not have its replica
    /// yet. After a crash now, this node would go on from another state, which a replica that it
    /// had listed meanwhile would contradict.
    fn has_unwritten_loss(&self) -> bool {
        let is_unwritten = |disk: &StrictDisk| disk.written < self.replica.end();
        self.committed.is_none()
            && self.replica.history().follows_loss()
            && self.disk.as_ref().is_some_and(is_unwritten)
    }

    /// Forgets the followers that are dead. Also forgets those that fail, stand aside or are about
    /// to stop, unless they are required. A failing one is then left out for [`RETRY_MS`].
    fn drop_failing_followers(&mut self, step: &mut Step<'_, T>) {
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

    /// Sends a follower what is due: a new `Follow`, or the commit offset if no operation has
    /// carried it for a while.
    fn send_due(
        &mut self,
        step: &mut Step<'_, T>,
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
            // Repeat the command to a silent follower now and then: if its disk failed for a while,
            // its acknowledgment was dropped.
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

    /// Begins to replicate anew, with all operations that are not known to be committed.
    fn send_follow(
        &mut self,
        step: &mut Step<'_, T>,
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
        let is_earlier = |retained: &&RetainedOperation| retained.before < opened;
        let command = fencing.issue(step, self.epoch);
        let follow = Follow {
            command,
            history,
            start,
            earlier: self
                .replica
                .retained_after(start)
                .take_while(is_earlier)
                .cloned()
                .collect(),
            expired: self.replica.expired.offset,
            if_behind,
        };
        (follower.attempt, follower.progress) = (command.attempt, Progress::Pending);
        (follower.follow_sent_ms, follower.round_at_follow) = (step.now, self.round);
        (follower.sent_committed, follower.transfer) = (0, None);
        step.send(follower.process, ReplicaMessage::Follow(Box::new(follow)));
        for retained in self.replica.retained_after(opened) {
            follower.send(step, retained, self.committed.unwrap_or_default());
        }
    }

    /// Tracks whether commits are possible. After [`STALLED_MS`] without that, all waiters get an
    /// unknown outcome, so that they cannot pile up.
    fn note_stall(&mut self, step: &mut Step<'_, T>) {
        let works = |incarnation: &Incarnation| {
            self.follower(*incarnation)
                .is_some_and(|follower| !follower.is_failing(step))
        };
        if step.has_majority && self.required.iter().all(works) {
            self.stalled_since = None;
        } else if step.now >= *self.stalled_since.get_or_insert(step.now) + STALLED_MS {
            self.abandon_waiters(step);
        }
    }

    /// Prepares the handoff to `to`, if there is one. After [`SETTLED_MS`] the owner stops
    /// accepting messages. Returns `to` once all operations are committed.
    fn prepare_handoff(&mut self, now: Millis, to: Option<Incarnation>) -> Option<Incarnation> {
        if to.is_none()
            || self
                .ready_since
                .is_some_and(|since| now > since + SETTLED_MS + HANDOFF_TIMEOUT_MS)
        {
            // There is no successor, or the followers or the coordinator are too slow: accept
            // messages again. That is allowed, because a change of owner is safe at any time. The
            // pause only spares senders a repeat.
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
