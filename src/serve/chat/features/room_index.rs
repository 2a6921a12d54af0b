//! Each user's *room index*: rows in the user's inbox that list the rooms the user is a member of.
//!
//! The index is only a hint. It tells a node which owners to query, but never grants permissions.
//! Each entry keeps the highest version of its membership, so duplicated and reordered writes are
//! harmless. The `conversations` subsystem carries changes from the rooms to the indexes.

use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::safe_integer;
use ringpost_common::rpc::{Rpc, bounded_list, invalid};
use ringpost_replication::Millis;
use ringpost_replication::Offset;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::model::{
    IndexChange, Key, MembershipRecord, Operation, Permissions, Sequence, Value, Version,
    Versioned, record, size_of_member,
};
use crate::state::Replica;
use crate::transaction::Event;
use crate::transaction::command::Command;
use crate::transaction::{FollowUp, Mode, Transaction, View};

/// Minimum interval between a partition's requests for passivations, which take about this long.
const SHED_INTERVAL_MS: Millis = 500;

/// A user's room index. It is only a hint, so it includes uncommitted changes.
#[derive(Debug, Clone, Copy)]
pub struct UserIndex<'a> {
    user: &'a UserId,
    replica: &'a Replica,
}

impl<'a> UserIndex<'a> {
    pub fn new(replica: &'a Replica, user: &'a UserId) -> Self {
        Self { user, replica }
    }

    /// Returns the rooms in name order, each with the version of its membership.
    pub fn rooms(&self) -> impl Iterator<Item = (&'a RoomName, Version)> + use<'a> {
        let inbox = StreamKey::from(self.user);
        let erased = self.replica.rows().erased(&inbox);
        let entries = self.replica.rows().of(&inbox, Some(&Key::Rooms));
        entries.filter_map(move |(key, state, _)| match (key, &state.value) {
            (Key::Room(room), Value::Indexed(_)) if Some(state.version) > erased => {
                Some((room, state.version))
            }
            _ => None,
        })
    }

    /// Returns the number of rooms.
    pub fn count(&self) -> usize {
        self.replica.rows().live(&self.user.into())
    }

    pub fn has(&self, room: &RoomName) -> bool {
        let inbox = StreamKey::from(self.user);
        let state = self.replica.rows().get(&inbox, &Key::Room(room.clone()));
        state.is_some_and(|state| {
            !state.value.is_tombstone() && Some(state.version) > self.replica.rows().erased(&inbox)
        })
    }

    /// Returns the version of a room's entry or of the "all rooms" tombstone, whichever is higher.
    pub fn version(&self, room: &RoomName) -> Version {
        let inbox = StreamKey::from(self.user);
        let state = self.replica.rows().get(&inbox, &Key::Room(room.clone()));
        state
            .map(|state| state.version)
            .max(self.replica.rows().erased(&inbox))
            .unwrap_or_default()
    }
}

/// Asks a user's owner for a page of the room names in the user's index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListIndex {
    pub user: UserId,
    /// The last room on the previous page.
    pub after: Option<RoomName>,
    /// The maximum number of rooms.
    pub limit: usize,
}

impl Rpc for ListIndex {
    const NAME: &'static str = "list_index";
    type Reply = IndexPage;

    fn stream(&self) -> Option<StreamKey> {
        Some((&self.user).into())
    }
}

impl Command for ListIndex {
    const MODE: Mode = Mode::Query;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<IndexPage, Outcome> {
        let all = UserIndex::new(tx.replica(), &self.user)
            .rooms()
            .map(|(room, _)| room);
        let mut later = all.filter(|room| Some(*room) > self.after.as_ref());
        let rooms = later.by_ref().take(self.limit.max(1)).cloned().collect();
        Ok(IndexPage {
            rooms,
            more: later.next().is_some(),
        })
    }
}

/// A page of the rooms in a user's index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct IndexPage {
    /// Sorted by name.
    #[serde(deserialize_with = "bounded_list")]
    pub rooms: Vec<RoomName>,
    /// Whether another page follows. If so, this page is not empty.
    pub more: bool,
}

