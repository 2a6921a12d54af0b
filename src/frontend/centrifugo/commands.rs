//! Turns the commands of a client into requests.

use std::borrow::Cow;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;

use super::client::{Client, Subscription};
use super::format::{Format, NotACommand};
use super::messages::NOT_AVAILABLE;
use super::positions::recovers_from;
use super::proto::{Command, PublishRequest, RpcRequest, SubRefreshRequest, SubscribeRequest};
use super::tag::{Kind, Rejected, Tag, bad, tag};
use crate::error::{ErrorCode, Refusal};
use crate::id::StreamKey;
use crate::protocol::centrifugo::stream_of;
use crate::protocol::json::{parse_read, parse_rooms};
use crate::protocol::{
    BodyError, Byline, Call, Close, Input, InvalidRequest, JOIN_DATA_BYTES_MAX, Join, JoinRoom,
    Qos, REQUEST_ID_BYTES_MAX, Recipient, Request, SendMeta, SendRequest, check_body,
    checked_method, checked_room, within_limits,
};
use crate::store::Resume;
use crate::util::hidden::Hidden;

type Translated = Result<Request<'static>, Rejected>;

/// The bit of a subscription's `flag` that makes it fail if messages are gone.
const REJECT_UNRECOVERED: i64 = 2;

impl Client {
    /// Returns what a command means.
    pub fn input(&mut self, command: Result<Command, NotACommand>) -> Input<'static> {
        let malformed = || Input::Invalid(InvalidRequest::malformed("this is no command"));
        let command = match command {
            Ok(command) => command,
            Err(NotACommand { id: 0 }) => return malformed(),
            Err(NotACommand { id }) => {
                return Rejected::from(bad("a field has a wrong type")).input(id);
            }
        };
        let id = command.id;
        let other = || tag(Kind::Other, id);
        if channel_to_use(&command).is_some_and(|it| !self.access.load().knows_channel(it)) {
            return Rejected::UnknownChannel.input(id);
        }
        let request = if let Some(it) = command.subscribe {
            self.subscribe(id, *it)
        } else if let Some(it) = command.unsubscribe {
            self.unsubscribe(other(), &it.channel)
        } else if let Some(it) = command.publish {
            self.publish(id, it)
        } else if let Some(it) = command.rpc {
            call(id, it)
        } else if let Some(it) = command.presence {
            presence(other(), &it.channel, true)
        } else if let Some(it) = command.presence_stats {
            presence(tag(Kind::PresenceStats, id), &it.channel, false)
        } else if let Some(it) = command.history {
            self.readings.begin(id, &it, &self.user)
        } else if command.ping.is_some() {
            Ok(Request::Ping { id: Some(other()) })
        } else if let Some(it) = command.refresh {
            let (id, token) = (tag(Kind::Refresh, id), Hidden::new(it.token));
            Ok(Request::Auth { id, token })
        } else if let Some(it) = command.sub_refresh {
            self.sub_refresh(id, it)
        } else if command.connect.is_some() {
            if !std::mem::replace(&mut self.has_read_connect, true) {
                return Input::Alive { ack: None };
            }
            Err(bad("the client is connected").into())
        } else if command.send.is_some() {
            // The command has no reply.
            return Input::Fatal(Close::new(
                NOT_AVAILABLE,
                "`send` is not available; use `rpc`",
            ));
        } else if id == 0 {
            if let Some(pause) = &mut self.pause {
                pause.on_answer(self.clock.now());
            }
            let ack = self.inbox.on_answer();
            return Input::Alive { ack };
        } else {
            Err(Refusal::from(ErrorCode::Unsupported).into())
        };
        request.map_or_else(|rejected| rejected.input(id), Input::Request)
    }

    fn subscribe(&mut self, id: u32, it: SubscribeRequest) -> Translated {
        let name = match stream_of(&it.channel)? {
            StreamKey::Room(room) => room,
            StreamKey::Inbox(user) if user == self.user => return Err(Rejected::Subscribed),
            StreamKey::Inbox(_) => return Err(not_allowed("it is the inbox of another user")),
        };
        if (it.r#type, it.phase, it.limit) != (0, 0, 0) || it.asc || !it.cursor.is_empty() {
            return Err(only_streams());
        }
        if it.tf.is_some() {
            return Err(bad("there are no filters by tags").into());
        }
        if !["", "fossil"].contains(&it.delta.as_str()) {
            return Err(bad("unknown kind of delta").into());
        }
        // A refusal names only the id.
        if self.joining.contains_key(&id) {
            return Err(bad("this id has a pending subscription").into());
        }
        let data = join_data(&it.data)?;
        let of_conversation = self.take_over(&name).map(Resume::After);
        if self.wants(&name) {
            return Err(Rejected::Subscribed);
        }
        let since = self.moves.take(&name, recovers_from(&it));
        let mut room = JoinRoom {
            data,
            ..JoinRoom::new(name.clone(), since.or(of_conversation))
        };
        room.presence.asks = it.join_leave;
        let subscription = Subscription {
            is_recovering: since.is_some(),
            needs_recovery: since.is_some() && it.flag & REJECT_UNRECOVERED != 0,
            follows_members: self.take_followed(&name) || it.join_leave,
            ..Subscription::default()
        };
        self.joining.insert(id, (name, subscription));
        let id = tag(Kind::Subscribe, id);
        if it.token.is_empty() {
            // A list, because only then the reply names the room.
            return Ok(Request::Join(Join::list(id, vec![room])));
        }
        let token = Hidden::new(it.token);
        Ok(Request::JoinWithToken { id, room, token })
    }

    fn unsubscribe(&mut self, id: Cow<'static, str>, channel: &str) -> Translated {
        let StreamKey::Room(room) = stream_of(channel)? else {
            return Err(not_allowed("a client is always subscribed to its own user"));
        };
        self.end_subscription(&room);
        self.joining.retain(|_, (joining, _)| *joining != room);
        self.moves.take(&room, None);
        self.take_followed(&room);
        self.cancel_deferred(&room);
        Ok(Request::Leave { id, room })
    }

    fn sub_refresh(&self, id: u32, it: SubRefreshRequest) -> Translated {
        let room = checked_room(&it.channel)?;
        if it.r#type != 0 {
            return Err(only_streams());
        }
        if !self.wants(&room) && !self.moves.has(&room) {
            return Err(not_allowed("the client is not subscribed to the channel"));
        }
        let (id, token) = (tag(Kind::SubRefresh, id), Hidden::new(it.token));
        Ok(Request::RenewRoomToken { id, room, token })
    }

    fn publish(&mut self, id: u32, it: PublishRequest) -> Translated {
        if it.r#type != 0 || it.removed || !it.key.is_empty() {
            return Err(only_streams());
        }
        let body = published(it.data, self.format)?;
        // Without a WebSocket, a browser may repeat a command. Then the message has the same id again. Clients number
        // only the commands to which they want a reply.
        let mut text = String::with_capacity(REQUEST_ID_BYTES_MAX);
        Tag {
            kind: Kind::Publish,
            id,
        }
        .append_to(&mut text);
        text.push('.');
        // With 11 characters here, the id of a request needs no allocation.
        URL_SAFE_NO_PAD.encode_string(self.nonce.to_le_bytes(), &mut text);
        if id == 0 {
            self.unnumbered += 1;
            text.extend([".", itoa::Buffer::new().format(self.unnumbered)]);
        }
        Ok(Request::Send(SendRequest {
            id: text.into(),
            to: Recipient::Stream(stream_of(&it.channel)?),
            body,
            qos: Qos::AtLeastOnce,
            notify: false,
            echo: true,
            meta: SendMeta {
                byline: Byline::Session,
                ..SendMeta::default()
            },
        }))
    }
}

