//! One client of the protocol, from its `connect` command on.
//!
//! [`Client`] has two directions. It decodes a command into a request, and remembers the command until the session replies. And
//! it encodes what the session has for the client, by passing that to the part whose state it concerns.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use arc_swap::ArcSwap;
use bytes::Bytes;
use ringpost_base::error::{CloseCode, ErrorCode, Rejection};
use ringpost_base::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_base::util::hidden::Hidden;
use ringpost_messaging::auth::access::Access;
use ringpost_protocol::client::centrifugo::stream_of;
use ringpost_protocol::client::json::objects::{CheckedJson, Object};
use ringpost_protocol::client::{
    Abort, ClientProtocol, Close, Decoded, Event, Input, InvalidRequest, Join, JoinRoom, Outgoing,
    RawMessage, Reply, Request, RequestLimits, Shared, StoredMessages, Welcome, checked_room,
};

use super::commands::{self, MessageIds, Translated};
use super::errors::{CommandError, ProtocolError, bad_request, not_allowed};
use super::format::{Format, NotACommand};
use super::greeting::Greeting;
use super::history::HistoryRead;
use super::inbox::Inbox;
use super::library::Library;
use super::messages::{
    NOT_AVAILABLE, conversation_event, expiry_changed, refreshed, rejected, sub_refreshed,
    time_to_live,
};
use super::output::{Output, Phase};
use super::pause::Pause;
use super::pending::{Method, PendingCommand, PendingCommands, Token};
use super::positions::{ChannelEnd, DatedPosition};
use super::proto::{Command, HistoryRequest, SubRefreshRequest, SubscribeRequest};
use super::replies;
use super::subscriptions::{Deferred, Subscriptions};
use crate::runtime::clock::NodeClock;
use crate::runtime::random;

/// What is known of a client when its `connect` command has authenticated it.
pub(super) struct NewClient {
    pub format: Format,
    pub library: Library,
    pub user: UserId,
    /// The id of the `connect` command.
    pub connect_id: u32,
    /// The rooms that the token names, each with the client's position.
    pub token_rooms: Vec<JoinRoom>,
    pub greeting: Greeting,
    pub inbox: Inbox,
    pub subscriptions: Subscriptions,
}

/// The state of one connection.
#[derive(Debug)]
pub(super) struct Client {
    format: Format,
    library: Library,
    user: UserId,
    clock: NodeClock,
    /// The node's access rules, which say what namespaces there are.
    access: Arc<ArcSwap<Access>>,
    /// Spreads the times at which the clients of a room get new positions.
    random: u64,

    connect_id: u32,
    /// The session reads the message with the `connect` command again, because other commands may follow in it. Any
    /// `connect` after that one is an error.
    has_read_connect: bool,
    /// The client knows this as its `client` id. It is 0 until the node has accepted the session.
    session: SessionId,
    phase: Phase,
    /// `None` once `connect` is answered. This and the pause are boxed, so that an idle connection is small.
    greeting: Option<Box<Greeting>>,
    pause: Option<Box<Pause>>,

    pending: PendingCommands,
    /// Requests that the protocol makes by itself, until the session takes them: the join for `connect`, and at most one for
    /// each command that waits for a further page or has just failed.
    own_requests: VecDeque<Request<'static>>,
    message_ids: MessageIds,
    inbox: Inbox,
    subscriptions: Subscriptions,
}

