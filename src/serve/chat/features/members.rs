//! Adds, removes and lists the members of a room. See "Members" in `docs/internals/data-model.md`.
//!
//! A membership is a row of the room, mirrored by an entry in the user's
//! [room index](super::room_index). The two are usually in different partitions, so a change stays
//! *pending* until the index is known to have it. Removing a member leaves a tombstone, even if the
//! owner knows of no such member.

use std::collections::BTreeSet;

use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::Rpc;
use ringpost_replication::Position;
use serde::{Deserialize, Serialize};

use crate::features::conversation::Conversation;
use crate::features::conversation::may_have_lost_members;
use crate::features::import_progress::Progress;
use crate::features::{read_positions, room_index, tally};
use crate::model::{
    Data, Details, Grant, Key, MEMBER_DATA_BYTES_MAX, MembershipRecord, Operation, Permissions,
    SendCondition, Version, Versioned, membership, size_of_member,
};
use crate::state::Replica;
use crate::transaction::command::Command;
use crate::transaction::{FollowUp, Mode, Transaction};

/// Maximum number of users in one membership update, and of entries in one page of members or
/// rooms.
pub const ENTRIES_MAX: u32 = 1000;

/// A page of rooms or members ends once its message previews and data reach this many bytes.
pub const LIST_BYTES: usize = 512 * 1024;

/// Approximate JSON size of a member in bytes, excluding its user ID and data.
const MEMBER_BYTES: usize = 98;

/// Adds and removes members, then updates their indexes. Replies with the number of members.
///
/// Fails with [`Outcome::TooMany`] if the room would exceed `--max-room-members`, and with
/// [`Outcome::NodeFull`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UpdateMembers {
    pub room: RoomName,
    /// No user may occur twice in `add` and `remove`, and no added user may have a reserved ID.
    pub add: Vec<UserId>,
    /// Applies to the users in `add`.
    pub grant: Grant,
    pub remove: Vec<UserId>,
    /// The changes are assigned a higher version than this. An imported member that does not
    /// change keeps its version, unless this is newer than the import.
    pub above: Version,
}

impl Rpc for UpdateMembers {
    const NAME: &'static str = "update_members";
    type Reply = u64;

    fn stream(&self) -> Option<StreamKey> {
        Some(StreamKey::Room(self.room.clone()))
    }
}

impl Command for UpdateMembers {
    const MODE: Mode = Mode::Write;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<u64, Outcome> {
        let room = StreamKey::Room(self.room.clone());
        if self.add.len() + self.remove.len() > ENTRIES_MAX as usize
            || self
                .grant
                .data
                .as_ref()
                .is_some_and(|data| data.size() > MEMBER_DATA_BYTES_MAX)
        {
            return Err(Outcome::TooLarge);
        }
        let users: BTreeSet<_> = self.add.iter().chain(&self.remove).collect();
        if users.len() < self.add.len() + self.remove.len()
            || self.add.iter().any(UserId::is_reserved)
        {
            return Err(Outcome::WrongForm);
        }
        admit(tx, &room, &self.add, &self.remove, &self.grant)?;
        if !self.add.is_empty() {
            tx.check_backlog(&room, None)?;
        }

        let version = tx.next_version().max(self.above.next());
        tx.append_all(
            self.remove
                .iter()
                .map(|user| remove_member_operation(&room, user, version)),
        );
        if !self.add.is_empty() {
            tx.append_all(tally::start_tally_operation(tx.replica(), &room, version));
        }
        let add = |user| {
            let kept = imported_version(tx.replica(), &room, user, &self.grant, self.above);
            let version = kept.unwrap_or(version);
            add_member_operation(tx.replica(), &room, user, &self.grant, version)
        };
        tx.append_all(self.add.iter().map(add).collect::<Vec<_>>());

        if !self.remove.is_empty() {
            tx.require_archived(&room);
        }
        update_indexes(tx, &self.room, self.add.iter().chain(&self.remove));
        Ok(tx.replica().rows().live(&room) as u64)
    }
}

/// Removes a user from a room because of a tombstone in the user's index, unless the membership is
/// newer than `through`. Either way, the index receives the result.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Expel {
    pub room: RoomName,
    pub user: UserId,
    pub through: Version,
}

impl Rpc for Expel {
    const NAME: &'static str = "expel";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        Some(StreamKey::Room(self.room.clone()))
    }
}

