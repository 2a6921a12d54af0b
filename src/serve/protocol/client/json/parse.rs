//! Parses client requests, and backend messages, which use the same format.

use std::borrow::Cow;
use std::collections::HashSet;

use ringpost_base::util::hidden::Hidden;
use ringpost_base::util::raw_json::RawJson;
use ringpost_chat::{Addition, MessageName, Resume};
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{SessionId, StreamKey, UserId};

use super::conversations::prefs_patch;
use super::fields::{Fields, Text, as_string};
use crate::client::check_body_limits;
use crate::client::conversation::{
    BUCKETS_MAX, ENTRIES_MAX, MembersQuery, NAMED_ROOMS_MAX, NOT_A_CURSOR, RoomCursor,
    RoomSelection, RoomsQuery, TAG_MODULUS,
};
use crate::client::mentions::MentionList;
use crate::client::message::Recipient;
use crate::client::page::{PAGE_MESSAGES_MAX, Page};
use crate::client::request::{
    Call, INVALID_APPEND, InvalidRequest, Join, JoinRoom, Qos, REQUEST_ID_BYTES_MAX, Request,
    RequestLimits, SendKind, SendMeta, SendRequest, bad, check_qos, checked_around, checked_method,
    checked_position, checked_reaction, checked_room, checked_target, checked_timeout,
    checked_user, is_request_id,
};

/// Parses a text message from a client. Unknown fields are ignored.
pub fn parse<'a>(text: &'a str, limits: &RequestLimits) -> Result<Request<'a>, InvalidRequest> {
    let fields = parse_object(text)?;
    let kind = fields
        .get("type")
        .map_err(|rejection| reject(&fields, rejection))?
        .and_then(as_string)
        .ok_or_else(|| InvalidRequest::malformed("`type` is missing or not a string"))?;
    request(&kind, &fields, limits).map_err(|rejection| reject(&fields, rejection))
}

/// Parses the fields of a `rooms` request that is embedded in another protocol, which supplies the
/// `id`.
pub fn parse_rooms<'a>(id: Cow<'a, str>, text: &str) -> Result<Request<'a>, Rejection> {
    rooms(
        id,
        &parse_object(text).map_err(|invalid| invalid.rejection)?,
    )
}

/// Like [`parse_rooms`], but for `read`.
pub fn parse_read<'a>(id: Cow<'a, str>, text: &str) -> Result<Request<'a>, Rejection> {
    read(
        id,
        &parse_object(text).map_err(|invalid| invalid.rejection)?,
    )
}

/// Like [`parse_rooms`], but for `prefs`.
pub fn parse_prefs<'a>(id: Cow<'a, str>, text: &str) -> Result<Request<'a>, Rejection> {
    prefs(
        id,
        &parse_object(text).map_err(|invalid| invalid.rejection)?,
    )
}

/// Like [`parse_rooms`], but for `react`. For consistency with the other embedded requests, `room`
/// is accepted in place of `to`.
pub fn parse_react<'a>(id: Cow<'a, str>, text: &str) -> Result<Request<'a>, Rejection> {
    let fields = parse_object(text).map_err(|invalid| invalid.rejection)?;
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

/// Returns the fields allowed in a backend message of the given `type`.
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
            "session",
            "as_user",
            "type",
        ],
        "edit" => &[
            "from", "to", "id", "target", "body", "mentions", "qos", "echo", "session", "as_user",
            "type",
        ],
        "delete" => &[
            "from", "to", "id", "target", "qos", "echo", "session", "as_user", "type",
        ],
        "append" => &[
            "from", "to", "id", "target", "text", "parts", "done", "qos", "echo", "session",
            "as_user", "type",
        ],
        "cancel" => &[
            "from", "to", "id", "target", "author", "qos", "echo", "session", "as_user", "type",
        ],
        "react" => &[
            "from", "to", "id", "target", "author", "name", "on", "qos", "echo", "session",
            "as_user", "type",
        ],
        _ => {
            return Err(bad(
                "`type` must be send, edit, delete, append, cancel or react, or absent",
            ));
        }
    })
}

/// A parsed backend message.
pub(crate) struct BackendMessage<'a> {
    /// The raw JSON list from `"to":{"users":[…]}`. Set even if the message is invalid.
    pub users: Option<&'a str>,
    /// Whether the message is to be checked as if its sender's client had sent it.
    pub as_user: bool,
    /// The sender and the message. If `users` is set, the recipient is a placeholder that the
    /// caller must replace.
    pub message: Result<(UserId, SendRequest<'a>), InvalidRequest>,
}

