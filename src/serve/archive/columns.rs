//! Converts messages and rows to and from the column values that every database stores.
//!
//! An operator may have edited a table, and clients receive these texts byte for byte, so
//! everything that is read is validated.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};

use ringpost_base::util::raw_json::RawJson;
use ringpost_chat::features::room_data;
use ringpost_chat::{
    Count, EpochId, Key, Mentions, Message, MessageRecord, MessageState, Meta, OFFSET_END,
    Permissions, Position, Reactions, Row, Sender, Value, Version,
};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_protocol::client::is_request_id;
use ringpost_protocol::wire::Wire as _;
use serde::{Deserialize, Serialize};

use super::store::ArchiveError;

/// The `key` of the row that makes a room a conversation. See [`RowColumns::key`].
pub const TALLY_KEY: &str = "tally";
/// The `key` of the tombstone that removes a room's memberships.
pub const MEMBERS_KEY: &str = "members";
/// The `key` of the row with a room's data.
pub const ROOM_DATA_KEY: &str = "table:room_data\n";

/// A stored value that no node would have written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("an archive row is invalid; was it edited by hand?")]
pub struct InvalidRow;

impl From<InvalidRow> for ArchiveError {
    fn from(error: InvalidRow) -> Self {
        Self::Unavailable {
            kind: "invalid row".into(),
            reason: error.to_string(),
        }
    }
}

/// Converts a number for a 64-bit column. Only a limit that means "none" can be too large for one.
pub fn to_bigint(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

/// Reads an offset, version, time or count.
///
/// # Errors
///
/// Fails if it is negative, or too large for JavaScript.
pub fn from_bigint(number: i64) -> Result<u64, InvalidRow> {
    let number = u64::try_from(number).map_err(|_| InvalidRow)?;
    (number < OFFSET_END).then_some(number).ok_or(InvalidRow)
}

/// Reads a stream's [full name](StreamKey::full_name).
///
/// # Errors
///
/// Fails if it is not the name of a room or an inbox.
pub fn stream_key(full_name: &str) -> Result<StreamKey, InvalidRow> {
    let key = match full_name.split_once(':') {
        Some(("room", room)) => RoomName::new(room).map(StreamKey::Room),
        Some(("inbox", user)) => UserId::new(user).map(StreamKey::Inbox),
        _ => return Err(InvalidRow),
    };
    key.map_err(|_| InvalidRow)
}

/// Returns the lower bounds for the full names, user IDs and room names of the streams after
/// `after`. Inboxes sort before rooms, so there is no bound for users if `after` is a room.
pub fn names_after(after: Option<&StreamKey>) -> (String, Option<&str>, &str) {
    let full_name = after.map_or_default(StreamKey::full_name);
    match after {
        None => (full_name, Some(""), ""),
        Some(StreamKey::Inbox(user)) => (full_name, Some(user.as_str()), ""),
        Some(StreamKey::Room(room)) => (full_name, None, room.as_str()),
    }
}

/// Returns the key of a tombstone that a query has labeled with its `kind`.
///
/// # Errors
///
/// Fails if the kind is unknown, or `user` is invalid.
pub fn tombstone_key(kind: &str, user: &str) -> Result<Key, InvalidRow> {
    let user_id = || UserId::new(user).map_err(|_| InvalidRow);
    Ok(match kind {
        "messages" if user.is_empty() => Key::Messages,
        "messages" => Key::MessagesFrom(user_id()?),
        "member" => Key::Member(user_id()?),
        "sent" => Key::Sent,
        "rooms" => Key::Rooms,
        _ => return Err(InvalidRow),
    })
}

/// Returns a stream's name as a room and as a user. One of the two is `None`.
pub fn room_or_user(stream: &StreamKey) -> (Option<&str>, Option<&str>) {
    match stream {
        StreamKey::Room(room) => (Some(room.as_str()), None),
        StreamKey::Inbox(user) => (None, Some(user.as_str())),
    }
}

/// Reads a position.
///
/// # Errors
///
/// Fails if either part is invalid.
pub fn position(epoch: &str, offset: i64) -> Result<Position, InvalidRow> {
    Ok(Position {
        epoch: EpochId::parse(epoch).ok_or(InvalidRow)?,
        offset: from_bigint(offset)?,
    })
}

/// A message, without its stream and key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageColumns<'a> {
    pub sender: &'a str,
    /// Escaped, so that it has no NUL.
    pub id: Cow<'a, str>,
    pub ts_ms: i64,
    pub epoch: Cow<'a, str>,
    pub offset: i64,
    pub version: i64,
    /// See [`Count::number`].
    pub number: i64,
    /// See [`Count::sender`]. `None` if the message did not change its sender's membership.
    pub is_caught_up: Option<bool>,

    // The remaining fields are the content, which a newer revision replaces.
    pub revision: i64,
    pub body: &'a str,
    pub state: Option<&'a str>,
    /// A JSON object, or `None` if all of its fields have their defaults.
    pub meta: Option<Cow<'a, str>>,
    pub is_from_backend: bool,
    /// A JSON object as in a message, with all users.
    pub reactions: Option<Cow<'a, str>>,
    /// A JSON object with the version of each user's first reaction. A removal that covers that one
    /// removes all of the user's reactions from the message.
    pub reactors: Option<Cow<'a, str>>,
}

