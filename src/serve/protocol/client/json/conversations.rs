//! The JSON format of member lists, room lists and membership updates, which is shared by the
//! client protocol and the backend API.

use ringpost_base::util::json::AsText;
use ringpost_chat::{Data, Permissions, PrefsPatch};
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use serde::de::DeserializeOwned;
use serde::{Serialize, Serializer};
use utoipa::ToSchema;

use super::fields::{Fields, Text};
use super::objects::{CheckedJson, MessageObject, PositionFields, PrefsFields};
use crate::client::check_body;
use crate::client::conversation::{
    Conversation, Conversations, Difference, MemberOptions, MemberPage, MemberUpdate, RoomCursor,
};
use crate::client::request::{bad, checked_user};

/// The reply to a `members` or `rooms` request: a page, plus the request's type and ID.
#[derive(Serialize)]
pub struct PageReply<'a, P> {
    #[serde(rename = "type")]
    pub kind: &'static str,
    pub id: &'a str,
    #[serde(flatten)]
    pub page: P,
}

/// A page of a room's members.
#[derive(Serialize, ToSchema)]
#[schema(as = RoomMembers)]
pub struct MemberList<'a> {
    room: &'a str,
    /// The total number of members across all pages.
    count: u64,
    /// The members on this page.
    #[schema(inline)]
    members: Vec<MemberObject<'a>>,
    /// Pass this as `after` to fetch the next page. Omitted on the last page.
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<&'a str>,
}

#[derive(Serialize, ToSchema)]
struct MemberObject<'a> {
    user: &'a str,
    permissions: Permissions,
    read: PositionFields,
    /// The member cannot see, and so has not read, the messages whose `ts` is at most this.
    #[serde(skip_serializing_if = "Option::is_none")]
    hidden_through_ts: Option<u64>,
    #[schema(value_type = Data)]
    data: CheckedJson<'a>,
}

impl<'a> MemberList<'a> {
    /// Creates the JSON view of `page`.
    pub fn new(room: &'a RoomName, page: &'a MemberPage) -> Self {
        let members = page.members.iter().map(|member| MemberObject {
            user: member.user.as_str(),
            permissions: member.permissions,
            read: member.read.into(),
            hidden_through_ts: member.hidden_through_ts,
            data: CheckedJson(member.data.as_str()),
        });
        Self {
            room: room.as_str(),
            count: page.count,
            members: members.collect(),
            next: page.next().map(UserId::as_str),
        }
    }
}

/// A page of a user's room list.
#[derive(Serialize, ToSchema)]
#[schema(as = UserRooms)]
pub struct RoomList<'a> {
    /// The total number of unread messages across all pages, subject to each room's `alerts`.
    unread: u64,
    /// The rooms, most recent first. Sorted by `last.ts`, or by `added_ts` if there is no `last`.
    #[schema(value_type = Vec<UserRoom>)]
    rooms: Vec<RoomObject<'a>>,
    /// Pass this as `after` to fetch the next page. Omitted on the last page.
    #[schema(value_type = Option<String>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    next: Option<AsText<&'a RoomCursor>>,
    /// Rooms whose nodes are down or did not respond within 5 seconds. They are excluded from all
    /// pages and from `unread`. Omitted if empty.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unavailable: Vec<&'a str>,
    /// True if the archive is unavailable, so that passive rooms may be missing from all pages and
    /// from `unread`. Omitted otherwise.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    partial: bool,
    /// Sent only to clients.
    #[schema(ignore, value_type = Option<Object>)]
    #[serde(skip_serializing_if = "Option::is_none")]
    changed: Option<Changed<'a>>,
}

#[derive(Serialize)]
struct Changed<'a> {
    buckets: &'a [usize],
    tags: Vec<(&'a str, u64)>,
}

impl<'a> From<&'a Difference> for Changed<'a> {
    fn from(Difference { buckets, tags }: &'a Difference) -> Self {
        let tags = tags.iter().map(|(room, tag)| (room.as_str(), *tag));
        Self {
            buckets,
            tags: tags.collect(),
        }
    }
}

impl<'a> From<&'a Conversations> for RoomList<'a> {
    fn from(page: &'a Conversations) -> Self {
        Self {
            unread: page.unread,
            rooms: page.rooms.iter().map(RoomObject).collect(),
            next: page.next.as_ref().map(AsText),
            unavailable: page.unavailable.iter().map(RoomName::as_str).collect(),
            partial: page.is_partial,
            changed: page.difference.as_ref().map(Into::into),
        }
    }
}

#[derive(Serialize, ToSchema)]
struct UserRoom<'a> {
    room: &'a str,
    permissions: Permissions,
    /// The number of messages from other users after `read`, including any that are no longer
    /// stored. A streamed message counts at the position where it ended.
    unread: u64,
    /// The number of unread messages that mention the user.
    mentions: u64,
    read: PositionFields,
    /// The other fields describe the room as of this position.
    top: PositionFields,
    /// Sent only to clients.
    #[schema(ignore)]
    #[serde(skip_serializing_if = "Option::is_none")]
    start: Option<PositionFields>,
    /// Sent only to clients.
    #[schema(ignore)]
    #[serde(skip_serializing_if = "Option::is_none")]
    tag: Option<u64>,
    #[schema(value_type = Data)]
    data: CheckedJson<'a>,
    prefs: PrefsFields<'a>,
    /// When the user became a member, in milliseconds since the Unix epoch.
    added_ts: u64,
    /// The last non-silent message, with a body of at most 512 bytes. Omitted if the member cannot
    /// see any.
    #[serde(skip_serializing_if = "Option::is_none")]
    last: Option<MessageObject<'a>>,
}

struct RoomObject<'a>(&'a Conversation);

