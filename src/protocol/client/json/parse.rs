//! Parses the requests of clients, and the messages of backends, which have the same form.

use std::borrow::Cow;
use std::collections::HashSet;

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{StreamKey, UserId};
use ringpost_base::util::hidden::Hidden;
use ringpost_chat::{Addition, MessageName, Resume};
use serde_json::value::RawValue;

use super::conversations::prefs_patch;
use super::fields::{Fields, Text, text_of};
use crate::client::body::within_limits;
use crate::client::conversation::{
    ENTRIES_MAX, MembersQuery, NAMED_ROOMS_MAX, NOT_A_CURSOR, RoomCursor, RoomSelection, RoomsQuery,
};
use crate::client::mentions::MentionList;
use crate::client::message::Recipient;
use crate::client::page::{PAGE_MESSAGES_MAX, Page};
use crate::client::request::{
    Call, InvalidRequest, Join, JoinRoom, NO_ADDITION, Qos, REQUEST_ID_BYTES_MAX, Request,
    RequestLimits, SendKind, SendMeta, SendRequest, bad, check_qos, checked_around, checked_method,
    checked_position, checked_reaction, checked_room, checked_target, checked_timeout,
    checked_user, is_request_id,
};

/// Parses a text message of a client. Unknown fields are ignored.
pub fn parse<'a>(text: &'a str, limits: &RequestLimits) -> Result<Request<'a>, InvalidRequest> {
    let fields = fields_of(text)?;
    let kind = fields
        .get("type")
        .map_err(|rejection| reject(&fields, rejection))?;
    let kind = kind.and_then(text_of);
    let kind = kind.ok_or_else(|| InvalidRequest::malformed("`type` is missing or no string"))?;
    request(&kind, &fields, limits).map_err(|rejection| reject(&fields, rejection))
}

/// Parses the fields of `rooms`, for another protocol that carries them and has an `id` of its own.
pub fn parse_rooms<'a>(id: Cow<'a, str>, text: &str) -> Result<Request<'a>, Rejection> {
    let selection = room_selection(&fields_of(text).map_err(|invalid| invalid.rejection)?)?;
    Ok(Request::Rooms { id, selection })
}

/// Like [`parse_rooms`], for `read`.
pub fn parse_read<'a>(id: Cow<'a, str>, text: &str) -> Result<Request<'a>, Rejection> {
    read(id, &fields_of(text).map_err(|invalid| invalid.rejection)?)
}

/// Like [`parse_rooms`], for `prefs`.
pub fn parse_prefs<'a>(id: Cow<'a, str>, text: &str) -> Result<Request<'a>, Rejection> {
    prefs(id, &fields_of(text).map_err(|invalid| invalid.rejection)?)
}

/// Like [`parse_rooms`], for `react`. The room may be in `room`, as in the others.
pub fn parse_react<'a>(id: Cow<'a, str>, text: &str) -> Result<Request<'a>, Rejection> {
    let fields = fields_of(text).map_err(|invalid| invalid.rejection)?;
    let to = match fields.get("to")? {
        Some(to) => recipient(to)?,
        None => Recipient::from(&checked_room(&fields.string("room")?)?),
    };
    let (kind, body) = reaction(&fields)?;
    let mut send = SendRequest {
        id,
        to,
        body: body.into(),
        qos: Qos::AtLeastOnce,
        notify: false,
        echo: true,
        meta: SendMeta {
            kind,
            ..SendMeta::default()
        },
    };
    send.prepare().map_err(bad)?;
    Ok(Request::Send(send))
}

/// Returns the fields that a backend's message with this `type` may have. `echo` is
/// accepted but has no effect, because a backend has no session.
pub fn backend_fields(kind: &str) -> Result<&'static [&'static str], Rejection> {
    Ok(match kind {
        "send" => &[
            "from",
            "to",
            "id",
            "body",
            "qos",
            "notify",
            "open",
            "timeout_s",
            "mentions",
            "silent",
            "echo",
            "type",
        ],
        "edit" => &[
            "from", "to", "id", "target", "body", "mentions", "qos", "echo", "type",
        ],
        "delete" => &["from", "to", "id", "target", "qos", "echo", "type"],
        "append" => &[
            "from", "to", "id", "target", "text", "parts", "done", "qos", "echo", "type",
        ],
        "cancel" => &[
            "from", "to", "id", "target", "author", "qos", "echo", "type",
        ],
        "react" => &[
            "from", "to", "id", "target", "author", "name", "on", "qos", "echo", "type",
        ],
        _ => {
            return Err(bad(
                "`type` must be send, edit, delete, append, cancel or react, or absent",
            ));
        }
    })
}

