//! What clients and backends ask and learn about conversations: changes of members, and the lists of members and of rooms.

use std::cmp::Reverse;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_chat::{Data, MEMBER_DATA_BYTES_MAX, Permissions, Position, Prefs, Version};

use super::message::StoredMessage;

/// Maximum number of users in one change of members, and of the entries in one page of members or rooms.
pub const ENTRIES_MAX: u32 = 1000;
/// Maximum number of rooms that a client can request by name.
pub const NAMED_ROOMS_MAX: u32 = 100;
/// A page of rooms or members ends when its last messages and its data have this many bytes together.
pub const LIST_BYTES: usize = 512 * 1024;
/// About the size of a member in JSON without its name and its data, in bytes.
const MEMBER_BYTES: usize = 98;
/// About the size of a room in JSON without its name, its data and its last message, in bytes.
const ROOM_BYTES: usize = 245;
/// About the size of the field `start` in JSON, in bytes.
pub(super) const START_BYTES: usize = 50;

/// What a member may do and see. For a user who is already a member, `None` keeps the present value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberOptions {
    /// Whether the member may send. Default for a new member: [`Permissions::ReadWrite`].
    pub permissions: Option<Permissions>,
    /// Whether the member sees the messages from before its membership. Default for a new member: true.
    pub history: Option<bool>,
    /// What all members learn about this one, such as a name: at most 1 KiB. It replaces the present data as a whole.
    pub data: Option<Data>,
}

/// Users to add to a room and to remove from it, in one step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberUpdate {
    add: Vec<UserId>,
    remove: Vec<UserId>,
    options: MemberOptions,
}

impl MemberUpdate {
    /// Checks the users. `options` apply to all in `add`. A user who is twice in one list counts once.
    ///
    /// # Errors
    /// [`ErrorCode::TooLarge`] for more than 1,000 users, or too much data. [`ErrorCode::BadRequest`] if a user is in both lists, or
    /// an anonymous client is to be added.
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
                "{user} cannot be a member: the id is reserved for anonymous clients or for backends"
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

    /// Returns what the added users may do and see.
    pub fn options(&self) -> &MemberOptions {
        &self.options
    }
}

/// Returns the name of rights in JSON.
pub const fn name_of(permissions: Permissions) -> &'static str {
    match permissions {
        Permissions::Read => "r",
        Permissions::ReadWrite => "rw",
    }
}

/// A member of a room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The member's id.
    pub user: UserId,
    /// Whether the member may send.
    pub permissions: Permissions,
    /// The member has read the messages up to here.
    pub read: Position,
    /// What a backend has said about the member.
    pub data: Data,
}

/// A page of the members of a room, ordered by user id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberPage {
    /// Number of members on all pages.
    pub count: u64,
    /// The members of this page.
    pub members: Vec<Member>,
    /// True if another page follows.
    pub more: bool,
}

impl MemberPage {
    /// Returns the user after whom the next page begins, if there is one.
    pub fn next(&self) -> Option<&UserId> {
        self.members
            .last()
            .filter(|_| self.more)
            .map(|member| &member.user)
    }

    /// Returns about the size of the page in JSON, in bytes.
    pub fn size(&self) -> usize {
        let each = self.members.iter();
        each.map(|member| MEMBER_BYTES + member.user.as_str().len() + member.data.size())
            .sum()
    }
}

/// Selects a page of the members of a room.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembersQuery {
    /// The last user of the page before.
    pub after: Option<UserId>,
    /// Maximum number of members, 1 to 1,000. Default: 1,000.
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

/// The sort key of a room list: when a room's last message was sent or, if the member sees none,
/// when the member was added. The version breaks ties within a millisecond.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Recency {
    /// In milliseconds since the Unix epoch.
    pub ts_ms: u64,
    /// The version that the owner gave the message.
    pub version: Version,
}

impl From<Version> for Recency {
    fn from(version: Version) -> Self {
        let ts_ms = version.unix_ms();
        Self { ts_ms, version }
    }
}

/// A cursor into a room list, which starts with the most recent room. It is opaque to clients.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoomCursor {
    last: Reverse<Recency>,
    room: RoomName,
}

impl RoomCursor {
    /// Returns the cursor of a room.
    pub fn new(room: RoomName, recency: Recency) -> Self {
        let last = Reverse(recency);
        Self { last, room }
    }

    /// Returns the room at this cursor.
    pub fn room(&self) -> &RoomName {
        &self.room
    }

