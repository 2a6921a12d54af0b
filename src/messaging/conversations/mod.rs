//! Conversations: room members, their read positions, and each user's room index. See "Members" in
//! `docs/concepts/data-model.md` for the semantics.
//!
//! The node that receives a [`Call`] breaks it into *steps* for the owners of the rooms and users
//! involved. Steps that are sent together form a *round*, and each round's results determine the
//! next. An owner that changes a room's members also starts a round, to propagate the change to the
//! users' indexes.
//!
//! For example, adding two users to a room takes two rounds. The first has one step per user, which
//! reserves a slot on that user's owner. The second has a single step, which updates the room on
//! its owner.
//!
//! - [`Conversations`], one per node, runs the rounds, and `rounds` retries their steps.
//! - `calls` defines the rounds for each call, [`requests`] builds calls for clients, and `lists`
//!   assembles room lists.
//! - [`owner::Owner`], one per shard, executes steps.
//! - `reservations` enforces `--max-rooms-per-user` across concurrent calls.
//! - `repair` finds changes that never reached an index.
//!
//! # The room index
//!
//! A user's inbox has a keyed entry for each of the user's rooms. This index is only a *hint*: it
//! may be out of date, so we use it to find which owners to query, but never to grant permissions.
//! The room's own member list is authoritative.
//!
//! The room and the index are usually in different partitions, so they cannot be written
//! atomically. Instead, each membership change has a *version* that orders it, and proceeds as
//! follows:
//!
//! 1. For an addition, the user's owner checks the room limit and reserves a slot in memory. It
//!    returns the highest version that the index has for the room, including tombstones. The
//!    addition uses a higher version, so it does not depend on two clocks agreeing.
//! 2. The room is written, and the same operation marks the membership as *pending*. Once that
//!    commits, the room's owner sends the change to the user's owner.
//! 3. The index keeps whichever version is higher, so duplicates and reordering are harmless. A
//!    removal leaves a tombstone.
//! 4. The user's owner responds once the entry is committed and the user's sessions have applied
//!    the change. The room's owner then clears *pending*, if the membership still has that version.
//!
//! Owners keep retrying pending changes (a *sweep*), so a crash between the two writes is harmless.
//! A restore also marks the memberships that it changes as pending, and a pending removal never
//! expires. If an index may have lost data, owners resend all its memberships (a *walk*).
//!
//! If an index lists a room that has no record of the member, the room may be the one that lost
//! data. We therefore remove an index entry only for a change with a higher version. Room lists
//! simply omit such rooms.
//!
//! Erasing a user writes an "all rooms" tombstone to the index. For each entry that it covers,
//! including entries written late, the user's owner asks the room's owner to remove the membership
//! unless it has a higher version. This is called *expelling* the user.

mod calls;
mod lists;
pub mod owner;
mod repair;
pub mod requests;
mod reservations;
mod rounds;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

pub use self::calls::NextRound;
pub use self::calls::{Call, Requester};
use self::calls::{SHORT_TIMEOUT, Stage, deadline_within};
use self::owner::{Changes, Propagation};
pub use self::repair::Task;
use ringpost_base::config::millis;
use ringpost_base::error::Outcome;
use ringpost_base::id::NodeId;
use ringpost_base::util::map::Set;
use ringpost_chat::IndexChange;
use ringpost_cluster::ring::PartitionId;
use ringpost_protocol::link::conversations::{
    IndexWrite, STEPS_MAX, Step, StepOutput, StepResult, Steps,
};
use ringpost_protocol::link::{DELAY_MAX, ReplyBody, Request};
use ringpost_replication::PartitionSet;

use self::repair::{Bookmark, Sweep, Walk, WalkStep};
use self::rounds::{Attempt, Ended, RoundId, Rounds};
use crate::subsystem::{Context, Effects, GatherId, Gathers, PeerRequest, Response};