/// A parsed message of a backend.
pub(crate) struct BackendMessage<'a> {
    /// The JSON list in `"to":{"users":[…]}`, also if the message is invalid.
    pub users: Option<&'a str>,
    /// The sender and the message. With `users`, the recipient is a placeholder that the caller must replace.
    pub message: Result<(UserId, SendRequest<'a>), InvalidRequest>,
}

/// Parses a message of a backend: a `send` that needs no `type`, or a change, with the sender in `from`. Unknown fields are refused.
pub(crate) fn parse_of_backend(text: &str) -> BackendMessage<'_> {
    let mut users = None;
    let message = fields_of(text).and_then(|fields| {
        let to = fields.required("to").ok();
        let to = to.and_then(|to| Fields::of(to).ok()).unwrap_or_default();
        users = to
            .required("users")
            .ok()
            .filter(|json| json.starts_with('['));
        let read = || {
            id(&fields)?;
            let kind = fields.get("type")?.map(|_| fields.string("type"));
            let kind = kind.transpose()?.unwrap_or(Cow::Borrowed("send"));
            fields.allow_only(backend_fields(&kind)?)?;
            to.allow_only(&["user", "users", "room"])?;
            let from = checked_user(&fields.string("from")?)?;
            let send = match (to.get("users")?, users) {
                (None, _) => send(&kind, &fields)?,
                (_, Some(_)) if to.count() == 1 => send_to(&kind, &fields, Recipient::from(&from))?,
                _ => return Err(bad("`users` must be a list, and the only field of `to`")),
            };
            Ok((from, send))
        };
        read().map_err(|rejection| reject(&fields, rejection))
    });
    BackendMessage { users, message }
}

fn fields_of(text: &str) -> Result<Fields<'_>, InvalidRequest> {
    Fields::of(text).map_err(|error| match error.classify() {
        serde_json::error::Category::Data => {
            InvalidRequest::malformed("the message is not a JSON object")
        }
        _ => InvalidRequest::malformed("the message is not JSON"),
    })
}

fn reject(fields: &Fields<'_>, rejection: Rejection) -> InvalidRequest {
    InvalidRequest::new(id(fields).ok().map(Cow::into_owned), rejection)
}

fn request<'a>(
    kind: &str,
    fields: &Fields<'a>,
    limits: &RequestLimits,
) -> Result<Request<'a>, Rejection> {
    Ok(match kind {
        "send" | "edit" | "delete" | "append" | "cancel" | "react" => {
            Request::Send(send(kind, fields)?)
        }
        "prefs" => prefs(id(fields)?, fields)?,
        "join" => Request::Join(join(fields, limits.rooms_max)?),
        "leave" => Request::Leave {
            id: id(fields)?,
            room: checked_room(&fields.string("room")?)?,
        },
        "presence" => presence(fields, limits.presence_users_max)?,
        "ping" => Request::Ping {
            id: fields.get("id")?.map(|_| id(fields)).transpose()?,
        },
        "ack" => ack(fields)?,
        "history" => history(fields)?,
        "rooms" => Request::Rooms {
            selection: room_selection(fields)?,
            id: id(fields)?,
        },
        "members" => members(fields)?,
        "read" => read(id(fields)?, fields)?,
        "call" => call(fields)?,
        "auth" => Request::Auth {
            id: id(fields)?,
            token: Hidden::new(fields.string("token")?),
        },
        _ => {
            let kinds = "send, edit, delete, append, cancel, react, ack, join, leave, presence, history, \
                         rooms, members, read, prefs, call, auth or ping";
            return Err(bad(format!("unknown `type`: it must be {kinds}")));
        }
    })
}

/// Returns the id of the request, if it is valid and so can be used in the answer.
fn id<'a>(fields: &Fields<'a>) -> Result<Cow<'a, str>, Rejection> {
    let rule = || format!("`id` must be a string of 1 to {REQUEST_ID_BYTES_MAX} bytes");
    let id = fields.string("id").ok().filter(|id| is_request_id(id));
    id.ok_or_else(|| bad(rule()))
}

fn send<'a>(kind: &str, fields: &Fields<'a>) -> Result<SendRequest<'a>, Rejection> {
    send_to(kind, fields, recipient(fields.required("to")?)?)
}

