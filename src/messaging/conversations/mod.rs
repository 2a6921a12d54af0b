//! Conversations: the members of rooms, their read positions, and the index of a user's rooms. The rules are in
//! `docs/concepts/data-model.md`, section "Members".
//!
//! The node that is asked turns a [`Call`] into *steps* for the owners of rooms and users. The steps that go out together are
//! a *round*, and the results of one round decide the next. An owner that has changed members begins a round, too, which brings
//! the change to the indexes of the users.
//!
//! | file | subject |
//! | --- | --- |
//! | this one | `Conversations`, once for each node: runs the rounds |
//! | `calls`, `requests`, `lists` | the rounds of each call; the calls of clients; the page of a user's rooms |
//! | `owner` | `Owner`, once for each shard: carries out steps |
//! | `rounds` | repeats steps until each has a result |
//! | `repair` | finds the changes that no index has got |
//! | `reservations` | keeps `--max-rooms-per-user` between concurrent calls |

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
pub use self::calls::{Asker, Call};
use self::calls::{SHORT_TIME, Stage, deadline_within};
use self::owner::{Changes, Propagation};
pub use self::repair::Task;
use ringpost_base::config::millis;
use ringpost_base::error::Outcome;
use ringpost_base::id::NodeId;
use ringpost_base::util::map::Set;
use ringpost_chat::IndexChange;
use ringpost_cluster::ring::PartitionId;
use ringpost_protocol::link::conversations::{
    IndexWrite, STEPS_MAX, Step, StepAnswer, StepResult, Steps,
};
use ringpost_protocol::link::{Answer, DELAY_MAX, Request};
use ringpost_replication::PartitionSet;

use self::repair::{Bookmark, Sweep, Walk, WalkStep};
use self::rounds::{Attempt, Ended, RoundId, Rounds};
use crate::subsystem::{Context, Effects, GatherId, Gathers, PeerRequest, Response};

/// Maximum number of changes that one sweep has under way. With a tick of 50 ms it repairs up to 40,000 a second.
const SWEPT_MAX: usize = 2048;
/// Number of memberships that a walk looks at in one tick: up to 10,000 a second.
pub const WALK_STEP: usize = 512;
/// Time for which the notice of a loss may wait for a connection. The daily walk makes up for one that is lost.
const NOTICE_TIME: Duration = Duration::from_secs(60);

/// The work for conversations that is under way on one node.
#[derive(Debug)]
pub struct Conversations<C> {
    rounds: Rounds<Purpose<C>>,
    /// The requests with steps that this node carries out as an owner. The rounds of their senders bound their number.
    batches: Gathers<Batch<C>>,
    /// The changes that rounds carry to indexes, or to rooms for an erased user. The repair leaves them out.
    under_way: Set<IndexChange>,
    indexing: Sweep,
    expelling: Sweep,
    walk: Walk,
    effects: Effects<Effect<C>>,
}

/// What follows a round.
#[derive(Debug)]
enum Purpose<C> {
    Call(Stage),
    /// Each step carries one of these changes.
    Changes(Task, Vec<IndexChange>, Cause<C>),
}

/// Why changes of members are sent.
#[derive(Debug)]
enum Cause<C> {
    /// See [`Propagation`].
    Step {
        reply_to: C,
        result: StepResult,
        needs_all: bool,
    },
    /// A sweep has found them in this shard.
    Sweep(usize),
    /// A step of the walk has gone up to this membership.
    Walk(WalkStep, Option<Bookmark>),
}

#[derive(Debug)]
struct Batch<C> {
    results: Vec<StepResult>,
    reply_to: C,
}

/// What conversations want from others.
#[derive(Debug)]
pub enum Effect<C> {
    Request(PeerRequest<Awaited>),
    Answer(C, Response),
    /// Give this to [`owner::Owner::take_step`] in the shard of the step's stream.
    Step {
        step: Step,
        not_after_ms: u64,
        then: Awaited,
    },
    /// Give these to [`owner::Owner::write_indexes`] in the shard of the partition.
    WriteIndexes(PartitionId, Vec<(IndexWrite, Awaited)>),
    /// A round of a call has ended with these results. Give them to [`Stage::advance`], and the next round to
    /// [`Conversations::go_on`]. That may sort thousands of rooms, and needs no state, so no other call has to wait for it.
    Advance(Stage, Vec<StepResult>),
    /// The indexes have these changes of one room, so they are no longer pending there. Call [`Conversations::cleared`] afterwards.
    ClearPending(Vec<IndexChange>),
}