/// Maximum number of changes in flight per sweep. With a 50 ms tick, a sweep repairs up to 40,000
/// per second.
const SWEEP_IN_FLIGHT_MAX: usize = 2048;
/// Number of memberships that a walk scans per tick, which is up to 10,000 per second.
pub const WALK_STEP: usize = 512;
/// How long a data loss notice may wait for a connection. If the notice is dropped, the daily walk
/// covers for it.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs one node's conversation calls, step batches and index repairs.
#[derive(Debug)]
pub struct Conversations<C> {
    rounds: Rounds<Purpose<C>>,
    /// Batches of steps that this node is executing as an owner. Bounded by the senders' rounds.
    batches: Gathers<Batch<C>>,
    /// Changes that rounds are currently sending to indexes, or to rooms for an erased user. Sweeps
    /// skip them.
    in_flight: Set<IndexChange>,
    indexing: Sweep,
    expelling: Sweep,
    walk: Walk,
    effects: Effects<Effect<C>>,
}

/// What to do with a round's results.
#[derive(Debug)]
enum Purpose<C> {
    Call(Stage),
    /// Each of the round's steps carries one of these changes.
    Changes(Task, Vec<IndexChange>, Cause<C>),
}

/// Why membership changes are being sent.
#[derive(Debug)]
enum Cause<C> {
    /// See [`Propagation`].
    Step {
        reply_to: C,
        result: StepResult,
        needs_all: bool,
    },
    /// A sweep found them in this shard.
    Sweep(usize),
    /// A walk step found them, and stopped at this membership.
    Walk(WalkStep, Option<Bookmark>),
}

#[derive(Debug)]
struct Batch<C> {
    results: Vec<StepResult>,
    reply_to: C,
}

/// Actions for the router to perform on behalf of [`Conversations`].
#[derive(Debug)]
pub enum Effect<C> {
    Request(PeerRequest<Pending>),
    Respond(C, Response),
    /// Pass this to [`owner::Owner::execute_step`] in the shard that contains the step's stream.
    Step {
        step: Step,
        not_after_ms: u64,
        then: Pending,
    },
    /// Pass these to [`owner::Owner::write_indexes`] in the partition's shard.
    WriteIndexes(PartitionId, Vec<(IndexWrite, Pending)>),
    /// A call's round has finished. Pass the results to [`Stage::advance`], and the next round to
    /// [`Conversations::start_round`]. Advancing may sort thousands of rooms but needs no shared
    /// state, so running it as an effect avoids blocking other calls.
    Advance(Stage, Vec<StepResult>),
    /// These changes to one room have reached the indexes. Clear their pending flag in the room,
    /// then call [`Conversations::clear_in_flight`].
    ClearPending(Vec<IndexChange>),
}

/// An operation that is awaiting its response.
#[derive(Debug)]
pub enum Pending {
    /// A clock reading from the owner that these steps will be sent to.
    Clock(Box<Part>),
    Steps {
        round: RoundId,
        indexes: Vec<usize>,
        /// Until this time, the owner may still execute the steps that assign a new version.
        valid_until: Option<Duration>,
    },
    /// One step in a batch that this node is executing.
    Step(GatherId, usize),
}

/// The part of a round that is addressed to one owner.
#[derive(Debug)]
pub struct Part {
    round: RoundId,
    deadline: Duration,
    owner: NodeId,
    /// Each step's index within the round.
    indexes: Vec<usize>,
    steps: Vec<Step>,
}

impl<C> Default for Conversations<C> {
    fn default() -> Self {
        Self {
            rounds: Rounds::default(),
            batches: Gathers::default(),
            in_flight: Set::default(),
            indexing: Sweep::default(),
            expelling: Sweep::default(),
            walk: Walk::default(),
            effects: Effects::default(),
        }
    }
}

impl<C> Conversations<C> {
    pub fn next_effect(&mut self) -> Option<Effect<C>> {
        self.effects.pop()
    }

    /// Starts a call's next round. The first one comes from [`Call::begin`].
    pub fn start_round(&mut self, ctx: &Context<'_>, round: NextRound) {
        self.begin_round(ctx, round.steps, round.deadline, Purpose::Call(round.stage));
    }