/// Reads the fields in which a `send` and the changes differ. Returns what the request is, and its body.
fn content<'a>(kind: &str, fields: &Fields<'a>) -> Result<(SendKind, Cow<'a, str>), Rejection> {
    let target = || checked_target(&fields.string("target")?);
    let (kind, body) = match kind {
        "edit" => (
            SendKind::Edit { target: target()? },
            fields.required("body")?,
        ),
        "delete" => (SendKind::Delete { target: target()? }, "null"),
        "append" => {
            let (target, done) = (target()?, fields.flag("done")?.unwrap_or(false));
            let (parts, text) = (fields.get("parts")?, fields.get("text")?);
            if parts.or(text).is_none() && !done {
                return Err(bad("an append needs `text`, `parts` or `done`"));
            }
            // Otherwise an object in `text` would pass for a body with parts.
            if text.is_some_and(|text| !text.starts_with('"')) {
                return Err(bad(NO_ADDITION));
            }
            return Ok((
                SendKind::Append { target, done },
                Addition { parts, text }.body(),
            ));
        }
        "cancel" => {
            let (target, author) = (target()?, author(fields)?);
            (SendKind::Cancel { target, author }, "null")
        }
        "react" => return reaction(fields).map(|(kind, body)| (kind, body.into())),
        _ => (opening(fields)?, fields.required("body")?),
    };
    Ok((kind, body.into()))
}

fn author(fields: &Fields<'_>) -> Result<Option<UserId>, Rejection> {
    let author = fields.get("author")?;
    author
        .map(|_| checked_user(&fields.string("author")?))
        .transpose()
}

/// Like [`content`], for a `react`.
fn reaction(fields: &Fields<'_>) -> Result<(SendKind, String), Rejection> {
    let kind = SendKind::React {
        target: checked_target(&fields.string("target")?)?,
        author: author(fields)?,
        is_on: fields.flag("on")?.unwrap_or(true),
    };
    Ok((kind, checked_reaction(&fields.string("name")?)?))
}

fn mentions(list: &str) -> Result<MentionList, Rejection> {
    let names = serde_json::from_str::<Vec<Text<'_>>>(list);
    let names = names.map_err(|_| bad("`mentions` must be a list of strings"))?;
    let users = names.iter().map(|name| checked_user(&name.0));
    MentionList::new(&users.collect::<Result<Vec<_>, _>>()?)
}

fn prefs<'a>(id: Cow<'a, str>, fields: &Fields<'_>) -> Result<Request<'a>, Rejection> {
    let (room, patch) = (checked_room(&fields.string("room")?)?, prefs_patch(fields)?);
    Ok(Request::Send(SendRequest::patch(
        id,
        &room,
        SendKind::Prefs,
        patch.body(),
    )))
}

/// Reads whether a `send` makes a complete message or an open one.
fn opening(fields: &Fields<'_>) -> Result<SendKind, Rejection> {
    // A field of another type is refused like a wrong value.
    let timeout = fields
        .get("timeout_s")?
        .map(|raw| checked_timeout(raw.parse().unwrap_or(0)));
    match (fields.flag("open")?, timeout.transpose()?) {
        (Some(true), timeout) => Ok(SendKind::Open(timeout.unwrap_or_default())),
        (_, None) => Ok(SendKind::Message),
        (_, Some(_)) => Err(bad("`timeout_s` needs `open`")),
    }
}

/// Reads all fields of a `send` or of a change except `to`.
fn send_to<'a>(
    kind: &str,
    fields: &Fields<'a>,
    to: Recipient,
) -> Result<SendRequest<'a>, Rejection> {
    let (kind, body) = content(kind, fields)?;
    within_limits(&body)?;
    let qos = match fields.get("qos")? {
        None => Qos::default_for(&to),
        Some("0") => Qos::AtMostOnce,
        Some("1") => Qos::AtLeastOnce,
        Some(_) => return Err(bad("`qos` must be 0 or 1")),
    };
    let notify = fields.flag("notify")?.unwrap_or(false);
    let echo = fields.flag("echo")?.unwrap_or(true);
    check_qos(&to, qos, notify).map_err(bad)?;
    let id = match (qos, fields.get("id")?) {
        (Qos::AtMostOnce, None) => Cow::Borrowed(""),
        _ => id(fields)?,
    };
    let mut send = SendRequest {
        id,
        to,
        body,
        qos,
        notify,
        echo,
        meta: SendMeta {
            kind,
            mentions: fields.get("mentions")?.map(mentions).transpose()?,
            is_silent: fields.flag("silent")?.unwrap_or(false),
            ..SendMeta::default()
        },
    };
    send.prepare().map_err(bad)?;
    Ok(send)
}

fn call<'a>(fields: &Fields<'a>) -> Result<Request<'a>, Rejection> {
    let method = checked_method(fields.string("method")?)?;
    let id = id(fields)?;
    let body = within_limits(fields.get("body")?.unwrap_or("null"))?.into();
    Ok(Request::Call(Call { id, method, body }))
}

