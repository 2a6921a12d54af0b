//! Updates room memberships, read positions and each user's room index.
//!
//! Unless noted otherwise, methods fail with [`Outcome::NotOwner`] or [`Outcome::Busy`] if this
//! node is not currently serving the partition. Writes also fail with [`Outcome::Unreachable`] if
//! too few replicas are available. A failed call has no effect.

use std::collections::BTreeSet;

use ringpost_base::error::Outcome;
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_chat::{
    Data, Grant, IndexChange, Key, MessageKey, Offset, PartitionLog, Position, Served, Value,
    Version, size_of_member,
};
use ringpost_cluster::ring::PartitionId;

use super::removal::{finish_removal, is_retry};
use super::{PartitionSet, rejection, writable};
use crate::context::Context;
use crate::conversation::Conversation;
use crate::machine::Partition;

/// A backend's change of the members of one room. A user is in at most one of the lists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberUpdate {
    pub add: Vec<UserId>,
    /// What those in `add` get.
    pub grant: Grant,
    pub remove: Vec<UserId>,
    /// All changes get a higher version than this one.
    pub above: Version,
    /// A member with a higher version than this one is not removed. Its membership becomes pending
    /// instead, so that it is written to the user's index again.
    pub only_up_to: Option<Version>,
}

/// Why a read position has not moved.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadError {
    /// The user is no member of the room.
    NotMember,
    /// The position is in no history that the owner knows, or it is ahead of it.
    UnknownPosition,
    /// The owner cannot write now; see the module's documentation.
    Rejected(Outcome),
}

/// The index of a user's rooms at the user's owner. It is a hint, so it includes what is not
/// committed yet.
#[derive(Debug, Clone, Copy)]
pub struct UserIndex<'a> {
    user: &'a UserId,
    replica: &'a PartitionLog,
}

impl<'a> UserIndex<'a> {
    /// Returns the rooms by name, each with the version of the membership.
    pub fn rooms(&self) -> impl Iterator<Item = (&'a RoomName, Version)> + use<'a> {
        self.replica.rooms_of(self.user)
    }

    /// Returns the number of rooms.
    pub fn count(&self) -> usize {
        self.replica.count_live(&self.user.into())
    }

    /// Returns true if the index has this room.
    pub fn has(&self, room: &RoomName) -> bool {
        let inbox = StreamKey::from(self.user);
        let state = self.replica.keyed(&inbox, &Key::Room(room.clone()));
        state.is_some_and(|state| {
            !state.value.is_tombstone() && Some(state.version) > self.replica.erased(&inbox)
        })
    }

    /// Returns the highest version that the index has for a room, or in its tombstone "all rooms".
    pub fn version(&self, room: &RoomName) -> Version {
        let inbox = StreamKey::from(self.user);
        let state = self.replica.keyed(&inbox, &Key::Room(room.clone()));
        state
            .map(|state| state.version)
            .max(self.replica.erased(&inbox))
            .unwrap_or_default()
    }

    /// Returns the memberships that still have to be removed because the tombstone "all rooms"
    /// covers them; see [`PartitionSet::covered_rooms`].
    pub fn covered(&self) -> impl Iterator<Item = IndexChange> + use<'a> {
        let user = self.user;
        self.replica
            .covered(Offset::MAX)
            .filter(move |change| change.user == *user)
    }

    /// Returns true if the node has memory for this room in the index.
    pub fn has_space_for(&self, room: &RoomName) -> bool {
        self.replica
            .check_fits(size_of_member(room.as_str()))
            .is_ok()
    }
}

/// Returns the replica of a partition that [`writable`] has accepted in this step.
fn owner_replica<T>(machine: &Partition<T>) -> &PartitionLog {
    machine.replica().expect("an owner always has a replica")
}

/// Checks the limit of members and the budget for an update as a whole.
fn admit(
    replica: &PartitionLog,
    room: &StreamKey,
    update: &MemberUpdate,
    members_max: usize,
) -> Result<(), Outcome> {
    let is_member = |user: &&UserId| replica.member(room, user).is_some();
    let new: BTreeSet<_> = update.add.iter().filter(|user| !is_member(user)).collect();
    let gone: BTreeSet<_> = update.remove.iter().filter(is_member).collect();
    if new.len() > gone.len() && replica.count_live(room) + new.len() - gone.len() > members_max {
        return Err(Outcome::TooMany);
    }
    let all = update.add.iter().chain(&update.remove);
    let unknown = all.filter(|user| replica.keyed(room, &Key::Member((*user).clone())).is_none());
    let data = update.add.len() * update.grant.data.as_ref().map_or(0, Data::size);
    match unknown
        .map(|user| size_of_member(user.as_str()))
        .sum::<usize>()
        + data
    {
        0 => Ok(()),
        bytes => replica.check_fits(bytes),
    }
}