impl Command for Expel {
    const MODE: Mode = Mode::Merge;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<(), Outcome> {
        let room = StreamKey::Room(self.room.clone());
        let replica = tx.replica();
        admit(
            tx,
            &room,
            &[],
            std::slice::from_ref(&self.user),
            &Grant::default(),
        )?;
        let operation = match replica.rows().member(&room, &self.user) {
            // Marking the membership as pending again restores its index entry.
            Some(newer) if newer.version > self.through => {
                add_member_operation(replica, &room, &self.user, &Grant::default(), newer.version)
            }
            // A new version would also override a later addition that is still in transit.
            _ => {
                let known = room_index::index_change(replica, &self.room, &self.user);
                let version = known.map_or(self.through, |known| known.version.max(self.through));
                remove_member_operation(&room, &self.user, version)
            }
        };
        tx.append(&operation);
        tx.require_archived(&room);
        update_indexes(tx, &self.room, [&self.user]);
        Ok(())
    }
}

/// Returns a page of a room's members. Fails with [`Outcome::NoMember`] if `requester` is not one.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ListMembers {
    pub room: RoomName,
    /// `None` for a backend.
    pub requester: Option<UserId>,
    pub query: MembersQuery,
}

impl Rpc for ListMembers {
    const NAME: &'static str = "list_members";
    type Reply = MemberPage;

    fn stream(&self) -> Option<StreamKey> {
        Some(StreamKey::Room(self.room.clone()))
    }
}

impl Command for ListMembers {
    const MODE: Mode = Mode::Query;

    fn member(self) -> Option<UserId> {
        self.requester
    }

    fn execute(self, tx: &mut Transaction<'_>) -> Result<MemberPage, Outcome> {
        let room = Conversation::new(tx.view(), &self.room);
        if self
            .requester
            .is_some_and(|user| room.member(&user).is_none())
        {
            return Err(Outcome::NoMember);
        }
        let mut all = room.members(self.query.after.as_ref());
        let mut members = Vec::new();
        let mut bytes = 0;
        while members.len() < self.query.limit.clamp(1, ENTRIES_MAX) as usize
            && bytes < LIST_BYTES
            && let Some((user, member)) = all.next()
        {
            let data = room
                .record(user)
                .map_or_default(|(record, _)| record.details.data.clone());
            bytes += data.size();
            members.push(Member {
                user: user.clone(),
                permissions: member.permissions,
                read: room.view.position(member.read),
                hidden_through_ts: member.hides_history.then(|| member.since.unix_ms()),
                data,
            });
        }
        Ok(MemberPage {
            count: room.count() as u64,
            members,
            more: all.next().is_some(),
        })
    }
}

/// Selects a page of a room's members.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembersQuery {
    /// The last user on the previous page.
    pub after: Option<UserId>,
    /// The maximum number of members, from 1 to 1,000. Defaults to 1,000.
    pub limit: u32,
}

impl Default for MembersQuery {
    fn default() -> Self {
        Self {
            after: None,
            limit: ENTRIES_MAX,
        }
    }
}

/// A page of a room's members, ordered by user ID.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberPage {
    /// The total number of members across all pages.
    pub count: u64,
    /// The members on this page.
    pub members: Vec<Member>,
    /// Whether another page follows.
    pub more: bool,
}

impl MemberPage {
    /// Returns the cursor for the next page, if there is one.
    pub fn next(&self) -> Option<&UserId> {
        self.members
            .last()
            .filter(|_| self.more)
            .map(|member| &member.user)
    }

    /// Returns the approximate JSON size of the page, in bytes.
    pub fn size(&self) -> usize {
        self.members
            .iter()
            .map(|member| MEMBER_BYTES + member.user.as_str().len() + member.data.size())
            .sum()
    }
}

/// A member of a room.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's user ID.
    pub user: UserId,
    /// Whether the member may send.
    pub permissions: Permissions,
    /// The position up to which the member has marked messages as read.
    pub read: Position,
    /// The member cannot see, and so has not read, the messages whose `ts` is at most this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hidden_through_ts: Option<u64>,
    /// The data that a backend has set for the member.
    pub data: Data,
}

/// Returns whether a message's sender meets its condition, taking uncommitted changes into account.
/// The message is allowed if the replica [may have lost](may_have_lost_members) the membership.
pub fn meets_condition(
    replica: &Replica,
    room: &StreamKey,
    sender: impl FnOnce() -> UserId,
    condition: SendCondition,
) -> bool {
    if condition == SendCondition::Always {
        return true;
    }
    let state = replica.rows().get(room, &Key::Member(sender()));
    let erased = replica.rows().erased(room);
    match membership(state, erased) {
        Some(member) => member.permissions == Permissions::ReadWrite,
        None if condition != SendCondition::Writer => true,
        None => state.is_none() && erased.is_none() && may_have_lost_members(replica),
    }
}

