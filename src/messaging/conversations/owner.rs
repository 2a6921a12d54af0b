//! Executes conversation steps on the node that owns the room or user.
//!
//! A *step* is one read or write that a call needs from an owner. It normally runs in three phases:
//!
//! 1. `Owner::execute_step` applies the step to the local partition.
//! 2. The step waits for the partition's replicas. A write waits for its commit. A read waits for
//!    them to confirm that this node is still the owner, since otherwise its result could be stale.
//! 3. `Owner::resume` responds. If the step changed memberships, it first has them *propagated*,
//!    which means sent to the owners of the affected users' indexes (or, for an erased user,
//!    rooms).
//!
//! Writes to a room index arrive through `Owner::write_indexes` instead, so that all those for one
//! partition share a single operation.

use ringpost_base::error::Outcome;
use ringpost_base::id::{RoomName, UserId};
use ringpost_chat::{Grant, IndexChange, Permissions};
use ringpost_cluster::ring::PartitionId;
use ringpost_protocol::client::StoredMessage;
use ringpost_protocol::client::conversation::{
    ENTRIES_MAX, LIST_BYTES, Member, MemberPage, MembersQuery, Recency,
};
use ringpost_protocol::link::conversations::{
    IndexWrite, RoomSummary, Step, StepOutput, StepResult,
};
use ringpost_protocol::link::{Announcement, ReplyBody};
use ringpost_replication::{Conversation, MemberUpdate, PartitionSet, ReadError};

use super::repair::Task;
use super::reservations::Reservations;
use crate::subsystem::{Context, Effects, Response};

/// Executes steps for one shard's rooms and users.
#[derive(Debug)]
pub struct Owner<C> {
    reservations: Reservations,
    effects: Effects<Effect<C>>,
}

/// Actions for the router to perform on behalf of [`Owner`].
#[derive(Debug)]
pub enum Effect<C> {
    Respond(C, Response),
    /// Pass this to [`Conversations::propagate`](super::Conversations::propagate).
    Propagate(Propagation<C>),
    /// Notify a user's sessions of a committed index change, then respond with `Done`.
    Announce(Announcement, C),
}

/// Steps that are waiting for their partition's replicas.
#[derive(Debug)]
pub enum Pending<C> {
    Step(Written, C),
    Indexes(Vec<(IndexWrite, C)>),
}

/// What a step has written, which determines what happens once it commits.
#[derive(Debug)]
pub enum Written {
    /// The step wrote nothing. No commit backs its result, so the replicas must confirm that this
    /// node is still the owner.
    Nothing(StepResult),
    Members(RoomName, Vec<IndexChange>),
    /// A tombstone that erases a room, and the number of messages erased.
    RoomErased(RoomName, u64),
    /// An "all rooms" tombstone in an index, and the memberships that it covers.
    IndexErased(Vec<IndexChange>),
    ReadPosition,
}

/// Committed changes to send to other owners, and the step that is waiting for them to arrive.
#[derive(Debug)]
pub struct Propagation<C> {
    pub(super) changes: Changes,
    pub(super) reply_to: C,
    pub(super) result: StepResult,
    /// If set, the result is `Unknown` unless every owner responds. Otherwise the step waits only
    /// briefly, and succeeds regardless.
    pub(super) needs_all: bool,
}

/// Membership changes, each paired with the step that carries it to another owner.
#[derive(Debug)]
pub(super) struct Changes {
    pub task: Task,
    pub all: Vec<IndexChange>,
    pub steps: Vec<Step>,
}

impl Changes {
    /// Builds the steps that write committed changes in the rooms of `streams` to their users'
    /// indexes.
    pub fn for_indexes<W>(
        ctx: &Context<'_>,
        streams: &PartitionSet<W>,
        all: Vec<IndexChange>,
    ) -> Self {
        let mut steps = Vec::with_capacity(all.len());
        for room_changes in all.chunk_by(|a, b| a.room == b.room) {
            let conversation = streams.live_conversation(ctx, &room_changes[0].room);
            steps.extend(room_changes.iter().map(|change| {
                let member = conversation
                    .as_ref()
                    .and_then(|room| room.member(&change.user));
                // If the membership has changed again since, announce only the lowest permissions.
                let member = member.filter(|member| member.version == change.version);
                let permissions = member.map_or(Permissions::Read, |member| member.permissions);
                Step::Index(IndexWrite {
                    user: change.user.clone(),
                    room: change.room.clone(),
                    permissions: change.is_member.then_some(permissions),
                    version: change.version,
                })
            }));
        }
        let task = Task::Index;
        Self { task, all, steps }
    }