/// The content of [`MessageColumns::meta`]. See [`Meta`] for the fields.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct MetaColumn<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<u64>,
    #[serde(skip_serializing_if = "str::is_empty")]
    session_info: Cow<'a, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    room_info: Cow<'a, str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    tags: Cow<'a, str>,
    is_unsigned: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    is_silent: bool,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    mentions: Vec<Cow<'a, str>>,
    /// See [`MessageRecord::ended`].
    #[serde(skip_serializing_if = "Option::is_none")]
    ended: Option<i64>,
}

impl<'a> MessageColumns<'a> {
    pub fn new(record: &'a MessageRecord) -> Self {
        let (meta, body) = record.message.meta_and_body();
        let mentions = meta.mentions.into_iter().flat_map(Mentions::users);
        let column = MetaColumn {
            session: meta.session.map(|session| session.0),
            session_info: meta.session_info.into(),
            room_info: meta.room_info.into(),
            tags: meta.tags.into(),
            is_unsigned: meta.is_unsigned,
            is_silent: meta.is_silent,
            mentions: mentions.map(Cow::from).collect(),
            ended: (record.ended > 0).then(|| to_bigint(record.ended)),
        };
        let (reactions, reactors) = write_reactions(&record.reactions).unzip();
        Self {
            sender: record.message.from(),
            id: escaped(record.message.id()),
            ts_ms: to_bigint(record.message.ts_ms),
            epoch: record.position.epoch.to_string().into(),
            offset: to_bigint(record.position.offset),
            version: to_bigint(record.version.0),
            number: to_bigint(record.count.number),
            is_caught_up: match record.count.sender {
                Sender::Unchanged => None,
                Sender::CaughtUp => Some(true),
                Sender::Behind => Some(false),
            },
            revision: to_bigint(record.revision.0),
            body,
            state: meta.state.map(MessageState::as_str),
            meta: (column != MetaColumn::default()).then(|| json(&column).into()),
            is_from_backend: record.message.is_from_backend(),
            reactions: reactions.map(Cow::from),
            reactors: reactors.map(Cow::from),
        }
    }

    /// Returns the message. An invalid body is read as `null`, and invalid reactions as none,
    /// because an error would hide all older messages too.
    ///
    /// # Errors
    ///
    /// Fails if any other column is invalid.
    pub fn record(&self) -> Result<MessageRecord, InvalidRow> {
        let id = unescaped(&self.id);
        let column: MetaColumn<'_> = match &self.meta {
            Some(text) => serde_json::from_str(text).map_err(|_| InvalidRow)?,
            None => MetaColumn::default(),
        };
        let mentions = column.mentions.join("\n");
        let is_state = |known: &MessageState| Some(known.as_str()) == self.state;
        let meta = Meta {
            session: column.session.map(SessionId),
            session_info: &column.session_info,
            room_info: &column.room_info,
            tags: &column.tags,
            is_unsigned: column.is_unsigned,
            is_silent: column.is_silent,
            mentions: (!mentions.is_empty()).then_some(Mentions(&mentions)),
            state: MessageState::ALL.into_iter().find(is_state),
            ..Meta::default()
        };
        let is_json = |text: &str| serde_json::from_str::<RawJson<'_>>(text).is_ok();
        let fits =
            |text: &str| text.is_empty() || text.len() <= Meta::TEXT_BYTES_MAX && is_json(text);
        let is_valid = UserId::check(self.sender).is_ok()
            && is_request_id(&id)
            && meta.mentions.is_none_or(Mentions::is_valid)
            && meta.texts().into_iter().all(fits);
        if !is_valid {
            return Err(InvalidRow);
        }

        let body = if is_json(self.body) {
            self.body
        } else {
            "null"
        };
        let ts_ms = from_bigint(self.ts_ms)?;
        let mut message = Message::joined(self.sender, &id, meta, body, ts_ms, false);
        if self.is_from_backend {
            message.set_from_backend();
        }
        let reactions = match (&self.reactions, &self.reactors) {
            (Some(all), Some(reactors)) if !message.is_deleted() => read_reactions(all, reactors),
            _ => Reactions::default(),
        };
        let sender = match self.is_caught_up {
            None => Sender::Unchanged,
            Some(true) => Sender::CaughtUp,
            Some(false) => Sender::Behind,
        };
        let number = from_bigint(self.number)?;
        let position = position(&self.epoch, self.offset)?;
        Ok(MessageRecord {
            revision: Version(from_bigint(self.revision)?),
            ended: from_bigint(column.ended.unwrap_or(0))?,
            reactions,
            count: Count { number, sender },
            ..MessageRecord::new(message, position, Version(from_bigint(self.version)?))
        })
    }
}