// `remote = "Self"` derives inherent methods, which these impls wrap to validate across fields.
impl Serialize for IndexPage {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        Self::serialize(self, serializer)
    }
}

impl<'de> Deserialize<'de> for IndexPage {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let page = Self::deserialize(deserializer)?;
        let is_valid = !(page.more && page.rooms.is_empty());
        is_valid
            .then_some(page)
            .ok_or_else(|| invalid("page of rooms"))
    }
}

/// Reserves one of a user's room slots, in the owner's memory. Replies with the highest version
/// that the index has for the room.
///
/// Fails with [`Outcome::TooMany`] at `--max-rooms-per-user`, and with [`Outcome::NodeFull`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Reserve {
    pub user: UserId,
    pub room: RoomName,
}

impl Rpc for Reserve {
    const NAME: &'static str = "reserve";
    type Reply = Version;

    fn stream(&self) -> Option<StreamKey> {
        Some((&self.user).into())
    }
}

impl Command for Reserve {
    const MODE: Mode = Mode::Query;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<Version, Outcome> {
        let Self { user, room } = self;
        let index = UserIndex::new(tx.replica(), &user);
        let version = index.version(&room);
        if !index.has(&room) {
            let count = index.count() + tx.owner.reservations.count_others(&user, &room);
            let rooms_max = tx.ctx.config.user_rooms_max;
            if !tx.ctx.has_archive() && count >= rooms_max {
                return Err(Outcome::TooMany);
            }
            // With an archive, the limit only starts passivations, and they need time to catch up.
            if count >= 2 * rooms_max {
                shed_surplus(tx, &user);
                return Err(Outcome::Busy);
            }
            let fits = tx
                .replica()
                .budget()
                .check_backend_fits(size_of_member(room.as_str()));
            fits.map_err(|_| Outcome::NodeFull)?;
            tx.owner
                .reservations
                .hold(&user, room, tx.ctx.now + tx.ctx.config.request_timeout);
        }
        Ok(version)
    }
}

/// Releases a slot from [`Reserve`], because the user is not being added after all.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Release {
    pub user: UserId,
    pub room: RoomName,
}

impl Rpc for Release {
    const NAME: &'static str = "release";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        Some((&self.user).into())
    }
}

impl Command for Release {
    // It must take effect immediately, even if a follower has stalled.
    const MODE: Mode = Mode::Merge;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<(), Outcome> {
        tx.owner.reservations.release(&self.user, &self.room);
        Ok(())
    }
}

/// Writes a membership to its user's index, then notifies the user's sessions. No limits apply,
/// because the room has already accepted the change.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WriteIndex {
    pub user: UserId,
    pub room: RoomName,
    /// `None` if the user was removed.
    pub permissions: Option<Permissions>,
    /// The version of the membership in its room.
    pub version: Version,
    /// See [`Value::Indexed`].
    #[serde(deserialize_with = "safe_integer")]
    pub active_at: Offset,
    /// Set if the membership is unchanged, and the room has just been activated. See
    /// [`View::activation_version`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub activated: Option<Version>,
}

impl Rpc for WriteIndex {
    const NAME: &'static str = "write_index";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        Some((&self.user).into())
    }
}

impl Command for WriteIndex {
    const MODE: Mode = Mode::Merge;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<(), Outcome> {
        let Self {
            user,
            room,
            permissions,
            version,
            active_at,
            activated,
        } = self;
        let change = IndexChange {
            room,
            user,
            version,
            is_member: permissions.is_some(),
        };
        // The room may have lost a removal that the index still has. Otherwise, this write is
        // merely late, and repeating the removal is harmless.
        let entry = tx
            .replica()
            .rows()
            .get(&(&change.user).into(), &Key::Room(change.room.clone()));
        let removal = entry.filter(|entry| entry.value.is_tombstone() && entry.version > version);
        if let Some(&Versioned { version, .. }) = removal.filter(|_| change.is_member) {
            tx.follow_up(FollowUp::Expel(vec![IndexChange {
                version,
                is_member: false,
                ..change
            }]));
            return Ok(());
        }
        tx.append_all(index_operation(tx.replica(), &change, active_at));
        if change.is_member {
            shed_surplus(tx, &change.user);
            tx.owner.reservations.end(&change.user, &change.room);
        }
        tx.follow_up(FollowUp::Announce(change, permissions, activated));
        Ok(())
    }
}

