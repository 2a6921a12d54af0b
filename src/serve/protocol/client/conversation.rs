//! Request and response types for conversations (rooms with members): membership updates, member
//! lists and room lists. Both the client protocols and the backend API use them.

use std::cmp::Reverse;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
pub use ringpost_chat::features::members::{
    ENTRIES_MAX, LIST_BYTES, Member, MemberPage, MembersQuery,
};
pub use ringpost_chat::features::summary::Recency;
use ringpost_chat::{Data, ListKey, MEMBER_DATA_BYTES_MAX, Permissions, Position, Prefs, Version};
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use utoipa::ToSchema;

use super::json::schemas;
use super::message::StoredMessage;

/// Maximum number of rooms that a client can request by name.
pub const NAMED_ROOMS_MAX: u32 = 100;
/// Tags and their sums are less than this, so that JavaScript can add two of them exactly.
pub const TAG_MODULUS: u64 = 1 << 48;
/// Maximum number of buckets in a comparison.
pub const BUCKETS_MAX: usize = 1024;
/// Approximate JSON size of a tag, with its key.
const TAG_BYTES: usize = 22;
/// Approximate JSON size of a room, excluding its name, data and last message.
const ROOM_BYTES: usize = 245;
/// Approximate JSON size of the `start` field.
pub(super) const START_BYTES: usize = 50;

/// The options for one membership.
#[derive(Debug, Clone, Default, PartialEq, Eq, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MemberOptions {
    /// The member's permissions. If omitted, an existing member is unchanged and a new member gets
    /// `rw`.
    pub permissions: Option<Permissions>,
    /// Set to false to hide messages from before the user became a member. If omitted, an existing
    /// member is unchanged and a new member sees all history.
    pub history: Option<bool>,
    /// Data that all members can see, such as a display name. Limited to 1 KiB. Replaces the
    /// existing data entirely, or leaves it unchanged if omitted.
    pub data: Option<Data>,
}

/// A set of users to add to and remove from a room in a single step.
#[derive(Debug, Clone, PartialEq, Eq, ToSchema)]
#[schema(description = "A bulk membership update. At least one of `add` and `remove` is required.")]
#[serde(deny_unknown_fields)]
pub struct MemberUpdate {
    /// The users to add. `permissions`, `history` and `data` apply to all of them.
    #[schema(value_type = Option<Vec<schemas::Name>>, max_items = 1000)]
    add: Vec<UserId>,
    /// The users to remove. Must not overlap with `add`.
    #[schema(value_type = Option<Vec<schemas::Name>>, max_items = 1000)]
    remove: Vec<UserId>,
    // The server appends these fields to the schema.
    #[schema(ignore)]
    options: MemberOptions,
}

impl MemberUpdate {
    /// Creates an update. `options` applies to every user in `add`. Duplicates within a list are
    /// ignored.
    ///
    /// # Errors
    ///
    /// Returns [`ErrorCode::TooLarge`] if there are more than 1,000 users or the member data is too
    /// large. Returns [`ErrorCode::BadRequest`] if a user is in both lists, or if `add` contains a
    /// reserved ID such as an anonymous client's.
    pub fn new(
        mut add: Vec<UserId>,
        mut remove: Vec<UserId>,
        options: MemberOptions,
    ) -> Result<Self, Rejection> {
        if add.len() + remove.len() > ENTRIES_MAX as usize {
            let message = format!("at most {ENTRIES_MAX} users in one request");
            return Err(Rejection::new(ErrorCode::TooLarge, message));
        }
        if options
            .data
            .as_ref()
            .is_some_and(|data| data.size() > MEMBER_DATA_BYTES_MAX)
        {
            let message =
                format!("the `data` of a member may have at most {MEMBER_DATA_BYTES_MAX} bytes");
            return Err(Rejection::new(ErrorCode::TooLarge, message));
        }
        for users in [&mut add, &mut remove] {
            users.sort_unstable();
            users.dedup();
        }
        let bad = |message| Err(Rejection::new(ErrorCode::BadRequest, message));
        if let Some(user) = add.iter().find(|user| user.is_reserved()) {
            return bad(format!(
                "{user} cannot be a member: the ID is reserved for anonymous clients or backends"
            ));
        }
        if let Some(user) = add.iter().find(|user| remove.binary_search(user).is_ok()) {
            return bad(format!("{user} is in both `add` and `remove`"));
        }
        Ok(Self {
            add,
            remove,
            options,
        })
    }

