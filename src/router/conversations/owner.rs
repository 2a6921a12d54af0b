//! Carries out steps at the owners of rooms and users.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::error::Outcome;
use crate::id::{RoomName, StreamKey, UserId};
use crate::link::Answer;
use crate::link::conversations::{IndexWrite, RoomSummary, Step, StepAnswer, StepResult, Steps};
use crate::partition::{Context, Conversation, MemberUpdate, ReadError};
use crate::protocol::StoredMessage;
use crate::protocol::conversation::{ENTRIES_MAX, Member, MemberPage, MembersQuery, Recency};
use crate::ring::PartitionId;
use crate::router::Router;
use crate::router::state::origin::Waiter;
use crate::router::state::replies::{Callback, ReplyTo};
use crate::router::state::shard::Shard;
use crate::router::state::steps::StepReply;
use crate::store::{Grant, IndexChange, Position, Rights, Version};
use crate::util::lock::locked;

impl Router {
    /// Carries out steps for streams that this node owns. `reply_to` gets their results when the last one has ended. The
    /// caller holds no lock.
    pub(in crate::router) fn take_steps(&self, steps: Steps, reply_to: ReplyTo) {
        let view = Arc::clone(&self.topology.load().view);
        let mut writes: BTreeMap<PartitionId, Vec<_>> = BTreeMap::new();
        let replies = StepReply::all(steps.all.len(), reply_to);
        for (step, reply) in steps.all.into_iter().zip(replies) {
            if let Step::Index(write) = step {
                let partition = view.partition(write.user.as_str());
                writes.entry(partition).or_default().push((write, reply));
                continue;
            }
            let (stream, is_local) = (step.stream(), matches!(step, Step::Release { .. }));
            self.with_shard(&stream, |shard, ctx, _| {
                // The version would come from this same reading of the clock.
                let result = if step.takes_new_version() && ctx.unix_ms() > steps.not_after_ms {
                    self.counters.member_steps_late.add();
                    Err(Outcome::Busy)
                } else {
                    self.take_step(shard, ctx, step, &reply)
                };
                match result.transpose() {
                    None => {}
                    // No commit stands behind such an answer, and another node may own the stream by now.
                    Some(result @ (Ok(_) | Err(Outcome::TooMany))) if !is_local => {
                        let confirmed = Callback::new(move |outcome, _| {
                            reply.send(if outcome == Outcome::Done {
                                result
                            } else {
                                Err(outcome)
                            });
                        });
                        (shard.streams).confirm(
                            ctx,
                            &stream,
                            Waiter::ReplyTo(ReplyTo::Callback(confirmed)),
                        );
                    }
                    Some(result) => reply.send(result),
                }
            });
        }
        for (partition, writes) in writes {
            self.write_index_here(partition, writes);
        }
    }

