//! [`Conversation`], the committed members of a room.

use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_replication::{Offset, Position};

use crate::model::{Key, Membership, MembershipRecord, Version, membership, record};
use crate::transaction::{MemberChange, View};

/// The committed members of a room that this node serves. The room may have none.
#[derive(Debug, Clone)]
pub struct Conversation<'a> {
    pub room: StreamKey,
    pub view: View<'a>,
}

impl<'a> Conversation<'a> {
    pub fn new(view: View<'a>, room: &RoomName) -> Self {
        let room = StreamKey::Room(room.clone());
        Self { room, view }
    }

    /// Like [`Self::new`], but returns `None` unless the stream is a room that has or had members.
    pub fn of(view: View<'a>, stream: &StreamKey) -> Option<Self> {
        let is_conversation = stream.is_room() && view.replica.rows().members_changed(stream) > 0;
        is_conversation.then(|| Self {
            room: stream.clone(),
            view,
        })
    }

    fn erased(&self) -> Option<Version> {
        self.view
            .row(&self.room, &Key::Members)
            .map(|tombstone| tombstone.version)
    }

    /// Returns the number of members.
    pub fn count(&self) -> usize {
        let committed = self.view.owner.undo.committed_members(&self.room);
        committed.unwrap_or_else(|| self.view.replica.rows().live(&self.room))
    }

    pub fn member(&self, user: &UserId) -> Option<Membership> {
        membership(
            self.view.row(&self.room, &Key::Member(user.clone())),
            self.erased(),
        )
    }

    /// Returns a user's stored membership and its version.
    pub fn record(&self, user: &UserId) -> Option<(&'a MembershipRecord, Version)> {
        record(
            self.view.row(&self.room, &Key::Member(user.clone())),
            self.erased(),
        )
    }

    /// Returns whether a tombstone shows that the user is not a member. A missing membership does
    /// not prove that, because the owner may have lost it.
    pub fn is_removed(&self, user: &UserId) -> bool {
        let state = self.view.row(&self.room, &Key::Member(user.clone()));
        (state.is_some() || self.erased().is_some()) && self.member(user).is_none()
    }

    /// Returns the position just before the first message that is newer than `version`, or the
    /// latest position if there is none.
    pub fn start_after(&self, version: Version) -> Position {
        let entries = self.view.replica.stream(&self.room).into_iter();
        let newest_first = entries
            .flat_map(|stream| stream.through(self.view.committed))
            .rev();
        // Versions increase with offsets, except among restored messages.
        let recent =
            newest_first.take_while(|entry| entry.version > version || entry.is_restored());
        let first = recent.filter(|entry| entry.version > version).last();
        self.view
            .position(first.map_or(self.view.committed, |entry| entry.offset - 1))
    }

    /// Returns whether the room may have dropped messages that are newer than `version`. The
    /// versions of dropped messages are not kept, so this is a heuristic: the room has newer
    /// messages, and has dropped one since the last older message.
    pub fn may_have_dropped_after(&self, version: Version) -> bool {
        let entries = self.view.replica.stream(&self.room).into_iter();
        let mut newest_first = entries
            .flat_map(|stream| stream.through(self.view.committed))
            .rev()
            .peekable();
        let has_later = newest_first
            .peek()
            .is_some_and(|entry| entry.version > version);
        let earlier = newest_first.find(|entry| entry.version <= version);
        has_later
            && self.view.replica.streams().last_dropped(&self.room)
                > earlier.map_or(0, |entry| entry.offset)
    }

    /// Returns the members in name order, starting after `after`.
    pub fn members(&self, after: Option<&UserId>) -> impl Iterator<Item = (&UserId, Membership)> {
        let after = after.map_or(Key::Members, |user| Key::Member(user.clone()));
        let erased = self.erased();
        self.view
            .rows(&self.room, &after)
            .filter_map(move |(key, state)| match key {
                Key::Member(user) => Some((user, membership(Some(state), erased)?)),
                _ => None,
            })
    }

    /// Returns the membership changes in `(after, through]`, in order. If there are none, this
    /// costs one lookup.
    ///
    /// Returns `None` if the log no longer has them: after 5 s, after thousands of other changes,
    /// or if a previous owner made them. The caller must then recheck all its members.
    pub fn changes(&self, after: Offset, through: Offset) -> Option<Vec<MemberChange>> {
        if self.view.replica.rows().members_changed(&self.room) <= after {
            return Some(Vec::new());
        }
        self.view
            .owner
            .member_log
            .between(&self.room, after, through.min(self.view.committed))
    }
}
