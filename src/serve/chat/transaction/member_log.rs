//! The owner's short-lived log of membership changes, which are delivered to live readers along
//! with the room's messages.

use std::collections::{BTreeMap, VecDeque};

use ringpost_common::id::{StreamKey, UserId};
use ringpost_replication::{Millis, Offset};

use crate::model::{Key, Operation, Prefs, Row, Value, Versioned, membership, record};
use crate::state::Replica;

/// How long a change is kept. A reader that lags further behind must recheck all its members.
const RETENTION_MS: Millis = 5000;
/// Maximum number of changes per partition. When the log is full, the oldest change is dropped.
const CHANGES_MAX: usize = 4096;

/// A change to a room's members or tables, as delivered to the room's readers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberChange {
    /// Not unique, because one operation can change many members.
    pub offset: Offset,
    /// The member, or [`UserId::backend`] for [`MemberChangeKind::Row`].
    pub user: UserId,
    pub kind: MemberChangeKind,
}

impl MemberChange {
    /// Returns the approximate size in a queue or batch, in bytes.
    pub fn size(&self) -> usize {
        let data = match &self.kind {
            MemberChangeKind::Prefs(prefs) => prefs.data.size(),
            MemberChangeKind::Row(row) => row.state.value.size(),
            _ => 0,
        };
        size_of::<Self>() + self.user.as_str().len() + data
    }
}

/// What has changed. Nothing is logged for a member's own message, or for a retry that has no
/// effect.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberChangeKind {
    /// The user became a member.
    Added,
    /// The member's permissions or visible history changed.
    Permissions,
    /// The membership ended.
    Removed,
    /// A warning that the message at this offset was changed after the member's removal. It is
    /// never logged, but derived from [`Self::Removed`] for each delivery.
    RemovedLater,
    /// A request or a restore moved the read position to this offset.
    Read(Offset),
    /// The member's data changed, or its history was hidden or revealed. Member lists are stale.
    Data,
    /// The member's settings changed to these.
    Prefs(Prefs),
    /// A row of one of the room's [tables](crate::Table) was written or deleted.
    Row(Box<Row>),
}

/// A room whose members or tables changed recently.
#[derive(Debug)]
struct ActiveRoom {
    /// The log has all of the room's changes after this offset.
    from: Offset,
    last_ms: Millis,
}

/// The recent membership changes of one partition. The log is not replicated.
#[derive(Debug)]
pub(crate) struct MemberLog {
    /// Oldest first, and at most [`CHANGES_MAX`].
    changes: VecDeque<(Millis, StreamKey, MemberChange)>,
    /// The log has all changes after this offset.
    from: Offset,
    /// Per-room bounds, because the readers of a quiet room can be behind `from` without having
    /// missed anything. At most [`CHANGES_MAX`] rooms are tracked, and the rest use `from`.
    rooms: BTreeMap<StreamKey, ActiveRoom>,
}

impl MemberLog {
    /// Creates a log that starts after the operation at `from`.
    pub fn new(from: Offset) -> Self {
        Self {
            changes: VecDeque::new(),
            from,
            rooms: BTreeMap::new(),
        }
    }

