//! Checks the commands of a client, and translates them into requests. Nothing here depends on the client's subscriptions.

use std::borrow::Cow;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_protocol::client::centrifugo::stream_of;
use ringpost_protocol::client::json::{parse_prefs, parse_react, parse_read, parse_rooms};
use ringpost_protocol::client::{
    BodyError, Byline, Call, JOIN_DATA_BYTES_MAX, Qos, REQUEST_ID_BYTES_MAX, Recipient, Request,
    SendMeta, SendRequest, check_body, checked_method, within_limits,
};

use super::errors::{CommandError, bad_request, not_allowed};
use super::format::Format;
use super::pending::{Method, Token};
use super::proto::{Command, PublishRequest, RpcRequest, SubscribeRequest};

/// The request for a command, and what has to be remembered for its reply.
pub(super) type Translated = Result<(Request<'static>, Method), CommandError>;

/// Makes the ids of the messages that one connection publishes. A user must never use an id for two messages, because the
/// node would drop the second as a repeat.
#[derive(Debug)]
pub(super) struct MessageIds {
    /// Tells the connections of a user apart.
    random: u64,
    /// The number of `publish` commands without an id so far.
    unnumbered: u64,
}

impl MessageIds {
    /// Creates the ids of a connection from a `random` number.
    pub fn new(random: u64) -> Self {
        let unnumbered = 0;
        Self { random, unnumbered }
    }

    /// Returns the id of the message in a command, such as `m7.3q2-7wAAAAA`. Recipients see it in the tag `id`.
    ///
    /// Without a WebSocket, a browser may send a command twice. The message then gets the same id, and is stored once.
    fn for_command(&mut self, command_id: u32) -> String {
        let mut id = String::with_capacity(REQUEST_ID_BYTES_MAX);
        id.extend(["m", itoa::Buffer::new().format(command_id), "."]);
        // This adds 11 characters, so a copy of the id still fits into a `RequestId` without an allocation.
        URL_SAFE_NO_PAD.encode_string(self.random.to_le_bytes(), &mut id);
        // Clients number only the commands whose replies they want.
        if command_id == 0 {
            self.unnumbered += 1;
            id.extend([".", itoa::Buffer::new().format(self.unnumbered)]);
        }
        id
    }
}

/// Returns the channel that a command wants to use, which must be in a known namespace. A client may leave any channel.
pub(super) fn channel_to_use(command: &Command) -> Option<&str> {
    let presence = command
        .presence
        .as_ref()
        .or(command.presence_stats.as_ref());
    command
        .publish
        .as_ref()
        .map(|publish| &*publish.channel)
        .or(command
            .subscribe
            .as_ref()
            .map(|subscribe| &*subscribe.channel))
        .or(command.history.as_ref().map(|history| &*history.channel))
        .or(presence.map(|presence| &*presence.channel))
}

/// Returns the room that a channel stands for, or `None` for the inbox of `user`. The inboxes of others are refused.
pub(super) fn room_or_own_inbox(
    channel: &str,
    user: &UserId,
) -> Result<Option<RoomName>, CommandError> {
    match stream_of(channel)? {
        StreamKey::Room(room) => Ok(Some(room)),
        StreamKey::Inbox(owner) if owner == *user => Ok(None),
        StreamKey::Inbox(_) => Err(not_allowed("it is the inbox of another user")),
    }
}

/// Refuses a `subscribe` that asks for a feature which the node lacks.
pub(super) fn check_subscribe_options(command: &SubscribeRequest) -> Result<(), CommandError> {
    let is_stream = (command.r#type, command.phase, command.limit) == (0, 0, 0)
        && !command.asc
        && command.cursor.is_empty();
    if !is_stream {
        return Err(only_streams());
    }
    if command.tf.is_some() {
        return Err(bad_request("there are no filters by tags"));
    }
    // A server may decline deltas, and then sends whole messages.
    if !["", "fossil"].contains(&command.delta.as_str()) {
        return Err(bad_request("unknown kind of delta"));
    }
    Ok(())
}

/// Checks the data of a `subscribe`, if it has any.
pub(super) fn subscribe_data(data: &[u8]) -> Result<Option<Arc<str>>, CommandError> {
    if data.len() > JOIN_DATA_BYTES_MAX {
        let message = format!("`data` must have at most {JOIN_DATA_BYTES_MAX} bytes");
        return Err(Rejection::new(ErrorCode::TooLarge, message).into());
    }
    (!data.is_empty())
        .then(|| json_body(data).map(Arc::from))
        .transpose()
}

/// Translates `publish`. The id of its request is also that of the message.
pub(super) fn publish(
    token: Token,
    command: PublishRequest,
    format: Format,
    ids: &mut MessageIds,
) -> Translated {
    if command.r#type != 0 || command.removed || !command.key.is_empty() {
        return Err(only_streams());
    }
    let body = published_body(command.data, format)?;
    let send = SendRequest {
        id: ids.for_command(token.command_id()).into(),
        to: Recipient::Stream(stream_of(&command.channel)?),
        body,
        qos: Qos::AtLeastOnce,
        notify: false,
        echo: true,
        meta: SendMeta {
            byline: Byline::Session,
            ..SendMeta::default()
        },
    };
    Ok((Request::Send(send), Method::Publish))
}

/// Translates `rpc`. The node has four methods of its own; all others are calls of the handler or the backend.
pub(super) fn rpc(token: Token, command: RpcRequest, ids: &mut MessageIds) -> Translated {
    // Clients may call a method without data.
    let body = match &*command.data {
        [] => "null".into(),
        data => json_body(data)?,
    };
    let (id, fields) = (
        token.request_id(),
        if body == "null" { "{}" } else { &body },
    );
    Ok(match command.method.as_str() {
        "ringpost.rooms" => (parse_rooms(id, fields)?, Method::Other),
        "ringpost.read" => (parse_read(id, fields)?, Method::Change),
        "ringpost.react" => (
            parse_react(ids.for_command(token.command_id()).into(), fields)?,
            Method::Change,
        ),
        "ringpost.prefs" => (
            parse_prefs(ids.for_command(token.command_id()).into(), fields)?,
            Method::Change,
        ),
        _ => {
            let method = checked_method(command.method.into())?;
            (Request::Call(Call { id, method, body }), Method::Other)
        }
    })
}

/// Translates `presence`, which lists the clients in a channel.
pub(super) fn presence(token: Token, channel: &str) -> Translated {
    let (id, stream, lists) = (token.request_id(), stream_of(channel)?, true);
    Ok((Request::Clients { id, stream, lists }, Method::Other))
}

/// Translates `presence_stats`, which counts the clients in a channel.
pub(super) fn presence_stats(token: Token, channel: &str) -> Translated {
    let (id, stream, lists) = (token.request_id(), stream_of(channel)?, false);
    Ok((
        Request::Clients { id, stream, lists },
        Method::PresenceStats,
    ))
}

/// Refuses the fields of Centrifugo's other kinds of channels: maps and shared polls.
pub(super) fn only_streams() -> CommandError {
    Rejection::new(ErrorCode::Unsupported, "there are only streams of messages").into()
}

/// Checks that the data of a command is one JSON value within the limits of a body.
fn json_body(data: &[u8]) -> Result<Cow<'static, str>, CommandError> {
    let text = std::str::from_utf8(data).map_err(|_| BodyError::NotJson);
    match text.and_then(check_body) {
        Ok(body) => Ok(body.to_owned().into()),
        Err(BodyError::NotJson) => Err(bad_request("the data must be JSON")),
        Err(error) => Err(Rejection::from(error).into()),
    }
}

/// Like [`json_body`], for the data of a `publish`. In a JSON command the data was parsed with the command, so it is not
/// parsed or copied again.
fn published_body(data: Bytes, format: Format) -> Result<Cow<'static, str>, CommandError> {
    if !format.is_json() || data.is_empty() {
        return json_body(&data);
    }
    let text = String::from_utf8(data.into()).map_err(|_| Rejection::from(BodyError::NotJson))?;
    within_limits(&text).map_err(Rejection::from)?;
    Ok(text.into())
}