impl Serialize for RoomObject<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self(conversation) = self;
        let stream = StreamKey::Room(conversation.room.clone());
        let room = UserRoom {
            room: conversation.room.as_str(),
            permissions: conversation.permissions,
            unread: conversation.unread,
            mentions: conversation.mentions,
            data: CheckedJson(conversation.data.as_str()),
            prefs: (&conversation.prefs).into(),
            read: conversation.read.into(),
            top: conversation.top.into(),
            start: conversation.start.map(Into::into),
            tag: conversation.tag,
            added_ts: conversation.added_ts_ms,
            last: conversation
                .last
                .as_ref()
                .map(|last| last.view(&stream).into()),
        };
        room.serialize(serializer)
    }
}

/// Parses the body of a backend request that adds one member. The body may be empty. Unknown fields
/// are rejected.
pub fn parse_member_options(body: &[u8]) -> Result<MemberOptions, Rejection> {
    if body.is_empty() {
        return Ok(MemberOptions::default());
    }
    let fields = object(body)?;
    fields.allow_only(&["permissions", "history", "data"])?;
    options(&fields)
}

/// Parses the body of a backend request that adds and removes members. Unknown fields are rejected.
pub fn parse_member_update(body: &[u8]) -> Result<MemberUpdate, Rejection> {
    let fields = object(body)?;
    fields.allow_only(&["add", "remove", "permissions", "history", "data"])?;
    if fields.get("add")?.or(fields.get("remove")?).is_none() {
        return Err(bad("`add` or `remove` is required"));
    }
    let users = |name| -> Result<Vec<UserId>, Rejection> {
        let names = serde_json::from_str::<Vec<Text<'_>>>(fields.get(name)?.unwrap_or("[]"))
            .map_err(|_| bad(format!("`{name}` must be a list of strings")))?;
        names.iter().map(|name| checked_user(&name.0)).collect()
    };
    MemberUpdate::new(users("add")?, users("remove")?, options(&fields)?)
}

/// Parses the body of a backend request that patches a room's data.
pub fn parse_data(body: &[u8]) -> Result<Data, Rejection> {
    let text = std::str::from_utf8(body).map_err(|_| bad("the body is not UTF-8"))?;
    data(text, "the body")
}

/// Parses the body of a backend request that patches a member's preferences. Unknown fields are
/// rejected.
pub fn parse_prefs_patch(body: &[u8]) -> Result<PrefsPatch, Rejection> {
    let fields = object(body)?;
    fields.allow_only(&["alerts", "data"])?;
    prefs_patch(&fields)
}

/// Parses the `alerts` and `data` fields.
pub(super) fn prefs_patch(fields: &Fields<'_>) -> Result<PrefsPatch, Rejection> {
    Ok(PrefsPatch {
        alerts: enum_field(fields, "alerts", r#""all", "mentions" or "none""#)?,
        data: data_field(fields)?.unwrap_or_default(),
    })
}

/// Parses an optional string field as an enum. `choices` lists the valid values for the error.
fn enum_field<T: DeserializeOwned>(
    fields: &Fields<'_>,
    name: &str,
    choices: &str,
) -> Result<Option<T>, Rejection> {
    if fields.get(name)?.is_none() {
        return Ok(None);
    }
    serde_json::from_value(fields.string(name)?.into())
        .map_err(|_| bad(format!("`{name}` must be {choices}")))
}

fn data_field(fields: &Fields<'_>) -> Result<Option<Data>, Rejection> {
    fields
        .get("data")?
        .map(|json| data(json, "`data`"))
        .transpose()
}

/// Parses a data object or a patch to one. `what` names the value in error messages.
///
/// The owner parses patches while holding a lock, so their size is limited even if they only remove
/// keys.
fn data(json: &str, what: &str) -> Result<Data, Rejection> {
    const PATCH_BYTES_MAX: usize = 32 * 1024;
    let data = Data::parse(check_body(json)?)
        .ok_or_else(|| bad(format!("{what} must be a JSON object")))?;
    if data.size() > PATCH_BYTES_MAX {
        let message = "room data is limited to 8 KiB, and member data and preferences to 1 KiB";
        return Err(Rejection::new(ErrorCode::TooLarge, message));
    }
    Ok(data)
}

fn object(body: &[u8]) -> Result<Fields<'_>, Rejection> {
    std::str::from_utf8(body)
        .ok()
        .and_then(Fields::parse)
        .ok_or_else(|| bad("the body must be a JSON object"))
}

fn options(fields: &Fields<'_>) -> Result<MemberOptions, Rejection> {
    Ok(MemberOptions {
        permissions: enum_field(fields, "permissions", r#""rw" or "r""#)?,
        history: fields.flag("history")?,
        data: data_field(fields)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_have_defaults_and_reject_invalid_fields() {
        let parse = |text: &str| parse_member_options(text.as_bytes());
        assert_eq!(parse(""), Ok(MemberOptions::default()));
        let permissions = Some(Permissions::Read);
        let history = Some(false);
        let parsed = parse(r#"{"permissions":"r","history":false}"#);
        assert_eq!(
            parsed,
            Ok(MemberOptions {
                permissions,
                history,
                data: None
            })
        );
        for invalid in [
            "[]",
            r#"{"permissions":"w"}"#,
            r#"{"permissions":null}"#,
            r#"{"history":0}"#,
            r#"{"data":[]}"#,
            r#"{"add":[]}"#,
        ] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn updates_require_a_list_of_users() {
        let parse = |text: &str| parse_member_update(text.as_bytes());
        let update = parse(r#"{"add":["a","b"],"remove":["c"]}"#).unwrap();
        assert_eq!((update.added().len(), update.removed().len()), (2, 1));
        for invalid in ["", "{}", r#"{"add":"a"}"#, r#"{"add":["a",""]}"#] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
