//! Conversations: room members, their read positions, and each user's room index. See "Members" in
//! `docs/internals/data-model.md` for the semantics.
//!
//! The logic that runs on a stream's owner is in [`ringpost_chat::features`], as
//! [commands](ringpost_chat::Command). This subsystem gets commands to their owners, and combines
//! them into [workflows](workflow). For example, adding two users to a room takes two *rounds*. The
//! first has one command per user, which reserves a slot on that user's owner. The second has a
//! single command, which updates the room on its owner.
//!
//! - [`Conversations`], one per node, sends the rounds, and `rounds` retries their commands.
//! - [`calls`] and [`lists`] define the workflows, and [`requests`] starts them for clients.
//! - [`passive`] activates the rooms that a session needs, and [`missed`] those that it has missed.
//! - [`owner`] executes commands on their owner, where [`reads`] combines those that mark a room as
//!   read.
//! - `repair` finds changes that never reached an index.
//!
//! # The room index
//!
//! A user's inbox has a row for each of the user's rooms. This index is only a *hint*: it may be
//! out of date, so we use it to find which owners to query, but never to grant permissions. The
//! room's own member list is authoritative.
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

pub mod calls;
pub mod lists;
pub mod missed;
pub mod owner;
pub mod passive;
pub mod reads;
mod repair;
pub mod requests;

mod rounds;
#[cfg(test)]
mod tests;
pub mod workflow;

use std::collections::BTreeMap;
use std::time::Duration;

use ringpost_base::config::millis;
use ringpost_base::id::NodeId;
use ringpost_base::util::map::Set;
use ringpost_chat::features::read_positions::MarkRead;
use ringpost_chat::features::room_index;
use ringpost_chat::{IndexChange, Mode, Store};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;
use ringpost_common::rpc::{Call, Payload, Rpc as _};
use ringpost_protocol::link::commands::{BATCH_COMMANDS_MAX, CommandResult, RunCommands};
use ringpost_protocol::link::{DELAY_MAX, ReadClock, Reindex, ReplyBody, Request};

use self::calls::{SHORT_TIMEOUT, deadline_within};
use self::owner::{Changes, Propagation};
use self::repair::{Bookmark, Sweep, Walk, WalkStep};
use self::rounds::{Attempt, Ended, RoundId, Rounds};
use self::workflow::{Commands, Continue, Round, Workflow};
use crate::subsystem::{Context, Effects, GatherId, Gathers, PeerRequest, Response};

pub use self::repair::Task;

/// Maximum number of changes in flight per sweep. With a 50 ms tick, a sweep repairs up to 40,000
/// per second.
const SWEEP_IN_FLIGHT_MAX: usize = 2048;
/// Number of memberships that a walk scans per tick, which is up to 10,000 per second.
pub const WALK_STEP: usize = 512;
/// How long a data loss notice may wait for a connection. If the notice is dropped, the daily walk
/// covers for it.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs one node's workflows, command batches and index repairs.
#[derive(Debug)]
pub struct Conversations<C> {
    rounds: Rounds<Purpose<C>>,
    /// Batches of commands that this node is executing as an owner. Bounded by the senders' rounds.
    batches: Gathers<Batch<C>>,
    /// Changes that rounds are currently sending to indexes, or to rooms for an erased user. Sweeps
    /// skip them.
    in_flight: Set<IndexChange>,
    /// The rooms for which a read has been sent since the last tick.
    read_rooms: Set<StreamKey>,
    indexing: Sweep,
    expelling: Sweep,
    walk: Walk,
    effects: Effects<Effect<C>>,
}

/// What to do with a round's results.
#[derive(Debug)]
enum Purpose<C> {
    Workflow(Continue),
    /// Each of the round's commands carries one of these changes.
    Changes(Task, Vec<IndexChange>, Cause<C>),
}

/// Why membership changes are being sent.
#[derive(Debug)]
enum Cause<C> {
    /// See [`Propagation`].
    Command {
        reply_to: C,
        reply: Payload,
        needs_all: bool,
    },
    /// A sweep found them in this shard.
    Sweep(usize),
    /// A walk step found them, and stopped at this membership.
    Walk(WalkStep, Option<Bookmark>),
}