    /// Sends the changes that a step has committed on this node to the other owners, then responds
    /// to the step.
    pub fn propagate(&mut self, ctx: &Context<'_>, propagation: Propagation<C>) {
        let Propagation {
            changes,
            reply_to,
            result,
            needs_all,
        } = propagation;
        let deadline = if needs_all {
            ctx.deadline()
        } else {
            deadline_within(ctx, SHORT_TIMEOUT)
        };
        let cause = Cause::Step {
            reply_to,
            result,
            needs_all,
        };
        self.send_changes(ctx, changes, deadline, cause);
    }

    /// Executes steps for streams that this node owns. `reply_to` receives all results once the
    /// last step has finished.
    pub fn execute_steps(&mut self, ctx: &Context<'_>, steps: Steps, reply_to: C) {
        let batch = Batch {
            results: vec![Err(Outcome::Unknown); steps.all.len()],
            reply_to,
        };
        if steps.all.is_empty() {
            return self.finish_batch(batch);
        }
        // By this time the sender has timed out, as has any round started by one of the steps.
        let deadline = ctx.deadline() + ctx.settings.limits.request_timeout;
        let id = self.batches.begin(steps.all.len(), deadline, batch);
        // Group index writes by partition, so that each group is a single operation.
        let mut writes: BTreeMap<PartitionId, Vec<_>> = BTreeMap::new();
        for (index, step) in steps.all.into_iter().enumerate() {
            let then = Pending::Step(id, index);
            let not_after_ms = steps.not_after_ms;
            if let Step::Index(write) = step {
                let partition = ctx.view.partition(write.user.as_str());
                writes.entry(partition).or_default().push((write, then));
            } else {
                self.effects.push(Effect::Step {
                    step,
                    not_after_ms,
                    then,
                });
            }
        }
        let writes = writes.into_iter();
        self.effects
            .extend(writes.map(|(partition, writes)| Effect::WriteIndexes(partition, writes)));
    }

    pub fn resume(&mut self, ctx: &Context<'_>, pending: Pending, response: Response) {
        match (pending, response.body) {
            // We have the owner's clock reading, so we can send the steps (see `send_attempt`).
            (Pending::Clock(part), ReplyBody::Count(owner_ms)) => {
                self.send_steps(ctx, *part, Some(owner_ms));
            }
            (Pending::Clock(part), _) => {
                self.fail_steps(ctx, part.round, part.indexes, Outcome::Unreachable);
            }
            (Pending::Steps { round, indexes, .. }, ReplyBody::Steps(results))
                if results.len() == indexes.len() =>
            {
                let ended =
                    self.rounds
                        .record_results(ctx.now, round, indexes.into_iter().zip(results));
                self.end_rounds(ctx, ended);
            }
            // The steps were never sent. Report `Busy`, because `Unreachable` would mean that their
            // partitions are unavailable, which only an owner can know.
            (Pending::Steps { round, indexes, .. }, _)
                if matches!(response.outcome, Outcome::Unreachable | Outcome::Busy) =>
            {
                self.fail_steps(ctx, round, indexes, Outcome::Busy);
            }
            (
                Pending::Steps {
                    round,
                    indexes,
                    valid_until,
                },
                _,
            ) => {
                // We got no usable response, so the steps may still be in transit. Delay the retry
                // until the owner would reject them as late, so that they cannot run after it.
                self.rounds.pause(round, valid_until.unwrap_or_default());
                self.fail_steps(ctx, round, indexes, Outcome::Unknown);
            }
            // A step that we executed as an owner has finished. Respond after the batch's last.
            (Pending::Step(id, index), body) => {
                if let Some(batch) = self.batches.state(id) {
                    batch.results[index] = match body {
                        ReplyBody::Steps(mut results) => {
                            results.pop().unwrap_or(Err(Outcome::Unknown))
                        }
                        _ if response.outcome == Outcome::Done => Ok(StepOutput::Done),
                        _ => Err(response.outcome),
                    };
                }
                if let Some(batch) = self.batches.end_part(id) {
                    self.finish_batch(batch);
                }
            }
        }
    }

