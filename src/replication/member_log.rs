//! The owner's short-lived log of membership changes.
//!
//! The log serves two purposes. It retains the values that uncommitted operations have overwritten
//! in the replica, so that reads can return committed state. It also records recent changes, so
//! that they can be delivered to live readers along with the room's messages.

use std::collections::{BTreeMap, VecDeque};

use ringpost_base::id::{StreamKey, UserId};
use ringpost_chat::{
    Data, Key, Membership, Millis, Offset, Operation, PartitionLog, Prefs, Run, Sender, Value,
    Version, Versioned, membership, record,
};

/// Time for which a change is remembered. A reader that is further behind checks its members again.
const RETENTION_MS: Millis = 5000;
/// Maximum number of changes that one partition remembers. Beyond it the oldest go early.
const CHANGES_MAX: usize = 4096;

/// A change of a membership or of the data of a room, for the readers of its room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberChange {
    /// The operation that made it. Erasing a room removes all members by one operation.
    pub offset: Offset,
    /// The member, or [`UserId::backend`] for the data of the room.
    pub user: UserId,
    pub kind: MemberChangeKind,
}

/// How a membership has changed. A member's own message is no such change, nor is a repeat that
/// changes nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChangeKind {
    /// The user was no member before.
    Added(Membership),
    /// The member has other rights, or sees other messages.
    Permissions(Membership),
    /// The membership has ended at this version.
    Removed(Version),
    /// A request or a restore has moved the read position to this offset.
    Read(Offset),
    /// The member has other data.
    Data,
    /// The member has these settings now.
    Prefs(Prefs),
    /// The room has this data now.
    RoomData(Data),
}

/// The state of a keyed entry before an uncommitted operation changed it.
#[derive(Debug)]
struct Replaced {
    offset: Offset,
    room: StreamKey,
    key: Key,
    state: Option<Versioned>,
    /// Number of the room's members before the operation.
    members: usize,
}

/// The messages that an uncommitted operation has taken out of a room's count. Only the difference
/// is kept, because the whole tally before the operation would be far larger.
#[derive(Debug)]
struct Uncounted {
    offset: Offset,
    room: StreamKey,
    runs: Vec<Run>,
}

/// A room whose memberships were set recently.
#[derive(Debug)]
struct ActiveRoom {
    /// All changes of the room after this offset are remembered.
    from: Offset,
    last_ms: Millis,
}

/// The recent changes of the members of one partition. Only its owner has them.
#[derive(Debug)]
pub(super) struct MemberLog {
    /// One for each uncommitted operation that changes a member, the oldest first.
    replaced: VecDeque<Replaced>,
    /// One for each uncommitted operation that lets messages stop counting, the oldest first.
    uncounted: VecDeque<Uncounted>,
    /// At most [`CHANGES_MAX`], the oldest first.
    changes: VecDeque<(Millis, StreamKey, MemberChange)>,
    /// All changes after this offset are remembered.
    from: Offset,
    /// A lower bound of its own for each recently changed room. The readers of a quiet room may be
    /// before `from` although they have missed nothing. There are at most [`CHANGES_MAX`] rooms;
    /// for further ones only `from` counts.
    rooms: BTreeMap<StreamKey, ActiveRoom>,
}

impl MemberLog {
    /// Begins after the operation at this offset.
    pub fn new(from: Offset) -> Self {
        Self {
            replaced: VecDeque::new(),
            uncounted: VecDeque::new(),
            changes: VecDeque::new(),
            from,
            rooms: BTreeMap::new(),
        }
    }

