//! [`Conversation`], the committed members of a room.

use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_replication::{Offset, Position};

use crate::model::{Key, Membership, MembershipRecord, Version, membership, record};
use crate::state::Replica;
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

    /// Returns whether the room is a conversation, with or without members.
    pub fn exists(&self) -> bool {
        let undo = &self.view.owner.undo;
        if undo.has_replaced(&self.room, &Key::Tally) {
            let tally = undo.committed(&self.room, &Key::Tally);
            tally.is_some_and(|tally| !tally.value.is_tombstone())
        } else {
            self.view.replica.rows().is_conversation(&self.room)
        }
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

    /// Returns whether the user is known not to be a member. A missing row does not prove that
    /// while the owner [may have lost it](may_have_lost_members).
    pub fn is_removed(&self, user: &UserId) -> bool {
        let state = self.view.row(&self.room, &Key::Member(user.clone()));
        let is_known =
            state.is_some() || self.erased().is_some() || !may_have_lost_members(self.view.replica);
        is_known && self.member(user).is_none()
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

/// Returns whether a session's membership can be missing from a replica only because it was lost.
///
/// That is so until the partition first deletes something without a trace, counting from its latest
/// loss. From then on, a missing row may be an expired tombstone. It must then mean "not a member",
/// or a session whose node has missed a removal would keep its access.
pub fn may_have_lost_members(replica: &Replica) -> bool {
    replica.expired().offset < replica.history().first_after_loss().max(1)
}
