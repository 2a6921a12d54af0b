//! A read-only view of a room's committed membership state, served by the room's owner.
//!
//! A replica applies operations before they commit, so the view consults the member log for the
//! values that uncommitted operations have overwritten.

use ringpost_base::id::{StreamKey, UserId};
use ringpost_chat::{
    Data, Details, Key, Membership, MembershipRecord, Offset, PartitionLog, Position, Served,
    Summary, Version, Versioned, Viewer, membership, record,
};

use super::member_log::{MemberChange, MemberLog};

/// A room that this node serves. It may have no members.
///
/// It shows only committed messages, changes and memberships. The exception is a removal of
/// messages: its tombstone takes them from the stream at once, so the last message of a summary may
/// be an older one, or none, before the tombstone is committed.
#[derive(Debug, Clone)]
pub struct Conversation<'a> {
    pub(super) room: StreamKey,
    pub(super) replica: &'a PartitionLog,
    pub(super) log: &'a MemberLog,
    /// Last offset that readers may see.
    pub committed: Offset,
}

impl Conversation<'_> {
    /// Returns the position that clients get for an offset.
    pub fn position(&self, offset: Offset) -> Position {
        self.replica.history().position(offset)
    }

    /// Returns the committed state of a keyed entry. If the replica has an uncommitted one, the
    /// member log has the state before it.
    fn state(&self, key: &Key) -> Option<&Versioned> {
        if self.replica.keyed_offset(&self.room, key) <= self.committed {
            self.replica.keyed(&self.room, key)
        } else {
            self.log.committed(&self.room, key)
        }
    }

    fn erased(&self) -> Option<Version> {
        self.state(&Key::Members).map(|tombstone| tombstone.version)
    }

    /// Returns the version of the last stored message up to an offset, or 0.
    pub fn version_at(&self, offset: Offset) -> Version {
        let last = self.replica.last_message(&self.room, offset);
        last.map_or_else(Version::default, |entry| entry.version)
    }

    /// Returns the number of members.
    pub fn count(&self) -> usize {
        let committed = self.log.committed_members(&self.room);
        committed.unwrap_or_else(|| self.replica.count_live(&self.room))
    }

    /// Returns a user's membership.
    pub fn member(&self, user: &UserId) -> Option<Membership> {
        membership(self.state(&Key::Member(user.clone())), self.erased())
    }

    /// Returns the data and the settings of a member.
    pub fn details(&self, user: &UserId) -> Option<&Details> {
        let (member, _) = record(self.state(&Key::Member(user.clone())), self.erased())?;
        Some(&member.details)
    }

    /// Returns the data of the room.
    pub fn data(&self) -> Data {
        Versioned::data(self.state(&Key::Data))
    }

    /// Returns the data of the room, if it was set after a version.
    pub fn data_after(&self, version: Version) -> Option<Data> {
        let state = self.state(&Key::Data)?;
        (state.version > version && !state.value.is_tombstone()).then(|| self.data())
    }

    /// Returns true if a tombstone says that the user is no member. A missing membership alone does
    /// not prove that, because the owner may have lost it.
    pub fn is_removed(&self, user: &UserId) -> bool {
        let state = self.state(&Key::Member(user.clone()));
        (state.is_some() || self.erased().is_some()) && self.member(user).is_none()
    }

    /// Returns the position before the first message whose version is after this one, or the last
    /// position.
    pub fn start_after(&self, version: Version) -> Position {
        let entries = self.replica.stream(&self.room).into_iter();
        let newest_first = entries
            .flat_map(|stream| stream.through(self.committed))
            .rev();
        // Versions rise with offsets, except for the messages that a restore has brought.
        let recent =
            newest_first.take_while(|entry| entry.version > version || entry.is_restored());
        let first = recent.filter(|entry| entry.version > version).last();
        self.position(first.map_or(self.committed, |entry| entry.offset - 1))
    }

    /// Returns true if the room may have dropped messages with a version after this one. The
    /// versions of dropped messages are not kept, so this is a guess: the room has later messages,
    /// and has dropped one after the last earlier message.
    pub fn may_have_dropped_after(&self, version: Version) -> bool {
        let entries = self.replica.stream(&self.room).into_iter();
        let mut newest_first = entries
            .flat_map(|stream| stream.through(self.committed))
            .rev()
            .peekable();
        let has_later = newest_first
            .peek()
            .is_some_and(|entry| entry.version > version);
        let earlier = newest_first.find(|entry| entry.version <= version);
        has_later && self.replica.last_dropped(&self.room) > earlier.map_or(0, |entry| entry.offset)
    }

    /// Returns the members by name, from the first one or from the one that follows `after`.
    pub fn members(&self, after: Option<&UserId>) -> impl Iterator<Item = (&UserId, Membership)> {
        let after = after.map_or(Key::Members, |user| Key::Member(user.clone()));
        let entries = self.replica.keyed_of(&self.room, Some(&after));
        let erased = self.erased();
        entries.filter_map(move |(key, state, offset)| {
            let Key::Member(user) = key else {
                return None;
            };
            let state = Some(state).filter(|_| offset <= self.committed);
            let state = state.or_else(|| self.log.committed(&self.room, key));
            Some((user, membership(state, erased)?))
        })
    }

    /// Returns the number of committed messages that a member has not read, and of those that
    /// mention it.
    fn unread(&self, user: &UserId, member: &MembershipRecord) -> (u64, u64) {
        let Some(tally) = self.replica.tally(&self.room) else {
            return (0, 0);
        };
        // Messages whose delete is not committed yet still count.
        let runs = self.log.uncounted(&self.room);
        let before = (!runs.is_empty()).then(|| tally.with_counted_again(runs));
        let tally = before.as_ref().unwrap_or(tally);
        let counter = self
            .replica
            .counter_for_one(tally, &self.room, member, self.committed);
        let unread = counter.unread(user, member);
        // The stream loses a message before its drop is committed. Only the latest membership has
        // that mention then. But a read that is not committed has taken mentions out of it, which
        // only the committed one still has.
        let latest = self
            .replica
            .member_record(&self.room, &Key::Member(user.clone()));
        let latest = latest.map_or(member, |(latest, _)| latest);
        let dropped = member.details.mentioned.union(&latest.details.mentioned);
        (unread, counter.mentions(user, member, &dropped).min(unread))
    }

    /// Returns what a member's list shows of this room, or `None` if the user is no member. It
    /// reads only the preview of the last message, however large that is.
    pub fn summary(&self, user: &UserId) -> Option<Summary> {
        let state = self.state(&Key::Member(user.clone()));
        let (record, _) = record(state, self.erased())?;
        let visible_from = membership(state, None)?.visible_from();
        let stream = self.replica.stream(&self.room);
        let last = stream.and_then(|stream| {
            stream
                .visible(visible_from, self.committed)
                .rfind(|entry| !entry.message.is_silent())
        });
        let (unread, mentions) = self.unread(user, record);
        let served = Served {
            replica: self.replica,
            stream,
            amendments: self.replica.amendments(&self.room),
            committed: self.committed,
            viewer: Viewer::default(),
        };
        Some(Summary {
            permissions: record.permissions,
            unread,
            mentions,
            data: self.data(),
            prefs: record.details.prefs.clone(),
            read: self.position(record.read),
            since: record.since,
            last: last.map(|entry| {
                (
                    self.position(entry.offset),
                    entry.preview(self.committed, user),
                )
            }),
            // This is the room's last change, not the partition's commit: a client compares it with
            // its own position to find the rooms that have news.
            top: self.position(served.top().max(record.read)),
        })
    }

    /// Returns the changes of members after one offset and up to another, in their order. If there
    /// are none, this takes one lookup. Returns `None` if the changes are no longer known: after 5
    /// s, after thousands of other changes, or if an earlier owner made them. The caller then has
    /// to check all its members again.
    pub fn changes(&self, after: Offset, through: Offset) -> Option<Vec<MemberChange>> {
        if self.replica.members_changed(&self.room) <= after {
            return Some(Vec::new());
        }
        self.log
            .between(&self.room, after, through.min(self.committed))
    }
}