#[derive(Debug)]
struct Batch<C> {
    results: Vec<CommandResult>,
    reply_to: C,
}

/// Actions for the router to perform on behalf of [`Conversations`].
#[derive(Debug)]
pub enum Effect<C> {
    Request(PeerRequest<Pending>),
    Respond(C, Response),
    /// Pass this to [`owner::start`] in the shard that contains the command's stream.
    Execute {
        stream: StreamKey,
        call: Call,
        not_after_ms: u64,
        then: Pending,
    },
    /// Run this step of a workflow, and pass the round that it returns to
    /// [`Conversations::start_round`]. A step may sort thousands of rooms, so it runs as an effect
    /// to avoid blocking other workflows.
    Advance(Workflow),
    /// These changes to one room have reached the indexes. Clear their pending flag in the room,
    /// then call [`Conversations::clear_in_flight`].
    ClearPending(Vec<IndexChange>),
}

/// An operation that is awaiting its response.
#[derive(Debug)]
pub enum Pending {
    /// A clock reading from the owner that these commands will be sent to.
    Clock(Box<Part>),
    Commands {
        round: RoundId,
        indexes: Vec<usize>,
        /// Until this time, the owner may still execute [`Mode::Write`] commands.
        valid_until: Option<Duration>,
    },
    /// One command in a batch that this node is executing.
    Command(GatherId, usize),
}

/// The part of a round that is addressed to one owner.
#[derive(Debug)]
pub struct Part {
    round: RoundId,
    deadline: Duration,
    owner: NodeId,
    /// Each command's index within the round.
    indexes: Vec<usize>,
    commands: Vec<Call>,
}