/// Returns the channel that a command wants to use. A client may always leave a channel.
fn channel_to_use(command: &Command) -> Option<&str> {
    let of_presence = command
        .presence
        .as_ref()
        .or(command.presence_stats.as_ref());
    (command.publish.as_ref().map(|it| &*it.channel))
        .or(command.subscribe.as_ref().map(|it| &*it.channel))
        .or(command.history.as_ref().map(|it| &*it.channel))
        .or(of_presence.map(|it| &*it.channel))
}

/// Turns an `rpc` into the request of that name, or else into a call of the handler or the backend.
fn call(id: u32, it: RpcRequest) -> Translated {
    // Clients may call a method without data.
    let body = body(if it.data.is_empty() {
        b"null"
    } else {
        &it.data
    })?;
    let fields = if body == "null" { "{}" } else { &body };
    Ok(match it.method.as_str() {
        "ringpost.rooms" => parse_rooms(tag(Kind::Other, id), fields)?,
        "ringpost.read" => parse_read(tag(Kind::Read, id), fields)?,
        _ => Request::Call(Call {
            id: tag(Kind::Other, id),
            method: checked_method(it.method.into())?,
            body,
        }),
    })
}

fn presence(id: Cow<'static, str>, channel: &str, lists: bool) -> Translated {
    let stream = stream_of(channel)?;
    Ok(Request::Clients { id, stream, lists })
}

/// Checks that the data of a command is one JSON value within the limits of a body.
fn body(data: &[u8]) -> Result<Cow<'static, str>, Refusal> {
    let text = std::str::from_utf8(data).map_err(|_| BodyError::NotJson);
    match text.and_then(check_body) {
        Ok(body) => Ok(body.to_owned().into()),
        Err(BodyError::NotJson) => Err(bad("the data must be JSON")),
        Err(error) => Err(error.into()),
    }
}

/// Like [`body`], for the data of a `publish`. A JSON command's data is known to be JSON, and is not parsed or copied again.
fn published(data: Bytes, format: Format) -> Result<Cow<'static, str>, Refusal> {
    if !format.is_json() || data.is_empty() {
        return body(&data);
    }
    let text = String::from_utf8(data.into()).map_err(|_| BodyError::NotJson)?;
    within_limits(&text)?;
    Ok(text.into())
}

/// Checks the data of a subscription, if it has any.
fn join_data(data: &[u8]) -> Result<Option<Arc<str>>, Refusal> {
    if data.len() > JOIN_DATA_BYTES_MAX {
        let message = format!("`data` must have at most {JOIN_DATA_BYTES_MAX} bytes");
        return Err(Refusal::new(ErrorCode::TooLarge, message));
    }
    (!data.is_empty())
        .then(|| body(data).map(Arc::from))
        .transpose()
}

fn not_allowed(message: &'static str) -> Rejected {
    Refusal::new(ErrorCode::NotAllowed, message).into()
}

/// Refuses what belongs to maps and shared polls.
fn only_streams() -> Rejected {
    Refusal::new(ErrorCode::Unsupported, "there are only streams of messages").into()
}