    /// Builds the steps that remove erased users from their rooms.
    pub fn for_rooms(all: Vec<IndexChange>) -> Self {
        let expel = |covered: &IndexChange| Step::Expel {
            room: covered.room.clone(),
            user: covered.user.clone(),
            through: covered.version,
        };
        let task = Task::Expel;
        let steps = all.iter().map(expel).collect();
        Self { task, all, steps }
    }
}

impl<C> Default for Owner<C> {
    fn default() -> Self {
        Self {
            reservations: Reservations::default(),
            effects: Effects::default(),
        }
    }
}

impl<C> Owner<C> {
    pub fn next_effect(&mut self) -> Option<Effect<C>> {
        self.effects.pop()
    }

    /// Releases expired reservations.
    pub fn tick(&mut self, ctx: &Context<'_>) {
        self.reservations.expire(ctx.now);
    }

    /// Executes a step. One that assigns a new version is rejected if the wall clock has passed
    /// `not_after_ms`.
    ///
    /// `waiter` converts a step that must wait for the replicas into the waiter type of `streams`.
    pub fn execute_step<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &mut PartitionSet<W>,
        step: Step,
        not_after_ms: u64,
        reply_to: C,
        waiter: impl Fn(Pending<C>) -> W,
    ) {
        let stream = step.stream();
        let is_local_only = matches!(step, Step::Release { .. });
        // `reply_to` is used once: by `wait` if the step waits for the replicas, or else below.
        let mut reply_to = Some(reply_to);
        let mut wait = |written| {
            waiter(Pending::Step(
                written,
                reply_to.take().expect("a step waits at most once"),
            ))
        };
        // Reject a step that arrives late, because its sender may already have retried it. The new
        // version would come from this same clock reading.
        let result = if step.takes_new_version() && ctx.unix_ms() > not_after_ms {
            ctx.counters.member_steps_late.inc();
            Err(Outcome::Busy)
        } else {
            self.begin(ctx, streams, step, &mut wait)
        };
        match result.transpose() {
            // The step wrote something and is waiting for the commit.
            None => {}
            // The result is based only on our local state, which is stale if we have been replaced
            // as the owner. Ask the replicas before responding.
            Some(result @ (Ok(_) | Err(Outcome::TooMany))) if !is_local_only => {
                streams.confirm(ctx, &stream, wait(Written::Nothing(result)));
            }
            // Other errors and `Release` need no confirmation.
            Some(result) => {
                if let Some(to) = reply_to {
                    self.respond(to, result);
                }
            }
        }
    }

    /// Starts a step. Returns its result, or `None` if it has written something and called `wait`.
    #[expect(clippy::too_many_lines, reason = "one arm for each kind of step")]
    fn begin<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &mut PartitionSet<W>,
        step: Step,
        wait: impl FnOnce(Written) -> W,
    ) -> Result<Option<StepOutput>, Outcome> {
        match step {
            Step::Update {
                room,
                update,
                above,
            } => {
                let options = update.options();
                let update = MemberUpdate {
                    add: update.added().to_vec(),
                    grant: Grant {
                        permissions: options.permissions,
                        hides_history: options.history.map(|shows| !shows),
                        data: options.data.clone(),
                    },
                    remove: update.removed().to_vec(),
                    above,
                    only_up_to: None,
                };
                let waiter = |changes| wait(Written::Members(room.clone(), changes));
                streams
                    .change_members(ctx, &room, &update, waiter)
                    .map(|()| None)
            }
            Step::Expel {
                room,
                user,
                through,
            } => {
                let update = MemberUpdate {
                    remove: vec![user],
                    only_up_to: Some(through),
                    ..MemberUpdate::default()
                };
                let waiter = |changes| wait(Written::Members(room.clone(), changes));
                streams
                    .change_members(ctx, &room, &update, waiter)
                    .map(|()| None)
            }
            Step::EraseRoom { room, id } => {
                let waiter = |messages, _| wait(Written::RoomErased(room.clone(), messages));
                streams.erase_room(ctx, &room, id, waiter).map(|()| None)
            }
            Step::EraseUser { user, id } => {
                let waiter = |covered| wait(Written::IndexErased(covered));
                streams.erase_index(ctx, &user, id, waiter).map(|()| None)
            }
            Step::Read {
                room,
                user,
                position: Some(position),
            } => {
                match streams
                    .mark_read(ctx, &room, &user, position, |_| wait(Written::ReadPosition))
                {
                    Ok(()) => Ok(None),
                    Err(ReadError::NotMember) => Ok(Some(StepOutput::NotMember)),
                    Err(ReadError::UnknownPosition) => Ok(Some(StepOutput::UnknownPosition)),
                    Err(ReadError::Rejected(outcome)) => Err(outcome),
                }
            }
            Step::Read {
                room,
                user,
                position: None,
            } => {
                let member = streams.conversation(ctx, &room)?.member(&user);
                Ok(Some(member.map_or(StepOutput::NotMember, |_| {
                    StepOutput::UnknownPosition
                })))
            }
            Step::Members {
                room,
                requester,
                query,
            } => {
                let conversation = streams.conversation(ctx, &room)?;
                if requester.is_some_and(|requester| conversation.member(&requester).is_none()) {
                    return Ok(Some(StepOutput::NotMember));
                }
                Ok(Some(StepOutput::Members(member_page(
                    &conversation,
                    &query,
                ))))
            }
            Step::Summary {
                room,
                user,
                wants_last,
                wants_data,
            } => {
                let summary = room_summary(
                    &streams.conversation(ctx, &room)?,
                    &user,
                    wants_last,
                    wants_data,
                );
                let output = summary.map(|summary| StepOutput::Summary(Box::new(summary)));
                Ok(Some(output.unwrap_or(StepOutput::NotMember)))
            }
            Step::Data(room) => {
                let conversation = streams.conversation(ctx, &room)?;
                let data = (conversation.count() > 0).then(|| conversation.data());
                Ok(Some(data.map_or(StepOutput::NotMember, StepOutput::Data)))
            }
            Step::Rooms(user) => {
                let rooms = streams.user_index(ctx, &user)?.rooms();
                Ok(Some(StepOutput::Rooms(
                    rooms.map(|(room, _)| room.clone()).collect(),
                )))
            }
            Step::Reserve { user, room } => self.reserve(ctx, streams, &user, room).map(Some),
            Step::Release { user, room } => {
                self.reservations.release(&user, &room);
                Ok(Some(StepOutput::Done))
            }
            Step::Index(_) => unreachable!("index writes go through `write_indexes`"),
        }
    }

    fn reserve<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &PartitionSet<W>,
        user: &UserId,
        room: RoomName,
    ) -> StepResult {
        let index = streams.user_index(ctx, user)?;
        let version = index.version(&room);
        if !index.has(&room) {
            if index.count() + self.reservations.count_others(user, &room)
                >= ctx.settings.room.per_user_max
            {
                return Err(Outcome::TooMany);
            }
            if !index.has_space_for(&room) {
                return Err(Outcome::NodeFull);
            }
            self.reservations.hold(user, room, ctx.deadline());
        }
        Ok(StepOutput::Version(version))
    }

    /// Writes to the indexes of users in one partition. Each write completes once the user's
    /// sessions have been notified. `waiter` is as in [`Self::execute_step`].
    pub fn write_indexes<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &mut PartitionSet<W>,
        partition: PartitionId,
        mut writes: Vec<(IndexWrite, C)>,
        waiter: impl FnOnce(Pending<C>) -> W,
    ) {
        let changes = writes.iter().map(|(write, _)| IndexChange {
            room: write.room.clone(),
            user: write.user.clone(),
            version: write.version,
            is_member: write.permissions.is_some(),
        });
        let changes: Vec<_> = changes.collect();
        let wait = || waiter(Pending::Indexes(std::mem::take(&mut writes)));
        match streams.write_index(ctx, partition, &changes, wait) {
            Ok(()) => {
                for added in changes.iter().filter(|change| change.is_member) {
                    self.reservations.end(&added.user, &added.room);
                }
            }
            Err(outcome) => self.fail(writes, outcome),
        }
    }

    /// Resumes steps whose operations have committed or failed.
    pub fn resume<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &PartitionSet<W>,
        pending: Pending<C>,
        committed: &Response,
    ) {
        let is_done = committed.outcome == Outcome::Done;
        let (written, reply_to) = match pending {
            Pending::Indexes(writes) if is_done => return self.announce(ctx, streams, writes),
            Pending::Indexes(writes) => return self.fail(writes, Outcome::Unknown),
            Pending::Step(written, reply_to) => (written, reply_to),
        };
        // Either respond now, or collect the changes that must be propagated first.
        let (changes, result, needs_all) = match (written, &committed.body) {
            (Written::Nothing(result), _) => {
                let result = if is_done {
                    result
                } else {
                    Err(committed.outcome)
                };
                return self.respond(reply_to, result);
            }
            (Written::ReadPosition, &ReplyBody::Appended { copies, .. }) if is_done => {
                return self.respond(reply_to, Ok(StepOutput::Count(copies.into())));
            }
            (Written::Members(room, changes), _) if is_done => {
                let count = streams
                    .live_conversation(ctx, &room)
                    .map(|room| room.count() as u64);
                let result = count.map(StepOutput::Count).ok_or(Outcome::Unknown);
                (Changes::for_indexes(ctx, streams, changes), result, true)
            }
            // The tombstone has already ended the memberships, so the result does not depend on the
            // indexes. Wait briefly for them, which is enough for a small room, and leave the rest
            // to the repair.
            (Written::RoomErased(room, messages), _) if is_done => {
                let first = streams.pending_changes().take(ENTRIES_MAX as usize);
                let changes = first.filter(|change| change.room == room).collect();
                (
                    Changes::for_indexes(ctx, streams, changes),
                    Ok(StepOutput::Count(messages)),
                    false,
                )
            }
            (Written::IndexErased(covered), _) if is_done => {
                (Changes::for_rooms(covered), Ok(StepOutput::Done), true)
            }
            _ => return self.respond(reply_to, Err(Outcome::Unknown)),
        };
        self.effects.push(Effect::Propagate(Propagation {
            changes,
            reply_to,
            result,
            needs_all,
        }));
    }

    /// Announces the current state of each written index entry to the user's sessions. It may be
    /// newer than these committed writes.
    fn announce<W>(
        &mut self,
        ctx: &Context<'_>,
        streams: &PartitionSet<W>,
        writes: Vec<(IndexWrite, C)>,
    ) {
        for (write, reply_to) in writes {
            let index = streams.user_index(ctx, &write.user);
            let (is_member, version) = match index {
                Ok(index) => (index.has(&write.room), index.version(&write.room)),
                Err(outcome) => {
                    self.respond(reply_to, Err(outcome));
                    continue;
                }
            };
            // The index does not store permissions. Those of a newer change arrive with that
            // change's own write.
            let permissions = write.permissions.filter(|_| write.version == version);
            let announcement = Announcement {
                user: write.user,
                room: write.room,
                permissions: is_member.then_some(permissions.unwrap_or(Permissions::Read)),
                version,
            };
            self.effects.push(Effect::Announce(announcement, reply_to));
        }
    }

    fn fail(&mut self, writes: Vec<(IndexWrite, C)>, outcome: Outcome) {
        for (_, reply_to) in writes {
            self.respond(reply_to, Err(outcome));
        }
    }

    fn respond(&mut self, to: C, result: StepResult) {
        self.effects.push(Effect::Respond(to, response(result)));
    }
}