    /// Reads the text that [`fmt::Display`] has written. Returns `None` for any other.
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

impl fmt::Display for RoomCursor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Recency { ts_ms, version } = self.last.0;
        let (ts_ms, version) = (ts_ms.to_be_bytes(), version.0.to_be_bytes());
        let bytes = [&ts_ms, &version, self.room.as_str().as_bytes()].concat();
        f.write_str(&URL_SAFE_NO_PAD.encode(bytes))
    }
}

/// The explanation for an `after` that [`RoomCursor::parse`] refuses.
pub const NOT_A_CURSOR: &str = "`after` must be the `next` of an earlier page";

/// Selects a page of the rooms of a user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RoomsQuery {
    /// The `next` of the page before.
    pub after: Option<RoomCursor>,
    /// Maximum number of rooms, 1 to 1,000. Default: 50.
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

/// The rows of a room list that a request asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoomSelection {
    /// One page. The owners of all the user's rooms are consulted, to sort and count them.
    Page(RoomsQuery),
    /// Up to [`NAMED_ROOMS_MAX`] distinct rooms. Only their owners are consulted.
    Named(Vec<RoomName>),
}

impl From<RoomsQuery> for RoomSelection {
    fn from(query: RoomsQuery) -> Self {
        Self::Page(query)
    }
}

/// A room as one of its members sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conversation {
    /// The name of the room.
    pub room: RoomName,
    /// Whether the member may send.
    pub permissions: Permissions,
    /// Number of messages after `read`, also those that are no longer stored.
    pub unread: u64,
    /// Number of those that mention the member.
    pub mentions: u64,
    /// The data of the room, such as its title.
    pub data: Data,
    /// The member's own settings.
    pub prefs: Prefs,
    /// The member has read the messages up to here.
    pub read: Position,
    /// The end of the room's stream when the list was made. The other fields describe the room at this position.
    pub top: Position,
    /// The session that asked receives the messages after this position. `None` until it listens to the room, and for a backend.
    pub start: Option<Position>,
    /// When the user became a member, in milliseconds since the Unix epoch.
    pub added_ts_ms: u64,
    /// A preview of the last message that is not silent, unless the member may see none. Its body
    /// has at most 512 bytes.
    pub last: Option<StoredMessage>,
}

/// A page of the rooms of a user.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Conversations {
    /// Number of unread messages in the rooms of all pages, as far as the user's settings for each room count them.
    pub unread: u64,
    /// The rooms of this page, the most recent first.
    pub rooms: Vec<Conversation>,
    /// The `after` of the next page, if there is one.
    pub next: Option<RoomCursor>,
    /// The rooms whose owners have not answered, sorted. They are on no page, and do not count in `unread`.
    pub unavailable: Vec<RoomName>,
}

impl Conversations {
    /// Returns about the size of the page in JSON, in bytes.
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
                + conversation.data.size()
                + conversation.prefs.data.size()
                + last
        });
        let names = self.unavailable.iter().map(|room| room.as_str().len() + 3);
        rooms.chain(names).sum()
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
    fn an_update_names_each_user_once_and_no_anonymous_client() {
        assert_eq!(update(&["b", "a", "b"], &[]), update(&["a", "b"], &[]));
        assert_eq!(update(&["a"], &["c", "a"]), Err(ErrorCode::BadRequest));
        assert_eq!(update(&["~anon-1"], &[]), Err(ErrorCode::BadRequest));
        assert!(update(&["a"; 999], &["b"]).is_ok());
        assert_eq!(update(&["a"; 1000], &["b"]), Err(ErrorCode::TooLarge));
    }

    #[test]
    fn cursors_sort_the_newest_first_and_survive_their_text() {
        let at = |room, ts_ms, version| {
            let version = Version(version);
            RoomCursor::new(RoomName::new(room).unwrap(), Recency { ts_ms, version })
        };
        let all = [
            at("z", 9, 1),
            at("y & ü", 8, 7),
            at("x", 8, 6),
            at("a", 0, 0),
            at("b", 0, 0),
        ];
        assert!(all.is_sorted());
        for cursor in all {
            assert_eq!(RoomCursor::parse(&cursor.to_string()), Some(cursor));
        }
        for wrong in ["", "lobby", "ticket:42", &"A".repeat(22)] {
            assert_eq!(RoomCursor::parse(wrong), None, "{wrong}");
        }
    }
}