/// If a user has more active rooms than `--max-rooms-per-user`, asks for the ones that have been
/// active the longest to be passivated. It sheds an extra sixteenth, so that this happens rarely.
fn shed_surplus(tx: &mut Transaction<'_>, user: &UserId) {
    let now = tx.ctx.now_ms();
    let rooms_max = tx.ctx.config.user_rooms_max;
    let index = UserIndex::new(tx.replica(), user);
    if !tx.ctx.has_archive() || index.count() <= rooms_max || now < tx.owner.shed_after_ms {
        return;
    }
    let inbox = StreamKey::from(user);
    let mut rooms: Vec<RoomName> = index.rooms().map(|(room, _)| room.clone()).collect();
    rooms.sort_by_cached_key(|room| tx.replica().rows().offset(&inbox, &Key::Room(room.clone())));
    rooms.truncate(rooms.len() - (rooms_max - rooms_max / 16));
    tx.owner.shed_after_ms = now + SHED_INTERVAL_MS;
    tx.emit(Event::Shed(rooms));
}

/// Deletes a passive room from a user's index, without notifying the user's sessions.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Unindex {
    pub user: UserId,
    pub room: RoomName,
    /// The offset of the passivation. The entry stays if the room has been activated since.
    #[serde(deserialize_with = "safe_integer")]
    pub passivated_at: Offset,
    /// A sequence of the room's partition that includes the room's list rows.
    pub sequence: Sequence,
}

impl Rpc for Unindex {
    const NAME: &'static str = "unindex";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        Some((&self.user).into())
    }
}

impl Command for Unindex {
    const MODE: Mode = Mode::Merge;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<(), Outcome> {
        let inbox = StreamKey::from(&self.user);
        let entry = tx
            .replica()
            .rows()
            .get(&inbox, &Key::Room(self.room.clone()));
        let is_outdated = entry.is_some_and(|entry| match entry.value {
            Value::Indexed(active_at) => active_at < self.passivated_at,
            _ => false,
        });
        // The entry of an erased user must stay until the user has been expelled from the room.
        if is_outdated && UserIndex::new(tx.replica(), &self.user).has(&self.room) {
            if !tx.view().status.may_advance_horizon {
                return Err(Outcome::Busy);
            }
            let partition = tx.ctx.partition(&StreamKey::Room(self.room.clone()));
            tx.append(&Operation::Unindex {
                inbox,
                room: self.room,
                archived: (partition, self.sequence),
            });
        }
        Ok(())
    }
}

/// Records that the users' indexes have these changes. Memberships that have changed again are left
/// alone, and all of them stay pending if the owner is not accepting writes.
pub fn clear_pending(tx: &mut Transaction<'_>, changes: &[IndexChange]) {
    if tx.view().is_accepting() {
        let operations = changes
            .iter()
            .filter_map(|change| clear_pending_operation(tx.replica(), change));
        tx.append_all(operations.collect::<Vec<_>>());
    }
}

/// Returns a partition's committed memberships in room and user order, starting after `after`.
pub fn memberships<'a>(
    view: View<'a>,
    after: Option<(&RoomName, &UserId)>,
) -> impl Iterator<Item = IndexChange> + use<'a> {
    let after =
        after.map(|(room, user)| (StreamKey::Room(room.clone()), Key::Member(user.clone())));
    // Moving a read position also rewrites the row, so only a pending membership can itself be
    // uncommitted.
    let rows = view
        .replica
        .rows()
        .after(after.as_ref())
        .filter(move |row| {
            row.offset <= view.committed
                || matches!(&row.state.value, Value::Member(record) if !record.is_pending)
        });
    rows.filter_map(move |row| match (&row.stream, &row.key) {
        (StreamKey::Room(room), Key::Member(user)) => {
            index_change(view.replica, room, user).filter(|change| change.is_member)
        }
        _ => None,
    })
}