/// Something without a response yet.
#[derive(Debug)]
pub enum Awaited {
    /// The clock of the owner that is to get these steps.
    Clock(Box<Part>),
    Steps {
        round: RoundId,
        indexes: Vec<usize>,
        /// Until then the owner may still carry out steps that take a new version.
        valid_until: Option<Duration>,
    },
    /// One step of a batch.
    Step(GatherId, usize),
}

/// The steps of one round for one owner.
#[derive(Debug)]
pub struct Part {
    round: RoundId,
    deadline: Duration,
    owner: NodeId,
    /// The index of each step in its round.
    indexes: Vec<usize>,
    steps: Vec<Step>,
}

impl<C> Default for Conversations<C> {
    fn default() -> Self {
        Self {
            rounds: Rounds::default(),
            batches: Gathers::default(),
            under_way: Set::default(),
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

    /// Begins a round of a call. [`Call::begin`] has the first one.
    pub fn go_on(&mut self, ctx: &Context<'_>, round: NextRound) {
        self.begin_round(ctx, round.steps, round.deadline, Purpose::Call(round.stage));
    }

    /// Sends the changes that a step has committed at this node, and then answers the step.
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
            deadline_within(ctx, SHORT_TIME)
        };
        let cause = Cause::Step {
            reply_to,
            result,
            needs_all,
        };
        self.send_changes(ctx, changes, deadline, cause);
    }