    /// Returns the users to add, sorted.
    pub fn added(&self) -> &[UserId] {
        &self.add
    }

    /// Returns the users to remove, sorted.
    pub fn removed(&self) -> &[UserId] {
        &self.remove
    }

    /// Returns the options for the added users.
    pub fn options(&self) -> &MemberOptions {
        &self.options
    }
}

/// An opaque cursor into a room list. Cursors sort the most recent room first.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoomCursor {
    last: Reverse<Recency>,
    room: RoomName,
}

impl RoomCursor {
    /// Creates a cursor that points at `room`.
    pub fn new(room: RoomName, recency: Recency) -> Self {
        let last = Reverse(recency);
        Self { last, room }
    }

    /// Returns the room at this cursor.
    pub fn room(&self) -> &RoomName {
        &self.room
    }

    /// Parses a cursor from its [`fmt::Display`] form. Returns `None` for any other text.
    pub fn parse(text: &str) -> Option<Self> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (ts_ms, rest) = bytes.split_first_chunk()?;
        let (version, room) = rest.split_first_chunk()?;
        let last = Recency {
            ts_ms: u64::from_be_bytes(*ts_ms),
            version: Version(u64::from_be_bytes(*version)),
        };
        let room = RoomName::new(std::str::from_utf8(room).ok()?).ok()?;
        Some(Self::new(room, last))
    }
}

impl From<ListKey> for RoomCursor {
    fn from(key: ListKey) -> Self {
        let recency = Recency {
            ts_ms: key.recency_ms,
            version: key.recency_version,
        };
        Self::new(key.room, recency)
    }
}

impl From<RoomCursor> for ListKey {
    fn from(RoomCursor { last, room }: RoomCursor) -> Self {
        // A client can forge a cursor, and peers reject numbers of more than 53 bits.
        let safe = |number: u64| number.min((1 << 53) - 1);
        Self {
            recency_ms: safe(last.0.ts_ms),
            recency_version: Version(safe(last.0.version.0)),
            room,
        }
    }
}

impl fmt::Display for RoomCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Recency { ts_ms, version } = self.last.0;
        let ts_ms = ts_ms.to_be_bytes();
        let version = version.0.to_be_bytes();
        let bytes = [&ts_ms, &version, self.room.as_str().as_bytes()].concat();
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

/// The error message for an `after` value that [`RoomCursor::parse`] rejects.
pub const NOT_A_CURSOR: &str = "`after` must be the `next` of an earlier page";

/// Selects a page of a user's room list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoomsQuery {
    /// The `next` cursor from the previous page.
    pub after: Option<RoomCursor>,
    /// The maximum number of rooms, from 1 to 1,000. Defaults to 50.
    pub limit: u32,
}

impl Default for RoomsQuery {
    fn default() -> Self {
        Self {
            after: None,
            limit: 50,
        }
    }
}

/// The part of a room list that a request selects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoomSelection {
    /// One page. Sorting and counting requires querying the owners of the user's active rooms.
    Page(RoomsQuery),
    /// Up to [`NAMED_ROOMS_MAX`] distinct rooms. Only their owners are queried.
    Named(Vec<RoomName>),
    /// The [`Difference`] from the rooms that the client knows, or the first page if that is too
    /// large or the archive is unavailable.
    Changed {
        /// For each of 1 to [`BUCKETS_MAX`] buckets, the sum of the client's tags in it.
        sums: Vec<u64>,
        /// The size of that first page.
        limit: u32,
    },
}

impl RoomSelection {
    /// Returns the maximum number of rooms in the reply.
    pub fn limit(&self) -> usize {
        match self {
            Self::Page(RoomsQuery { limit, .. }) | Self::Changed { limit, .. } => *limit as usize,
            Self::Named(rooms) => rooms.len(),
        }
    }
}

/// The buckets in which a client's tags are out of date.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Difference {
    /// The indexes of the buckets.
    pub buckets: Vec<usize>,
    /// The rooms that are now in them, with their tags.
    pub tags: Vec<(RoomName, u64)>,
}

impl Difference {
    /// Returns the approximate JSON size, in bytes.
    pub fn size(&self) -> usize {
        let names = self.tags.iter().map(|(room, _)| room.as_str().len());
        names.sum::<usize>() + self.tags.len() * TAG_BYTES + self.buckets.len() * 5
    }
}

impl From<RoomsQuery> for RoomSelection {
    fn from(query: RoomsQuery) -> Self {
        Self::Page(query)
    }
}

