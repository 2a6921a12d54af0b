//! Validates client commands and translates them into requests. Nothing here depends on the
//! client's subscription state.

use core::fmt::NumBuffer;
use std::borrow::Cow;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_protocol::client::centrifugo::parse_channel;
use ringpost_protocol::client::centrifugo::proto::{
    Command, PublishRequest, RpcRequest, SubscribeRequest,
};
use ringpost_protocol::client::json::{parse_prefs, parse_react, parse_read, parse_rooms};
use ringpost_protocol::client::{
    BodyError, Byline, Call, JOIN_DATA_BYTES_MAX, Qos, REQUEST_ID_BYTES_MAX, Recipient, Request,
    SendMeta, SendRequest, check_body, check_body_limits, checked_method,
};

use super::errors::{CommandError, bad_request, not_allowed};
use super::format::Format;
use super::pending::{CommandKey, Method};

/// A command's request, paired with the context needed to translate its reply.
pub(super) type Translated = Result<(Request<'static>, Method), CommandError>;

/// Generates IDs for the messages that one connection publishes.
///
/// A user must never reuse an ID for a different message, because the node would discard the second
/// message as a duplicate.
#[derive(Debug)]
pub(super) struct MessageIds {
    /// Distinguishes this connection from the user's other connections.
    random: u64,
    /// Number of commands without an ID so far.
    unnumbered: u64,
}

impl MessageIds {
    /// Creates a generator from a per-connection `random` number.
    pub fn new(random: u64) -> Self {
        Self {
            random,
            unnumbered: 0,
        }
    }

    /// Returns the message ID for a command, such as `m7.3q2-7wAAAAA`. Recipients see it in the
    /// `id` tag.
    ///
    /// Over the HTTP transports, a browser may send a command twice. Both copies map to the same
    /// ID, so the message is stored only once.
    fn for_command(&mut self, command_id: u32) -> String {
        let mut id = String::with_capacity(REQUEST_ID_BYTES_MAX);
        id.extend(["m", command_id.format_into(&mut NumBuffer::new()), "."]);
        // This adds 11 characters, so the ID still fits in a `RequestId` without allocating.
        URL_SAFE_NO_PAD.encode_string(self.random.to_le_bytes(), &mut id);
        // Clients use ID 0 for every command that needs no reply, so add a counter.
        if command_id == 0 {
            self.unnumbered += 1;
            id.extend([".", self.unnumbered.format_into(&mut NumBuffer::new())]);
        }
        id
    }
}

/// Returns the channel whose namespace must be known for `command` to be valid. `unsubscribe` is
/// excluded, because a client may leave any channel.
pub(super) fn target_channel(command: &Command) -> Option<&str> {
    if let Some(publish) = &command.publish {
        Some(&*publish.channel)
    } else if let Some(subscribe) = &command.subscribe {
        Some(&*subscribe.channel)
    } else if let Some(history) = &command.history {
        Some(&*history.channel)
    } else {
        let presence = command
            .presence
            .as_ref()
            .or(command.presence_stats.as_ref())?;
        Some(&*presence.channel)
    }
}

/// Resolves a channel to a room, or to `None` if it is the inbox of `user`. Other users' inboxes
/// are rejected.
pub(super) fn room_or_own_inbox(
    channel: &str,
    user: &UserId,
) -> Result<Option<RoomName>, CommandError> {
    match parse_channel(channel)? {
        StreamKey::Room(room) => Ok(Some(room)),
        StreamKey::Inbox(owner) if owner == *user => Ok(None),
        StreamKey::Inbox(_) => Err(not_allowed("the channel is another user's inbox")),
    }
}

/// Rejects a `subscribe` that requests an unsupported feature.
pub(super) fn check_subscribe_options(command: &SubscribeRequest) -> Result<(), CommandError> {
    let is_stream = (command.r#type, command.phase, command.limit) == (0, 0, 0)
        && !command.asc
        && command.cursor.is_empty();
    if !is_stream {
        return Err(unsupported_channel_type());
    }
    if command.tf.is_some() {
        return Err(bad_request("tag filters are not supported"));
    }
    // The protocol allows a server to decline delta compression and send full messages.
    if !["", "fossil"].contains(&command.delta.as_str()) {
        return Err(bad_request("unknown delta type"));
    }
    Ok(())
}

/// Validates the optional `data` field of a `subscribe`.
pub(super) fn subscribe_data(data: &[u8]) -> Result<Option<Arc<str>>, CommandError> {
    if data.len() > JOIN_DATA_BYTES_MAX {
        let message = format!("`data` must be at most {JOIN_DATA_BYTES_MAX} bytes");
        return Err(Rejection::new(ErrorCode::TooLarge, message).into());
    }
    if data.is_empty() {
        return Ok(None);
    }
    Ok(Some(Arc::from(json_body(data)?)))
}

/// Translates `publish`. The request ID doubles as the message ID.
pub(super) fn publish(
    key: CommandKey,
    command: PublishRequest,
    format: Format,
    ids: &mut MessageIds,
) -> Translated {
    if command.r#type != 0 || command.removed || !command.key.is_empty() {
        return Err(unsupported_channel_type());
    }
    let body = published_body(command.data, format)?;
    let send = SendRequest {
        id: ids.for_command(key.command_id()).into(),
        to: Recipient::Stream(parse_channel(&command.channel)?),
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

/// Translates `rpc`. The four built-in `ringpost.*` methods become regular requests, and any other
/// method becomes a call to the handler or the backend.
pub(super) fn rpc(key: CommandKey, command: RpcRequest, ids: &mut MessageIds) -> Translated {
    // The data is optional.
    let body = match &*command.data {
        [] => "null".into(),
        data => json_body(data)?,
    };
    let id = key.request_id();
    let fields = if body == "null" { "{}" } else { &body };
    Ok(match command.method.as_str() {
        "ringpost.rooms" => (parse_rooms(id, fields)?, Method::Other),
        "ringpost.read" => (parse_read(id, fields)?, Method::Change),
        "ringpost.react" => (
            parse_react(ids.for_command(key.command_id()).into(), fields)?,
            Method::Change,
        ),
        "ringpost.prefs" => (
            parse_prefs(ids.for_command(key.command_id()).into(), fields)?,
            Method::Change,
        ),
        _ => {
            let method = checked_method(command.method.into())?;
            (Request::Call(Call { id, method, body }), Method::Other)
        }
    })
}

/// Translates `presence`, which lists the clients in a channel.
pub(super) fn presence(key: CommandKey, channel: &str) -> Translated {
    let request = Request::Clients {
        id: key.request_id(),
        stream: parse_channel(channel)?,
        with_entries: true,
    };
    Ok((request, Method::Other))
}

/// Translates `presence_stats`, which counts the clients in a channel.
pub(super) fn presence_stats(key: CommandKey, channel: &str) -> Translated {
    let request = Request::Clients {
        id: key.request_id(),
        stream: parse_channel(channel)?,
        with_entries: false,
    };
    Ok((request, Method::PresenceStats))
}

/// Returns the error for fields that apply only to Centrifugo's map and shared poll channels.
pub(super) fn unsupported_channel_type() -> CommandError {
    Rejection::new(ErrorCode::Unsupported, "only stream channels are supported").into()
}

/// Validates that `data` is a single JSON value within the limits for a message body.
fn json_body(data: &[u8]) -> Result<Cow<'static, str>, CommandError> {
    let text = std::str::from_utf8(data).map_err(|_| BodyError::NotJson);
    match text.and_then(check_body) {
        Ok(body) => Ok(body.to_owned().into()),
        Err(BodyError::NotJson) => Err(bad_request("the data must be JSON")),
        Err(error) => Err(Rejection::from(error).into()),
    }
}

/// Like [`json_body`], but for `publish`. In the JSON formats, the data was already parsed along
/// with the command, so this avoids parsing or copying it again.
fn published_body(data: Bytes, format: Format) -> Result<Cow<'static, str>, CommandError> {
    if !format.is_json() || data.is_empty() {
        return json_body(&data);
    }
    let text = String::from_utf8(data.into()).map_err(|_| Rejection::from(BodyError::NotJson))?;
    check_body_limits(&text).map_err(Rejection::from)?;
    Ok(text.into())
}