    /// Carries out steps for streams that this node owns. `reply_to` gets their results when the last one has ended.
    pub fn take_steps(&mut self, ctx: &Context<'_>, steps: Steps, reply_to: C) {
        let batch = Batch {
            results: vec![Err(Outcome::Unknown); steps.all.len()],
            reply_to,
        };
        if steps.all.is_empty() {
            return self.answer_batch(batch);
        }
        // By then the sender has given up, and so has any round that a step begins.
        let deadline = ctx.deadline() + ctx.settings.limits.request_timeout;
        let id = self.batches.begin(steps.all.len(), deadline, batch);
        // One operation writes all indexes of a partition.
        let mut writes: BTreeMap<PartitionId, Vec<_>> = BTreeMap::new();
        for (index, step) in steps.all.into_iter().enumerate() {
            let (then, not_after_ms) = (Awaited::Step(id, index), steps.not_after_ms);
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

    pub fn resume(&mut self, ctx: &Context<'_>, awaited: Awaited, response: Response) {
        match (awaited, response.answer) {
            (Awaited::Clock(part), Answer::Count(owner_ms)) => {
                self.send_steps(ctx, *part, Some(owner_ms));
            }
            (Awaited::Clock(part), _) => {
                self.fail_steps(ctx, part.round, part.indexes, Outcome::Unreachable);
            }
            (Awaited::Steps { round, indexes, .. }, Answer::Steps(results))
                if results.len() == indexes.len() =>
            {
                let ended = self
                    .rounds
                    .answered(ctx.now, round, indexes.into_iter().zip(results));
                self.end_rounds(ctx, ended);
            }
            // The steps were not sent. `Unreachable` would say that their partitions wait, which only an owner knows.
            (Awaited::Steps { round, indexes, .. }, _)
                if matches!(response.outcome, Outcome::Unreachable | Outcome::Busy) =>
            {
                self.fail_steps(ctx, round, indexes, Outcome::Busy);
            }
            (
                Awaited::Steps {
                    round,
                    indexes,
                    valid_until,
                },
                _,
            ) => {
                // The steps may still be on their way, and must not come after their own repeat.
                self.rounds.pause(round, valid_until.unwrap_or_default());
                self.fail_steps(ctx, round, indexes, Outcome::Unknown);
            }
            (Awaited::Step(id, index), answer) => {
                if let Some(batch) = self.batches.state(id) {
                    batch.results[index] = match answer {
                        Answer::Steps(mut results) => {
                            results.pop().unwrap_or(Err(Outcome::Unknown))
                        }
                        _ if response.outcome == Outcome::Done => Ok(StepAnswer::Done),
                        _ => Err(response.outcome),
                    };
                }
                if let Some(batch) = self.batches.end_part(id) {
                    self.answer_batch(batch);
                }
            }
        }
    }

    /// Repeats the steps that are due, ends what is late, and begins a walk when one is needed.
    pub fn tick(&mut self, ctx: &Context<'_>) {
        let (attempts, late) = self.rounds.tick(ctx.now);
        for attempt in attempts {
            self.send_attempt(ctx, attempt);
        }
        self.end_rounds(ctx, late);
        for batch in self.batches.expire(ctx.now) {
            self.answer_batch(batch);
        }
        let lost = std::mem::take(&mut self.walk.lost);
        if !lost.is_empty() {
            for peer in ctx.peers() {
                let notice = Request::Reindex(lost.iter().copied().collect());
                let notice =
                    PeerRequest::new(ctx, &peer.id, notice, None).until(ctx.now + NOTICE_TIME);
                self.effects
                    .push(Effect::Request(notice.even_if_disconnected()));
            }
            self.reindex(ctx, lost);
        }
        if self.walk.is_new_day(ctx.unix_ms()) {
            self.reindex(ctx, ctx.view.partitions.all());
        }
        self.walk.repeat_failed(ctx.now, ctx.view.partitions.all());
    }

    // ---- repair ---------------------------------------------------------------------------------

    /// Begins to send the users of these partitions all their memberships in the rooms of this node.
    pub fn reindex(
        &mut self,
        ctx: &Context<'_>,
        partitions: impl IntoIterator<Item = PartitionId>,
    ) {
        self.walk
            .begin(ctx.now, partitions, ctx.view.partitions.all());
    }

    /// Records that this node has begun to serve a partition. If that `follows_loss`, the indexes in it may lack entries.
    pub fn opened(&mut self, ctx: &Context<'_>, partition: PartitionId, follows_loss: bool) {
        self.walk.opened(ctx.now, partition);
        if follows_loss {
            self.walk.lost.insert(partition);
        }
    }

    /// Records that these changes are no longer under way.
    pub fn cleared(&mut self, changes: &[IndexChange]) {
        for change in changes {
            self.under_way.swap_remove(change);
        }
    }

    /// Returns the shard whose turn it is in a sweep, unless enough of its changes are under way.
    pub fn shard_to_sweep(&mut self, task: Task) -> Option<usize> {
        let sweep = self.sweep_of(task);
        (sweep.under_way < SWEPT_MAX).then_some(sweep.shard)
    }

    /// Sends the changes of that shard which nobody is sending, and which have not failed in this turn. There are so many `shards`.
    pub fn sweep<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &PartitionSet<W>,
        task: Task,
        shards: usize,
    ) {
        let sweep = *self.sweep_of(task);
        let space = SWEPT_MAX.saturating_sub(sweep.under_way);
        let take = |all: &mut dyn Iterator<Item = IndexChange>| -> Vec<IndexChange> {
            let idle = all.filter(|change| !self.under_way.contains(change));
            idle.skip(sweep.failed).take(space).collect()
        };
        let changes = match task {
            Task::Index => Changes::for_indexes(ctx, streams, take(&mut streams.pending_changes())),
            Task::Expel => Changes::for_rooms(take(&mut streams.covered_rooms())),
        };
        let count = changes.all.len();
        self.sweep_of(task).took(count, count < space, shards);
        self.send_changes(
            ctx,
            changes,
            deadline_within(ctx, SHORT_TIME),
            Cause::Sweep(sweep.shard),
        );
    }

    /// Returns the partition in which the walk goes on, unless it waits for its last step or has ended.
    pub fn partition_to_walk(&self) -> Option<PartitionId> {
        self.walk.next_partition()
    }

    /// Takes the next step of the walk, if that is in this partition. Returns the number of memberships that it has looked at.
    pub fn walk<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &PartitionSet<W>,
        partition: PartitionId,
    ) -> usize {
        // A new walk may have begun while the caller has waited for the shard.
        let is_next = self.walk.next_partition() == Some(partition);
        let Some(step) = is_next.then(|| self.walk.step()).flatten() else {
            return 0;
        };
        let after = step.after.as_ref().map(|(room, user)| (room, user));
        let mut found: Vec<_> = streams
            .memberships(partition, after)
            .take(WALK_STEP)
            .collect();
        let seen = found.len();
        let last = found.last().filter(|_| seen == WALK_STEP);
        let last = last.map(|change| (change.room.clone(), change.user.clone()));
        found.retain(|change| self.walk.wants(ctx.view.partition(change.user.as_str())));
        let changes = Changes::for_indexes(ctx, streams, found);
        self.send_changes(
            ctx,
            changes,
            deadline_within(ctx, SHORT_TIME),
            Cause::Walk(step, last),
        );
        seen
    }