    /// Retries the steps that are due, times out overdue rounds and batches, and starts a walk if
    /// one is needed.
    pub fn tick(&mut self, ctx: &Context<'_>) {
        let (attempts, expired) = self.rounds.tick(ctx.now);
        for attempt in attempts {
            self.send_attempt(ctx, attempt);
        }
        self.end_rounds(ctx, expired);
        for batch in self.batches.expire(ctx.now) {
            self.finish_batch(batch);
        }
        // If we have opened partitions that lost data, their indexes may be incomplete. Ask every
        // node, including this one, to resend the memberships of those partitions' users.
        let lost = std::mem::take(&mut self.walk.lost);
        if !lost.is_empty() {
            for peer in ctx.peers() {
                let notice = Request::Reindex(lost.iter().copied().collect());
                let notice =
                    PeerRequest::new(ctx, &peer.id, notice, None).until(ctx.now + NOTICE_TIMEOUT);
                self.effects
                    .push(Effect::Request(notice.even_if_disconnected()));
            }
            self.reindex(ctx, lost);
        }
        if self.walk.is_new_day(ctx.unix_ms()) {
            self.reindex(ctx, ctx.view.partitions.all());
        }
        self.walk.retry_failed(ctx.now, ctx.view.partitions.all());
    }

    // ---- Index repair ---------------------------------------------------------------------------

    /// Starts a walk that resends the memberships in this node's rooms to the users in
    /// `partitions`.
    pub fn reindex(
        &mut self,
        ctx: &Context<'_>,
        partitions: impl IntoIterator<Item = PartitionId>,
    ) {
        self.walk
            .begin(ctx.now, partitions, ctx.view.partitions.all());
    }

    /// Records that this node has started serving a partition. If `follows_loss` is set, the
    /// partition's indexes may be missing entries.
    pub fn opened(&mut self, ctx: &Context<'_>, partition: PartitionId, follows_loss: bool) {
        self.walk.opened(ctx.now, partition);
        if follows_loss {
            self.walk.lost.insert(partition);
        }
    }

    /// Records that these changes are no longer in flight.
    pub fn clear_in_flight(&mut self, changes: &[IndexChange]) {
        for change in changes {
            self.in_flight.swap_remove(change);
        }
    }

    /// Returns the next shard to sweep, or `None` if the sweep already has too many changes in
    /// flight.
    pub fn shard_to_sweep(&mut self, task: Task) -> Option<usize> {
        let sweep = self.sweep_mut(task);
        (sweep.in_flight < SWEEP_IN_FLIGHT_MAX).then_some(sweep.shard)
    }

