//! Turns what the node has for a client into replies and pushes.

use std::collections::VecDeque;

use bytes::Bytes;

use super::client::{Client, Deferred, MadeBy, Phase, Subscription};
use super::history::AfterPage;
use super::messages::{
    ALREADY_SUBSCRIBED, CONNECTION_EXPIRED, INSUFFICIENT_STATE, NEW_POSITION, RECONNECT,
    SERVER_SUBSCRIPTION_EXPIRED, SUBSCRIPTION_EXPIRED, TOKEN_EXPIRED, UNSUBSCRIBED, answer, data,
    delivered, disconnected, failed, joins_or_leaves, moved, presence, presence_stats, publication,
    refreshed, refused, subscribed, subscribed_by_backend, token_expired, unrecoverable,
    unsubscribed,
};
use super::positions::Place;
use super::proto;
use super::tag::{Kind, Tag};
use crate::error::{CloseCode, ErrorCode, Refusal};
use crate::id::{RoomName, StreamKey};
use crate::protocol::centrifugo::{UNKNOWN_CHANNEL, channel_of, number_of};
use crate::protocol::presence::ClientChanges;
use crate::protocol::room::Start;
use crate::protocol::{
    Abort, Close, EVENTS_DROPPED, Event, JoinedRoom, Outgoing, Receipt, Reply, Shared,
    StoredMessage, StoredMessages, Subscribed, TransientMessages, Welcome,
};
use crate::store::Position;
use crate::websocket::frame;

const VERSION: &str = concat!("ringpost ", env!("CARGO_PKG_VERSION"));
/// Time for clients to get another token, in seconds.
const RENEWAL_SECONDS: u32 = 10;
/// Maximum bytes of the messages that wait for the [`Deferred`] subscriptions of a client.
const DEFERRED_BYTES_MAX: usize = 256 * 1024;
/// Ends the session of a client that has been told to connect again.
const MUST_RECONNECT: Abort = Abort {
    code: CloseCode::Restart,
    reason: "reconnect with your positions",
};

/// Encodes one [`Outgoing`] for a client.
pub(super) struct Encoder<'a> {
    pub client: &'a mut Client,
    pub out: &'a mut VecDeque<Bytes>,
}