/// Wraps a single step's result in a response.
pub(super) fn response(result: StepResult) -> Response {
    Response::done(ReplyBody::Steps(vec![result]))
}

fn member_page(conversation: &Conversation<'_>, query: &MembersQuery) -> MemberPage {
    let mut all = conversation.members(query.after.as_ref());
    let mut members = Vec::new();
    let mut bytes = 0;
    while members.len() < query.limit as usize
        && bytes < LIST_BYTES
        && let Some((user, member)) = all.next()
    {
        let data = conversation
            .details(user)
            .map(|details| details.data.clone())
            .unwrap_or_default();
        bytes += data.size();
        members.push(Member {
            user: user.clone(),
            permissions: member.permissions,
            read: conversation.position(member.read),
            data,
        });
    }
    MemberPage {
        count: conversation.count() as u64,
        members,
        more: all.next().is_some(),
    }
}

fn room_summary(
    conversation: &Conversation<'_>,
    user: &UserId,
    wants_last: bool,
    wants_data: bool,
) -> Option<RoomSummary> {
    let mut summary = conversation.summary(user)?;
    let data_bytes = summary.data.size() + summary.prefs.data.size();
    if !wants_data {
        (summary.data, summary.prefs.data) = Default::default();
    }
    let last = summary.last.as_ref();
    Some(RoomSummary {
        permissions: summary.permissions,
        unread: summary.unread,
        mentions: summary.mentions,
        data: summary.data,
        prefs: summary.prefs,
        data_bytes: u32::try_from(data_bytes).unwrap_or(u32::MAX),
        read: summary.read,
        top: summary.top,
        since: summary.since,
        recency: last.map(|(position, message)| Recency {
            ts_ms: message.ts_ms,
            version: conversation.version_at(position.offset),
        }),
        last_bytes: last.map_or(0, |(_, message)| {
            u32::try_from(message.size()).unwrap_or(u32::MAX)
        }),
        last: summary
            .last
            .filter(|_| wants_last)
            .map(|(position, message)| StoredMessage { position, message }),
    })
}