/// Checks an update as a whole against the member limit and the memory budget.
fn admit(
    tx: &Transaction<'_>,
    room: &StreamKey,
    add: &[UserId],
    remove: &[UserId],
    grant: &Grant,
) -> Result<(), Outcome> {
    let replica = tx.replica();
    let is_member = |user: &&UserId| replica.rows().member(room, user).is_some();
    let new: BTreeSet<_> = add.iter().filter(|user| !is_member(user)).collect();
    let gone: BTreeSet<_> = remove.iter().filter(is_member).collect();
    if new.len() > gone.len()
        && replica.rows().live(room) + new.len() - gone.len() > tx.ctx.config.room_members_max
    {
        return Err(Outcome::TooMany);
    }
    let all = add.iter().chain(remove);
    let unknown = all.filter(|user| {
        replica
            .rows()
            .get(room, &Key::Member((*user).clone()))
            .is_none()
    });
    let data = add.len() * grant.data.as_ref().map_or(0, Data::size);
    match unknown
        .map(|user| size_of_member(user.as_str()))
        .sum::<usize>()
        + data
    {
        0 => Ok(()),
        bytes => replica.budget().check_backend_fits(bytes),
    }
}

/// Returns the version of an imported membership that a grant would not change. It must keep that
/// version, from which a later import learns that nobody has written to it, and how far it has read.
fn imported_version(
    replica: &Replica,
    room: &StreamKey,
    user: &UserId,
    grant: &Grant,
    above: Version,
) -> Option<Version> {
    let imported = Progress::version(replica, room)?;
    let (member, version) = replica
        .rows()
        .member_record(room, &Key::Member(user.clone()))?;
    let is_unchanged = grant.permissions.is_none_or(|it| it == member.permissions)
        && grant
            .hides_history
            .is_none_or(|it| it == member.hides_history)
        && grant
            .data
            .as_ref()
            .is_none_or(|it| *it == member.details.data);
    (is_unchanged && version.max(above) <= imported).then_some(version)
}

/// Sends the current state of these memberships to their users' indexes after the commit.
fn update_indexes<'a>(
    tx: &mut Transaction<'_>,
    room: &RoomName,
    users: impl IntoIterator<Item = &'a UserId>,
) {
    let changes = users
        .into_iter()
        .filter_map(|user| room_index::index_change(tx.replica(), room, user));
    tx.follow_up(FollowUp::Index(changes.collect()));
}

/// Returns the operation that adds a member, or updates an existing one. The room must have a
/// tally.
pub fn add_member_operation(
    replica: &Replica,
    room: &StreamKey,
    user: &UserId,
    grant: &Grant,
    version: Version,
) -> Operation {
    let key = Key::Member(user.clone());
    let last = tally::last_offset(replica, room);
    let new = || MembershipRecord {
        permissions: Permissions::default(),
        hides_history: false,
        since: version,
        read: last,
        is_reader: last == 0,
        count: tally::last_number(replica, room),
        has_read: false,
        is_pending: true,
        notice: 0,
        details: Details::default(),
    };
    let before = replica
        .rows()
        .member_record(room, &key)
        .map_or_else(new, |(record, _)| record.clone());
    let mut record = MembershipRecord {
        permissions: grant.permissions.unwrap_or(before.permissions),
        hides_history: grant.hides_history.unwrap_or(before.hides_history),
        is_pending: true,
        details: match &grant.data {
            Some(data) => before.details.with(|details| details.data = data.clone()),
            None => before.details.clone(),
        },
        ..before
    };
    // An imported member may have unread messages from before it was added.
    let has_unread = record.count < tally::last_number(replica, room);
    if record.hides_history && !before.hides_history && has_unread {
        record = read_positions::skip(replica, room, &record, Version::default())
            .with_marked(record.marked_through());
    }
    // Its read position covers the messages that were hidden, which it cannot have read.
    if before.hides_history && !record.hides_history {
        record = record.with_marked(0);
    }
    Operation::put(room, key, Versioned::member(record, version))
}

/// Returns the operation that removes a member, even one that this replica does not know.
pub fn remove_member_operation(room: &StreamKey, user: &UserId, version: Version) -> Operation {
    Operation::put(room, Key::Member(user.clone()), Versioned::leaving(version))
}