    /// Returns whether [`Self::expire`] has nothing left to remove.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.rooms.is_empty()
    }

    /// Records the changes that an operation is about to make to `replica`.
    pub fn record(&mut self, now: Millis, replica: &Replica, operation: &Operation) {
        if let Operation::Put {
            stream,
            key: key @ (Key::Member(_) | Key::Members | Key::Table(_)),
            state,
            ..
        } = operation
            && stream.is_room()
        {
            self.record_put(now, replica, stream, key, state);
        }
        if let Operation::MarkRead { stream, members } = operation {
            for (user, state) in members {
                self.record_put(now, replica, stream, &Key::Member(user.clone()), state);
            }
        }
        if let Operation::Activate(activation) = operation {
            // Readers stay subscribed to a passive room, and their cursors may be very old.
            let from = activation.members_changed.unwrap_or_else(|| {
                self.from = replica.end() + 1;
                self.from
            });
            self.rooms.remove(&activation.room);
            if self.rooms.len() < CHANGES_MAX {
                self.rooms
                    .insert(activation.room.clone(), ActiveRoom { from, last_ms: now });
            }
        }
    }

    fn record_put(
        &mut self,
        now: Millis,
        replica: &Replica,
        room: &StreamKey,
        key: &Key,
        state: &Versioned,
    ) {
        let offset = replica.end() + 1;
        let erased = replica.rows().erased(room);
        if let Some(known) = self.rooms.get_mut(room) {
            known.last_ms = now;
        } else if self.rooms.len() < CHANGES_MAX {
            let from = replica.rows().members_changed(room);
            let last_ms = now;
            self.rooms
                .insert(room.clone(), ActiveRoom { from, last_ms });
        }
        // After data loss, sessions may still hold a membership that this replica lacks. They must
        // be told about its removal anyway.
        let may_lack_members = replica.history().has_loss();
        if *key == Key::Members && (may_lack_members || replica.rows().live(room) > CHANGES_MAX) {
            // A list of the removals would be incomplete, or long enough to evict the changes of
            // all other rooms. Raise `from` instead, which makes readers recheck all their members.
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
        if let Key::Table(_) = key {
            let row = Row {
                stream: room.clone(),
                key: key.clone(),
                state: state.clone(),
                offset,
            };
            add(&UserId::backend(), MemberChangeKind::Row(Box::new(row)));
            return;
        }
        let removed = MemberChangeKind::Removed;
        // The "all members" tombstone ends every membership that it covers.
        let Key::Member(user) = key else {
            for (key, before, _) in replica.rows().of(room, Some(&Key::Members)) {
                let ends = membership(Some(before), erased)
                    .filter(|member| member.version <= state.version);
                if let (Key::Member(user), Some(_)) = (key, ends) {
                    add(user, removed.clone());
                }
            }
            return;
        };
        match (
            replica.rows().member(room, user),
            membership(Some(state), erased),
        ) {
            (None, None) if may_lack_members && state.value == Value::Leaving => add(user, removed),
            (None, None) => {}
            (None, Some(_)) => add(user, MemberChangeKind::Added),
            (Some(_), None) => add(user, removed),
            (Some(before), Some(after)) => {
                let has_history_changed = before.visible_from() != after.visible_from();
                if before.permissions != after.permissions || has_history_changed {
                    add(user, MemberChangeKind::Permissions);
                }
                if after.read > before.read {
                    add(user, MemberChangeKind::Read(after.read));
                }
                let [before, after] = [replica.rows().get(room, key), Some(state)].map(|state| {
                    record(state, None).map_or_default(|(member, _)| member.details.clone())
                });
                if before.data != after.data || has_history_changed {
                    add(user, MemberChangeKind::Data);
                }
                if before.prefs != after.prefs {
                    add(user, MemberChangeKind::Prefs(after.prefs.clone()));
                }
            }
        }
    }

    /// Drops the changes that are older than [`RETENTION_MS`].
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

    /// Drops the oldest `count` changes, and advances the bounds after which the log is complete.
    fn drop_oldest(&mut self, count: usize) {
        for (_, room, change) in self.changes.drain(..count) {
            self.from = self.from.max(change.offset);
            if let Some(known) = self.rooms.get_mut(&room) {
                known.from = known.from.max(change.offset);
            }
        }
    }

    /// Returns a room's changes in `(after, through]`, or `None` if some may have been dropped.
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

    use ringpost_common::id::RoomName;
    use ringpost_replication::EpochId;

    use super::*;
    use crate::model::Version;

    /// Returns the number of changes that readers receive when a removal is applied to an empty
    /// replica.
    fn changes_for(key: Key, is_after_loss: bool) -> Option<usize> {
        let room = StreamKey::Room(RoomName::new("r").unwrap());
        let mut replica = Replica::new(&Arc::default());
        replica.open(EpochId::numbered(2), is_after_loss);
        let removal = Operation::Put {
            stream: room.clone(),
            key,
            state: Versioned::leaving(Version(1)),
            through: 0,
        };
        let mut log = MemberLog::new(0);
        log.record(0, &replica, &removal);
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
