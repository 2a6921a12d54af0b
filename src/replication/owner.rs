//! The work of an in-sync owner: orders operations, commits them, brings replicas up to date, and
//! hands the partition over.

use std::collections::VecDeque;

use ringpost_base::id::StreamKey;
use ringpost_chat::{
    EpochId, KeptOperation, Millis, Offset, Operation, PartitionLog, Position, Process,
};
use ringpost_cluster::map::{Entry, EntryChangeKind, Incarnation};
use ringpost_cluster::ring::view::Intent;

use super::flush::Flushes;
use super::follower::{Follower, Progress};
use super::member_log::MemberLog;
use super::message::{Attempt, Follow, IfBehind, ReplicaMessage, Report, TransferStart};
use super::naming::{NamingInputs, next_named};
use super::orders::Orders;
use super::snapshot::OutgoingSnapshot;
use super::step::{Members, Output, Step};
use super::waiters::Waiter;

/// Time before a replica that was silent is tried again.
const RETRY_MS: Millis = 5000;
/// Minimum time between two orders to a replica that refuses them. A node does that until it has
/// seen its own join in the map.
const PAUSE_MS: Millis = 100;
/// Time for which commits wait for another copy, while fewer copies are named than are wanted.
const SHORT_MS: Millis = 500;
/// Time for which the ring's first node must have been ready before the owner hands over.
const SETTLED_MS: Millis = 1000;
/// Time after which an owner takes operations again although its hand-over has not ended.
const HAND_OVER_MS: Millis = 1000;
/// Time without a commit after which senders and readers no longer wait, although a copy still has
/// to be replaced.
const STALLED_MS: Millis = 5000;
/// For this long after a confirmation, no other owner can have opened the partition, because
/// replacing this one takes a longer silence.
const FRESH_MS: Millis = 1000;
/// A replica learns of commits with the next operation. If none comes, the owner tells it
/// separately once it keeps more committed operations than this.
const UNTOLD_MAX: Offset = 8;

/// The disk of the owner's node under `--sync always`. Operations are committed only when they are
/// on it.
#[derive(Debug, Default)]
struct StrictDisk {
    /// Last operation that is on it.
    written: Offset,
    /// Last operation that the owner waits for.
    awaited: Offset,
}

/// The state of an owner, for one epoch.
#[derive(Debug)]
pub(super) struct Owner<T> {
    me: Incarnation,
    epoch: EpochId,
    pub(super) copy: Box<PartitionLog>,
    /// Last operation that readers may see. `None` until the owner has *opened* the partition,
    /// which it does when all operations that it began with are committed.
    pub(super) committed: Option<Offset>,
    followers: Vec<Follower>,
    /// The other copies that the entry names.
    named: Vec<Incarnation>,
    /// The named copies, and those in the open proposal. No operation is committed without all of
    /// them.
    awaited: Vec<Incarnation>,
    /// Nodes that have failed as replicas, each with the time from which it is tried again.
    passed_over: Vec<(Process, Millis)>,
    /// Time since which an awaited copy fails, or this node has no majority. Meanwhile the owner
    /// takes no request.
    stalled_since: Option<Millis>,
    /// The number of the last [`ReplicaMessage::Confirm`].
    question: u64,
    /// A `Confirm` whose answers are still missing, and the time at which it was sent.
    timed_question: Option<(u64, Millis)>,
    /// The time at which the last timed `Confirm` was sent that all awaited copies have answered;
    /// see [`FRESH_MS`].
    confirmed_ms: Option<Millis>,
    /// In the order of their arrival.
    waiters: VecDeque<Waiter<T>>,
    /// Those who wait until their operations are also on enough disks.
    pub(super) flushes: Flushes<T>,
    pub(super) member_log: MemberLog,
    /// Number of other copies that should be named.
    wanted: usize,
    /// Time since which fewer copies are named than `wanted`.
    short_since: Option<Millis>,
    /// Time since which another node could take over: the ring's first node once all wanted copies
    /// are in sync or, in a drain, any in-sync node that stays.
    ready_since: Option<Millis>,
    /// The owner accepts nothing new, so that no operation is uncommitted at the hand-over and no
    /// sender has to repeat its message.
    is_handing_over: bool,
    disk: Option<StrictDisk>,
}