fn recipient(raw: &str) -> Result<Recipient, Rejection> {
    let wrong = || bad("`to` must be {\"user\":…}, {\"room\":…} or \"everyone\"");
    if raw == "\"everyone\"" {
        return Ok(Recipient::Everyone);
    }
    let to = Fields::of(raw).map_err(|_| wrong())?;
    match (to.get("user")?, to.get("room")?) {
        (Some(_), None) => checked_user(&to.string("user")?).map(StreamKey::Inbox),
        (None, Some(_)) => checked_room(&to.string("room")?).map(StreamKey::Room),
        _ => Err(wrong()),
    }
    .map(Recipient::Stream)
}

fn join<'a>(fields: &Fields<'a>, rooms_max: usize) -> Result<Join<'a>, Rejection> {
    let id = id(fields)?;
    let list = fields.get("rooms")?;
    let Some(list) = list else {
        let rooms = vec![room_to_join(fields)?];
        return Ok(Join {
            single: true,
            ..Join::list(id, rooms)
        });
    };
    if fields.get("room")?.or(fields.get("since")?).is_some() {
        let reason = "`rooms` excludes `room` and `since`: each entry has its own `since`";
        return Err(bad(reason));
    }
    let list = serde_json::from_str::<Vec<&RawValue>>(list);
    let list = list.map_err(|_| bad("`rooms` must be a list"))?;
    if list.len() > rooms_max {
        return Err(too_many("rooms", rooms_max));
    }
    let wrong = |_| bad("each of `rooms` must be {\"room\":…}, optionally with `since`");
    let join = |raw: &RawValue| room_to_join(&Fields::of(raw.get()).map_err(wrong)?);
    let rooms = list.into_iter().map(join).collect::<Result<Vec<_>, _>>()?;
    let names: HashSet<_> = rooms.iter().map(|join| &join.room).collect();
    if rooms.is_empty() || names.len() < rooms.len() {
        let reason = "`rooms` must name at least one room, and each only once";
        return Err(bad(reason));
    }
    Ok(Join::list(id, rooms))
}

fn room_to_join(fields: &Fields<'_>) -> Result<JoinRoom, Rejection> {
    let wrong = |_| bad("`since` must be {\"epoch\":…,\"offset\":…}");
    let since = |raw| position(&Fields::of(raw).map_err(wrong)?);
    let since = fields.get("since")?.map(since).transpose()?;
    Ok(JoinRoom::new(checked_room(&fields.string("room")?)?, since))
}

fn too_many(what: &str, most: usize) -> Rejection {
    let message = format!("at most {most} {what} in one request");
    Rejection::new(ErrorCode::TooLarge, message)
}

fn ack<'a>(fields: &Fields<'_>) -> Result<Request<'a>, Rejection> {
    if fields.get("stream")?.and_then(text_of).as_deref() != Some("inbox") {
        let rule = "`stream` must be \"inbox\": messages of rooms need no ack";
        return Err(bad(rule));
    }
    let position = position(fields)?.position();
    Ok(Request::Ack { position })
}

fn history<'a>(fields: &Fields<'a>) -> Result<Request<'a>, Rejection> {
    let stream = fields.string("stream")?;
    let room = match stream.strip_prefix("room:") {
        Some(name) => Some(checked_room(name)?),
        None if stream == "inbox" => None,
        None => return Err(bad("`stream` must be \"inbox\" or \"room:NAME\"")),
    };
    let (before, since) = (fields.get("before")?, fields.get("since")?);
    if before.and(since).is_some() {
        return Err(bad("`before` excludes `since`"));
    }
    let wrong = |_| bad("a position must be {\"epoch\":…,\"offset\":…}");
    let (at, named) = (before.or(since), fields.get("around")?);
    if at.and(named).is_some() {
        return Err(bad("`around` excludes `before` and `since`"));
    }
    let at = at.map(|raw| position(&Fields::of(raw).map_err(wrong)?));
    let mut page = Page {
        at: at.transpose()?.and_then(Resume::position),
        is_latest: since.is_none(),
        with_changes: fields.flag("changes")?.unwrap_or(false),
        around: named.map(around).transpose()?,
        ..Page::default()
    };
    if let Some(limit) = fields.get("limit")? {
        let limit = limit
            .parse()
            .ok()
            .filter(|limit| *limit <= PAGE_MESSAGES_MAX);
        let rule = || bad(format!("`limit` must be 0 to {PAGE_MESSAGES_MAX}"));
        page.limit = limit.ok_or_else(rule)?;
    }
    let id = id(fields)?;
    Ok(Request::History { id, room, page })
}