    fn sweep_of(&mut self, task: Task) -> &mut Sweep {
        match task {
            Task::Index => &mut self.indexing,
            Task::Expel => &mut self.expelling,
        }
    }

    // ---- rounds ---------------------------------------------------------------------------------

    fn send_changes(
        &mut self,
        ctx: &Context<'_>,
        changes: Changes,
        deadline: Duration,
        cause: Cause<C>,
    ) {
        let Changes { task, all, steps } = changes;
        self.under_way.extend(all.iter().cloned());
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
                    let (mut done, mut failed) = (Vec::new(), Vec::new());
                    for (change, result) in changes.into_iter().zip(results) {
                        match result {
                            Ok(_) => done.push(change),
                            Err(_) => failed.push(change),
                        }
                    }
                    self.changes_sent(ctx, (task, cause), &done, &failed);
                }
            }
        }
    }

    fn changes_sent(
        &mut self,
        ctx: &Context<'_>,
        (task, cause): (Task, Cause<C>),
        done: &[IndexChange],
        failed: &[IndexChange],
    ) {
        self.cleared(failed);
        if task == Task::Index {
            // These count as under way until their rooms know. Otherwise a sweep could find them in between, and repeat them.
            let by_room = done.chunk_by(|one, next| one.room == next.room);
            self.effects
                .extend(by_room.map(|changes| Effect::ClearPending(changes.to_vec())));
        } else {
            self.cleared(done);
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
                    .push(Effect::Answer(reply_to, owner::response(result)));
            }
            Cause::Sweep(shard) => {
                ctx.counters.index_repairs.inc_by(done.len() as u64);
                self.sweep_of(task)
                    .ended(shard, done.len() + failed.len(), failed.len());
            }
            Cause::Walk(step, last) => {
                let failed = failed
                    .iter()
                    .map(|change| ctx.view.partition(change.user.as_str()));
                self.walk.stepped(&step, last, failed);
            }
        }
    }

    /// Sends steps to their present owners. Those that take a new version get a time limit on the owner's own clock, which is
    /// asked for first. So an owner that stood still does not carry them out late, and the clocks of the nodes need not agree.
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
                if part.steps.iter().any(Step::takes_new_version) {
                    let awaited = Some(Awaited::Clock(Box::new(part)));
                    let request = PeerRequest::new(ctx, owner, Request::Clock, awaited);
                    self.effects
                        .push(Effect::Request(request.until(attempt.deadline)));
                } else {
                    self.send_steps(ctx, part, None);
                }
            }
        }
    }

    /// Sends steps. `owner_ms` is a reading of the owner's wall clock that is not from the future.
    fn send_steps(&mut self, ctx: &Context<'_>, part: Part, owner_ms: Option<u64>) {
        // A standstill before the reading of the owner's clock shows here, and one after it makes the steps late at the owner.
        let began = part
            .deadline
            .saturating_sub(ctx.settings.limits.request_timeout);
        if ctx.now >= part.deadline || owner_ms.is_some() && (ctx.is_stale)(began) {
            self.rounds.give_up(part.round);
            return self.fail_steps(ctx, part.round, part.indexes, Outcome::Unreachable);
        }
        let valid_for = DELAY_MAX.min(part.deadline.saturating_sub(ctx.now));
        let request = Request::Steps(Steps {
            all: part.steps,
            not_after_ms: owner_ms.map_or(0, |owner_ms| owner_ms.saturating_add(millis(valid_for))),
        });
        let awaited = Awaited::Steps {
            round: part.round,
            indexes: part.indexes,
            valid_until: owner_ms.map(|_| ctx.now + valid_for),
        };
        let request = PeerRequest::new(ctx, &part.owner, request, Some(awaited));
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
        let ended = self.rounds.answered(ctx.now, round, results);
        self.end_rounds(ctx, ended);
    }

    fn answer_batch(&mut self, Batch { results, reply_to }: Batch<C>) {
        self.effects.push(Effect::Answer(
            reply_to,
            Response::done(Answer::Steps(results)),
        ));
    }
}