impl<C> Default for Conversations<C> {
    fn default() -> Self {
        Self {
            rounds: Rounds::default(),
            batches: Gathers::default(),
            in_flight: Set::default(),
            read_rooms: Set::default(),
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

    /// Starts a workflow's next round.
    pub fn start_round(&mut self, ctx: &Context<'_>, round: Round) {
        self.begin_round(ctx, round.commands, Purpose::Workflow(round.then));
    }

    /// Sends the changes that a command has committed on this node to the other owners, then
    /// replies to the command.
    pub fn propagate(&mut self, ctx: &Context<'_>, propagation: Propagation<C>) {
        let Propagation {
            changes,
            reply_to,
            reply,
            needs_all,
        } = propagation;
        self.send_changes(
            ctx,
            changes,
            Cause::Command {
                reply_to,
                reply,
                needs_all,
            },
        );
    }

    /// Executes commands for streams that this node owns. `reply_to` receives all results once the
    /// last command has finished.
    pub fn execute(&mut self, ctx: &Context<'_>, request: RunCommands, reply_to: C) {
        let RunCommands {
            commands,
            not_after_ms,
        } = request;
        let batch = Batch {
            results: vec![Err(Outcome::Unknown); commands.len()],
            reply_to,
        };
        if commands.is_empty() {
            return self.finish_batch(batch);
        }
        // By this time the sender has timed out, as has any round that one of the commands started.
        let deadline = ctx.deadline() + ctx.settings.limits.request_timeout;
        let id = self.batches.begin(commands.len(), deadline, batch);
        for (index, call) in commands.into_iter().enumerate() {
            let then = Pending::Command(id, index);
            let stream = call.stream.clone().expect("a batch contains only commands");
            self.effects.push(Effect::Execute {
                stream,
                call,
                not_after_ms,
                then,
            });
        }
    }

    pub fn resume(&mut self, ctx: &Context<'_>, pending: Pending, response: Response) {
        match pending {
            Pending::Clock(part) => match response.into_reply::<ReadClock>() {
                Ok(owner_ms) => self.send_commands(ctx, *part, Some(owner_ms.0)),
                Err(_) => self.fail_commands(ctx, part.round, part.indexes, Outcome::Unreachable),
            },
            Pending::Commands {
                round,
                indexes,
                valid_until,
            } => match response.into_reply::<RunCommands>() {
                Ok(results) if results.len() == indexes.len() => {
                    let ended = self.rounds.record_results(
                        ctx.now,
                        round,
                        indexes.into_iter().zip(results),
                    );
                    self.end_rounds(ctx, ended);
                }
                // The commands were never sent. Report `Busy`, because `Unreachable` would mean
                // that their partitions are unavailable, which only an owner can know.
                Err(Outcome::Unreachable | Outcome::Busy) => {
                    self.fail_commands(ctx, round, indexes, Outcome::Busy);
                }
                // The commands may still be in transit. Delay the retry until the owner would
                // reject them as late, so that they cannot run after it.
                _ => {
                    self.rounds.pause(round, valid_until.unwrap_or_default());
                    self.fail_commands(ctx, round, indexes, Outcome::Unknown);
                }
            },
            Pending::Command(id, index) => {
                if let Some(batch) = self.batches.state(id) {
                    batch.results[index] = match (response.outcome, response.body) {
                        (Outcome::Done, ReplyBody::Call(reply)) => Ok(reply),
                        (Outcome::Done, _) => Ok(Payload::new(())),
                        (failure, _) => Err(failure),
                    };
                }
                if let Some(batch) = self.batches.end_part(id) {
                    self.finish_batch(batch);
                }
            }
        }
    }

    /// Retries the commands that are due, times out overdue rounds and batches, and starts a walk
    /// if one is needed.
    pub fn tick(&mut self, ctx: &Context<'_>) {
        self.read_rooms = Set::default();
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
                let notice = Request::call(Reindex(lost.iter().copied().collect()));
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

    /// Returns whether no round, batch or walk is in progress.
    pub fn is_idle(&self) -> bool {
        self.rounds.is_empty()
            && self.batches.is_empty()
            && self.walk.lost.is_empty()
            && self.walk.next_partition().is_none()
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
    pub fn sweep<W>(&mut self, ctx: &Context<'_>, store: &Store<W>, task: Task, shards: usize) {
        let sweep = *self.sweep_mut(task);
        let capacity = SWEEP_IN_FLIGHT_MAX.saturating_sub(sweep.in_flight);
        // Changes that failed are still outstanding. Skip that many, so that they cannot keep us
        // from reaching the rest.
        let take = |all: &mut dyn Iterator<Item = IndexChange>| -> Vec<IndexChange> {
            let idle = all.filter(|change| !self.in_flight.contains(change));
            idle.skip(sweep.failed).take(capacity).collect()
        };
        let deadline = deadline_within(ctx, SHORT_TIMEOUT);
        let changes = match task {
            Task::Index => Changes::for_indexes(
                ctx,
                store,
                take(&mut owner::pending_changes(store)),
                deadline,
            ),
            Task::Expel => {
                let replicas = store.needing_repair();
                let mut covered = replicas
                    .flat_map(|(replica, committed)| room_index::covered(replica, committed));
                Changes::for_rooms(take(&mut covered), deadline)
            }
        };
        let count = changes.all.len();
        self.sweep_mut(task)
            .record_sent(count, count < capacity, shards);
        self.send_changes(ctx, changes, Cause::Sweep(sweep.shard));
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
        store: &Store<W>,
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
        let view = store.view(ctx, partition).into_iter();
        let memberships = view.flat_map(|view| room_index::memberships(view, after));
        let mut found: Vec<_> = memberships.take(WALK_STEP).collect();
        let seen = found.len();
        // If we read a full step's worth, the partition may have more, so note where to resume.
        let last = found.last().filter(|_| seen == WALK_STEP);
        let last = last.map(|change| (change.room.clone(), change.user.clone()));
        found.retain(|change| self.walk.wants(ctx.view.partition(change.user.as_str())));
        let changes = Changes::for_indexes(ctx, store, found, deadline_within(ctx, SHORT_TIMEOUT));
        self.send_changes(ctx, changes, Cause::Walk(step, last));
        seen
    }

    fn sweep_mut(&mut self, task: Task) -> &mut Sweep {
        match task {
            Task::Index => &mut self.indexing,
            Task::Expel => &mut self.expelling,
        }
    }

    // ---- Rounds ---------------------------------------------------------------------------------

    fn send_changes(&mut self, ctx: &Context<'_>, changes: Changes, cause: Cause<C>) {
        let Changes {
            task,
            all,
            commands,
        } = changes;
        self.in_flight.extend(all.iter().cloned());
        self.begin_round(ctx, commands, Purpose::Changes(task, all, cause));
    }

    fn begin_round(&mut self, ctx: &Context<'_>, commands: Commands, then: Purpose<C>) {
        if commands.calls.is_empty() {
            let results = Vec::new();
            return self.end_rounds(ctx, [Ended { then, results }]);
        }
        let attempt = self.rounds.begin(ctx.now, commands, then);
        self.send_attempt(ctx, attempt);
    }

    fn end_rounds(
        &mut self,
        ctx: &Context<'_>,
        ended: impl IntoIterator<Item = Ended<Purpose<C>>>,
    ) {
        for Ended { then, results } in ended {
            match then {
                Purpose::Workflow(then) => self.effects.push(Effect::Advance(then.with(results))),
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
            Cause::Command {
                reply_to,
                reply,
                needs_all,
            } => {
                let response = if needs_all && !failed.is_empty() {
                    Outcome::Unknown.into()
                } else {
                    Response::done(ReplyBody::Call(reply))
                };
                self.effects.push(Effect::Respond(reply_to, response));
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

    /// Sends commands to their current owners.
    ///
    /// [`Mode::Write`] commands carry a deadline on the owner's own clock, which is
    /// requested first. This stops a stalled owner from executing them late, without requiring
    /// synchronized clocks.
    fn send_attempt(&mut self, ctx: &Context<'_>, attempt: Attempt) {
        let mut by_owner: BTreeMap<&NodeId, Vec<(usize, Call)>> = BTreeMap::new();
        for (index, command) in attempt.commands {
            let owner = command
                .stream
                .as_ref()
                .map_or(ctx.me(), |stream| ctx.owner_of(stream));
            by_owner.entry(owner).or_default().push((index, command));
        }
        for (owner, commands) in by_owner {
            let mut commands = commands.into_iter().peekable();
            while commands.peek().is_some() {
                let (indexes, commands) = commands.by_ref().take(BATCH_COMMANDS_MAX).unzip();
                let part = Part {
                    round: attempt.round,
                    deadline: attempt.deadline,
                    owner: owner.clone(),
                    indexes,
                    commands,
                };
                // Read the owner's clock first if necessary. `resume` then sends the commands.
                if attempt.mode == Mode::Write {
                    let pending = Some(Pending::Clock(Box::new(part)));
                    let request = PeerRequest::new(ctx, owner, Request::call(ReadClock), pending);
                    self.effects
                        .push(Effect::Request(request.until(attempt.deadline)));
                } else {
                    self.send_commands(ctx, part, None);
                }
            }
        }
    }

    /// Sends one owner's commands. `owner_ms` is a past reading of that owner's wall clock.
    fn send_commands(&mut self, ctx: &Context<'_>, part: Part, owner_ms: Option<u64>) {
        // If this process stalled before the clock reading, that is detected here. If it stalls
        // afterward, the owner rejects the commands as late.
        let started_at = part
            .deadline
            .saturating_sub(ctx.settings.limits.request_timeout);
        if ctx.now >= part.deadline || owner_ms.is_some() && (ctx.is_stale)(started_at) {
            self.rounds.abort(part.round);
            return self.fail_commands(ctx, part.round, part.indexes, Outcome::Unreachable);
        }
        // The owner would hold a room's further reads anyway, so they may as well travel together.
        let may_defer = match &part.commands[..] {
            [call] if call.name == MarkRead::NAME && part.owner != *ctx.me() => {
                let room = call.stream.clone();
                room.is_some_and(|room| !self.read_rooms.insert(room))
            }
            _ => false,
        };
        let valid_for = DELAY_MAX.min(part.deadline.saturating_sub(ctx.now));
        let request = Request::call(RunCommands {
            commands: part.commands,
            not_after_ms: owner_ms.map_or(0, |owner_ms| owner_ms.saturating_add(millis(valid_for))),
        });
        let pending = Pending::Commands {
            round: part.round,
            indexes: part.indexes,
            valid_until: owner_ms.map(|_| ctx.now + valid_for),
        };
        let request = PeerRequest {
            may_defer,
            ..PeerRequest::new(ctx, &part.owner, request, Some(pending))
        };
        self.effects
            .push(Effect::Request(request.until(part.deadline)));
    }

    fn fail_commands(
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
            Response::of::<RunCommands>(Ok(results)),
        ));
    }
}
