//! The archive query for a user's passive rooms, and its result.

use ringpost_common::id::{RoomName, UserId};
use ringpost_common::rpc::{bounded_list, safe_integer};
use serde::{Deserialize, Serialize};

use crate::model::record::MessageRecord;
use crate::model::row::Row;
use crate::model::version::Version;

/// A room's place in a room list. Lists are sorted by descending time and version, and then by
/// ascending name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListKey {
    /// See [`ListRow::recency_ms`](crate::ListRow::recency_ms).
    #[serde(deserialize_with = "safe_integer")]
    pub recency_ms: u64,
    pub recency_version: Version,
    pub room: RoomName,
}

/// Selects some of a user's passive rooms.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ListSelection {
    /// The first `limit` rooms after a key.
    Page {
        after: Option<ListKey>,
        limit: u32,
    },
    Named(#[serde(deserialize_with = "bounded_list")] Vec<RoomName>),
}

/// A query for a user's memberships in the archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListQuery {
    pub user: UserId,
    pub selection: ListSelection,
    /// Leave out [`ListedRoom::data`] and [`ListedRoom::last`].
    pub is_brief: bool,
    /// The rooms in the user's index. All parts of the result exclude them.
    pub active: Vec<RoomName>,
    /// Memberships up to this version have been erased, whether or not the archive knows yet.
    pub erased: Version,
}

/// The result of a [`ListQuery`]. For a selection by name, it covers only the named rooms.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArchivedList {
    /// The rooms in which the user is a member, but has no list row.
    pub unlisted: Vec<RoomName>,
    /// The selected rooms, in list order. A size limit may end them early.
    pub rooms: Vec<ListedRoom>,
    /// Whether more list rows follow `rooms`, which is then not empty.
    pub has_more: bool,
    /// The sum of `alerting` over all list rows, including those on other pages.
    pub unread: u64,
}

/// A [`ListRow`](crate::ListRow), with the content that it refers to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedRoom {
    pub key: ListKey,
    pub alerting: u64,
    pub summary: Vec<u8>,
    /// The room's row in the [`RoomData`](crate::features::room_data::RoomData) table.
    pub data: Option<Row>,
    /// The message at the list row's `last_offset`, unless it has been removed.
    pub last: Option<MessageRecord>,
}