/// A room from the perspective of one of its members.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conversation {
    /// The room name.
    pub room: RoomName,
    /// Whether the member may send.
    pub permissions: Permissions,
    /// The number of messages after `read`, including any that are no longer stored.
    pub unread: u64,
    /// The number of unread messages that mention the member.
    pub mentions: u64,
    /// The room's data, such as its title.
    pub data: Data,
    /// The member's private preferences for the room.
    pub prefs: Prefs,
    /// The member's read position.
    pub read: Position,
    /// The end of the room's stream when the list was built. The other fields describe the room as
    /// of this position.
    pub top: Position,
    /// The position after which the requesting session receives live messages. `None` for a
    /// backend, or if the session is not yet subscribed to the room.
    pub start: Option<Position>,
    /// A hash of the other fields, if a client has asked for it.
    pub tag: Option<u64>,
    /// When the user became a member, in milliseconds since the Unix epoch.
    pub added_ts_ms: u64,
    /// A preview of the last non-silent message, with a body of at most 512 bytes. `None` if the
    /// member cannot see any.
    pub last: Option<StoredMessage>,
}

/// A page of a user's room list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Conversations {
    /// The total number of unread messages across all pages, subject to the user's preferences for
    /// each room.
    pub unread: u64,
    /// The rooms on this page, most recent first.
    pub rooms: Vec<Conversation>,
    /// The cursor for the next page, if there is one.
    pub next: Option<RoomCursor>,
    /// The rooms whose owners did not respond, sorted by name. They are excluded from all pages and
    /// from `unread`.
    pub unavailable: Vec<RoomName>,
    /// Whether passive rooms may be missing from all pages and from `unread`, because the archive
    /// is unavailable.
    pub is_partial: bool,
    /// The result of a client's comparison, which replaces `rooms`.
    pub difference: Option<Difference>,
}

impl Conversations {
    /// Returns the approximate JSON size of the page, in bytes.
    pub fn size(&self) -> usize {
        let rooms = self.rooms.iter().map(|conversation| {
            let stream = StreamKey::Room(conversation.room.clone());
            let last = conversation
                .last
                .as_ref()
                .map_or(0, |last| last.size(&stream));
            ROOM_BYTES
                + conversation.room.as_str().len()
                + conversation.start.map_or(0, |_| START_BYTES)
                + conversation.tag.map_or(0, |_| TAG_BYTES)
                + conversation.data.size()
                + conversation.prefs.data.size()
                + last
        });
        let names = self.unavailable.iter().map(|room| room.as_str().len() + 3);
        let difference = self.difference.as_ref().map(Difference::size);
        rooms.chain(names).chain(difference).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn update(add: &[&str], remove: &[&str]) -> Result<MemberUpdate, ErrorCode> {
        let users = |names: &[&str]| {
            names
                .iter()
                .map(|name| UserId::new(name).unwrap())
                .collect()
        };
        let update = MemberUpdate::new(users(add), users(remove), MemberOptions::default());
        update.map_err(|rejection| rejection.code)
    }

    #[test]
    fn updates_are_deduplicated_and_validated() {
        assert_eq!(update(&["b", "a", "b"], &[]), update(&["a", "b"], &[]));
        assert_eq!(update(&["a"], &["c", "a"]), Err(ErrorCode::BadRequest));
        assert_eq!(update(&["~anon-1"], &[]), Err(ErrorCode::BadRequest));
        assert!(update(&["a"; 999], &["b"]).is_ok());
        assert_eq!(update(&["a"; 1000], &["b"]), Err(ErrorCode::TooLarge));
    }

    #[test]
    fn cursors_sort_newest_first_and_round_trip() {
        let at = |room, ts_ms, version| {
            let version = Version(version);
            RoomCursor::new(RoomName::new(room).unwrap(), Recency { ts_ms, version })
        };
        let cursors = [
            at("z", 9, 1),
            at("y & ü", 8, 7),
            at("x", 8, 6),
            at("a", 0, 0),
            at("b", 0, 0),
        ];
        assert!(cursors.is_sorted());
        for cursor in cursors {
            assert_eq!(RoomCursor::parse(&cursor.to_string()), Some(cursor));
        }
        for invalid in ["", "lobby", "ticket:42", &"A".repeat(22)] {
            assert_eq!(RoomCursor::parse(invalid), None, "{invalid}");
        }
    }
}