impl<T> PartitionSet<T> {
    /// Returns the committed state of a room's members.
    pub fn conversation(
        &self,
        ctx: &Context<'_>,
        room: &RoomName,
    ) -> Result<Conversation<'_>, Outcome> {
        let partition = ctx.view.partition(room.as_str());
        let conversation = self.live_conversation(ctx, room);
        conversation.ok_or_else(|| rejection(ctx, partition))
    }

    /// Like [`Self::conversation`], for deliveries. It exists whenever [`Self::served`] does.
    pub fn live_conversation(
        &self,
        ctx: &Context<'_>,
        room: &RoomName,
    ) -> Option<Conversation<'_>> {
        let machine = self.of(ctx.view.partition(room.as_str()));
        let ((replica, committed), log) = machine.served().zip(machine.member_log())?;
        Some(Conversation {
            room: StreamKey::Room(room.clone()),
            replica,
            log,
            committed,
        })
    }

    /// Like [`Self::live_conversation`], for any stream that is `served`. It is `None` unless that
    /// has or had members.
    pub fn members_of(
        &self,
        ctx: &Context<'_>,
        served: &Served<'_>,
        key: &StreamKey,
    ) -> Option<Conversation<'_>> {
        match key {
            StreamKey::Room(room) if served.replica.members_changed(key) > 0 => {
                self.live_conversation(ctx, room)
            }
            _ => None,
        }
    }

    /// Adds and removes members. `waiter` gets the changes, which are pending now. The sender that
    /// it returns gets one outcome: when they are committed, and if there is a removal, when enough
    /// disks have them.
    ///
    /// # Errors
    /// Also [`Outcome::TooMany`] if the room would have too many members, and
    /// [`Outcome::NodeFull`].
    pub fn change_members(
        &mut self,
        ctx: &Context<'_>,
        room: &RoomName,
        update: &MemberUpdate,
        waiter: impl FnOnce(Vec<IndexChange>) -> T,
    ) -> Result<(), Outcome> {
        let stream = StreamKey::Room(room.clone());
        let partition = ctx.partition(&stream);
        self.change(ctx, partition, |machine, step| {
            let (replica, _) = writable(ctx, partition, machine)?;
            admit(replica, &stream, update, ctx.config.room_members_max)?;
            let version = replica.next_version(step.clock.max(update.above.next()));
            let removal = |user| match replica.member(&stream, user) {
                Some(later) if update.only_up_to.is_some_and(|bound| later.version > bound) => {
                    replica.add_member_operation(&stream, user, &Grant::default(), later.version)
                }
                // A removal with a bound gets that version instead of a new one, so that a later
                // addition which is still on its way wins over it.
                _ => {
                    let known = replica
                        .index_change(room, user)
                        .map(|change| change.version);
                    let bound = update
                        .only_up_to
                        .map(|bound| bound.max(known.unwrap_or(bound)));
                    PartitionLog::remove_member_operation(&stream, user, bound.unwrap_or(version))
                }
            };
            let mut operations: Vec<_> = update.remove.iter().map(removal).collect();
            if !update.add.is_empty() {
                operations.extend(replica.start_tally_operation(&stream, version));
            }
            machine.append_all(step, &operations);
            let addition = |user| {
                owner_replica(machine).add_member_operation(&stream, user, &update.grant, version)
            };
            let operations: Vec<_> = update.add.iter().map(addition).collect();
            machine.append_all(step, &operations);
            let replica = owner_replica(machine);
            let users = update.add.iter().chain(&update.remove);
            let changes = users.filter_map(|user| replica.index_change(room, user));
            let to = waiter(changes.collect());
            let end = replica.end();
            if update.remove.is_empty() {
                machine.wait(step, to, vec![(end, Outcome::Done)]);
            } else {
                machine.wait_for_disks(step, to, end);
            }
            Ok(())
        })
    }

    /// Removes the members, the data and all committed messages of a room. The members become
    /// [pending](Self::pending_changes) removals. `waiter` gets the numbers of messages and of
    /// members. The sender that it returns is answered once enough disks have the tombstones. A
    /// repeat, which has a known `id`, removes nothing.
    ///
    /// # Errors
    /// Also [`Outcome::NodeFull`] if the tombstones free nothing and have no space.
    pub fn erase_room(
        &mut self,
        ctx: &Context<'_>,
        room: &RoomName,
        id: Option<MessageKey>,
        waiter: impl FnOnce(u64, u64) -> T,
    ) -> Result<(), Outcome> {
        let stream = StreamKey::Room(room.clone());
        let partition = ctx.partition(&stream);
        self.change(ctx, partition, |machine, step| {
            let (replica, committed) = writable(ctx, partition, machine)?;
            if is_retry(machine, id) {
                let end = finish_removal(machine, step, id)?;
                machine.wait_for_disks(step, waiter(0, 0), end);
                return Ok(());
            }
            let entries = replica.messages(&stream);
            let messages = entries
                .take_while(|entry| entry.offset <= committed)
                .count();
            let members = replica.count_live(&stream);
            if messages + members == 0 && replica.erased(&stream).is_none() {
                replica.check_fits(2 * size_of_member(room.as_str()))?;
            }
            let has_data = replica.keyed(&stream, &Key::Data).is_some();
            machine.put(step, &stream, Key::Members, Value::Removed);
            if has_data {
                machine.put(step, &stream, Key::Data, Value::Removed);
            }
            machine.put(step, &stream, Key::Messages, Value::Removed);
            let end = finish_removal(machine, step, id)?;
            machine.wait_for_disks(step, waiter(messages as u64, members as u64), end);
            Ok(())
        })
    }

    /// Moves a member's read position forward to what a client has seen at a position. `waiter`
    /// gets the read position, also if it has not moved. The sender that it returns is answered
    /// when that is committed.
    pub fn mark_read(
        &mut self,
        ctx: &Context<'_>,
        room: &RoomName,
        user: &UserId,
        position: Position,
        waiter: impl FnOnce(Position) -> T,
    ) -> Result<(), ReadError> {
        let stream = StreamKey::Room(room.clone());
        let partition = ctx.partition(&stream);
        self.change(ctx, partition, |machine, step| {
            let (replica, committed) =
                writable(ctx, partition, machine).map_err(ReadError::Rejected)?;
            let before = replica.member(&stream, user).ok_or(ReadError::NotMember)?;
            let through = replica.read_at(replica.with_epoch(position), committed);
            let through = through.ok_or(ReadError::UnknownPosition)?;
            if let Some(operation) = replica.read_operation(&stream, user, through) {
                machine.append(step, &operation);
            }
            let replica = owner_replica(machine);
            let read = replica.member(&stream, user).unwrap_or(before).read;
            let offset = replica.keyed_offset(&stream, &Key::Member(user.clone()));
            // Do not wait for an operation that is committed already. A replica that is being
            // filled may lack it, and the outcome would then be unknown.
            let offset = if offset > committed { offset } else { 0 };
            let to = waiter(replica.history().position(read));
            machine.wait(step, to, vec![(offset, Outcome::Done)]);
            Ok(())
        })
    }

    /// Lets the conversations of a partition count again, if a loss has taken their tallies.
    pub(super) fn restart_tallies(&mut self, ctx: &Context<'_>, partition: PartitionId) {
        if let Some((replica, _)) = self.of(partition).served() {
            let operations = replica.missing_tally_operations(ctx.clock());
            self.apply(ctx, partition, operations);
        }
    }

    /// Returns the served replicas that [need repair](PartitionLog::needs_repair), each with its
    /// last committed offset.
    fn replicas_to_repair(&self) -> impl Iterator<Item = (&PartitionLog, Offset)> {
        self.repairing.iter().filter_map(|id| self.of(*id).served())
    }

    /// Returns the committed changes of members that their users' indexes are not known to have, in
    /// all partitions that this node serves. It takes time only for those that the caller takes.
    pub fn pending_changes(&self) -> impl Iterator<Item = IndexChange> {
        self.replicas_to_repair()
            .flat_map(|(replica, committed)| replica.pending(committed))
    }

    /// Returns the committed memberships of a partition by room and user, from the first one or
    /// from the one that follows `after`, to repair indexes. Returns none if this node does not
    /// serve the partition.
    pub fn memberships(
        &self,
        partition: PartitionId,
        after: Option<(&RoomName, &UserId)>,
    ) -> impl Iterator<Item = IndexChange> + use<'_, T> {
        let after =
            after.map(|(room, user)| (StreamKey::Room(room.clone()), Key::Member(user.clone())));
        self.of(partition)
            .served()
            .into_iter()
            .flat_map(move |(replica, committed)| {
                let entries = replica.keyed_entries(after.as_ref());
                // Each read also changes the entry, so an uncommitted offset does not mean an
                // uncommitted membership. Only a pending one can be that.
                let entries = entries.filter(move |entry| {
                    entry.offset <= committed
                        || matches!(&entry.state.value, Value::Member(record) if !record.is_pending)
                });
                entries.filter_map(|entry| match (&entry.stream, &entry.key) {
                    (StreamKey::Room(room), Key::Member(user)) => replica
                        .index_change(room, user)
                        .filter(|change| change.is_member),
                    _ => None,
                })
            })
    }

    /// Records that the users' indexes have these changes, whose rooms belong to this shard. A
    /// change stays pending if this node cannot write now. Nothing happens to a membership that has
    /// changed again.
    pub fn clear_pending(&mut self, ctx: &Context<'_>, changes: &[IndexChange]) {
        for changes in changes.chunk_by(|one, next| one.room == next.room) {
            let partition = ctx.view.partition(changes[0].room.as_str());
            let machine = self.of(partition);
            if let Some((replica, _)) = machine.served().and(machine.accepting()) {
                let operations = changes
                    .iter()
                    .filter_map(|change| replica.clear_pending_operation(change));
                self.apply(ctx, partition, operations.collect());
            }
        }
    }

    /// Returns the index of a user's rooms.
    pub fn user_index<'a>(
        &'a self,
        ctx: &Context<'_>,
        user: &'a UserId,
    ) -> Result<UserIndex<'a>, Outcome> {
        let partition = ctx.view.partition(user.as_str());
        let served = self.of(partition).served();
        let (replica, _) = served.ok_or_else(|| rejection(ctx, partition))?;
        Ok(UserIndex { user, replica })
    }

    /// Writes changes into the indexes of users, who belong to this partition. Each entry keeps the
    /// higher version. `waiter` gets one outcome when all are committed. No limit applies, because
    /// the rooms have accepted the changes.
    pub fn write_index(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        changes: &[IndexChange],
        waiter: impl FnOnce() -> T,
    ) -> Result<(), Outcome> {
        self.change(ctx, partition, |machine, step| {
            let (_, committed) = writable(ctx, partition, machine)?;
            if changes
                .iter()
                .any(|change| ctx.view.partition(change.user.as_str()) != partition)
            {
                return Err(Outcome::NotOwner);
            }
            for change in changes {
                if let Some(operation) = owner_replica(machine).index_operation(change) {
                    machine.append(step, &operation);
                }
            }
            // A repeat adds nothing, but has to wait for the commit of the first attempt.
            let end = Some(owner_replica(machine).end()).filter(|end| *end > committed);
            machine.wait(step, waiter(), vec![(end.unwrap_or(0), Outcome::Done)]);
            Ok(())
        })
    }

    /// Sets a user's tombstone "all rooms". `waiter` gets the removals that it asks for. The sender
    /// that it returns is answered once enough disks have the tombstone. A repeat, which has a
    /// known `id`, leaves the tombstone as it is.
    ///
    /// # Errors
    /// Also [`Outcome::NodeFull`] if the tombstone frees nothing and has no space.
    pub fn erase_index(
        &mut self,
        ctx: &Context<'_>,
        user: &UserId,
        id: Option<MessageKey>,
        waiter: impl FnOnce(Vec<IndexChange>) -> T,
    ) -> Result<(), Outcome> {
        let inbox = StreamKey::from(user);
        let partition = ctx.partition(&inbox);
        self.change(ctx, partition, |machine, step| {
            let (replica, _) = writable(ctx, partition, machine)?;
            if !is_retry(machine, id) {
                if replica.count_live(&inbox) == 0 && replica.erased(&inbox).is_none() {
                    replica.check_fits(size_of_member(user.as_str()))?;
                }
                let put = machine.put(step, &inbox, Key::Rooms, Value::Removed);
                put.ok_or(Outcome::Busy)?;
            }
            let offset = finish_removal(machine, step, id)?;
            let replica = owner_replica(machine);
            let to = waiter(UserIndex { user, replica }.covered().collect());
            machine.wait_for_disks(step, to, offset);
            Ok(())
        })
    }

    /// Returns the entries that committed tombstones "all rooms" cover, in all partitions that this
    /// node serves. Each is a removal to ask the room for, with the version for
    /// [`MemberUpdate::only_up_to`].
    pub fn covered_rooms(&self) -> impl Iterator<Item = IndexChange> {
        self.replicas_to_repair()
            .flat_map(|(replica, committed)| replica.covered(committed))
    }
}