impl Encoder<'_> {
    /// See [`ClientProtocol::encode`](crate::protocol::ClientProtocol::encode).
    pub fn encode(&mut self, outgoing: &Outgoing) -> Result<(), Abort> {
        match outgoing {
            Outgoing::Stored(messages) => self.stored(messages),
            Outgoing::Transient(messages) => self.transient(messages),
            Outgoing::Reply(reply) => {
                self.reply(reply)?;
                return self.begin_deferred(reply);
            }
            Outgoing::Event(event) => self.event(event),
            Outgoing::Raw(_) => {}
            Outgoing::Ping => self.ping(),
            Outgoing::Pong(payload) => self.out.push_back(frame::pong(payload)),
            Outgoing::Close(close) => self.close(close),
        }
        match self.client.phase {
            Phase::Failed => Err(MUST_RECONNECT),
            _ => Ok(()),
        }
    }

    /// Passes on encoded replies, unless they have to wait for the answer to `connect`.
    fn write(&mut self, bytes: Bytes) {
        match &mut self.client.phase {
            Phase::Connecting { .. } | Phase::Connected => self.out.push_back(bytes),
            Phase::Joining { held, .. } => held.push(bytes),
            Phase::Failed | Phase::Outdated => {}
        }
    }

    fn send(&mut self, reply: proto::Reply) {
        self.write(self.client.format.encode([reply]));
    }

    fn ping(&mut self) {
        self.client.inbox.on_ping();
        self.send(proto::Reply::default());
    }

    fn stored(&mut self, stored: &Shared<StoredMessages>) {
        let (Some(first), Some(last)) = (stored.messages.first(), stored.messages.last()) else {
            return;
        };
        let before = match &stored.stream {
            StreamKey::Room(room) => match self.client.rooms.get_mut(room) {
                None => return self.defer(room, Outgoing::Stored(stored.clone())),
                // The positions of a client have the epoch of its subscription. So in another epoch that begins anew.
                Some(it)
                    if it.place.position.epoch != first.position.epoch && !it.is_server_side() =>
                {
                    return self.unsubscribe(room, INSUFFICIENT_STATE, NEW_POSITION);
                }
                Some(it) => Some(std::mem::replace(&mut it.place, last.into())),
            },
            StreamKey::Inbox(_) => {
                let (before, inbox) = (self.client.inbox.sent, &mut self.client.inbox);
                for it in &stored.messages {
                    inbox.on_message(it.into(), it.message.body_len());
                }
                before
            }
        };
        let (format, mut start) = (self.client.format, first.position);
        if before.is_some_and(|it| it.position.epoch != start.epoch) {
            start.offset = start.offset.saturating_sub(1);
            self.move_to(&stored.stream, start);
        }
        // This protocol has no form for changes.
        if !stored.messages.iter().all(|it| it.message.is_change()) {
            self.write(stored.encoded(format.name(), |it| {
                let messages = it.messages().filter(|it| it.meta.change.is_none());
                format.encode(messages.map(delivered))
            }));
        }
        let Client { inbox, clock, .. } = self.client;
        if !stored.stream.is_room() && inbox.wants_ping(|| clock.now()) {
            self.ping();
        }
    }

    /// Moves the client to a position in a quiet channel, if its own is old. A follower also moves to each new epoch, because
    /// joins and leaves may be lost while the channel gets another owner.
    fn position(&mut self, stream: &StreamKey, position: Position, valid_ms: u64) {
        let (next, random) = (self.client.place(position), self.client.nonce);
        let must_move = |place: &Place, follows: bool| {
            follows && place.position.epoch != position.epoch
                || place.is_outdated_by(next, valid_ms, random)
        };
        let (place, follows) = match stream {
            StreamKey::Inbox(_) => {
                let inbox = &mut self.client.inbox;
                (inbox.sent.as_mut(), inbox.follows_sessions)
            }
            StreamKey::Room(room) => match self.client.rooms.get_mut(room) {
                None => return,
                Some(it) if !it.is_server_side() && must_move(&it.place, it.follows_members) => {
                    (self.client.moves).insert(room.clone(), it.place.position, position);
                    return self.unsubscribe(room, INSUFFICIENT_STATE, NEW_POSITION);
                }
                Some(it) => (Some(&mut it.place), it.follows_members),
            },
        };
        // See `report_gap`.
        let follows = follows && self.client.takes_positions;
        if let Some(place) = place.filter(|place| must_move(place, follows)) {
            *place = next;
            self.move_to(stream, position);
        }
    }

    /// Tells a follower that it has missed joins or leaves. The protocol has no way to say so, other than a new subscription.
    /// A client that would have to connect again for that is not told: its leaves and joins would cause the next gap.
    fn report_gap(&mut self, stream: &StreamKey) {
        let place = match stream {
            StreamKey::Inbox(_) => self.client.inbox.sent,
            StreamKey::Room(room) => match self.client.rooms.get(room) {
                Some(it) if !it.is_server_side() => {
                    return self.unsubscribe(room, INSUFFICIENT_STATE, EVENTS_DROPPED);
                }
                subscription => subscription.map(|it| it.place),
            },
        };
        if let Some(place) = place.filter(|_| self.client.takes_positions) {
            self.move_to(stream, place.position);
        }
    }

    /// Gives the client another position in a server-side subscription.
    fn move_to(&mut self, stream: &StreamKey, position: Position) {
        if self.client.takes_positions {
            return self.write(self.client.format.encode(moved(stream, position)));
        }
        if let StreamKey::Room(room) = stream
            && self
                .client
                .rooms
                .get(room)
                .is_some_and(|it| it.made_by == MadeBy::Backend)
        {
            return;
        }
        // The reply to its next `connect` has the position. Until then it must get no message, and confirm none.
        self.send(disconnected(RECONNECT.into(), NEW_POSITION));
        self.client.phase = Phase::Failed;
    }

    fn transient(&mut self, transient: &Shared<TransientMessages>) {
        if let Some(StreamKey::Room(room)) = transient.to.key()
            && !self.client.rooms.contains_key(room)
        {
            return self.defer(room, Outgoing::Transient(transient.clone()));
        }
        let format = self.client.format;
        self.write(transient.encoded(format.name(), |it| {
            format.encode(it.messages().map(delivered))
        }));
    }

    fn event(&mut self, event: &Shared<Event>) {
        match &**event {
            Event::Welcome(welcome) => self.welcome(welcome),
            Event::Clients(changes) => self.client_changes(changes),
            Event::Subscribed(it) => self.subscribed_by_backend(it),
            Event::Unsubscribed { room, .. } => {
                self.client.cancel_deferred(room);
                if self.client.rooms.contains_key(room) {
                    self.unsubscribe(room, UNSUBSCRIBED, "server unsubscribe");
                }
            }
            Event::ExpiryChanged { expires_at } => {
                let (expires, ttl) = self.time_to_live(*expires_at);
                self.send(refreshed(expires, ttl));
            }
            Event::RoomError { room, refusal } => self.room_error(room, refusal),
            Event::Position {
                stream,
                position,
                valid_ms,
            } => self.position(stream, *position, *valid_ms),
            Event::EventsDropped => {
                let Client {
                    rooms, inbox, user, ..
                } = &*self.client;
                let rooms = rooms.iter().filter(|(_, it)| it.follows_members);
                let rooms = rooms.map(|(room, _)| StreamKey::Room(room.clone()));
                let inbox = inbox.follows_sessions.then(|| StreamKey::from(user));
                for stream in rooms.chain(inbox).collect::<Vec<_>>() {
                    self.report_gap(&stream);
                }
            }
            // The protocol has no form for these. Its clients renew their tokens by themselves.
            Event::Member { .. }
            | Event::Membership { .. }
            | Event::Read { .. }
            | Event::UserChanged { .. }
            | Event::RoomChanged { .. }
            | Event::Delivered { .. }
            | Event::TokenExpiring { .. }
            | Event::Redirect { .. }
            | Event::Error(_)
            | Event::PresenceError { .. } => {}
        }
    }

    fn client_changes(&mut self, changes: &Shared<ClientChanges>) {
        if let StreamKey::Room(room) = &changes.stream {
            let Some(subscription) = self.client.rooms.get_mut(room) else {
                return;
            };
            // A rule or a token may have made the client a follower.
            subscription.follows_members = true;
        } else {
            self.client.inbox.follows_sessions = true;
        }
        if changes.is_gap() {
            return self.report_gap(&changes.stream);
        }
        let format = self.client.format;
        self.write(changes.encoded(format.name(), |it| format.encode(joins_or_leaves(it))));
    }

    /// Answers the `connect` command. If the token names rooms, the answer waits until they are joined.
    fn welcome(&mut self, welcome: &Welcome) {
        let phase = std::mem::replace(&mut self.client.phase, Phase::Connected);
        let Phase::Connecting {
            session,
            has_rooms,
            data: of_backend,
        } = phase
        else {
            unreachable!("an outbox has one welcome, before all else");
        };
        self.client.id = welcome.session;
        self.client.inbox.sent = (welcome.start).map(|(position, _)| self.client.place(position));
        // After a gap the inbox starts as for a client without a position.
        let is_recovering = self.client.inbox.is_recovering;
        let start = (welcome.start).map(|(position, recovered)| {
            (position, is_recovering.then(|| recovered == Some(true)))
        });
        let inbox = channel_of(&StreamKey::from(&welcome.user));
        let (expires, ttl) = self.time_to_live(welcome.expires_at);
        let result = proto::ConnectResult {
            client: welcome.session.to_string(),
            version: VERSION.to_owned(),
            expires,
            ttl,
            subs: start
                .map(|start| (inbox, subscribed(start)))
                .into_iter()
                .collect(),
            // The interval varies by a tenth.
            ping: ((welcome.heartbeat_ms / 10 * 11).div_ceil(1000).try_into()).unwrap_or(u32::MAX),
            pong: true,
            data: of_backend.as_deref().map(data).unwrap_or_default(),
            session,
            node: welcome.node.to_string(),
        };
        if has_rooms {
            let (result, held) = (Box::new(result), Vec::new());
            self.client.phase = Phase::Joining { result, held };
        } else {
            self.send(answer(self.client.connect_id, |it| {
                it.connect = Some(Box::new(result));
            }));
        }
        if matches!(start, Some((_, Some(false)))) {
            // The answer acknowledges the messages that were skipped, or the next page would get them.
            self.ping();
        }
    }

    /// Adds the rooms of the token to the answer to `connect`, and sends it. A room that is refused for good is left out.
    /// After a temporary error `connect` fails, because only a new connection asks for these rooms again.
    fn finish_connect(&mut self, reply: &Reply) -> Result<(), Abort> {
        let Phase::Joining { mut result, held } =
            std::mem::replace(&mut self.client.phase, Phase::Failed)
        else {
            // The client has been told to connect again.
            return Ok(());
        };
        self.client.phase = Phase::Connected;
        self.client.claimed = Box::default();
        let (outcome, missed) = match reply {
            Reply::JoinedAll { rooms, missed, .. } => (Ok(&rooms[..]), &missed[..]),
            Reply::Failed { refusal, .. } | Reply::OverLimit { refusal, .. } => {
                (Err(refusal), &[][..])
            }
            _ => unreachable!("a join of a list has no other reply"),
        };
        let rooms = outcome.unwrap_or_default();
        let mut refusals =
            (rooms.iter().filter_map(|it| it.outcome.as_ref().err())).chain(outcome.err());
        if let Some(refusal) = refusals.find(|it| it.code.retry()) {
            self.send(refused(
                self.client.connect_id,
                refusal.code,
                &refusal.message,
            ));
            self.client.phase = Phase::Failed;
            return Err(Abort {
                code: CloseCode::TryLater,
                reason: "a channel of the token cannot be joined now",
            });
        }
        for JoinedRoom { room, outcome } in rooms {
            let Ok(start) = *outcome else { continue };
            let (place, begun) = self.begin(room, start, missed, start.1.is_some());
            let subscription = Subscription {
                place,
                made_by: MadeBy::Token,
                ..Subscription::default()
            };
            self.client.rooms.insert(room.clone(), subscription);
            result.subs.insert(room.to_string(), begun);
        }
        for (channel, options) in std::mem::take(&mut self.client.first_options) {
            if let (Some(result), Some(json)) = (result.subs.get_mut(&*channel), options.data) {
                result.data = data(&json);
            }
        }
        self.send(answer(self.client.connect_id, |it| {
            it.connect = Some(result);
        }));
        self.out.extend(held);
        Ok(())
    }

    /// Begins a server-side subscription, unless the client has subscribed by itself meanwhile. While the outcome of that is
    /// open, the subscription is deferred.
    fn subscribed_by_backend(&mut self, it: &Subscribed) {
        if self.client.rooms.contains_key(&it.terms.room) {
            return;
        }
        if self.client.wants(&it.terms.room) {
            self.client.cancel_deferred(&it.terms.room);
            return self.client.deferred.push(Deferred {
                subscribed: it.clone(),
                held: Vec::new(),
                bytes: 0,
            });
        }
        let subscription = Subscription {
            place: self.client.place(it.start.0),
            is_recovering: false,
            needs_recovery: false,
            follows_members: false,
            expires_at: it.terms.expires_at,
            made_by: MadeBy::Backend,
        };
        self.client
            .rooms
            .insert(it.terms.room.clone(), subscription);
        self.send(subscribed_by_backend(it));
    }

    /// Keeps messages or an error of a room in which the client has no subscription, if one is deferred.
    fn defer(&mut self, room: &RoomName, messages: Outgoing) {
        let all = &mut self.client.deferred;
        let Some(deferred) = all.iter_mut().find(|it| it.subscribed.terms.room == *room) else {
            return;
        };
        deferred.bytes += messages.size();
        deferred.held.push(messages);
        if all.iter().map(|it| it.bytes).sum::<usize>() > DEFERRED_BYTES_MAX {
            all.clear();
            self.send(disconnected(RECONNECT.into(), "insufficient state"));
            self.client.phase = Phase::Failed;
        }
    }

    /// Begins the deferred subscriptions to rooms that were refused to the client, and passes on what was held for those and
    /// for the rooms that it has got. `reply` has just been sent.
    fn begin_deferred(&mut self, reply: &Reply) -> Result<(), Abort> {
        for deferred in std::mem::take(&mut self.client.deferred) {
            let room = &deferred.subscribed.terms.room;
            if !self.client.rooms.contains_key(room) {
                if self.client.wants(room) {
                    self.client.deferred.push(deferred);
                    continue;
                }
                // A join that has timed out has taken the session out of the room.
                if fails_for_now(reply, room) {
                    self.send(disconnected(RECONNECT.into(), "insufficient state"));
                    self.client.phase = Phase::Failed;
                    return Err(MUST_RECONNECT);
                }
                self.subscribed_by_backend(&deferred.subscribed);
            }
            deferred.held.iter().try_for_each(|it| self.encode(it))?;
        }
        Ok(())
    }

    fn room_error(&mut self, room: &RoomName, refusal: &Refusal) {
        let Some(subscription) = self.client.rooms.get(room) else {
            let error = Event::RoomError {
                room: room.clone(),
                refusal: refusal.clone(),
            };
            return self.defer(room, error.into());
        };
        // Messages are missing, or the backend has not confirmed the right in time.
        let is_temporary = refusal.code.retry();
        let code = match (is_temporary, subscription.expires_at) {
            (true, _) if subscription.is_server_side() => {
                return self.send(disconnected(RECONNECT.into(), &refusal.message));
            }
            (false, Some(_)) if subscription.is_server_side() => {
                return self.send(disconnected(
                    SERVER_SUBSCRIPTION_EXPIRED,
                    "subscription expired",
                ));
            }
            (true, _) => INSUFFICIENT_STATE,
            (false, Some(_)) => SUBSCRIPTION_EXPIRED,
            (false, None) => UNSUBSCRIBED,
        };
        self.unsubscribe(room, code, &refusal.message);
    }

    fn unsubscribe(&mut self, room: &RoomName, code: u32, reason: &str) {
        let ended = self.client.rooms.remove(room);
        if code == INSUFFICIENT_STATE && ended.is_some_and(|it| it.follows_members) {
            self.client.keep_followed(room);
        }
        self.send(unsubscribed(room.as_str(), code, reason));
    }

    fn reply(&mut self, reply: &Reply) -> Result<(), Abort> {
        let tags = reply.ids().iter().filter_map(|id| Tag::parse(id));
        // Only receipts have several ids.
        let kind = match reply.ids() {
            [id] => Tag::parse(id).map(|tag| tag.kind),
            _ => None,
        };
        match (kind, reply) {
            (Some(Kind::Connect), _) => self.finish_connect(reply)?,
            (
                Some(Kind::Refresh),
                Reply::Renewed {
                    has_other_channels: true,
                    ..
                },
            ) => {
                // Only `connect` subscribes to the channels of a token.
                self.client.phase = Phase::Outdated;
                return Err(Abort {
                    code: CloseCode::TryLater,
                    reason: "the token names other channels",
                });
            }
            (Some(Kind::Refresh), Reply::TokenExpired { .. }) => {
                // After any error but a temporary one the libraries give up. After this end they get another token.
                return Err(Abort {
                    code: CloseCode::Unauthorized,
                    reason: "the token has expired",
                });
            }
            _ => {
                let format = self.client.format;
                let answers = format.encode(tags.filter_map(|tag| self.answer_to(tag, reply)));
                if !answers.is_empty() {
                    self.write(answers);
                }
            }
        }
        Ok(())
    }

    /// Returns the reply to a command, unless that needs a further request.
    fn answer_to(&mut self, Tag { kind, id }: Tag, reply: &Reply) -> Option<proto::Reply> {
        let reading = (kind == Kind::History).then(|| self.client.readings.take(id));
        let joining = (kind == Kind::Subscribe).then(|| self.client.take_joining(id));
        let is_joined = matches!(reply, Reply::JoinedAll { rooms, .. } if rooms[0].outcome.is_ok());
        if let (Some(Some((room, _))), false) = (&joining, is_joined) {
            // The session is still in the room if the client was told to subscribe again.
            self.client.leave(room.clone());
        }
        let empty = Some(proto::Empty {});
        Some(match reply {
            Reply::Receipts {
                receipt: Receipt::Failed { code, message },
                ..
            } => refused(id, *code, message),
            Reply::Receipts { .. } => answer(id, |it| it.publish = empty),
            Reply::Failed { refusal, .. } => match (kind, refusal.code) {
                (Kind::Subscribed, ErrorCode::BadRequest) => {
                    failed(id, ALREADY_SUBSCRIBED, "already subscribed", false)
                }
                (Kind::UnknownChannel, ErrorCode::BadRequest) => {
                    failed(id, UNKNOWN_CHANNEL, "unknown channel", false)
                }
                (Kind::Unrecoverable, ErrorCode::BadRequest) => unrecoverable(id),
                (_, code) => refused(id, code, &refusal.message),
            },
            Reply::OverLimit { refusal, .. } => refused(id, ErrorCode::TooLarge, &refusal.message),
            Reply::TurnedOff { refusal, .. } => {
                refused(id, ErrorCode::Unsupported, &refusal.message)
            }
            Reply::CallFailed { refusal, .. } => {
                let temporary = refusal.code.retry() && refusal.code != ErrorCode::Unknown;
                failed(id, number_of(refusal.code), &refusal.message, temporary)
            }
            // At a refresh the libraries get another token only after a temporary error.
            Reply::TokenExpired { refusal, .. } => failed(
                id,
                TOKEN_EXPIRED,
                &refusal.message,
                kind == Kind::SubRefresh,
            ),
            Reply::Joined { .. } => unreachable!("all joins of this protocol name a list"),
            Reply::JoinedAll {
                rooms,
                expires_at,
                token_data,
                missed,
                ..
            } => {
                let mut reply =
                    self.subscribed(id, (&rooms[0], missed), *expires_at, joining.flatten());
                if let Some((result, json)) = reply.subscribe.as_mut().zip(token_data.as_ref()) {
                    result.data = data(json);
                }
                reply
            }
            Reply::Left { .. } => answer(id, |it| it.unsubscribe = empty),
            Reply::Clients { clients, .. } if kind == Kind::PresenceStats => {
                presence_stats(id, clients)
            }
            Reply::Clients { clients, .. } => presence(id, clients),
            Reply::Presence { .. }
            | Reply::RoomPresence { .. }
            | Reply::Rooms { .. }
            | Reply::Members { .. } => unreachable!("this protocol does not ask for these"),
            Reply::History { stream, page, .. } => {
                match self.client.readings.on_page(reading??, stream, page) {
                    AfterPage::Reply(reply) => *reply,
                    AfterPage::Next(request) => {
                        self.client.own_requests.push_back(request);
                        return None;
                    }
                }
            }
            Reply::Result { body, .. } => answer(id, |it| {
                it.rpc = Some(proto::RpcResult { data: data(body) });
            }),
            Reply::Renewed {
                room, expires_at, ..
            } => {
                // A pending subscription may be newer than this reply. Its own reply has its expiry.
                if let Some(subscription) =
                    room.as_ref().and_then(|it| self.client.rooms.get_mut(it))
                {
                    subscription.expires_at = *expires_at;
                }
                let ((expires, ttl), version) =
                    (self.time_to_live(*expires_at), VERSION.to_owned());
                answer(id, |it| match kind {
                    Kind::SubRefresh => {
                        it.sub_refresh = Some(proto::SubRefreshResult { expires, ttl });
                    }
                    _ => {
                        it.refresh = Some(proto::RefreshResult {
                            client: self.client.id.to_string(),
                            version,
                            expires,
                            ttl,
                        });
                    }
                })
            }
            Reply::Pong { .. } => answer(id, |it| it.ping = empty),
        })
    }

    /// Answers a `subscribe`. `joining` is the pending subscription with its id, unless the client has unsubscribed.
    fn subscribed(
        &mut self,
        id: u32,
        (joined, missed): (&JoinedRoom, &[StoredMessage]),
        expires_at: Option<u64>,
        joining: Option<(RoomName, Subscription)>,
    ) -> proto::Reply {
        let start = match &joined.outcome {
            Ok(start) => *start,
            Err(refusal) => return refused(id, refusal.code, &refusal.message),
        };
        let mut result = subscribed(start);
        if let Some((room, mut subscription)) = joining.filter(|(room, _)| *room == joined.room) {
            if subscription.needs_recovery && start.1 == Some(false) {
                self.client.leave(room);
                return unrecoverable(id);
            }
            (subscription.place, result) =
                self.begin(&room, start, missed, subscription.is_recovering);
            (result.expires, result.ttl) = self.time_to_live(expires_at);
            subscription.expires_at = expires_at;
            self.client.rooms.insert(room, subscription);
        }
        answer(id, |it| it.subscribe = Some(Box::new(result)))
    }

    /// Returns the client's position in a room that it has joined, and the result that tells it so.
    fn begin(
        &mut self,
        room: &RoomName,
        start: Start,
        missed: &[StoredMessage],
        is_recovering: bool,
    ) -> (Place, proto::SubscribeResult) {
        let mut all = self.client.deferred.iter_mut();
        let (start, missed) = match all.find(|it| it.subscribed.terms.room == *room) {
            Some(deferred) => deferred.hand_over(start, missed, is_recovering),
            None => (start, missed),
        };
        let stream = StreamKey::Room(room.clone());
        let publications = missed.iter().map(|it| publication(it.view(&stream)));
        let result = proto::SubscribeResult {
            publications: publications.collect(),
            ..subscribed(start)
        };
        let place = missed.last().map(Place::from);
        (place.unwrap_or_else(|| self.client.place(start.0)), result)
    }

    fn close(&mut self, close: &Close) {
        let (format, id) = (self.client.format, self.client.connect_id);
        let has_expired = close.code == Some(CloseCode::Unauthorized.number());
        let last = match (&self.client.phase, close.error) {
            (Phase::Outdated, _) if close.code == Some(CloseCode::TryLater.number()) => {
                format.close(Some(RECONNECT), "insufficient state")
            }
            _ if close.other_code.is_some() => format.close(close.other_code, &close.reason),
            _ if close.code == Some(CloseCode::LoginExpired.number()) => {
                format.close(Some(CONNECTION_EXPIRED), "connection expired")
            }
            (Phase::Joining { .. } | Phase::Connected, _) if has_expired => {
                format.close(Some(CONNECTION_EXPIRED), "connection expired")
            }
            (Phase::Connecting { .. }, Some(code)) => {
                self.send(if has_expired {
                    token_expired(id, &close.reason)
                } else {
                    refused(id, code, &close.reason)
                });
                format.close(close.code, &close.reason)
            }
            _ => format.close(close.code, &close.reason),
        };
        self.out.push_back(last);
    }

    /// Returns whether a token expires, and after how many seconds the client should have another one.
    fn time_to_live(&self, expires_at: Option<u64>) -> (bool, u32) {
        let Some(expires_at) = expires_at else {
            return (false, 0);
        };
        let left_ms = expires_at.saturating_sub(self.client.clock.unix_ms());
        let left = u32::try_from(left_ms / 1000).unwrap_or(u32::MAX);
        // Clients get another token when this time is over, and that takes a while. They take 0 for no expiry.
        (true, (left - (left / 2).min(RENEWAL_SECONDS)).max(1))
    }
}

/// Returns whether a reply has a temporary error for the join of a room.
fn fails_for_now(reply: &Reply, room: &RoomName) -> bool {
    let Reply::JoinedAll { rooms, .. } = reply else {
        return false;
    };
    let mut outcomes = rooms.iter().filter(|it| it.room == *room);
    outcomes.any(|it| it.outcome.as_ref().is_err_and(|it| it.code.retry()))
}