fn around(json: &str) -> Result<MessageName, Rejection> {
    let name = Fields::of(json).map_err(|_| bad("`around` must be {\"from\":…,\"id\":…}"))?;
    checked_around(&name.string("from")?, &name.string("id")?)
}

fn room_selection(fields: &Fields<'_>) -> Result<RoomSelection, Rejection> {
    let Some(only) = fields.get("only")? else {
        return rooms_query(fields).map(RoomSelection::Page);
    };
    if fields.get("after")?.is_some() || fields.get("limit")?.is_some() {
        return Err(bad("`only` excludes `after` and `limit`"));
    }
    let names = serde_json::from_str::<Vec<Text<'_>>>(only).unwrap_or_default();
    if names.is_empty() {
        return Err(bad("`only` must be a non-empty list of strings"));
    }
    if names.len() > NAMED_ROOMS_MAX as usize {
        return Err(too_many("rooms", NAMED_ROOMS_MAX as usize));
    }
    let rooms = names.iter().map(|name| checked_room(&name.0));
    let mut rooms = rooms.collect::<Result<Vec<_>, _>>()?;
    rooms.sort_unstable();
    rooms.dedup();
    Ok(RoomSelection::Named(rooms))
}

fn rooms_query(fields: &Fields<'_>) -> Result<RoomsQuery, Rejection> {
    let mut query = RoomsQuery::default();
    if fields.get("after")?.is_some() {
        let after = RoomCursor::parse(&fields.string("after")?);
        query.after = Some(after.ok_or_else(|| bad(NOT_A_CURSOR))?);
    }
    query.limit = entries(fields)?.unwrap_or(query.limit);
    Ok(query)
}

fn read<'a>(id: Cow<'a, str>, fields: &Fields<'_>) -> Result<Request<'a>, Rejection> {
    Ok(Request::Read {
        id,
        room: checked_room(&fields.string("room")?)?,
        position: position(fields)?.position(),
    })
}

fn members<'a>(fields: &Fields<'a>) -> Result<Request<'a>, Rejection> {
    let mut query = MembersQuery::default();
    if fields.get("after")?.is_some() {
        query.after = Some(checked_user(&fields.string("after")?)?);
    }
    query.limit = entries(fields)?.unwrap_or(query.limit);
    let (id, room) = (id(fields)?, checked_room(&fields.string("room")?)?);
    Ok(Request::Members { id, room, query })
}

/// Reads the `limit` of a page of rooms or members.
fn entries(fields: &Fields<'_>) -> Result<Option<u32>, Rejection> {
    let check = |raw: &str| {
        let limit = raw
            .parse()
            .ok()
            .filter(|limit| (1..=ENTRIES_MAX).contains(limit));
        limit.ok_or_else(|| bad(format!("`limit` must be 1 to {ENTRIES_MAX}")))
    };
    fields.get("limit")?.map(check).transpose()
}

fn position(fields: &Fields<'_>) -> Result<Resume, Rejection> {
    let epoch = fields.get("epoch")?.and_then(text_of);
    let offset = fields.get("offset")?.and_then(|raw| raw.parse().ok());
    // A field of another type is refused like a wrong value.
    checked_position(&epoch.unwrap_or_default(), offset.unwrap_or(u64::MAX))
}

fn presence<'a>(fields: &Fields<'a>, users_max: usize) -> Result<Request<'a>, Rejection> {
    let id = id(fields)?;
    let subscribe = fields.flag("subscribe")?;
    let is_of_members = fields.flag("members")? == Some(true);
    match (fields.get("users")?, fields.get("room")?) {
        (None, Some(_)) if is_of_members => Ok(Request::MembersPresence {
            id,
            room: checked_room(&fields.string("room")?)?,
            subscribe,
        }),
        _ if is_of_members => Err(bad("`members` needs `room`, and excludes `users`")),
        (None, Some(_)) => {
            let after = fields.get("after")?;
            let after = after.map(|_| checked_user(&fields.string("after")?));
            Ok(Request::RoomPresence {
                id,
                room: checked_room(&fields.string("room")?)?,
                after: after.transpose()?,
                subscribe,
            })
        }
        (Some(users), None) => {
            let names = serde_json::from_str::<Vec<Text<'_>>>(users);
            let names = names.map_err(|_| bad("`users` must be a list of strings"))?;
            if names.len() > users_max {
                return Err(too_many("users", users_max));
            }
            let users = names.iter().map(|name| checked_user(&name.0));
            Ok(Request::Presence {
                id,
                users: users.collect::<Result<_, _>>()?,
                subscribe,
            })
        }
        _ => Err(bad("either `users` or `room` is needed")),
    }
}