    /// Sends the current shard's outstanding changes, except those that are already in flight or
    /// have failed during this visit. `shards` is the total number of shards.
    pub fn sweep<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &PartitionSet<W>,
        task: Task,
        shards: usize,
    ) {
        let sweep = *self.sweep_mut(task);
        let capacity = SWEEP_IN_FLIGHT_MAX.saturating_sub(sweep.in_flight);
        // Changes that failed are still outstanding. Skip that many, so that they cannot keep us
        // from reaching the rest.
        let take = |all: &mut dyn Iterator<Item = IndexChange>| -> Vec<IndexChange> {
            let idle = all.filter(|change| !self.in_flight.contains(change));
            idle.skip(sweep.failed).take(capacity).collect()
        };
        let changes = match task {
            Task::Index => Changes::for_indexes(ctx, streams, take(&mut streams.pending_changes())),
            Task::Expel => Changes::for_rooms(take(&mut streams.covered_rooms())),
        };
        let count = changes.all.len();
        self.sweep_mut(task)
            .record_sent(count, count < capacity, shards);
        self.send_changes(
            ctx,
            changes,
            deadline_within(ctx, SHORT_TIMEOUT),
            Cause::Sweep(sweep.shard),
        );
    }

    /// Returns the next partition to walk, or `None` if the walk has finished or its last step is
    /// still in flight.
    pub fn partition_to_walk(&self) -> Option<PartitionId> {
        self.walk.next_partition()
    }

    /// Runs the walk's next step, if it is in `partition`. Returns the number of memberships
    /// scanned.
    pub fn walk<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &PartitionSet<W>,
        partition: PartitionId,
    ) -> usize {
        // A new walk may have started while the caller was waiting for the shard's lock.
        if self.walk.next_partition() != Some(partition) {
            return 0;
        }
        let Some(step) = self.walk.step() else {
            return 0;
        };
        let after = step.after.as_ref().map(|(room, user)| (room, user));
        let mut found: Vec<_> = streams
            .memberships(partition, after)
            .take(WALK_STEP)
            .collect();
        let seen = found.len();
        // If we read a full step's worth, the partition may have more, so note where to resume.
        let last = found.last().filter(|_| seen == WALK_STEP);
        let last = last.map(|change| (change.room.clone(), change.user.clone()));
        found.retain(|change| self.walk.wants(ctx.view.partition(change.user.as_str())));
        let changes = Changes::for_indexes(ctx, streams, found);
        self.send_changes(
            ctx,
            changes,
            deadline_within(ctx, SHORT_TIMEOUT),
            Cause::Walk(step, last),
        );
        seen
    }

    fn sweep_mut(&mut self, task: Task) -> &mut Sweep {
        match task {
            Task::Index => &mut self.indexing,
            Task::Expel => &mut self.expelling,
        }
    }

    // ---- Rounds ---------------------------------------------------------------------------------

    fn send_changes(
        &mut self,
        ctx: &Context<'_>,
        changes: Changes,
        deadline: Duration,
        cause: Cause<C>,
    ) {
        let Changes { task, all, steps } = changes;
        self.in_flight.extend(all.iter().cloned());
        self.begin_round(ctx, steps, deadline, Purpose::Changes(task, all, cause));
    }

    fn begin_round(
        &mut self,
        ctx: &Context<'_>,
        steps: Vec<Step>,
        deadline: Duration,
        then: Purpose<C>,
    ) {
        if steps.is_empty() {
            let results = Vec::new();
            return self.end_rounds(ctx, [Ended { then, results }]);
        }
        let attempt = self.rounds.begin(ctx.now, deadline, steps, then);
        self.send_attempt(ctx, attempt);
    }

    fn end_rounds(
        &mut self,
        ctx: &Context<'_>,
        ended: impl IntoIterator<Item = Ended<Purpose<C>>>,
    ) {
        for Ended { then, results } in ended {
            match then {
                Purpose::Call(stage) => self.effects.push(Effect::Advance(stage, results)),
                Purpose::Changes(task, changes, cause) => {
                    let mut done = Vec::new();
                    let mut failed = Vec::new();
                    for (change, result) in changes.into_iter().zip(results) {
                        match result {
                            Ok(_) => done.push(change),
                            Err(_) => failed.push(change),
                        }
                    }
                    self.changes_sent(ctx, task, cause, &done, &failed);
                }
            }
        }
    }

    fn changes_sent(
        &mut self,
        ctx: &Context<'_>,
        task: Task,
        cause: Cause<C>,
        done: &[IndexChange],
        failed: &[IndexChange],
    ) {
        self.clear_in_flight(failed);
        if task == Task::Index {
            // Keep these marked as in flight until their rooms have cleared the pending flag.
            // Otherwise a sweep could find them in between and send them again.
            let by_room = done.chunk_by(|a, b| a.room == b.room);
            self.effects
                .extend(by_room.map(|changes| Effect::ClearPending(changes.to_vec())));
        } else {
            self.clear_in_flight(done);
        }
        match cause {
            Cause::Step {
                reply_to,
                result,
                needs_all,
            } => {
                let result = if needs_all && !failed.is_empty() {
                    Err(Outcome::Unknown)
                } else {
                    result
                };
                self.effects
                    .push(Effect::Respond(reply_to, owner::response(result)));
            }
            Cause::Sweep(shard) => {
                ctx.counters.index_repairs.inc_by(done.len() as u64);
                self.sweep_mut(task).record_finished(
                    shard,
                    done.len() + failed.len(),
                    failed.len(),
                );
            }
            Cause::Walk(step, last) => {
                let failed = failed
                    .iter()
                    .map(|change| ctx.view.partition(change.user.as_str()));
                self.walk.finish_step(&step, last, failed);
            }
        }
    }

    /// Sends steps to their current owners.
    ///
    /// Steps that assign a new version carry a deadline on the owner's own clock, which is
    /// requested first. This stops a stalled owner from executing them late, without requiring
    /// synchronized clocks.
    fn send_attempt(&mut self, ctx: &Context<'_>, attempt: Attempt) {
        let mut by_owner: BTreeMap<&NodeId, Vec<(usize, Step)>> = BTreeMap::new();
        for (index, step) in attempt.steps {
            let owner = ctx.owner_of(&step.stream());
            by_owner.entry(owner).or_default().push((index, step));
        }
        for (owner, steps) in by_owner {
            let mut steps = steps.into_iter().peekable();
            while steps.peek().is_some() {
                let (indexes, steps) = steps.by_ref().take(STEPS_MAX).unzip();
                let part = Part {
                    round: attempt.round,
                    deadline: attempt.deadline,
                    owner: owner.clone(),
                    indexes,
                    steps,
                };
                // Read the owner's clock first if necessary. `resume` then sends the steps.
                if part.steps.iter().any(Step::takes_new_version) {
                    let pending = Some(Pending::Clock(Box::new(part)));
                    let request = PeerRequest::new(ctx, owner, Request::Clock, pending);
                    self.effects
                        .push(Effect::Request(request.until(attempt.deadline)));
                } else {
                    self.send_steps(ctx, part, None);
                }
            }
        }
    }

    /// Sends one owner's steps. `owner_ms` is a past reading of that owner's wall clock.
    fn send_steps(&mut self, ctx: &Context<'_>, part: Part, owner_ms: Option<u64>) {
        // If this process stalled before the clock reading, that is detected here. If it stalls
        // afterward, the owner rejects the steps as late.
        let started_at = part
            .deadline
            .saturating_sub(ctx.settings.limits.request_timeout);
        if ctx.now >= part.deadline || owner_ms.is_some() && (ctx.is_stale)(started_at) {
            self.rounds.abort(part.round);
            return self.fail_steps(ctx, part.round, part.indexes, Outcome::Unreachable);
        }
        let valid_for = DELAY_MAX.min(part.deadline.saturating_sub(ctx.now));
        let request = Request::Steps(Steps {
            all: part.steps,
            not_after_ms: owner_ms.map_or(0, |owner_ms| owner_ms.saturating_add(millis(valid_for))),
        });
        let pending = Pending::Steps {
            round: part.round,
            indexes: part.indexes,
            valid_until: owner_ms.map(|_| ctx.now + valid_for),
        };
        let request = PeerRequest::new(ctx, &part.owner, request, Some(pending));
        self.effects
            .push(Effect::Request(request.until(part.deadline)));
    }

    fn fail_steps(
        &mut self,
        ctx: &Context<'_>,
        round: RoundId,
        indexes: Vec<usize>,
        outcome: Outcome,
    ) {
        let results = indexes.into_iter().map(|index| (index, Err(outcome)));
        let ended = self.rounds.record_results(ctx.now, round, results);
        self.end_rounds(ctx, ended);
    }

    fn finish_batch(&mut self, Batch { results, reply_to }: Batch<C>) {
        self.effects.push(Effect::Respond(
            reply_to,
            Response::done(ReplyBody::Steps(results)),
        ));
    }
}