    /// Returns true if there is nothing for [`Self::expire`].
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.rooms.is_empty()
    }

    /// Records the effect of an operation. Call it before the operation is applied to `replica`.
    pub fn note(&mut self, now: Millis, replica: &PartitionLog, operation: &Operation) {
        let offset = replica.end() + 1;
        let (room, key) = match operation {
            Operation::Append {
                stream,
                message,
                count,
                ..
            } if count.sender != Sender::Unchanged => (stream, Key::Member(message.sender())),
            Operation::Put {
                stream,
                key: key @ (Key::Member(_) | Key::Members | Key::Data),
                state,
                ..
            } => {
                self.note_put(now, replica, stream, key, state);
                (stream, key.clone())
            }
            Operation::Recount { stream, recount } if !recount.uncounted.is_empty() => {
                let runs = replica
                    .tally(stream)
                    .map(|tally| tally.still_counted(&recount.uncounted));
                let room = stream.clone();
                self.uncounted
                    .extend(runs.map(|runs| Uncounted { offset, room, runs }));
                return;
            }
            _ => return,
        };
        self.replaced.push_back(Replaced {
            offset,
            room: room.clone(),
            state: replica.keyed(room, &key).cloned(),
            key,
            members: replica.count_live(room),
        });
    }

    fn note_put(
        &mut self,
        now: Millis,
        replica: &PartitionLog,
        room: &StreamKey,
        key: &Key,
        state: &Versioned,
    ) {
        let offset = replica.end() + 1;
        let erased = replica.erased(room);
        if let Some(known) = self.rooms.get_mut(room) {
            known.last_ms = now;
        } else if self.rooms.len() < CHANGES_MAX {
            let from = replica.members_changed(room);
            let last_ms = now;
            self.rooms
                .insert(room.clone(), ActiveRoom { from, last_ms });
        }
        // After a loss, sessions may still have a membership that this replica lacks. They have to
        // hear of its removal all the same.
        let may_lack_members = replica.history().has_loss();
        if *key == Key::Members && (may_lack_members || replica.count_live(room) > CHANGES_MAX) {
            // Do not list the removals: the list would be incomplete, or so long that it would push
            // out the changes of all other rooms. Raising `from` makes the readers check all their
            // members.
            self.from = offset;
            self.rooms
                .entry(room.clone())
                .and_modify(|known| known.from = offset);
            return;
        }
        let mut add = |user: &UserId, kind| {
            if self.changes.len() >= CHANGES_MAX {
                self.drop_oldest(1);
            }
            let user = user.clone();
            self.changes
                .push_back((now, room.clone(), MemberChange { offset, user, kind }));
        };
        if *key == Key::Data {
            // A tombstone comes only when the room has no members, or had some until a moment ago.
            if let Value::Data(data) = &state.value {
                add(&UserId::backend(), MemberChangeKind::RoomData(data.clone()));
            }
            return;
        }
        let removed = MemberChangeKind::Removed(state.version);
        // The tombstone "all members" ends each membership that it covers.
        let Key::Member(user) = key else {
            for (key, before, _) in replica.keyed_of(room, Some(&Key::Members)) {
                let ends = membership(Some(before), erased)
                    .filter(|member| member.version <= state.version);
                if let (Key::Member(user), Some(_)) = (key, ends) {
                    add(user, removed.clone());
                }
            }
            return;
        };
        match (replica.member(room, user), membership(Some(state), erased)) {
            (None, None) if may_lack_members && state.value == Value::Leaving => add(user, removed),
            (None, None) => {}
            (None, Some(after)) => add(user, MemberChangeKind::Added(after)),
            (Some(_), None) => add(user, removed),
            (Some(before), Some(after)) => {
                if (before.permissions, before.visible_from())
                    != (after.permissions, after.visible_from())
                {
                    add(user, MemberChangeKind::Permissions(after));
                }
                if after.read > before.read {
                    add(user, MemberChangeKind::Read(after.read));
                }
                let [before, after] = [replica.keyed(room, key), Some(state)].map(|state| {
                    record(state, None)
                        .map(|(member, _)| member.details.clone())
                        .unwrap_or_default()
                });
                if before.data != after.data {
                    add(user, MemberChangeKind::Data);
                }
                if before.prefs != after.prefs {
                    add(user, MemberChangeKind::Prefs(after.prefs.clone()));
                }
            }
        }
    }

    /// Forgets the states that operations up to this offset have replaced.
    pub fn commit(&mut self, committed: Offset) {
        let done = self
            .replaced
            .partition_point(|replaced| replaced.offset <= committed);
        self.replaced.drain(..done);
        if self.replaced.is_empty() {
            self.replaced = VecDeque::new();
        }
        let done = self
            .uncounted
            .partition_point(|uncounted| uncounted.offset <= committed);
        self.uncounted.drain(..done);
        if self.uncounted.is_empty() {
            self.uncounted = VecDeque::new();
        }
    }

    /// Forgets old changes.
    pub fn expire(&mut self, now: Millis) {
        self.drop_oldest(
            self.changes
                .partition_point(|(at, ..)| at + RETENTION_MS <= now),
        );
        self.rooms
            .retain(|_, active| now < active.last_ms + RETENTION_MS);
        if self.changes.len() < self.changes.capacity() / 4 || self.changes.is_empty() {
            self.changes.shrink_to_fit();
        }
    }

    /// Drops the oldest `count` changes, and raises the bounds from which the log is complete.
    fn drop_oldest(&mut self, count: usize) {
        for (_, room, change) in self.changes.drain(..count) {
            self.from = self.from.max(change.offset);
            if let Some(known) = self.rooms.get_mut(&room) {
                known.from = known.from.max(change.offset);
            }
        }
    }

    /// Returns the committed state of an entry that an uncommitted operation has changed.
    pub fn committed(&self, room: &StreamKey, key: &Key) -> Option<&Versioned> {
        let mut replaced = self.replaced.iter();
        let first = replaced.find(|replaced| replaced.key == *key && replaced.room == *room);
        first?.state.as_ref()
    }

    /// Returns the messages of a room that have stopped counting by uncommitted operations.
    pub fn uncounted(&self, room: &StreamKey) -> Vec<Run> {
        let own = self
            .uncounted
            .iter()
            .filter(|uncounted| uncounted.room == *room);
        own.flat_map(|uncounted| &uncounted.runs).copied().collect()
    }

    /// Returns the committed number of a room's members, if an uncommitted operation may have
    /// changed it.
    pub fn committed_members(&self, room: &StreamKey) -> Option<usize> {
        let first = self.replaced.iter().find(|replaced| replaced.room == *room);
        first.map(|replaced| replaced.members)
    }

    /// Returns the changes of a room after one offset and up to another, or `None` if some may be
    /// forgotten.
    pub fn between(
        &self,
        room: &StreamKey,
        after: Offset,
        through: Offset,
    ) -> Option<Vec<MemberChange>> {
        let first = self
            .changes
            .partition_point(|(.., change)| change.offset <= after);
        let later = self.changes.range(first..);
        let within = later.take_while(|(.., change)| change.offset <= through);
        let own = within.filter(|(_, of, _)| of == room);
        let from = self.rooms.get(room).map_or(self.from, |active| active.from);
        (after >= from.min(self.from)).then(|| own.map(|(.., change)| change.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use ringpost_base::id::RoomName;
    use ringpost_chat::EpochId;

    use super::*;

    /// Returns the number of changes that readers get for a removal which the owner of an empty
    /// replica makes.
    fn changes_for(key: Key, is_after_loss: bool) -> Option<usize> {
        let room = StreamKey::Room(RoomName::new("r").unwrap());
        let mut replica = PartitionLog::new(&Arc::default());
        replica.open(EpochId::numbered(2), is_after_loss);
        let removal = Operation::Put {
            stream: room.clone(),
            key,
            state: Versioned::leaving(Version(1)),
            through: 0,
        };
        let mut log = MemberLog::new(0);
        log.note(0, &replica, &removal);
        log.between(&room, 0, 1).map(|changes| changes.len())
    }

    #[test]
    fn reports_removals_of_unknown_members_after_a_loss() {
        let member = Key::Member(UserId::new("ann").unwrap());
        assert_eq!(changes_for(member.clone(), false), Some(0));
        assert_eq!(changes_for(member, true), Some(1));
        assert_eq!(changes_for(Key::Members, false), Some(0));
        assert_eq!(changes_for(Key::Members, true), None);
    }
}