/// Returns the current state of a membership as an update for the user's index, or `None` if the
/// room has no row for the user.
pub fn index_change(replica: &Replica, room: &RoomName, user: &UserId) -> Option<IndexChange> {
    let stream = StreamKey::Room(room.clone());
    let state = replica.rows().get(&stream, &Key::Member(user.clone()))?;
    let erased = replica.rows().erased(&stream);
    Some(IndexChange {
        room: room.clone(),
        user: user.clone(),
        version: state.version.max(erased.unwrap_or_default()),
        is_member: record(Some(state), erased).is_some(),
    })
}

/// Returns the committed membership changes that are not known to have reached their users'
/// indexes.
pub fn pending(replica: &Replica, committed: Offset) -> impl Iterator<Item = IndexChange> {
    let is_committed =
        move |room: &StreamKey, key: &Key| replica.rows().offset(room, key) <= committed;
    let erased = replica.rows().covering();
    let erased = erased.filter(move |room| room.is_room() && is_committed(room, &Key::Members));
    let covered = erased.flat_map(|room| replica.rows().covered(room).map(move |key| (room, key)));
    let pending = replica.rows().pending().map(|(room, key)| (room, key));
    pending.chain(covered).filter_map(move |place| {
        let (stream @ StreamKey::Room(room), key @ Key::Member(user)) = place else {
            return None;
        };
        let is_committed = is_committed(stream, key) && is_committed(stream, &Key::Members);
        index_change(replica, room, user).filter(|_| is_committed)
    })
}

/// Returns the memberships that must still be removed because a committed "all rooms" tombstone
/// covers them. Each carries that tombstone's version.
pub fn covered(replica: &Replica, committed: Offset) -> impl Iterator<Item = IndexChange> {
    let inboxes = replica.rows().covering().filter(|inbox| !inbox.is_room());
    let covered =
        inboxes.flat_map(|inbox| replica.rows().covered(inbox).map(move |key| (inbox, key)));
    covered.filter_map(move |place| {
        let (inbox @ StreamKey::Inbox(user), Key::Room(room)) = place else {
            return None;
        };
        let is_committed = replica.rows().offset(inbox, &Key::Rooms) <= committed;
        Some(IndexChange {
            room: room.clone(),
            user: user.clone(),
            version: replica.rows().erased(inbox).filter(|_| is_committed)?,
            is_member: false,
        })
    })
}

/// Returns the operation that marks a change as no longer pending, unless the membership has
/// changed again.
pub fn clear_pending_operation(replica: &Replica, change: &IndexChange) -> Option<Operation> {
    let room = StreamKey::Room(change.room.clone());
    let key = Key::Member(change.user.clone());
    let state = match replica.rows().member_record(&room, &key) {
        Some((record, version)) => Versioned::member(
            MembershipRecord {
                is_pending: false,
                ..record.clone()
            },
            version,
        ),
        None => Versioned::removed(change.version),
    };
    let is_current = index_change(replica, &change.room, &change.user).as_ref() == Some(change);
    let is_new = replica.rows().get(&room, &key) != Some(&state);
    (is_current && is_new).then(|| Operation::put(&room, key, state))
}

/// Returns the operation that writes a change to its user's index, unless the index already has it
/// or a newer one.
pub fn index_operation(
    replica: &Replica,
    change: &IndexChange,
    active_at: Offset,
) -> Option<Operation> {
    let value = if change.is_member {
        Value::Indexed(active_at)
    } else {
        Value::Removed
    };
    let key = Key::Room(change.room.clone());
    let version = change.version;
    replica.put_if_newer(
        &(&change.user).into(),
        key,
        &Versioned { version, value },
        0,
    )
}

/// Returns an offset at which the room of a change was active. See [`Value::Indexed`].
pub fn active_at(replica: &Replica, change: &IndexChange) -> Offset {
    replica.rows().offset(
        &StreamKey::Room(change.room.clone()),
        &Key::Member(change.user.clone()),
    )
}