impl ClientProtocol for Client {
    fn decode<'m>(&mut self, message: &'m RawMessage, _: &RequestLimits) -> Decoded<'m> {
        let mut rest = message.payload().clone();
        let input = match self.format.next_command(&mut rest) {
            None => Input::Alive { ack: None },
            Some(Ok(command)) => self.on_command(command),
            Some(Err(NotACommand { id: 0 })) => {
                Input::Invalid(InvalidRequest::malformed("this is no command"))
            }
            Some(Err(NotACommand { id })) => {
                let token = self.pending.next_token(id);
                self.submit(token, Err(bad_request("a field has a wrong type")))
            }
        };
        let rest = (!rest.is_empty()).then_some(RawMessage::Binary(rest));
        Decoded { input, rest }
    }

    fn encode(&mut self, outgoing: &Outgoing, buffers: &mut VecDeque<Bytes>) -> Result<(), Abort> {
        // The output has the phase meanwhile, so that it can be lent to any part of `self`.
        let phase = std::mem::take(&mut self.phase);
        let mut out = Output::new(self.format, self.library, phase, buffers);
        let result = self.send_or_hold(outgoing, &mut out);
        self.phase = out.into_phase();
        result
    }

    fn add_conversations(&mut self, rooms: Vec<JoinRoom>) {
        self.join_at_connect(rooms);
    }

    fn has_own_request(&self) -> bool {
        !self.own_requests.is_empty()
    }

    fn take_own_request(&mut self) -> Option<Request<'static>> {
        let request = self.own_requests.pop_front()?;
        if self.own_requests.is_empty() {
            // An idle connection keeps no queue.
            self.own_requests = VecDeque::new();
        }
        match &request {
            // Since the leave was queued, the client has subscribed again, or a deferred subscription has begun.
            Request::Leave { room, .. } if self.subscriptions.wants(room) => None,
            _ => Some(request),
        }
    }

    fn deadline(&self) -> Option<Instant> {
        let of_pause = self.pause.as_ref().and_then(|pause| pause.deadline());
        of_pause.into_iter().chain(self.inbox.deadline()).min()
    }

    fn on_deadline(&mut self, now: Instant) -> bool {
        let ends_pause = self
            .pause
            .as_mut()
            .is_some_and(|pause| pause.on_deadline(now));
        self.inbox.on_deadline(now) || ends_pause
    }

    fn delays_requests(&self) -> bool {
        // The library for JavaScript sends `subscribe` along with `connect`. If that is for a conversation, it can take the
        // conversation over only once this has been joined.
        self.greeting
            .as_ref()
            .is_some_and(|greeting| greeting.waits_for_conversations())
    }

    fn holds_back(&self) -> bool {
        matches!(self.phase, Phase::Joining { .. })
    }
}

impl Client {
    /// Creates a client whose first request joins the rooms of its token.
    pub fn new(new: NewClient, clock: NodeClock, access: Arc<ArcSwap<Access>>) -> Self {
        let random = random::bits();
        let mut client = Self {
            format: new.format,
            library: new.library,
            user: new.user,
            clock,
            access,
            random,
            connect_id: new.connect_id,
            has_read_connect: false,
            session: SessionId(0),
            phase: Phase::Connecting,
            greeting: Some(Box::new(new.greeting)),
            pause: None,
            pending: PendingCommands::default(),
            own_requests: VecDeque::new(),
            message_ids: MessageIds::new(random),
            inbox: new.inbox,
            subscriptions: new.subscriptions,
        };
        client.join_at_connect(new.token_rooms);
        client
    }

    /// Returns whether nothing is remembered about any room or command.
    #[cfg(test)]
    pub fn is_blank(&self) -> bool {
        self.subscriptions.is_empty() && self.pending.iter().next().is_none()
    }

    // ---- from the client -------------------------------------------------------------------------