impl<T> Owner<T> {
    /// Begins the epoch of an entry. [`Self::await_copies`] and [`Self::advance`] have to follow.
    pub(super) fn new(
        me: Incarnation,
        entry: &Entry,
        mut copy: Box<PartitionLog>,
        is_strict: bool,
    ) -> Self {
        // The owner that decided on the last loss may have stopped before it marked the loss in its
        // copy. Then this epoch gets the mark.
        let is_unmarked = entry.loss > Some(copy.history().position(0).epoch);
        let is_loss = entry.loss == Some(entry.epoch) || is_unmarked || !copy.is_complete();
        copy.open(entry.epoch, is_loss);
        Self {
            me,
            epoch: entry.epoch,
            member_log: MemberLog::new(copy.end()),
            copy,
            committed: None,
            followers: Vec::new(),
            named: Vec::new(),
            awaited: Vec::new(),
            passed_over: Vec::new(),
            stalled_since: None,
            question: 0,
            timed_question: None,
            confirmed_ms: None,
            waiters: VecDeque::new(),
            flushes: Flushes::default(),
            wanted: 0,
            short_since: None,
            ready_since: None,
            is_handing_over: false,
            disk: is_strict.then(StrictDisk::default),
        }
    }

    /// Ends the epoch, and returns the copy. The outcome of all that is not committed is unknown.
    pub(super) fn stop(mut self, step: &mut Step<'_, T>) -> Box<PartitionLog> {
        self.abandon_waiters(step);
        self.copy
    }

    fn abandon_waiters(&mut self, step: &mut Step<'_, T>) {
        step.out.extend(self.waiters.drain(..).map(Waiter::abandon));
        step.out.extend(std::mem::take(&mut self.flushes).abandon());
    }