/// Parses a backend message, which is a send or a change that names its sender in `from`. `type`
/// defaults to `send`. Unknown fields are rejected.
pub(crate) fn parse_backend_message(text: &str) -> BackendMessage<'_> {
    let mut users = None;
    let mut as_user = false;
    let message = parse_object(text).and_then(|fields| {
        let to = fields
            .required("to")
            .ok()
            .and_then(Fields::parse)
            .unwrap_or_default();
        users = to
            .required("users")
            .ok()
            .filter(|json| json.starts_with('['));
        let mut read = || {
            id(&fields)?;
            let kind = match fields.get("type")? {
                Some(_) => fields.string("type")?,
                None => Cow::Borrowed("send"),
            };
            fields.allow_only(backend_fields(&kind)?)?;
            to.allow_only(&["user", "users", "room"])?;
            as_user = fields.flag("as_user")?.unwrap_or(false);
            let from = checked_user(&fields.string("from")?)?;
            let mut send = match (to.get("users")?, users) {
                (None, _) => send(&kind, &fields)?,
                (_, Some(_)) if to.count() == 1 => send_to(&kind, &fields, Recipient::from(&from))?,
                _ => return Err(bad("`users` must be a list, and the only field of `to`")),
            };
            if fields.get("session")?.is_some() {
                let session = SessionId::parse(&fields.string("session")?);
                send.meta.session =
                    Some(session.ok_or_else(|| bad("`session` must be 16 hexadecimal digits"))?);
            }
            Ok((from, send))
        };
        read().map_err(|rejection| reject(&fields, rejection))
    });
    BackendMessage {
        users,
        as_user,
        message,
    }
}

fn parse_object(text: &str) -> Result<Fields<'_>, InvalidRequest> {
    Fields::parse(text).ok_or_else(|| {
        InvalidRequest::malformed(match serde_json::from_str::<RawJson<'_>>(text) {
            Ok(_) => "the message is not a JSON object",
            Err(_) => "the message is not JSON",
        })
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
        "rooms" => rooms(id(fields)?, fields)?,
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

/// Returns the request ID, if it is valid and can therefore be echoed in the reply.
fn id<'a>(fields: &Fields<'a>) -> Result<Cow<'a, str>, Rejection> {
    match fields.string("id") {
        Ok(id) if is_request_id(&id) => Ok(id),
        _ => Err(bad(format!(
            "`id` must be a string of 1 to {REQUEST_ID_BYTES_MAX} bytes"
        ))),
    }
}

fn send<'a>(kind: &str, fields: &Fields<'a>) -> Result<SendRequest<'a>, Rejection> {
    send_to(kind, fields, recipient(fields.required("to")?)?)
}

/// Parses the fields that are specific to a `send` or to one type of change. Returns the request's
/// kind and body.
fn content<'a>(kind: &str, fields: &Fields<'a>) -> Result<(SendKind, Cow<'a, str>), Rejection> {
    let target = || checked_target(&fields.string("target")?);
    let (kind, body) = match kind {
        "edit" => (
            SendKind::Edit { target: target()? },
            fields.required("body")?,
        ),
        "delete" => (SendKind::Delete { target: target()? }, "null"),
        "append" => {
            let target = target()?;
            let done = fields.flag("done")?.unwrap_or(false);
            let parts = fields.get("parts")?;
            let text = fields.get("text")?;
            if parts.is_none() && text.is_none() && !done {
                return Err(bad("an append needs `text`, `parts` or `done`"));
            }
            // Otherwise, an object in `text` would be mistaken for a body with parts.
            if text.is_some_and(|text| !text.starts_with('"')) {
                return Err(bad(INVALID_APPEND));
            }
            return Ok((
                SendKind::Append { target, done },
                Addition { parts, text }.body(),
            ));
        }
        "cancel" => {
            let target = target()?;
            let author = author(fields)?;
            (SendKind::Cancel { target, author }, "null")
        }
        "react" => return reaction(fields).map(|(kind, body)| (kind, body.into())),
        _ => (send_kind(fields)?, fields.required("body")?),
    };
    Ok((kind, body.into()))
}

fn author(fields: &Fields<'_>) -> Result<Option<UserId>, Rejection> {
    fields
        .get("author")?
        .map(|_| checked_user(&fields.string("author")?))
        .transpose()
}

/// Like [`content`], but for `react`.
fn reaction(fields: &Fields<'_>) -> Result<(SendKind, String), Rejection> {
    let kind = SendKind::React {
        target: checked_target(&fields.string("target")?)?,
        author: author(fields)?,
        is_on: fields.flag("on")?.unwrap_or(true),
    };
    Ok((kind, checked_reaction(&fields.string("name")?)?))
}