    /// Returns what the session has to do for a command.
    fn on_command(&mut self, command: Command) -> Input<'static> {
        let token = self.pending.next_token(command.id);
        let is_unknown = |channel| !self.access.load().knows_channel(channel);
        let translated = if commands::channel_to_use(&command).is_some_and(is_unknown) {
            Err(ProtocolError::UnknownChannel.into())
        } else if let Some(subscribe) = command.subscribe {
            self.subscribe(token, *subscribe)
        } else if let Some(unsubscribe) = command.unsubscribe {
            self.unsubscribe(token, &unsubscribe.channel)
        } else if let Some(publish) = command.publish {
            commands::publish(token, publish, self.format, &mut self.message_ids)
        } else if let Some(rpc) = command.rpc {
            commands::rpc(token, rpc, &mut self.message_ids)
        } else if let Some(presence) = command.presence {
            commands::presence(token, &presence.channel)
        } else if let Some(stats) = command.presence_stats {
            commands::presence_stats(token, &stats.channel)
        } else if let Some(history) = command.history {
            self.history(token, &history)
        } else if command.ping.is_some() {
            let id = Some(token.request_id());
            Ok((Request::Ping { id }, Method::Other))
        } else if let Some(refresh) = command.refresh {
            let (id, token) = (token.request_id(), Hidden::new(refresh.token));
            Ok((Request::Auth { id, token }, Method::Refresh))
        } else if let Some(refresh) = command.sub_refresh {
            self.sub_refresh(token, refresh)
        } else if command.connect.is_some() {
            if !std::mem::replace(&mut self.has_read_connect, true) {
                return Input::Alive { ack: None };
            }
            Err(bad_request("the client is connected"))
        } else if command.send.is_some() {
            // The command has no reply, so only the end of the connection can tell that it has failed.
            let reason = "`send` is not available; use `rpc`";
            return Input::Fatal(Close::new(NOT_AVAILABLE, reason));
        } else if command.id == 0 {
            // An empty command is the answer to a ping.
            if let Some(pause) = &mut self.pause {
                pause.on_pong(self.clock.now());
            }
            let ack = self.inbox.on_pong();
            return Input::Alive { ack };
        } else {
            Err(Rejection::from(ErrorCode::Unsupported).into())
        };
        self.submit(token, translated)
    }

    /// Remembers a command until its reply, and returns the input for the session. An invalid command goes to the session,
    /// too, which counts it against the client's limits and answers it in its turn.
    fn submit(&mut self, token: Token, translated: Translated) -> Input<'static> {
        let (rejection, method) = match translated {
            Ok((request, method)) => {
                let id = request.id().expect("the request for a command has an id");
                self.pending.insert(id, token, method);
                return Input::Request(request);
            }
            Err(CommandError::Common(rejection)) => (rejection, Method::Other),
            Err(CommandError::Protocol(error)) => {
                (ErrorCode::BadRequest.into(), Method::Invalid(error))
            }
        };
        let id = token.request_id().into_owned();
        self.pending.insert(&id, token, method);
        Input::Invalid(InvalidRequest::new(Some(id), rejection))
    }

    fn subscribe(&mut self, token: Token, command: SubscribeRequest) -> Translated {
        let Some(name) = commands::room_or_own_inbox(&command.channel, &self.user)? else {
            return Err(ProtocolError::AlreadySubscribed.into());
        };
        commands::check_subscribe_options(&command)?;
        // A refusal does not name its channel, so the client could not tell which of two commands has failed.
        if self.pending_with_id_of(token).any(|other| {
            matches!(&other.method, Method::Subscribe(room) if self.subscriptions.waits_for(room, other.token))
        }) {
            return Err(bad_request("this id has a pending subscription"));
        }
        let data = commands::subscribe_data(&command.data)?;
        let since = self.subscriptions.subscribe(&name, token, &command)?;
        let mut room = JoinRoom::new(name.clone(), since);
        room.data = data;
        room.presence.asks = command.join_leave;
        let id = token.request_id();
        let request = if command.token.is_empty() {
            // A list, because only the reply to a list can carry the missed messages.
            Request::Join(Join::list(id, vec![room]))
        } else {
            let token = Hidden::new(command.token);
            Request::JoinWithToken { id, room, token }
        };
        Ok((request, Method::Subscribe(name)))
    }

    fn unsubscribe(&mut self, token: Token, channel: &str) -> Translated {
        let StreamKey::Room(room) = stream_of(channel)? else {
            return Err(not_allowed("a client is always subscribed to its own user"));
        };
        self.subscriptions.unsubscribe(&room);
        let id = token.request_id();
        Ok((Request::Leave { id, room }, Method::Other))
    }

    fn sub_refresh(&self, token: Token, command: SubRefreshRequest) -> Translated {
        let room = checked_room(&command.channel)?;
        if command.r#type != 0 {
            return Err(commands::only_streams());
        }
        if !self.subscriptions.may_refresh(&room) {
            return Err(not_allowed("the client is not subscribed to the channel"));
        }
        let (id, token) = (token.request_id(), Hidden::new(command.token));
        Ok((
            Request::RenewRoomToken { id, room, token },
            Method::SubRefresh,
        ))
    }

    fn history(&self, token: Token, command: &HistoryRequest) -> Translated {
        let room = commands::room_or_own_inbox(&command.channel, &self.user)?;
        let mut others = self.pending_with_id_of(token);
        if others.any(|other| matches!(other.method, Method::History(_))) {
            return Err(bad_request("this id has a pending command"));
        }
        let read = Box::new(HistoryRead::new(room, command)?);
        Ok((read.request(token.request_id()), Method::History(read)))
    }

    /// Returns the waiting commands to which the client has given the same id as to this one.
    fn pending_with_id_of(&self, token: Token) -> impl Iterator<Item = &PendingCommand> {
        self.pending
            .iter()
            .filter(move |other| other.token.command_id() == token.command_id())
    }

    /// Adds rooms to the one join that the reply to `connect` waits for. A room that is in it already stays as it is.
    fn join_at_connect(&mut self, mut rooms: Vec<JoinRoom>) {
        rooms.retain(|room| self.subscriptions.join_at_connect(room));
        let Some(greeting) = self.greeting.as_mut().filter(|_| !rooms.is_empty()) else {
            return;
        };
        for room in &rooms {
            greeting.wait_for(room);
        }
        // No command has been read yet, so that join is the only request that can be queued.
        if let Some(Request::JoinClaimed(join)) = self.own_requests.back_mut() {
            return join.rooms.append(&mut rooms);
        }
        let token = self.pending.next_token(self.connect_id);
        let join = Join::list(token.request_id(), rooms);
        self.pending.insert(&join.id, token, Method::Connect);
        self.own_requests.push_back(Request::JoinClaimed(join));
    }

    // ---- to the client ---------------------------------------------------------------------------

    /// Sends something, unless it has to wait for the end of the pause after `connect`.
    fn send_or_hold(&mut self, outgoing: &Outgoing, out: &mut Output<'_>) -> Result<(), Abort> {
        let Some(mut pause) = self.pause.take() else {
            return self.send(outgoing, out);
        };
        if pause.hold(outgoing) {
            self.pause = Some(pause);
            return Ok(());
        }
        // This goes on after an error, because the last one may be the end of the session, which must be written.
        let mut result = Ok(());
        for outgoing in pause.into_held().iter().chain([outgoing]) {
            result = result.and(self.send(outgoing, out));
        }
        result
    }

    fn send(&mut self, outgoing: &Outgoing, out: &mut Output<'_>) -> Result<(), Abort> {
        match outgoing {
            Outgoing::Stored(stored) => match &stored.stream {
                StreamKey::Room(room) => self.subscriptions.on_stored(room, stored, out),
                StreamKey::Inbox(_) => self.inbox.on_stored(stored, &self.clock, out),
            },
            Outgoing::Transient(transient) => match transient.to.key() {
                Some(StreamKey::Room(room)) => {
                    self.subscriptions.on_transient(room, transient, out);
                }
                Some(StreamKey::Inbox(_)) | None => out.send_transient(transient),
            },
            Outgoing::Reply(reply) => return self.on_reply(reply, out),
            Outgoing::Event(event) => self.on_event(event, out),
            // This is for clients of a handler that has its own protocol.
            Outgoing::Raw(_) => {}
            Outgoing::Ping => self.inbox.ping(out),
            Outgoing::Pong(payload) => out.send_pong(payload),
            Outgoing::Close(close) => out.close(close, self.connect_id),
        }
        out.check_failed()
    }

    /// Answers the commands that a reply of the session is for.
    fn on_reply(&mut self, reply: &Reply, out: &mut Output<'_>) -> Result<(), Abort> {
        let [request_id] = reply.ids() else {
            // Only a receipt is for several requests.
            let commands = reply.ids().iter().filter_map(|id| self.pending.take(id));
            out.send_all(commands.map(|PendingCommand { token, method }| {
                replies::translate(token.command_id(), &method, reply)
            }));
            return Ok(());
        };
        let Some(PendingCommand { token, method }) = self.pending.take(request_id) else {
            return Ok(());
        };
        let id = token.command_id();
        match (method, reply) {
            (Method::Connect, _) => return self.finish_connect(reply, out),
            (Method::Subscribe(room), _) => return self.finish_subscribe(room, token, reply, out),
            (Method::History(mut read), Reply::History { stream, page, .. }) => {
                if let Some(reply) = read.add_page(id, stream, page, self.pending.history_bytes()) {
                    out.send(reply);
                } else {
                    self.own_requests
                        .push_back(read.request(token.request_id()));
                    self.pending
                        .insert(request_id, token, Method::History(read));
                }
            }
            (
                Method::Refresh,
                Reply::Renewed {
                    has_other_channels: true,
                    ..
                },
            ) => {
                // Only `connect` subscribes to the channels of a token.
                out.channels_changed();
                return Err(Abort {
                    code: CloseCode::TryLater,
                    reason: "the token names other channels",
                });
            }
            (Method::Refresh, Reply::Renewed { expires_at, .. }) => {
                let ttl = time_to_live(*expires_at, self.clock.unix_ms());
                out.send(refreshed(id, self.session, ttl));
            }
            (Method::Refresh, Reply::TokenExpired { .. }) => {
                // After an error in the reply the libraries would give up. After this end they get another token.
                return Err(Abort {
                    code: CloseCode::Unauthorized,
                    reason: "the token has expired",
                });
            }
            (
                Method::SubRefresh,
                Reply::Renewed {
                    room: Some(room),
                    expires_at,
                    ..
                },
            ) => {
                self.subscriptions.set_expires(room, expires_at.is_some());
                out.send(sub_refreshed(
                    id,
                    time_to_live(*expires_at, self.clock.unix_ms()),
                ));
            }
            (method, _) => out.send(replies::translate(id, &method, reply)),
        }
        Ok(())
    }

    /// The node has accepted the session. Answers `connect`, unless that has to wait for rooms.
    fn on_welcome(&mut self, welcome: &Welcome, out: &mut Output<'_>) {
        let mut greeting = self
            .greeting
            .take()
            .expect("a session has one welcome, before all else");
        let now_ms = self.clock.unix_ms();
        self.session = welcome.session;
        let inbox_start = self.inbox.begin(welcome.start, now_ms);
        greeting.add_session(welcome, inbox_start, now_ms);
        if greeting.waits_for_rooms() {
            self.greeting = Some(greeting);
            out.begin_joining();
        } else {
            out.answer_connect(greeting.into_reply(self.connect_id));
        }
        if matches!(inbox_start, Some((_, Some(false)))) {
            // The client skips messages. Its answer acknowledges them, or else the user's next connection would get them.
            self.inbox.ping(out);
        }
    }

    /// Answers `connect` with the outcome of its join. A room that is refused for good is left out. After a temporary error the
    /// whole command fails, because only a new connection asks for these rooms again.
    fn finish_connect(&mut self, reply: &Reply, out: &mut Output<'_>) -> Result<(), Abort> {
        let Some(mut greeting) = self.greeting.take_if(|_| out.is_joining()) else {
            // The client has been told to connect again.
            return Ok(());
        };
        let (rooms, missed, rejection_of_all) = match reply {
            Reply::JoinedAll { rooms, missed, .. } => (&rooms[..], &missed[..], None),
            Reply::Failed { rejection, .. } | Reply::OverLimit { rejection, .. } => {
                (&[][..], &[][..], Some(rejection))
            }
            _ => unreachable!("a join of a list has no other reply"),
        };
        let rejections = rooms
            .iter()
            .filter_map(|joined| joined.outcome.as_ref().err());
        if let Some(rejection) = rejections
            .chain(rejection_of_all)
            .find(|rejection| rejection.code.retry())
        {
            out.reject_connect(rejected(
                self.connect_id,
                rejection.code,
                &rejection.message,
            ));
            return Err(Abort {
                code: CloseCode::TryLater,
                reason: "a channel of the connection cannot be joined now",
            });
        }
        // The reply has missed messages only if there is a single room. If that is a conversation, they wait for the end of
        // the pause like all others.
        let pauses = self.library.resubscribes && greeting.waits_for_conversations();
        let (in_reply, after_pause) = missed.split_at(if pauses { 0 } else { missed.len() });
        let first = self
            .subscriptions
            .finish_connect(rooms, in_reply, self.clock.unix_ms());
        greeting.add_rooms(first.results);
        out.answer_connect(greeting.into_reply(self.connect_id));
        if pauses {
            self.inbox.ping(out);
            self.pause = Some(Box::new(Pause::new(self.clock.now())));
        }
        if !after_pause.is_empty() {
            let stored = Shared::new(StoredMessages {
                stream: StreamKey::Room(rooms[0].room.clone()),
                messages: after_pause.to_vec(),
            });
            self.send_or_hold(&Outgoing::Stored(stored), out)?;
        }
        first
            .deferred
            .into_iter()
            .try_for_each(|deferred| self.resolve(deferred, reply, out))
    }

    fn finish_subscribe(
        &mut self,
        room: RoomName,
        token: Token,
        reply: &Reply,
        out: &mut Output<'_>,
    ) -> Result<(), Abort> {
        let now_ms = self.clock.unix_ms();
        let after = self
            .subscriptions
            .finish_subscribe(&room, token, reply, now_ms, out);
        if after.must_leave {
            // A request with an empty id gets no reply.
            let id = "".into();
            self.own_requests.push_back(Request::Leave { id, room });
        }
        after
            .deferred
            .map_or(Ok(()), |deferred| self.resolve(*deferred, reply, out))
    }

    /// Decides about a deferred subscription after the `reply` that it waited for, and sends what was held for it.
    fn resolve(
        &mut self,
        deferred: Deferred,
        reply: &Reply,
        out: &mut Output<'_>,
    ) -> Result<(), Abort> {
        let held = self
            .subscriptions
            .resolve(deferred, reply, self.clock.unix_ms(), out)?;
        held.iter()
            .try_for_each(|outgoing| self.send(outgoing, out))
    }

    fn on_event(&mut self, event: &Shared<Event>, out: &mut Output<'_>) {
        let subscriptions = &mut self.subscriptions;
        match &**event {
            Event::Welcome(welcome) => self.on_welcome(welcome, out),
            Event::ExpiryChanged { expires_at } => {
                out.send(expiry_changed(time_to_live(
                    *expires_at,
                    self.clock.unix_ms(),
                )));
            }
            Event::Subscribed(subscribed) => {
                subscriptions.on_subscribed(subscribed, event, self.clock.unix_ms(), out);
            }
            Event::Unsubscribed { room, .. } => subscriptions.on_unsubscribed(room, event, out),
            Event::RoomError { room, rejection } => {
                subscriptions.on_room_error(room, rejection, event, out);
            }
            Event::KeptAsMember(room) => subscriptions.set_expires(room, false),
            Event::Clients(changes) => match &changes.stream {
                StreamKey::Room(room) => subscriptions.on_joins_or_leaves(room, changes, out),
                StreamKey::Inbox(_) => self.inbox.on_joins_or_leaves(changes, out),
            },
            Event::EventsDropped => {
                subscriptions.on_events_dropped(out);
                self.inbox.on_lost_joins(&StreamKey::from(&self.user), out);
            }
            Event::Position {
                stream,
                position,
                valid_ms,
            } => {
                let (position, at_ms) = (*position, self.clock.unix_ms());
                let end =
                    ChannelEnd::new(DatedPosition { position, at_ms }, *valid_ms, self.random);
                match stream {
                    StreamKey::Room(room) => subscriptions.on_channel_end(room, end, out),
                    StreamKey::Inbox(_) => self.inbox.on_channel_end(stream, end, out),
                }
            }
            Event::Membership {
                room,
                user,
                is_member,
                ..
            } if *user != self.user => {
                let object = Object::Member {
                    room: room.as_str(),
                    user: user.as_str(),
                    member: *is_member,
                    start: None,
                };
                self.send_conversation_event(room, event, &object, out);
            }
            Event::Read {
                room,
                user,
                position,
            } => {
                let object = Object::Read {
                    room: room.as_str(),
                    user: user.as_str(),
                    position: (*position).into(),
                };
                self.send_conversation_event(room, event, &object, out);
            }
            Event::RoomData { room, data } => {
                let object = Object::Room {
                    room: room.as_str(),
                    data: CheckedJson(data.as_str()),
                };
                self.send_conversation_event(room, event, &object, out);
            }
            Event::Prefs { room, prefs } => {
                let object = Object::Prefs {
                    room: room.as_str(),
                    prefs: prefs.into(),
                };
                self.send_conversation_event(room, event, &object, out);
            }
            // The protocol has no form for these. Its clients renew their tokens by themselves, and learn of their own
            // memberships from their subscriptions.
            Event::Member { .. }
            | Event::Membership { .. }
            | Event::UserChanged { .. }
            | Event::RoomChanged { .. }
            | Event::Delivered { .. }
            | Event::TokenExpiring { .. }
            | Event::Redirect { .. }
            | Event::Error(_)
            | Event::PresenceError { .. } => {}
        }
    }

    /// Sends an `event` of a room as this JSON `object`, if the client is subscribed to the room.
    fn send_conversation_event(
        &self,
        room: &RoomName,
        event: &Shared<Event>,
        object: &Object<'_>,
        out: &mut Output<'_>,
    ) {
        if self.subscriptions.gets_events(room) {
            out.send_shared(event, |format, _| {
                format.encode([conversation_event(object)])
            });
        }
    }
}