    /// Begins a step. Returns its answer, or `None` if `reply` gets the result later.
    fn take_step(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        step: Step,
        reply: &StepReply,
    ) -> Result<Option<StepAnswer>, Outcome> {
        let streams = &mut shard.streams;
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
                        rights: options.rights,
                        hides_history: options.history.map(|shows| !shows),
                    },
                    remove: update.removed().to_vec(),
                    above,
                    only_up_to: None,
                };
                let waiter = |changes| self.index_and_count(room.clone(), changes, reply);
                streams.change_members(ctx, &room, &update, waiter)?;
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
                let waiter = |changes| self.index_and_count(room.clone(), changes, reply);
                streams.change_members(ctx, &room, &update, waiter)?;
            }
            Step::EraseRoom { room, id } => {
                let waiter = |messages, _| self.unindex(room.clone(), messages, reply);
                streams.erase_room(ctx, &room, id, waiter)?;
            }
            Step::Read {
                room,
                user,
                position,
            } => {
                return self.read_here(shard, ctx, (&room, &user), position, reply);
            }
            Step::Members { room, asker, query } => {
                let conversation = streams.conversation(ctx, &room)?;
                if asker.is_some_and(|it| conversation.member(&it).is_none()) {
                    return Ok(Some(StepAnswer::NotMember));
                }
                return Ok(Some(StepAnswer::Members(page_of(&conversation, &query))));
            }
            Step::Summary {
                room,
                user,
                wants_last,
            } => {
                let summary = summary_of(&streams.conversation(ctx, &room)?, &user, wants_last);
                let answer = summary.map(|it| StepAnswer::Summary(Box::new(it)));
                return Ok(Some(answer.unwrap_or(StepAnswer::NotMember)));
            }
            Step::Reserve { user, room } => return self.reserve(shard, ctx, &user, room).map(Some),
            Step::Release { user, room } => {
                shard.reservations.release(&user, &room);
                return Ok(Some(StepAnswer::Done));
            }
            Step::Rooms(user) => {
                let rooms = streams.user_index(ctx, &user)?.rooms();
                let rooms = rooms.map(|(room, _)| room.clone()).collect();
                return Ok(Some(StepAnswer::Rooms(rooms)));
            }
            Step::EraseUser { user, id } => {
                streams.erase_index(ctx, &user, id, |covered| self.expel_all(covered, reply))?;
            }
            Step::Index(_) => unreachable!("`take_steps` handles these"),
        }
        Ok(None)
    }

    /// Returns a waiter that goes on with a step once its write is committed. Else the result of the step is unknown.
    fn once_committed(
        &self,
        reply: &StepReply,
        then: impl FnOnce(&Self, StepReply, Answer) + Send + 'static,
    ) -> Waiter {
        let reply = reply.clone();
        Waiter::ReplyTo(self.later(move |router, outcome, answer| {
            if outcome == Outcome::Done {
                then(router, reply, answer);
            }
        }))
    }

    /// Returns the waiter for a change of members, which writes their indexes and answers with the number of members.
    fn index_and_count(
        &self,
        room: RoomName,
        changes: Vec<IndexChange>,
        reply: &StepReply,
    ) -> Waiter {
        self.once_committed(reply, move |router, reply, _| {
            let count = router.with_shard(&StreamKey::Room(room.clone()), |shard, ctx, _| {
                Some(shard.streams.live_conversation(ctx, &room)?.count())
            });
            router.send_to_indexes(changes, router.round_deadline(), move |_, failed| {
                if let Some(count) = count.filter(|_| failed.is_empty()) {
                    reply.send(Ok(StepAnswer::Count(count as u64)));
                }
            });
        })
    }

    /// Returns the waiter for erasing a room. The memberships have ended with the mark, so the answer does not depend on the
    /// indexes. It waits briefly for those of a small room; the repair does the rest.
    fn unindex(&self, room: RoomName, messages: u64, reply: &StepReply) -> Waiter {
        self.once_committed(reply, move |router, reply, _| {
            let changes = {
                let shard = router.shard(&StreamKey::Room(room.clone()));
                let first = shard.streams.pending_changes().take(ENTRIES_MAX as usize);
                first.filter(|it| it.room == room).collect()
            };
            router.send_to_indexes(changes, router.short_deadline(), move |_, _| {
                reply.send(Ok(StepAnswer::Count(messages)));
            });
        })
    }

    /// Returns the waiter for a mark "all rooms", which expels the user from the rooms that it covers.
    fn expel_all(&self, covered: Vec<IndexChange>, reply: &StepReply) -> Waiter {
        self.once_committed(reply, move |router, reply, _| {
            router.expel(covered, router.round_deadline(), |_, failed| {
                if failed.is_empty() {
                    reply.send(Ok(StepAnswer::Done));
                }
            });
        })
    }

    /// Sends committed changes of members to the owners of their users, and clears *pending* for those that are answered.
    /// `then` gets the others.
    pub(super) fn send_to_indexes(
        &self,
        changes: Vec<IndexChange>,
        deadline: Duration,
        then: impl FnOnce(&Self, Vec<IndexChange>) + Send + 'static,
    ) {
        let mut steps = Vec::with_capacity(changes.len());
        for some in changes.chunk_by(|one, next| one.room == next.room) {
            let room = &some[0].room;
            self.with_shard(&StreamKey::Room(room.clone()), |shard, ctx, _| {
                let conversation = shard.streams.live_conversation(ctx, room);
                steps.extend(some.iter().map(|change| {
                    let member = conversation.as_ref().and_then(|it| it.member(&change.user));
                    // If the membership has changed again, sessions must not take more from this write than the least.
                    let member = member.filter(|it| it.version == change.version);
                    let rights = member.map_or(Rights::Read, |it| it.rights);
                    Step::Index(IndexWrite {
                        user: change.user.clone(),
                        room: room.clone(),
                        rights: change.is_member.then_some(rights),
                        version: change.version,
                    })
                }));
            });
        }
        self.track(changes, steps, deadline, |router, written, failed| {
            for some in written.chunk_by(|one, next| one.room == next.room) {
                let room = StreamKey::Room(some[0].room.clone());
                router.with_shard(&room, |shard, ctx, _| {
                    shard.streams.clear_pending(ctx, some);
                });
            }
            then(router, failed);
        });
    }

    /// Asks the owners of rooms to remove erased users. `then` gets the removals without an answer.
    pub(super) fn expel(
        &self,
        covered: Vec<IndexChange>,
        deadline: Duration,
        then: impl FnOnce(&Self, Vec<IndexChange>) + Send + 'static,
    ) {
        let steps = covered.iter().map(|it| Step::Expel {
            room: it.room.clone(),
            user: it.user.clone(),
            through: it.version,
        });
        let steps = steps.collect();
        self.track(covered, steps, deadline, |router, _, failed| {
            then(router, failed);
        });
    }

    /// Runs a round with one step for each change, and keeps the repair from sending them meanwhile. `then` gets the changes
    /// whose steps were carried out, and the others.
    fn track(
        &self,
        changes: Vec<IndexChange>,
        steps: Vec<Step>,
        deadline: Duration,
        then: impl FnOnce(&Self, Vec<IndexChange>, Vec<IndexChange>) + Send + 'static,
    ) {
        locked(&self.conversations.under_way).extend(changes.iter().cloned());
        self.begin_round(steps, deadline, move |router, results| {
            let (mut done, mut failed) = (Vec::new(), Vec::new());
            for (change, result) in changes.iter().cloned().zip(&results) {
                match result {
                    Ok(_) => done.push(change),
                    Err(_) => failed.push(change),
                }
            }
            then(router, done, failed);
            let mut under_way = locked(&router.conversations.under_way);
            for change in &changes {
                under_way.swap_remove(change);
            }
        });
    }

    fn read_here(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        (room, user): (&RoomName, &UserId),
        position: Option<Position>,
        reply: &StepReply,
    ) -> Result<Option<StepAnswer>, Outcome> {
        let Some(position) = position else {
            let member = shard.streams.conversation(ctx, room)?.member(user);
            return Ok(Some(
                member.map_or(StepAnswer::NotMember, |_| StepAnswer::UnknownPosition),
            ));
        };
        let waiter = |_| {
            self.once_committed(reply, |_, reply, answer| {
                if let Answer::Appended { copies, .. } = answer {
                    reply.send(Ok(StepAnswer::Count(copies.into())));
                }
            })
        };
        match shard.streams.mark_read(ctx, room, user, position, waiter) {
            Ok(()) => Ok(None),
            Err(ReadError::NotMember) => Ok(Some(StepAnswer::NotMember)),
            Err(ReadError::UnknownPosition) => Ok(Some(StepAnswer::UnknownPosition)),
            Err(ReadError::Refused(outcome)) => Err(outcome),
        }
    }

    fn reserve(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        user: &UserId,
        room: RoomName,
    ) -> StepResult {
        let index = shard.streams.user_index(ctx, user)?;
        let version = index.version(&room);
        if !index.has(&room) {
            if index.count() + shard.reservations.others(user, &room) >= self.rooms_per_user_max() {
                return Err(Outcome::TooMany);
            }
            if !index.has_space_for(&room) {
                return Err(Outcome::NodeFull);
            }
            shard.reservations.hold(user, room, self.round_deadline());
        }
        Ok(StepAnswer::Version(version))
    }

    /// Writes the indexes of users in one partition, and answers when their sessions know.
    fn write_index_here(&self, partition: PartitionId, writes: Vec<(IndexWrite, StepReply)>) {
        let changes = writes.iter().map(|(write, _)| IndexChange {
            room: write.room.clone(),
            user: write.user.clone(),
            version: write.version,
            is_member: write.rights.is_some(),
        });
        let changes: Vec<_> = changes.collect();
        let mut writes = Some(writes);
        let waiter = || {
            let writes = writes.take().unwrap_or_default();
            Waiter::ReplyTo(self.later(move |router, outcome, _| {
                if outcome == Outcome::Done {
                    router.index_written(partition, writes);
                }
            }))
        };
        let written = self.with_locked(self.mutex_of(partition), |shard, ctx, _| {
            shard
                .streams
                .write_index(ctx, partition, &changes, waiter)?;
            for change in changes.iter().filter(|it| it.is_member) {
                shard.reservations.end(&change.user, &change.room);
            }
            Ok(())
        });
        if let Err(outcome) = written {
            for (_, reply) in writes.into_iter().flatten() {
                reply.send(Err(outcome));
            }
        }
    }

    /// Tells the sessions of users what their indexes have now, which may be later than these committed writes.
    fn index_written(&self, partition: PartitionId, writes: Vec<(IndexWrite, StepReply)>) {
        let stored = self.with_locked(self.mutex_of(partition), |shard, ctx, _| {
            let state = |IndexWrite { user, room, .. }: &IndexWrite| {
                let index = shard.streams.user_index(ctx, user)?;
                Ok((index.has(room), index.version(room)))
            };
            let all = writes.iter().map(|(write, _)| state(write));
            all.collect::<Vec<Result<(bool, Version), Outcome>>>()
        });
        for ((write, reply), stored) in writes.into_iter().zip(stored) {
            let (is_member, version) = match stored {
                Ok(stored) => stored,
                Err(outcome) => {
                    reply.send(Err(outcome));
                    continue;
                }
            };
            // The index has no rights. Those of a later change come with its own write.
            let rights = write.rights.filter(|_| write.version == version);
            let rights = is_member.then_some(rights.unwrap_or(Rights::Read));
            let done = move || reply.send(Ok(StepAnswer::Done));
            self.announce_membership(&write.user, &write.room, rights, version, done);
        }
    }

    /// Returns the value of `--max-rooms-per-user`.
    pub(super) fn rooms_per_user_max(&self) -> usize {
        self.config.node.room.per_user_max
    }
}

fn page_of(conversation: &Conversation<'_>, query: &MembersQuery) -> MemberPage {
    let mut all = conversation.members(query.after.as_ref());
    let members = all
        .by_ref()
        .take(query.limit as usize)
        .map(|(user, it)| Member {
            user: user.clone(),
            rights: it.rights,
            read: conversation.position(it.read),
        });
    MemberPage {
        count: conversation.count() as u64,
        members: members.collect(),
        more: all.next().is_some(),
    }
}

fn summary_of(
    conversation: &Conversation<'_>,
    user: &UserId,
    wants_last: bool,
) -> Option<RoomSummary> {
    let summary = conversation.summary(user)?;
    let last = summary.last.as_ref();
    Some(RoomSummary {
        rights: summary.rights,
        unread: summary.unread,
        read: summary.read,
        top: summary.top,
        recency: last.map(|(position, message)| Recency {
            ts_ms: message.ts_ms,
            version: conversation.version_at(position.offset),
        }),
        last_bytes: last.map_or(0, |(_, it)| u32::try_from(it.size()).unwrap_or(u32::MAX)),
        last: (summary.last.filter(|_| wants_last))
            .map(|(position, message)| StoredMessage { position, message }),
    })
}