fn mentions(list: &str) -> Result<MentionList, Rejection> {
    let names = serde_json::from_str::<Vec<Text<'_>>>(list)
        .map_err(|_| bad("`mentions` must be a list of strings"))?;
    let users = names.iter().map(|name| checked_user(&name.0));
    MentionList::new(&users.collect::<Result<Vec<_>, _>>()?)
}

fn prefs<'a>(id: Cow<'a, str>, fields: &Fields<'_>) -> Result<Request<'a>, Rejection> {
    let room = checked_room(&fields.string("room")?)?;
    let patch = prefs_patch(fields)?;
    Ok(Request::Send(SendRequest::patch(
        id,
        &room,
        SendKind::Prefs,
        patch.body(),
    )))
}

/// Determines whether a `send` creates a complete message or an open one.
fn send_kind(fields: &Fields<'_>) -> Result<SendKind, Rejection> {
    // A value of the wrong type is mapped to an invalid one, so both produce the same error.
    let timeout = fields
        .get("timeout_s")?
        .map(|raw| checked_timeout(raw.parse().unwrap_or(0)));
    match (fields.flag("open")?, timeout.transpose()?) {
        (Some(true), timeout) => Ok(SendKind::Open(timeout.unwrap_or_default())),
        (_, None) => Ok(SendKind::Message),
        (_, Some(_)) => Err(bad("`timeout_s` needs `open`")),
    }
}

/// Parses every field of a `send` or a change except `to`.
fn send_to<'a>(
    kind: &str,
    fields: &Fields<'a>,
    to: Recipient,
) -> Result<SendRequest<'a>, Rejection> {
    let (kind, body) = content(kind, fields)?;
    check_body_limits(&body)?;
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
    let body = check_body_limits(fields.get("body")?.unwrap_or("null"))?.into();
    Ok(Request::Call(Call { id, method, body }))
}

fn recipient(raw: &str) -> Result<Recipient, Rejection> {
    let invalid = || bad("`to` must be {\"user\":…}, {\"room\":…} or \"everyone\"");
    if raw == "\"everyone\"" {
        return Ok(Recipient::Everyone);
    }
    let to = Fields::parse(raw).ok_or_else(invalid)?;
    match (to.get("user")?, to.get("room")?) {
        (Some(_), None) => checked_user(&to.string("user")?).map(StreamKey::Inbox),
        (None, Some(_)) => checked_room(&to.string("room")?).map(StreamKey::Room),
        _ => Err(invalid()),
    }
    .map(Recipient::Stream)
}

fn join<'a>(fields: &Fields<'a>, rooms_max: usize) -> Result<Join<'a>, Rejection> {
    let id = id(fields)?;
    let Some(list) = fields.get("rooms")? else {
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
    let list = serde_json::from_str::<Vec<RawJson<'_>>>(list)
        .map_err(|_| bad("`rooms` must be a list"))?;
    if list.len() > rooms_max {
        return Err(too_many("rooms", rooms_max));
    }
    let invalid = || bad("each of `rooms` must be {\"room\":…}, optionally with `since`");
    let join = |raw: RawJson<'_>| room_to_join(&Fields::parse(raw.get()).ok_or_else(invalid)?);
    let rooms = list.into_iter().map(join).collect::<Result<Vec<_>, _>>()?;
    let names: HashSet<_> = rooms.iter().map(|join| &join.room).collect();
    if rooms.is_empty() || names.len() < rooms.len() {
        let reason = "`rooms` must name at least one room, and each only once";
        return Err(bad(reason));
    }
    Ok(Join::list(id, rooms))
}

fn room_to_join(fields: &Fields<'_>) -> Result<JoinRoom, Rejection> {
    let invalid = || bad("`since` must be {\"epoch\":…,\"offset\":…}");
    let since = |raw| position(&Fields::parse(raw).ok_or_else(invalid)?);
    let since = fields.get("since")?.map(since).transpose()?;
    Ok(JoinRoom::new(checked_room(&fields.string("room")?)?, since))
}

fn too_many(what: &str, max: usize) -> Rejection {
    let message = format!("at most {max} {what} in one request");
    Rejection::new(ErrorCode::TooLarge, message)
}