    /// Sets the copies without which nothing is committed: those of the entry, and those of the
    /// open proposal.
    pub(super) fn await_copies(&mut self, entry: &Entry, proposal: Option<&EntryChangeKind>) {
        let named = entry.named.iter().map(|copy| copy.incarnation);
        self.named = named
            .filter(|incarnation| *incarnation != self.me)
            .collect();
        self.awaited.clone_from(&self.named);
        if let Some(EntryChangeKind::Name(proposed)) = proposal {
            let proposed = proposed.iter().map(|copy| copy.incarnation);
            self.awaited
                .extend(proposed.filter(|incarnation| !entry.names(*incarnation)));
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
            .filter(|follower| self.named.contains(&follower.incarnation))
    }

    /// Returns true if the owner has opened, and can expect its copies to answer.
    pub(super) fn is_answering(&self) -> bool {
        self.committed.is_some() && self.stalled_since.is_none()
    }

    /// Returns true if the replicas have confirmed this owner a moment ago.
    pub(super) fn is_fresh(&self, now: Millis) -> bool {
        self.awaited.is_empty()
            || self
                .confirmed_ms
                .is_some_and(|confirmed| now < confirmed + FRESH_MS)
    }

    /// Returns the number of copies that a new message will have, if the owner takes one now.
    pub(super) fn accepting(&self) -> Option<usize> {
        (self.is_answering() && !self.is_handing_over).then_some(1 + self.named.len())
    }

    /// Returns true if no replica still has to fetch old data.
    pub(super) fn are_replicas_complete(&self) -> bool {
        // An awaited copy that is absent has no follower. It is not reset when it returns, so it
        // may still need the marks.
        let is_present = |incarnation: &Incarnation| self.follower(*incarnation).is_some();
        let is_whole = |follower: &Follower| follower.tail() == Some(0);
        self.awaited.iter().all(is_present) && self.followers.iter().all(is_whole)
    }

    /// Returns true if everything is committed, and exactly the wanted nodes have their copies in
    /// sync.
    pub(super) fn is_settled(&self, members: &Members<'_>, entry: &Entry) -> bool {
        let (end, wanted) = (self.copy.end(), members.wanted());
        let is_settled = |follower: &Follower| {
            follower.acked() == Some(end)
                && follower.told_committed + UNTOLD_MAX >= end
                && follower.confirmed == self.question
                && wanted.contains(&follower.process)
        };
        self.committed == Some(end)
            && self.stalled_since.is_none()
            && self.waiters.is_empty()
            && self.flushes.is_empty()
            && self.passed_over.is_empty()
            && members.first() == Some(self.me)
            && members.are_wanted_in_sync(entry)
            && entry.named.len() == wanted.len()
            && self.followers.len() + 1 == wanted.len()
            && self.followers.iter().all(is_settled)
            && members.has_majority
    }

    // ---- operations and reads ----------------------------------------------------------------------

    /// Applies an operation and sends it to the replicas. The operation may need others with it.
    /// Before it come the events and the mentions of messages that it drops, and the changes that take
    /// off the reactions of a user whose messages it removes. After it comes the change of a
    /// conversation's tally. Returns the last offset. The caller has to call [`Self::commit`]
    /// afterwards.
    pub(super) fn append(&mut self, step: &mut Step<'_, T>, operation: &Operation) -> Offset {
        assert!(
            self.committed.is_some(),
            "an owner appends only after it has made the named copies equal"
        );
        let mut preceding = self.copy.unreact_operations(operation, step.clock);
        preceding.extend(
            self.copy
                .report_unfinished_operations(operation, step.feed, step.clock),
        );
        preceding.extend(self.copy.keep_mentions_operations(operation));
        for preceding in &preceding {
            self.append_one(step, preceding);
        }
        let recount = self.copy.recount_operation(operation);
        let offset = self.append_one(step, operation);
        recount.map_or(offset, |recount| self.append_one(step, &recount))
    }

    fn append_one(&mut self, step: &mut Step<'_, T>, operation: &Operation) -> Offset {
        self.member_log
            .note(step.now, &self.copy, operation.plain());
        let reported = self
            .copy
            .reported_operation(operation, step.feed, step.clock);
        let before = self.copy.end();
        let offset = self
            .copy
            .apply(step.now, reported.as_ref().unwrap_or(operation));
        let kept = self
            .copy
            .kept_after(before)
            .next()
            .expect("it is not committed");
        for follower in self
            .followers
            .iter_mut()
            .filter(|follower| follower.is_listening())
        {
            follower.reset_timeout_if_idle(step.now, before, self.question);
            follower.send(step, kept, self.committed.unwrap_or_default());
        }
        offset
    }

    /// Asks the replicas whether they still follow this owner. Returns the question for
    /// [`Waiter::question`].
    pub(super) fn ask_replicas(&mut self, step: &mut Step<'_, T>) -> u64 {
        let question = self.question + 1;
        for follower in self
            .followers
            .iter_mut()
            .filter(|follower| follower.is_listening())
        {
            follower.reset_timeout_if_idle(step.now, self.copy.end(), self.question);
            let attempt = follower.attempt;
            step.send(
                follower.process,
                ReplicaMessage::Confirm { attempt, question },
            );
        }
        self.question = question;
        self.timed_question.get_or_insert((question, step.now));
        question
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

    /// Commits the operations that all awaited copies have acknowledged, and answers those who have
    /// waited for them.
    pub(super) fn commit(&mut self, step: &mut Step<'_, T>) {
        let (epoch, offset) = (self.epoch, self.copy.end());
        if let Some(disk) = self.disk.as_mut().filter(|disk| disk.awaited < offset) {
            disk.awaited = offset;
            // Waiting for this position includes the wait for an earlier one in the same step.
            step.out.pop_if(|last| matches!(last, Output::AwaitDisk(_)));
            step.out.push(Output::AwaitDisk(Position { epoch, offset }));
        }
        if let Some(committed) = self.acknowledged(step) {
            self.commit_through(step, committed);
            self.answer_waiters(step, committed);
        }
        if !self.flushes.is_empty() {
            let mut flushes = std::mem::take(&mut self.flushes);
            flushes.advance(step, self.committed, |offset| {
                let replicas = self
                    .named_followers()
                    .filter(|follower| follower.gets(offset));
                replicas
                    .map(|follower| (follower.process, follower.attempt))
                    .collect()
            });
            self.flushes = flushes;
        }
    }

    /// Returns the last operation that may be committed, or `None` if no commit is possible now.
    fn acknowledged(&mut self, members: &Members<'_>) -> Option<Offset> {
        // While too few copies are named, wait a moment for a stand-in, so that messages get the
        // wanted number of copies.
        if self.named.len() >= self.wanted {
            self.short_since = None;
        } else if members.now < *self.short_since.get_or_insert(members.now) + SHORT_MS {
            return None;
        }
        let follows = |incarnation: &Incarnation| {
            self.follower(*incarnation)
                .and_then(Follower::acked)
                .is_some()
        };
        if !members.has_majority || !self.awaited.iter().all(follows) {
            return None;
        }
        // Commits also wait for a replica that follows but is not named yet. Otherwise a slow one
        // would never have all committed operations, which it needs to be named, and nothing would
        // bound the queue to it.
        let end = self.copy.end();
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
        debug_assert!(committed <= self.copy.end());
        if self.committed.replace(committed).is_none() {
            step.out.push(Output::Serving);
        }
        self.member_log.commit(committed);
        let done = self
            .copy
            .kept_after(0)
            .take_while(|kept| kept.before < committed);
        let streams = done.filter_map(|kept| kept.operation.stream().cloned());
        let mut streams: Vec<StreamKey> = streams.collect();
        streams.dedup();
        self.copy.commit(committed);
        step.out.extend(streams.into_iter().map(Output::Committed));
    }

    fn answer_waiters(&mut self, step: &mut Step<'_, T>, committed: Offset) {
        let awaited = self
            .awaited
            .iter()
            .filter_map(|incarnation| self.follower(*incarnation));
        // A question counts as confirmed only when all awaited copies have answered it (rule 7).
        let confirmed = awaited.map(|follower| follower.confirmed).min();
        let confirmed = confirmed.unwrap_or(self.question);
        if let Some((_, asked_ms)) = self
            .timed_question
            .take_if(|(question, _)| *question <= confirmed)
        {
            self.confirmed_ms = Some(asked_ms);
        }
        let is_done = |waiter: &Waiter<T>| waiter.last <= committed && waiter.question <= confirmed;
        while self.waiters.front().is_some_and(is_done) {
            let waiter = self.waiters.pop_front().expect("there is one");
            let offsets = waiter.outcomes.iter().map(|(offset, _)| *offset);
            if let Some(oldest) = offsets.filter(|offset| *offset > 0).min() {
                self.demand_copies(step, oldest);
            }
            let incarnations = |offset| self.holders(offset);
            let positions = waiter.positions(&self.copy);
            step.out
                .push(waiter.settle(step.min_copies, step.replicas, incarnations, positions));
        }
        if self.waiters.is_empty() {
            // Free the capacity: a node has thousands of idle partitions.
            self.waiters = VecDeque::new();
        }
    }

    /// Returns the number of named copies that have the operation at this offset, or get it before
    /// any later one.
    fn holders(&self, offset: Offset) -> usize {
        1 + self
            .named_followers()
            .filter(|follower| follower.gets(offset))
            .count()
    }

    /// Tells the stand-ins to fetch the old data now, if too few copies have an operation for which
    /// a sender waits.
    pub(super) fn demand_copies(&self, step: &mut Step<'_, T>, offset: Offset) {
        if self.holders(offset) >= step.min_copies {
            return;
        }
        for follower in self
            .named_followers()
            .filter(|follower| follower.tail() > Some(offset))
        {
            let attempt = follower.attempt;
            step.send(follower.process, ReplicaMessage::FillNow { attempt });
        }
    }

    // ---- the answers of replicas -------------------------------------------------------------------

    /// Returns the follower that an answer is from, or `None` if the answer belongs to an earlier
    /// order.
    fn answering(&mut self, from: Process, attempt: Attempt) -> Option<&mut Follower> {
        let mut followers = self.followers.iter_mut();
        followers.find(|follower| {
            follower.process == from && follower.attempt == attempt && follower.is_listening()
        })
    }

    /// Handles an acknowledgement. Returns true if it cannot change which copies should be named.
    /// The caller then only calls [`Self::commit`], and saves the more expensive [`Self::advance`].
    pub(super) fn handle_ack(
        &mut self,
        now: Millis,
        (from, attempt): (Process, Attempt),
        offset: Offset,
        tail: Offset,
    ) -> bool {
        let (end, is_steady) = (
            self.copy.end(),
            self.is_answering() && !self.is_handing_over,
        );
        let Some(follower) = self.answering(from, attempt).filter(|_| offset <= end) else {
            return true;
        };
        let is_as_before = follower.tail() == Some(tail);
        follower.progress = Progress::Acked { offset, tail };
        follower.confirmed = follower.confirmed.max(follower.asked_before);
        (follower.heard_ms, follower.is_reported) = (now, false);
        let incarnation = follower.incarnation;
        is_steady
            && is_as_before
            && (self.named.contains(&incarnation) || self.named.len() >= self.wanted)
    }

    /// Handles [`ReplicaMessage::Confirmed`].
    pub(super) fn handle_confirmed(
        &mut self,
        now: Millis,
        (from, attempt): (Process, Attempt),
        question: u64,
    ) {
        let (asked, end) = (self.question, self.copy.end());
        if let Some(follower) = self.answering(from, attempt).filter(|_| question <= asked) {
            follower.confirmed = follower.confirmed.max(question);
            // A replica whose disk hangs still answers `Confirm`, but acknowledges no operations.
            // It must count as silent, so this answer counts only if the replica has them all.
            if follower.acked() == Some(end) {
                follower.heard_ms = now;
            }
        }
    }

    /// Handles [`ReplicaMessage::Refused`].
    pub(super) fn handle_rejection(&mut self, from: Process, attempt: Attempt) {
        if let Some(follower) = self.answering(from, attempt) {
            follower.progress = Progress::Broken;
        }
    }

    /// Makes the owner send a new `Follow` to a replica at once, because messages on the old
    /// connection may be lost.
    pub(super) fn connected(&mut self, now: Millis, node: Process) {
        for follower in self
            .followers
            .iter_mut()
            .filter(|follower| follower.process == node)
        {
            follower.reset_timeout_if_idle(now, self.copy.end(), self.question);
            (follower.progress, follower.attempt) = (Progress::Broken, 0);
        }
    }

    /// Handles the report of an awaited copy that cannot follow. If the owner has not opened yet
    /// and that copy continues its own, it takes the additional operations (rule 4). Returns a
    /// holder that should own the partition instead, if that has committed operations which this
    /// node lacks.
    pub(super) fn handle_report(
        &mut self,
        now: Millis,
        from: Process,
        report: &Report,
    ) -> Option<Incarnation> {
        let follower = self.answering(from, report.attempt)?;
        follower.progress = Progress::Unfit;
        let (incarnation, end) = (follower.incarnation, self.copy.end());
        let other = report.copy.as_ref().filter(|_| self.committed.is_none())?;
        if other.history.end() <= end || !self.copy.history().is_prefix_of(&other.history) {
            return None;
        }
        self.copy
            .continue_with(now, &other.history, &report.operations);
        // Begin this epoch again, after the new operations. That is safe although the replicas were
        // told an earlier start, because the epoch has had no operation and no reader yet.
        self.copy.open(self.epoch, false);
        if self.copy.end() == end {
            // The other copy no longer keeps the operations that this one lacks, so they were
            // committed. This node's directory must be an old one that was restored without being
            // declared.
            return (!other.has_gap()).then_some(incarnation);
        }
        self.member_log = MemberLog::new(self.copy.end());
        // The owner's history has changed, so all replicas need a new `Follow`.
        for follower in &mut self.followers {
            (follower.progress, follower.attempt, follower.heard_ms) = (Progress::Broken, 0, now);
        }
        None
    }

    /// Sends the next chunk of what a replica lacks.
    pub(super) fn send_chunk(
        &mut self,
        step: &mut Step<'_, T>,
        (to, attempt): (Process, Attempt),
        id: u32,
        begin: Option<Box<TransferStart>>,
    ) {
        let mut followers = self
            .followers
            .iter_mut()
            .filter(|follower| follower.is_listening());
        let follower =
            followers.find(|follower| follower.process == to && follower.attempt == attempt);
        let chunk = follower.and_then(|follower| {
            if let Some(begin) = begin {
                follower.transfer = Some(Box::new(OutgoingSnapshot::new(&self.copy, *begin)));
            }
            let chunk = follower.transfer.as_mut()?.next_chunk(step, id, &self.copy);
            follower.transfer.take_if(|_| chunk.is_last);
            Some(Box::new(chunk))
        });
        step.send(to, ReplicaMessage::Snapshot(chunk));
    }

    /// Tells a node to drop its copy, if the wanted ones are in sync and the owner does not count
    /// on this one (rule 6).
    pub(super) fn release(
        &mut self,
        step: &mut Step<'_, T>,
        entry: &Entry,
        orders: &mut Orders,
        node: Process,
    ) {
        let member = step.others().find(|member| member.process == node);
        let is_needed = member.is_none_or(|member| self.awaited.contains(&member.incarnation));
        if !is_needed && step.are_wanted_in_sync(entry) && !step.wanted().contains(&node) {
            self.followers.retain(|follower| follower.process != node);
            self.flushes.forget(node);
            let order = orders.next(step, self.epoch);
            step.send(node, ReplicaMessage::Drop(order));
        }
    }

    // ---- time and members ------------------------------------------------------------------------

    /// Does the work that is due. Returns what the owner would propose now, if it has no proposal
    /// open.
    pub(super) fn advance(
        &mut self,
        step: &mut Step<'_, T>,
        entry: &Entry,
        orders: &mut Orders,
    ) -> Option<EntryChangeKind> {
        self.pass_over_failing(step);
        let failing = self
            .followers
            .iter()
            .filter(|follower| follower.is_failing(step));
        let failing = failing.map(|follower| follower.process);
        let out: Vec<Process> = failing
            .chain(self.passed_over.iter().map(|(node, _)| *node))
            .collect();
        // The ring's next node replaces one that does not answer.
        let home = step.wanted_without(&out);
        self.wanted = home.len().saturating_sub(1);
        for member in step.others() {
            let is_needed =
                home.contains(&member.process) || self.awaited.contains(&member.incarnation);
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
        for node in all.into_iter().filter(|node| !home.contains(node)) {
            self.release(step, entry, orders, node);
        }
        for index in 0..self.followers.len() {
            self.send_due(step, entry, orders, index);
        }
        self.commit(step);
        self.note_stall(step);
        let inputs = NamingInputs {
            me: self.me,
            entry,
            followers: &self.followers,
            home: &home,
            committed: self.committed.unwrap_or(self.copy.end()),
        };
        let named = next_named(step, inputs).filter(|_| !self.has_unwritten_loss());
        let named = named.map(EntryChangeKind::Name);
        let successor = if step.intent_of(self.me) == Intent::Stay {
            let is_ready = out.is_empty() && step.are_wanted_in_sync(entry);
            step.first().filter(|first| is_ready && *first != self.me)
        } else {
            // A node that drains or stands aside does not wait until all wanted copies are in sync.
            // If it is restarting, its stand-ins may never be filled.
            let mut candidates = step.eligible_owners(entry);
            let candidate = candidates.find(|candidate| !out.contains(&candidate.process));
            candidate.map(|candidate| candidate.incarnation)
        };
        // Only one proposal can be open, and a change of the named copies goes first.
        let successor = successor.filter(|_| named.is_none() && self.is_answering());
        let successor = self.hand_over(step.now, successor);
        named.or(successor.map(EntryChangeKind::HandOver))
    }

    /// Returns true while this epoch follows a loss and the owner's disk does not have its copy
    /// yet. After a crash now, this node would go on from another state, which a copy that it had
    /// named meanwhile would contradict.
    fn has_unwritten_loss(&self) -> bool {
        let is_unwritten = |disk: &StrictDisk| disk.written < self.copy.end();
        self.committed.is_none()
            && self.copy.history().follows_loss()
            && self.disk.as_ref().is_some_and(is_unwritten)
    }

    /// Forgets the followers that are dead. Also forgets those that fail, stand aside or are about
    /// to stop, unless they are awaited. A failing one is then left out for [`RETRY_MS`].
    fn pass_over_failing(&mut self, step: &mut Step<'_, T>) {
        let (now, end) = (step.now, self.copy.end());
        self.passed_over
            .retain(|(node, until)| now < *until && step.is_live(*node));
        self.followers.retain_mut(|follower| {
            let mut others = step.others();
            if !others.any(|member| {
                (member.incarnation, member.process) == (follower.incarnation, follower.process)
            }) {
                return false;
            }
            follower.reset_timeout_if_idle(now, end, self.question);
            let is_awaited = self.awaited.contains(&follower.incarnation);
            if !follower.is_failing(step) {
                return is_awaited
                    || !step
                        .intent_of(follower.incarnation)
                        .yields_to_temp_replicas();
            }
            if !std::mem::replace(&mut follower.is_reported, true) {
                step.out.push(Output::Silent(follower.process));
            }
            if !is_awaited {
                self.passed_over.push((follower.process, now + RETRY_MS));
            }
            is_awaited
        });
    }

    /// Sends a follower what is due: a new `Follow`, or the commit offset if no operation has
    /// carried it for a while.
    fn send_due(
        &mut self,
        step: &mut Step<'_, T>,
        entry: &Entry,
        orders: &mut Orders,
        index: usize,
    ) {
        let (follower, end) = (&mut self.followers[index], self.copy.end());
        let committed = self.committed.unwrap_or_default();
        let is_due = match follower.progress {
            Progress::Broken => follower.attempt == 0 || step.now >= follower.ordered_ms + PAUSE_MS,
            // Repeat the order to a silent replica now and then: if its disk failed for a while,
            // its acknowledgement was dropped.
            _ => {
                follower.is_failing(step)
                    && step.now >= follower.ordered_ms.max(follower.heard_ms) + RETRY_MS
            }
        };
        if is_due {
            self.order_to_follow(step, entry, orders, index);
        } else if follower.acked() == Some(end) && follower.told_committed + UNTOLD_MAX < committed
        {
            follower.told_committed = committed;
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
    fn order_to_follow(
        &mut self,
        step: &mut Step<'_, T>,
        entry: &Entry,
        orders: &mut Orders,
        index: usize,
    ) {
        let follower = &mut self.followers[index];
        let member = step
            .others()
            .find(|member| member.incarnation == follower.incarnation);
        let if_behind = if self.awaited.contains(&follower.incarnation) {
            IfBehind::Reject
        } else if member.is_some_and(|member| entry.has_former(&member.node)) {
            IfBehind::KeepFormer
        } else {
            IfBehind::Fill
        };
        let (history, start) = (self.copy.history().clone(), self.copy.kept_from());
        let opened = history.0.last().map_or(0, |epoch| epoch.first - 1);
        let is_earlier = |kept: &&KeptOperation| kept.before < opened;
        let order = orders.next(step, self.epoch);
        let follow = Follow {
            order,
            history,
            start,
            earlier: self
                .copy
                .kept_after(start)
                .take_while(is_earlier)
                .cloned()
                .collect(),
            forgotten: self.copy.forgotten.offset,
            if_behind,
        };
        (follower.attempt, follower.progress) = (order.attempt, Progress::Asked);
        (follower.ordered_ms, follower.asked_before) = (step.now, self.question);
        (follower.told_committed, follower.transfer) = (0, None);
        step.send(follower.process, ReplicaMessage::Follow(Box::new(follow)));
        for kept in self.copy.kept_after(opened) {
            follower.send(step, kept, self.committed.unwrap_or_default());
        }
    }

    /// Tracks whether commits are possible. After [`STALLED_MS`] without that, all waiters get an
    /// unknown outcome, so that they cannot pile up.
    fn note_stall(&mut self, step: &mut Step<'_, T>) {
        let works = |incarnation: &Incarnation| {
            self.follower(*incarnation)
                .is_some_and(|follower| !follower.is_failing(step))
        };
        if step.has_majority && self.awaited.iter().all(works) {
            self.stalled_since = None;
        } else if step.now >= *self.stalled_since.get_or_insert(step.now) + STALLED_MS {
            self.abandon_waiters(step);
        }
    }

    /// Prepares the hand-over to `to`, if there is one. After [`SETTLED_MS`] the owner stops
    /// accepting messages. Returns `to` once all operations are committed.
    fn hand_over(&mut self, now: Millis, to: Option<Incarnation>) -> Option<Incarnation> {
        if to.is_none()
            || self
                .ready_since
                .is_some_and(|since| now > since + SETTLED_MS + HAND_OVER_MS)
        {
            // There is no successor, or the replicas or the coordinator are too slow: accept
            // messages again. That is allowed, because a change of owner is safe at any time. The
            // pause only spares senders a repeat.
            self.ready_since = None;
        }
        let ready_since = to.map(|_| *self.ready_since.get_or_insert(now));
        self.is_handing_over = ready_since.is_some_and(|since| now >= since + SETTLED_MS);
        // Confirmations continue during the pause, so waiting for them could take forever.
        let is_idle = self.committed == Some(self.copy.end())
            && self.waiters.iter().all(|waiter| waiter.last == 0)
            && self.flushes.is_empty();
        to.filter(|_| self.is_handing_over && is_idle)
    }
}