/// Returns [`MessageColumns::reactions`] and [`MessageColumns::reactors`], unless there are none.
pub fn write_reactions(reactions: &Reactions) -> Option<(String, String)> {
    let mut first = BTreeMap::new();
    for reaction in reactions.iter() {
        let version = first.entry(reaction.user.as_str()).or_insert(u64::MAX);
        *version = reaction.stamp.version.0.min(*version);
    }
    (!first.is_empty()).then(|| (reactions.to_json(), json(&first)))
}

/// The inverse of [`write_reactions`]. Returns no reactions if a column is invalid.
pub fn read_reactions(reactions: &str, reactors: &str) -> Reactions {
    let versions: HashMap<String, u64> = serde_json::from_str(reactors).unwrap_or_default();
    let version_of = |user: &str| versions.get(user).copied().filter(|at| *at < OFFSET_END);
    Reactions::from_json(reactions, |user| version_of(user).map(Version)).unwrap_or_default()
}

/// A room's row. Nodes read only `encoded`. The other columns are for queries and for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RowColumns<'a> {
    /// Identifies the row within its room. It has no NUL.
    pub key: String,
    /// The user, if the row is a membership or its tombstone.
    pub member: Option<&'a UserId>,
    pub version: i64,
    pub offset: i64,
    pub is_tombstone: bool,
    /// The whole row, for [`decode_row`].
    pub encoded: Vec<u8>,
    /// `r` or `rw`, if the row is a live membership.
    pub permissions: Option<&'static str>,
    /// A JSON object, if the row holds the data of its room or of a member.
    pub data: Option<String>,
}

impl<'a> RowColumns<'a> {
    pub fn new(row: &'a Row) -> Self {
        let (permissions, data) = match &row.state.value {
            Value::Member(record) => {
                let permissions = match record.permissions {
                    Permissions::ReadWrite => "rw",
                    Permissions::Read => "r",
                };
                (Some(permissions), Some(record.details.data.clone()))
            }
            _ => (None, room_data::in_row(row)),
        };
        Self {
            key: key_text(&row.key),
            member: match &row.key {
                Key::Member(user) => Some(user),
                _ => None,
            },
            version: to_bigint(row.state.version.0),
            offset: to_bigint(row.offset),
            is_tombstone: row.state.value.is_tombstone(),
            encoded: row.clone().encode_to_vec(),
            permissions,
            data: data.map(|data| data.as_str().to_owned()),
        }
    }
}

/// Reads [`RowColumns::encoded`].
///
/// # Errors
///
/// Fails if the bytes are not a valid row.
pub fn decode_row(encoded: &[u8]) -> Result<Row, InvalidRow> {
    Row::decode(encoded).map_err(|_| InvalidRow)
}

/// Returns [`RowColumns::key`].
pub fn key_text(key: &Key) -> String {
    let text = match key {
        Key::Messages => "messages".to_owned(),
        Key::MessagesFrom(sender) => format!("messages_from:{sender}"),
        Key::Sent => "sent".to_owned(),
        Key::Restore(backup) => format!("restore:{backup}"),
        Key::Tally => TALLY_KEY.to_owned(),
        Key::Table(key) => format!("table:{}\n{}", key.table(), key.name()),
        Key::Members => MEMBERS_KEY.to_owned(),
        Key::Member(user) => format!("member:{user}"),
        Key::Rooms => "rooms".to_owned(),
        Key::Room(room) => format!("room:{room}"),
        Key::Message(name) => format!("message:{}\n{}", name.sender(), name.id()),
    };
    escaped(&text).into_owned()
}

fn json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("columns serialize to JSON")
}

/// Replaces NUL, which an ID may contain but PostgreSQL's `text` may not.
pub fn escaped(text: &str) -> Cow<'_, str> {
    if text.contains(['\0', '\x01']) {
        text.replace('\x01', "\x011").replace('\0', "\x010").into()
    } else {
        text.into()
    }
}

fn unescaped(text: &str) -> String {
    text.replace("\x010", "\0").replace("\x011", "\x01")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use ringpost_chat::table;

    use super::*;

    proptest! {
        #[test]
        fn id_escaping_round_trips(id in "[\\x00\\x0101a]{1,8}") {
            prop_assert!(!escaped(&id).contains('\0'));
            prop_assert_eq!(unescaped(&escaped(&id)), id);
        }
    }

    #[test]
    fn the_room_data_key_matches_its_table() {
        let key = table::key_of::<room_data::RoomData>(&());
        assert_eq!(key_text(&key), ROOM_DATA_KEY);
    }
}