fn ack<'a>(fields: &Fields<'_>) -> Result<Request<'a>, Rejection> {
    if fields.get("stream")?.and_then(as_string).as_deref() != Some("inbox") {
        let message = "`stream` must be \"inbox\": room messages are not acknowledged";
        return Err(bad(message));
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
    let before = fields.get("before")?;
    let since = fields.get("since")?;
    if before.is_some() && since.is_some() {
        return Err(bad("`before` excludes `since`"));
    }
    let invalid = || bad("a position must be {\"epoch\":…,\"offset\":…}");
    let at = before.or(since);
    let anchor = fields.get("around")?;
    if at.is_some() && anchor.is_some() {
        return Err(bad("`around` excludes `before` and `since`"));
    }
    let at = at.map(|raw| position(&Fields::parse(raw).ok_or_else(invalid)?));
    let mut page = Page {
        at: at.transpose()?.and_then(Resume::position),
        is_latest: since.is_none(),
        with_changes: fields.flag("changes")?.unwrap_or(false),
        around: anchor.map(around).transpose()?,
        ..Page::default()
    };
    if let Some(limit) = fields.get("limit")? {
        page.limit = limit
            .parse()
            .ok()
            .filter(|limit| *limit <= PAGE_MESSAGES_MAX)
            .ok_or_else(|| bad(format!("`limit` must be 0 to {PAGE_MESSAGES_MAX}")))?;
    }
    let id = id(fields)?;
    Ok(Request::History { id, room, page })
}

fn around(json: &str) -> Result<MessageName, Rejection> {
    let name = Fields::parse(json).ok_or_else(|| bad("`around` must be {\"from\":…,\"id\":…}"))?;
    checked_around(&name.string("from")?, &name.string("id")?)
}

fn rooms<'a>(id: Cow<'a, str>, fields: &Fields<'_>) -> Result<Request<'a>, Rejection> {
    Ok(Request::Rooms {
        id,
        selection: room_selection(fields)?,
        has_tags: fields.flag("tags")?.unwrap_or(false),
    })
}

fn comparison(sums: &str, fields: &Fields<'_>) -> Result<RoomSelection, Rejection> {
    if fields.get("after")?.or(fields.get("only")?).is_some() {
        return Err(bad("`sums` excludes `after` and `only`"));
    }
    let sums = serde_json::from_str::<Vec<u64>>(sums).unwrap_or_default();
    if !(1..=BUCKETS_MAX).contains(&sums.len()) || sums.iter().any(|sum| *sum >= TAG_MODULUS) {
        let message = format!("`sums` must be a list of 1 to {BUCKETS_MAX} integers below 2^48");
        return Err(bad(message));
    }
    let limit = rooms_query(fields)?.limit;
    Ok(RoomSelection::Changed { sums, limit })
}

fn room_selection(fields: &Fields<'_>) -> Result<RoomSelection, Rejection> {
    if let Some(sums) = fields.get("sums")? {
        return comparison(sums, fields);
    }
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
    query.limit = list_limit(fields)?.unwrap_or(query.limit);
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
    query.limit = list_limit(fields)?.unwrap_or(query.limit);
    let id = id(fields)?;
    let room = checked_room(&fields.string("room")?)?;
    Ok(Request::Members { id, room, query })
}

/// Parses the `limit` for a page of rooms or members.
fn list_limit(fields: &Fields<'_>) -> Result<Option<u32>, Rejection> {
    let Some(raw) = fields.get("limit")? else {
        return Ok(None);
    };
    match raw.parse::<u32>() {
        Ok(limit) if (1..=ENTRIES_MAX).contains(&limit) => Ok(Some(limit)),
        _ => Err(bad(format!("`limit` must be 1 to {ENTRIES_MAX}"))),
    }
}

fn position(fields: &Fields<'_>) -> Result<Resume, Rejection> {
    let epoch = fields.get("epoch")?.and_then(as_string);
    let offset = fields.get("offset")?.and_then(|raw| raw.parse().ok());
    // A value of the wrong type is mapped to an invalid one, so both produce the same error.
    checked_position(&epoch.unwrap_or_default(), offset.unwrap_or(u64::MAX))
}

fn presence<'a>(fields: &Fields<'a>, users_max: usize) -> Result<Request<'a>, Rejection> {
    let id = id(fields)?;
    let subscribe = fields.flag("subscribe")?;
    let members_only = fields.flag("members")? == Some(true);
    match (fields.get("users")?, fields.get("room")?) {
        (None, Some(_)) if members_only => Ok(Request::MembersPresence {
            id,
            room: checked_room(&fields.string("room")?)?,
            subscribe,
        }),
        _ if members_only => Err(bad("`members` needs `room`, and excludes `users`")),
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
            let names = serde_json::from_str::<Vec<Text<'_>>>(users)
                .map_err(|_| bad("`users` must be a list of strings"))?;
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
        _ => Err(bad("either `users` or `room` is required")),
    }
}
