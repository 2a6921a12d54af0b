//! The subscriptions of one client to rooms. Each room has one [`State`]; a room without one is unknown to the client.
//!
//! ```text
//!                  `connect`, `subscribe`                the join succeeds
//!   (no state) ───────────────────────────▶  Joining  ─────────────────────▶  Active
//!                                             ▲   ▲                            │  │
//!                                             │   └─ `subscribe` takes over ───┘  │ the client must
//!                                 `subscribe` │        a conversation             │ subscribe again
//!                                             └────────── Interrupted ◀───────────┘
//! ```
//!
//! A backend or a new membership makes a room `Active` at once. A refusal or `unsubscribe` leads back to no state.
//!
//! The hard part is that two subscriptions to one room can meet: the client's own, and a server-side one. The session is in the
//! room only once, and the client must get each message only once. So the server-side one is [`Deferred`] until the client's
//! own has its outcome.
//!
//! Nothing here decides about rights. The session does that, and this file only follows its replies and events.

use std::collections::HashMap;

use ringpost_base::error::Rejection;
use ringpost_base::id::{RoomName, StreamKey};
use ringpost_chat::{Position, Resume};
use ringpost_protocol::client::presence::ClientChanges;
use ringpost_protocol::client::room::Start;
use ringpost_protocol::client::{
    Abort, EVENTS_DROPPED, Event, JoinRoom, JoinedRoom, Outgoing, Reply, Shared, StoredMessage,
    StoredMessages, Subscribed, TransientMessages,
};

use super::errors::ProtocolError;
use super::messages::{
    INSUFFICIENT_STATE, NEW_POSITION, RECONNECT, SERVER_SUBSCRIPTION_EXPIRED, SUBSCRIPTION_EXPIRED,
    UNSUBSCRIBED, answer, data, disconnected, not_recoverable, publication, subscribed,
    subscribed_by_server, time_to_live, unsubscribed,
};
use super::output::{INSUFFICIENT_STATE_REASON, MUST_RECONNECT, Output};
use super::pending::{Method, Token};
use super::positions::{
    ChannelEnd, DatedPosition, PositionBudget, StaleRooms, position_before, recovers_from,
};
use super::proto::{SubscribeRequest, SubscribeResult};
use super::replies;

/// Maximum bytes that all [`Deferred`] subscriptions of a client hold. Beyond that, takeovers drop their stored messages. If that
/// is not enough, the client is told to connect again.
const HELD_BYTES_MAX: usize = 256 * 1024;
/// Maximum number of rooms with [`Interruption::follows_joins`]. In further rooms the client counts as following again from the
/// next join or leave that it gets.
const INTERRUPTED_FOLLOWERS_MAX: usize = 1024;
/// The bit in the `flag` of a `subscribe` that makes it fail if messages after the client's position are gone.
const REJECT_UNRECOVERED: i64 = 2;

/// The state of a client's subscription to one room.
#[derive(Debug)]
enum State {
    /// The session has been asked to join the room, and has not replied yet.
    Joining {
        cause: JoinCause,
        deferred: Option<Box<Deferred>>,
    },
    /// The client gets the room's messages.
    Active(Subscription),
    /// The client has been told to subscribe again, and has not done so yet.
    Interrupted(Box<Interruption>),
}

impl State {
    fn held_bytes(&self) -> usize {
        match self {
            Self::Joining {
                deferred: Some(deferred),
                ..
            } => deferred.held_bytes,
            _ => 0,
        }
    }

    fn is_interrupted_follower(&self) -> bool {
        let interruption = match self {
            Self::Joining { .. } => None,
            Self::Active(subscription) => subscription.interruption.as_ref(),
            Self::Interrupted(interruption) => Some(interruption),
        };
        interruption.is_some_and(|interruption| interruption.follows_joins)
    }
}

/// The command that waits for the join of a room.
#[derive(Debug, Clone, Copy)]
enum JoinCause {
    /// The token names the room, or else it is a conversation.
    Connect {
        is_conversation: bool,
    },
    Subscribe(SubscribeCommand),
}

/// What matters of a `subscribe` command when its reply comes.
#[derive(Debug, Clone, Copy)]
struct SubscribeCommand {
    token: Token,
    /// The client has asked for the messages after a position.
    is_recovering: bool,
    /// The command must fail if some of these messages are gone.
    needs_recovery: bool,
    follows_joins: bool,
}

/// A subscription that the client knows of.
#[derive(Debug)]
struct Subscription {
    origin: Origin,
    /// The position that the client has after all that was sent to it.
    sent: DatedPosition,
    /// The client has asked who joins and leaves, or has been told anyway because of a rule or a token.
    follows_joins: bool,
    /// The subscription has an expiry. If the session loses the room, the client is told that this is the reason.
    expires: bool,
    /// This server-side subscription began while the client's own was interrupted. The client may still renew that.
    interruption: Option<Box<Interruption>>,
}

impl Subscription {
    fn new(origin: Origin, sent: DatedPosition) -> Self {
        Self {
            origin,
            sent,
            follows_joins: false,
            expires: false,
            interruption: None,
        }
    }

    /// Returns whether the client has not asked for the subscription, and so would not subscribe again by itself.
    fn is_server_side(&self) -> bool {
        self.origin != Origin::Client
    }

    /// Gives the client another position in this server-side subscription.
    fn send_position(&self, room: &RoomName, position: Position, out: &mut Output<'_>) {
        // A new connection would not bring the position, because it would not have the subscription.
        if self.origin == Origin::Backend && !out.library().handles_subscribe_push {
            return;
        }
        let is_recoverable = self.origin.has_budget() != Some(false);
        out.send_position(&StreamKey::Room(room.clone()), position, is_recoverable);
    }
}

/// Who has made a [`Subscription`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The client's `subscribe`.
    Client,
    /// The connection's token names the room.
    Token { is_recoverable: bool },
    /// The user is a member of the room. The client's own `subscribe` may take this subscription over.
    Conversation { is_recoverable: bool },
    /// A backend's call. The subscription ends with the session, so the client never recovers it.
    Backend,
}

impl Origin {
    /// For a subscription that the client's next connection gets again, returns whether it has got a part of the
    /// [`PositionBudget`].
    fn has_budget(self) -> Option<bool> {
        match self {
            Self::Token { is_recoverable } | Self::Conversation { is_recoverable } => {
                Some(is_recoverable)
            }
            Self::Client | Self::Backend => None,
        }
    }
}

/// What the client's next `subscribe` for a room inherits from the subscription that it was told to renew.
#[derive(Debug, Default)]
struct Interruption {
    /// Set if the client was only interrupted to give it a newer position. The session stays in such a room, so the limit on
    /// a session's rooms bounds their number.
    skip: Option<Skip>,
    /// The client followed joins and leaves. Its session stays in the room, so after the new `subscribe` no join of its own
    /// would show that it still does.
    follows_joins: bool,
}

/// Two positions in a room with no message between them. The client subscribes again from the first, which may be too old by
/// then, so the node joins from the second.
#[derive(Debug, Clone, Copy)]
struct Skip {
    from: Position,
    to: Position,
}

/// A server-side subscription that waits for the outcome of a join of the same room. If that join is refused, it begins or
/// goes on; see [`Subscriptions::resolve`].
#[derive(Debug)]
pub(super) struct Deferred {
    room: RoomName,
    fallback: Fallback,
    /// The room's messages and events since the subscription was deferred. See [`HELD_BYTES_MAX`].
    held: Vec<Outgoing>,
    held_bytes: usize,
}

/// What the client gets if its join is refused.
#[derive(Debug)]
enum Fallback {
    /// A backend or a new membership has subscribed the client during the join. The client has not been told yet.
    New(Subscribed),
    /// The conversation that the client is taking over.
    Conversation(Subscription),
    /// Such a conversation, but its stored messages were too many to hold. Only a new connection brings it back.
    Reconnect,
}

impl Deferred {
    fn new(room: RoomName, fallback: Fallback) -> Self {
        Self {
            room,
            fallback,
            held: Vec::new(),
            held_bytes: 0,
        }
    }

    fn is_takeover(&self) -> bool {
        !matches!(self.fallback, Fallback::New(_))
    }

    /// Drops the stored messages of a takeover. Its join fetches them again, so they are needed only if that is refused.
    fn drop_stored(&mut self) {
        let is_stored = |outgoing: &Outgoing| matches!(outgoing, Outgoing::Stored(_));
        if self.is_takeover() && self.held.iter().any(is_stored) {
            self.held.retain(|outgoing| !is_stored(outgoing));
            self.held_bytes = self.held.iter().map(Outgoing::size).sum();
            self.fallback = Fallback::Reconnect;
        }
    }

    /// Merges what is held with the join, which has succeeded with `start` and the `missed` messages. Returns the start and the
    /// messages for the reply. What is still held then follows the reply, so that each message comes once and in order.
    fn merge<'m>(
        &mut self,
        start: Start,
        missed: &'m [StoredMessage],
        is_recovering: bool,
    ) -> (Start, &'m [StoredMessage]) {
        let (position, recovered) = start;
        let start = match &self.fallback {
            // The client has no older position that it could recover from. So it starts where the server-side subscription did.
            Fallback::New(subscribed) if !(is_recovering && recovered == Some(true)) => {
                // The end of the server-side subscription does not end the client's own. But a loss of messages concerns both.
                self.held.retain(|outgoing| match outgoing {
                    Outgoing::Event(event) => {
                        matches!(&**event, Event::RoomError { rejection, .. } if rejection.code.retry())
                    }
                    _ => true,
                });
                (subscribed.start.0, recovered.filter(|recovered| !recovered))
            }
            // The join has fetched the stored messages again.
            _ => {
                self.held
                    .retain(|outgoing| matches!(outgoing, Outgoing::Transient(_)));
                if is_recovering {
                    return (start, missed);
                }
                // Only the node has recovered, from the conversation's position. A program that is told of a recovery would not
                // load the history.
                (position, None)
            }
        };
        if !missed.is_empty() {
            self.held.push(Outgoing::Stored(Shared::new(StoredMessages {
                stream: StreamKey::Room(self.room.clone()),
                messages: missed.to_vec(),
            })));
        }
        (start, &[])
    }
}

/// What is left to do after the reply to a `subscribe`.
#[derive(Debug, Default)]
pub(super) struct AfterSubscribe {
    /// The command has failed, but the session may be in the room: it stays there while a subscription is interrupted.
    pub must_leave: bool,
    /// To be passed to [`Subscriptions::resolve`].
    pub deferred: Option<Box<Deferred>>,
}

/// What the join for a `connect` command has brought.
#[derive(Debug, Default)]
pub(super) struct FirstRooms {
    /// The subscriptions for the reply.
    pub results: Vec<(RoomName, SubscribeResult)>,
    /// To be passed to [`Subscriptions::resolve`] after the reply.
    pub deferred: Vec<Deferred>,
}

/// The subscriptions of one client.
#[derive(Debug)]
pub(super) struct Subscriptions {
    /// The session limits the rooms that it is in, and the rate at which it joins others.
    states: HashMap<RoomName, State>,
    /// The sum of [`State::held_bytes`]. [`Self::take`] and [`Self::put`] keep it, because there may be thousands of rooms.
    held_bytes: usize,
    /// The number of rooms with [`State::is_interrupted_follower`], kept in the same way.
    interrupted_followers: usize,
    position_budget: PositionBudget,
    stale_rooms: StaleRooms,
}

impl Subscriptions {
    /// Creates the state of a client without subscriptions.
    pub fn new(position_budget: PositionBudget, stale_rooms: StaleRooms) -> Self {
        Self {
            states: HashMap::new(),
            held_bytes: 0,
            interrupted_followers: 0,
            position_budget,
            stale_rooms,
        }
    }

    // ---- queries ---------------------------------------------------------------------------------

    /// Returns whether the client is subscribed to a room, or waits for its join.
    pub fn wants(&self, room: &RoomName) -> bool {
        matches!(
            self.states.get(room),
            Some(State::Joining { .. } | State::Active(_))
        )
    }

    /// Returns whether the client may renew its token for a room. That includes the moment in which it only gets a new position.
    pub fn may_refresh(&self, room: &RoomName) -> bool {
        match self.states.get(room) {
            Some(State::Interrupted(interruption)) => interruption.skip.is_some(),
            state => state.is_some(),
        }
    }

    /// Returns whether the client gets the events of a conversation, such as read positions.
    pub fn gets_events(&self, room: &RoomName) -> bool {
        self.active(room).is_some() || self.is_taking_over(room)
    }

    /// Returns whether a room still waits for this `subscribe` command. It does not if the client has unsubscribed since.
    pub fn waits_for(&self, room: &RoomName, token: Token) -> bool {
        matches!(
            self.states.get(room),
            Some(State::Joining { cause: JoinCause::Subscribe(command), .. }) if command.token == token
        )
    }

    /// Returns whether nothing at all is remembered about rooms.
    #[cfg(test)]
    pub fn is_empty(&self) -> bool {
        self.states.is_empty() && self.held_bytes == 0 && self.interrupted_followers == 0
    }

    fn is_taking_over(&self, room: &RoomName) -> bool {
        matches!(
            self.states.get(room),
            Some(State::Joining { deferred: Some(deferred), .. }) if deferred.is_takeover()
        )
    }

    fn active(&self, room: &RoomName) -> Option<&Subscription> {
        match self.states.get(room) {
            Some(State::Active(subscription)) => Some(subscription),
            _ => None,
        }
    }

    fn active_mut(&mut self, room: &RoomName) -> Option<&mut Subscription> {
        match self.states.get_mut(room) {
            Some(State::Active(subscription)) => Some(subscription),
            _ => None,
        }
    }

    // ---- commands of the client ------------------------------------------------------------------

    /// Records that `connect` joins a room. Returns false if it does so already.
    pub fn join_at_connect(&mut self, join: &JoinRoom) -> bool {
        let is_new = !self.states.contains_key(&join.room);
        if is_new {
            let is_conversation = join.is_conversation;
            let (cause, deferred) = (JoinCause::Connect { is_conversation }, None);
            self.put(&join.room, State::Joining { cause, deferred });
        }
        is_new
    }

    /// Records a `subscribe` command. Returns the position from which the session has to join the room.
    pub fn subscribe(
        &mut self,
        room: &RoomName,
        token: Token,
        command: &SubscribeRequest,
    ) -> Result<Option<Resume>, ProtocolError> {
        let (interruption, conversation) = match self.take(room) {
            None => (None, None),
            Some(State::Interrupted(interruption)) => (Some(interruption), None),
            // The conversation keeps its part of the budget, because a library may go on naming it in `connect`.
            Some(State::Active(mut active))
                if matches!(active.origin, Origin::Conversation { .. }) =>
            {
                (active.interruption.take(), Some(active))
            }
            Some(state) => {
                self.put(room, state);
                return Err(ProtocolError::AlreadySubscribed);
            }
        };
        let interruption = interruption.unwrap_or_default();
        let since = match (recovers_from(command), interruption.skip) {
            (Some(Resume::After(own)), Some(skip)) if own == skip.from => {
                Some(Resume::After(skip.to))
            }
            (since, _) => since,
        };
        let cause = JoinCause::Subscribe(SubscribeCommand {
            token,
            is_recovering: since.is_some(),
            needs_recovery: since.is_some() && command.flag & REJECT_UNRECOVERED != 0,
            follows_joins: interruption.follows_joins || command.join_leave,
        });
        // Without a position of its own, the client continues where the conversation is, and so misses nothing in the takeover.
        let since = since.or(conversation
            .as_ref()
            .map(|active| Resume::After(active.sent.position)));
        let deferred = conversation
            .map(|active| Box::new(Deferred::new(room.clone(), Fallback::Conversation(active))));
        self.put(room, State::Joining { cause, deferred });
        Ok(since)
    }

    /// Records an `unsubscribe` command.
    pub fn unsubscribe(&mut self, room: &RoomName) {
        match self.take(room) {
            Some(State::Active(subscription)) => self.release_budget(room, &subscription),
            // The reply to `connect` still lists the room if its join succeeds.
            Some(State::Joining {
                cause: cause @ JoinCause::Connect { .. },
                ..
            }) => {
                let deferred = None;
                self.put(room, State::Joining { cause, deferred });
            }
            Some(State::Joining { .. } | State::Interrupted(_)) | None => {}
        }
        self.trim();
    }

    // ---- replies of the session ------------------------------------------------------------------

    /// Takes the outcomes of the join for `connect`. A room that is refused, or has no outcome, is left out.
    pub fn finish_connect(
        &mut self,
        rooms: &[JoinedRoom],
        missed: &[StoredMessage],
        now_ms: u64,
    ) -> FirstRooms {
        let mut first = FirstRooms::default();
        for JoinedRoom { room, outcome } in rooms {
            let Ok(start) = *outcome else { continue };
            let Some(State::Joining {
                cause: JoinCause::Connect { is_conversation },
                mut deferred,
            }) = self.take(room)
            else {
                unreachable!("only this reply ends the state that `join_at_connect` has made");
            };
            // The node says whether it has recovered only if the client has given a position.
            let is_recovering = start.1.is_some();
            let (start, missed) = match &mut deferred {
                Some(deferred) => deferred.merge(start, missed, is_recovering),
                None => (start, missed),
            };
            let (sent, mut result) = begin_at(room, start, missed, now_ms);
            let is_recoverable = self.position_budget.take(room);
            result.recoverable = is_recoverable;
            let origin = if is_conversation {
                Origin::Conversation { is_recoverable }
            } else {
                Origin::Token { is_recoverable }
            };
            self.put(room, State::Active(Subscription::new(origin, sent)));
            first.results.push((room.clone(), result));
            first.deferred.extend(deferred.map(|deferred| *deferred));
        }
        let rejected = self.rooms_where(|state| {
            matches!(state, State::Joining { cause, .. } if matches!(cause, JoinCause::Connect { .. }))
        });
        for room in rejected {
            if let Some(State::Joining { deferred, .. }) = self.take(&room) {
                first.deferred.extend(deferred.map(|deferred| *deferred));
            }
        }
        // Most clients keep these rooms, and no others, for as long as they are connected.
        self.states.shrink_to_fit();
        let active = self
            .states
            .iter()
            .filter(|(_, state)| matches!(state, State::Active(_)));
        self.stale_rooms.remove(active.map(|(room, _)| room));
        first
    }

    /// Answers a `subscribe` command with the outcome of its join.
    pub fn finish_subscribe(
        &mut self,
        room: &RoomName,
        token: Token,
        reply: &Reply,
        now_ms: u64,
        out: &mut Output<'_>,
    ) -> AfterSubscribe {
        let id = token.command_id();
        let state = self.waits_for(room, token).then(|| self.take(room));
        let Some(Some(State::Joining {
            cause: JoinCause::Subscribe(command),
            mut deferred,
        })) = state
        else {
            // The client has unsubscribed meanwhile. If the room has a state, that belongs to a later subscription.
            out.send(replies::translate(id, &Method::Other, reply));
            return AfterSubscribe::default();
        };
        if let Reply::JoinedAll {
            rooms,
            expires_at,
            token_data,
            missed,
            ..
        } = reply
            && let Ok(start) = rooms[0].outcome
        {
            if command.needs_recovery && start.1 == Some(false) {
                // The session has skipped messages, so a conversation cannot go on either. The library subscribes again.
                deferred.take_if(|deferred| deferred.is_takeover());
                out.send(ProtocolError::UnrecoverablePosition.reply(id));
            } else {
                let (start, missed) = match &mut deferred {
                    Some(deferred) => deferred.merge(start, missed, command.is_recovering),
                    None => (start, &missed[..]),
                };
                let (sent, mut result) = begin_at(room, start, missed, now_ms);
                (result.expires, result.ttl) = time_to_live(*expires_at, now_ms);
                result.data = token_data.as_deref().map(data).unwrap_or_default();
                out.send(answer(id, |reply| reply.subscribe = Some(Box::new(result))));
                let subscription = Subscription {
                    follows_joins: command.follows_joins,
                    expires: expires_at.is_some(),
                    ..Subscription::new(Origin::Client, sent)
                };
                self.put(room, State::Active(subscription));
            }
        } else {
            out.send(replies::translate(id, &Method::Other, reply));
        }
        self.trim();
        AfterSubscribe {
            must_leave: !self.wants(room),
            deferred,
        }
    }

    /// Decides about a deferred subscription, after the client has got the `reply` to the join that it waited for. Returns what
    /// was held, which the client must get next.
    pub fn resolve(
        &mut self,
        deferred: Deferred,
        reply: &Reply,
        now_ms: u64,
        out: &mut Output<'_>,
    ) -> Result<Vec<Outgoing>, Abort> {
        let room = &deferred.room;
        let joined_at = self.active(room).map(|joined| joined.sent.position);
        // A join that has timed out has taken the session out of the room.
        let is_in_room = !has_temporary_error(reply, room);
        match (deferred.fallback, joined_at) {
            (Fallback::New(_), Some(_)) => {}
            (Fallback::Conversation(_) | Fallback::Reconnect, Some(position)) => {
                // A library keeps the conversation beside its program's subscription, at a position that no longer moves. Its
                // next connection would recover all messages since then a second time.
                if out.library().resubscribes {
                    out.send(not_recoverable(room, position));
                }
            }
            (Fallback::New(subscribed), None) if is_in_room => {
                self.begin_server_side(&subscribed, now_ms, out);
            }
            (Fallback::Conversation(conversation), None) if is_in_room => {
                self.put(room, State::Active(conversation));
            }
            (_, None) => {
                out.reconnect(INSUFFICIENT_STATE_REASON);
                return Err(MUST_RECONNECT);
            }
        }
        Ok(deferred.held)
    }

    /// Records whether the subscription to a room expires. A room that is being joined is not changed: that join is newer than
    /// this news, and its reply has its own expiry.
    pub fn set_expires(&mut self, room: &RoomName, expires: bool) {
        if let Some(subscription) = self.active_mut(room) {
            subscription.expires = expires;
        }
    }

    // ---- messages and events ---------------------------------------------------------------------

    /// Delivers a room's stored messages.
    pub fn on_stored(
        &mut self,
        room: &RoomName,
        stored: &Shared<StoredMessages>,
        out: &mut Output<'_>,
    ) {
        let (Some(first), Some(last)) = (stored.messages.first(), stored.messages.last()) else {
            return;
        };
        let Some(subscription) = self.active_mut(room) else {
            return self.hold(room, Outgoing::Stored(stored.clone()), out);
        };
        // A publication has only an offset. The client takes the epoch from its subscription, so a new epoch needs a new one.
        if subscription.sent.position.epoch != first.position.epoch {
            if !subscription.is_server_side() {
                return self.interrupt(room, None, NEW_POSITION, out);
            }
            subscription.send_position(room, position_before(first), out);
        }
        subscription.sent = last.into();
        out.send_stored(stored);
    }

    /// Delivers a room's messages that are not stored.
    pub fn on_transient(
        &mut self,
        room: &RoomName,
        transient: &Shared<TransientMessages>,
        out: &mut Output<'_>,
    ) {
        if self.active(room).is_some() {
            out.send_transient(transient);
        } else {
            self.hold(room, Outgoing::Transient(transient.clone()), out);
        }
    }

    /// Gives the client the end of a quiet room as its position, if it needs that.
    pub fn on_channel_end(&mut self, room: &RoomName, end: ChannelEnd, out: &mut Output<'_>) {
        let Some(subscription) = self.active_mut(room) else {
            return;
        };
        // See `on_lost_joins` for why the library matters.
        let is_cheap = !subscription.is_server_side() || out.library().handles_subscribe_push;
        let Some(next) = end.replacing(subscription.sent, subscription.follows_joins && is_cheap)
        else {
            return;
        };
        if subscription.is_server_side() {
            subscription.sent = next;
            subscription.send_position(room, next.position, out);
        } else {
            let (from, to) = (subscription.sent.position, next.position);
            self.interrupt(room, Some(Skip { from, to }), NEW_POSITION, out);
        }
    }

    /// Tells the client who has joined or left a room.
    pub fn on_joins_or_leaves(
        &mut self,
        room: &RoomName,
        changes: &Shared<ClientChanges>,
        out: &mut Output<'_>,
    ) {
        let Some(subscription) = self.active_mut(room) else {
            return;
        };
        subscription.follows_joins = true;
        if changes.is_gap() {
            self.on_lost_joins(room, out);
        } else {
            out.send_joins_or_leaves(changes);
        }
    }

    /// The session has dropped events because the client reads too slowly. They may have been joins and leaves of any room.
    pub fn on_events_dropped(&mut self, out: &mut Output<'_>) {
        let followed = self.rooms_where(
            |state| matches!(state, State::Active(subscription) if subscription.follows_joins),
        );
        for room in followed {
            self.on_lost_joins(&room, out);
        }
    }

    /// Tells the client that it has missed joins or leaves. The protocol can say so only by a new subscription. A client that
    /// would have to connect again for that is not told: its own leaves and joins would add to the flood that has caused the loss.
    fn on_lost_joins(&mut self, room: &RoomName, out: &mut Output<'_>) {
        let Some(subscription) = self.active(room) else {
            return;
        };
        if !subscription.is_server_side() {
            self.interrupt(room, None, EVENTS_DROPPED, out);
        } else if out.library().handles_subscribe_push {
            subscription.send_position(room, subscription.sent.position, out);
        }
    }

    /// A backend or a new membership has subscribed the session. `event` is the event that says so.
    pub fn on_subscribed(
        &mut self,
        subscribed: &Subscribed,
        event: &Shared<Event>,
        now_ms: u64,
        out: &mut Output<'_>,
    ) {
        let room = &subscribed.terms.room;
        if self.is_taking_over(room) {
            self.hold(room, Outgoing::Event(event.clone()), out);
        } else if !self.wants(room) {
            self.begin_server_side(subscribed, now_ms, out);
        } else if self.active(room).is_none() {
            let fallback = Fallback::New(subscribed.clone());
            self.set_deferred(room, Some(Deferred::new(room.clone(), fallback)));
        }
    }

    /// A backend or the end of a membership has unsubscribed the session. `event` is the event that says so.
    pub fn on_unsubscribed(
        &mut self,
        room: &RoomName,
        event: &Shared<Event>,
        out: &mut Output<'_>,
    ) {
        if self.is_taking_over(room) {
            // It ends the conversation only if the takeover is refused.
            self.hold(room, Outgoing::Event(event.clone()), out);
        } else if self.active(room).is_some() {
            self.end(room, UNSUBSCRIBED, "server unsubscribe", out);
        } else {
            self.set_deferred(room, None);
        }
    }

    /// The session has lost a room, or some of its messages. `event` is the event that says so.
    pub fn on_room_error(
        &mut self,
        room: &RoomName,
        rejection: &Rejection,
        event: &Shared<Event>,
        out: &mut Output<'_>,
    ) {
        let Some(subscription) = self.active(room) else {
            return self.hold(room, Outgoing::Event(event.clone()), out);
        };
        // Only a new connection renews a server-side subscription.
        let (is_server_side, reason) = (subscription.is_server_side(), &*rejection.message);
        if rejection.code.retry() {
            // Messages are missing, or the backend has not confirmed the right in time.
            if is_server_side {
                out.send(disconnected(RECONNECT.into(), reason));
            } else {
                self.interrupt(room, None, reason, out);
            }
        } else if !subscription.expires {
            self.end(room, UNSUBSCRIBED, reason, out);
        } else if is_server_side {
            out.send(disconnected(
                SERVER_SUBSCRIPTION_EXPIRED,
                "subscription expired",
            ));
        } else {
            self.end(room, SUBSCRIPTION_EXPIRED, reason, out);
        }
    }

    // ---- changes of state ------------------------------------------------------------------------

    /// Begins a server-side subscription to a room that is neither active nor being joined.
    fn begin_server_side(&mut self, subscribed: &Subscribed, now_ms: u64, out: &mut Output<'_>) {
        let (terms, room) = (&subscribed.terms, &subscribed.terms.room);
        let origin = if subscribed.is_conversation {
            let is_recoverable = self.position_budget.take(room);
            Origin::Conversation { is_recoverable }
        } else {
            Origin::Backend
        };
        let sent = DatedPosition {
            position: subscribed.start.0,
            at_ms: now_ms,
        };
        let mut subscription = Subscription::new(origin, sent);
        subscription.expires = terms.expires_at.is_some();
        if let Some(State::Interrupted(interruption)) = self.take(room) {
            subscription.interruption = Some(interruption);
        }
        self.put(room, State::Active(subscription));
        if subscribed.is_conversation && self.stale_rooms.remove([room]) {
            out.send(unsubscribed(
                room.as_str(),
                INSUFFICIENT_STATE,
                NEW_POSITION,
            ));
        }
        let is_recoverable = origin.has_budget().unwrap_or(terms.is_recoverable);
        out.send(subscribed_by_server(subscribed, is_recoverable));
    }

    /// Ends an active subscription, and tells the client with this `code`.
    fn end(&mut self, room: &RoomName, code: u32, reason: &str, out: &mut Output<'_>) {
        if let Some(State::Active(subscription)) = self.take(room) {
            self.release_budget(room, &subscription);
            if let Some(interruption) = subscription.interruption {
                self.put(room, State::Interrupted(interruption));
            }
        }
        self.trim();
        out.send(unsubscribed(room.as_str(), code, reason));
    }

    /// Ends an active subscription that the client has made, and tells the client to subscribe again from its position.
    fn interrupt(
        &mut self,
        room: &RoomName,
        skip: Option<Skip>,
        reason: &str,
        out: &mut Output<'_>,
    ) {
        let follows_joins = matches!(self.take(room), Some(State::Active(ended)) if ended.follows_joins)
            && self.interrupted_followers < INTERRUPTED_FOLLOWERS_MAX;
        if skip.is_some() || follows_joins {
            let interruption = Interruption {
                skip,
                follows_joins,
            };
            self.put(room, State::Interrupted(Box::new(interruption)));
        }
        out.send(unsubscribed(room.as_str(), INSUFFICIENT_STATE, reason));
    }

    /// Keeps a message or an event for the deferred subscription to a room. Without one it is dropped: the client has
    /// unsubscribed, or gets the message by its next join.
    fn hold(&mut self, room: &RoomName, outgoing: Outgoing, out: &mut Output<'_>) {
        let Some(State::Joining {
            deferred: Some(deferred),
            ..
        }) = self.states.get_mut(room)
        else {
            return;
        };
        let bytes = outgoing.size();
        deferred.held_bytes += bytes;
        self.held_bytes += bytes;
        deferred.held.push(outgoing);
        if self.held_bytes > HELD_BYTES_MAX {
            self.change_all_deferred(|deferred| {
                if let Some(deferred) = deferred {
                    deferred.drop_stored();
                }
            });
        }
        if self.held_bytes > HELD_BYTES_MAX {
            self.change_all_deferred(|deferred| *deferred = None);
            out.reconnect(INSUFFICIENT_STATE_REASON);
        }
    }

    fn change_all_deferred(&mut self, change: impl Fn(&mut Option<Box<Deferred>>)) {
        for state in self.states.values_mut() {
            if let State::Joining { deferred, .. } = state {
                change(deferred);
            }
        }
        self.held_bytes = self.states.values().map(State::held_bytes).sum();
    }

    /// Replaces the deferred subscription to a room, if that is being joined. The new one holds nothing yet.
    fn set_deferred(&mut self, room: &RoomName, new: Option<Deferred>) {
        if let Some(State::Joining { deferred, .. }) = self.states.get_mut(room)
            && let Some(old) = std::mem::replace(deferred, new.map(Box::new))
        {
            self.held_bytes -= old.held_bytes;
        }
    }

    fn release_budget(&mut self, room: &RoomName, ended: &Subscription) {
        if ended.origin.has_budget() == Some(true) {
            self.position_budget.release(room);
        }
    }

    /// Returns the rooms whose states pass a test. They are sorted, so that simulations with the same seed run alike.
    fn rooms_where(&self, test: impl Fn(&State) -> bool) -> Vec<RoomName> {
        let found = self.states.iter().filter(|(_, state)| test(state));
        let mut rooms: Vec<_> = found.map(|(room, _)| room.clone()).collect();
        rooms.sort_unstable();
        rooms
    }

    /// Removes the state of a room.
    fn take(&mut self, room: &RoomName) -> Option<State> {
        let state = self.states.remove(room)?;
        self.held_bytes -= state.held_bytes();
        self.interrupted_followers -= usize::from(state.is_interrupted_follower());
        Some(state)
    }

    /// Gives a state to a room that has none.
    fn put(&mut self, room: &RoomName, state: State) {
        self.held_bytes += state.held_bytes();
        self.interrupted_followers += usize::from(state.is_interrupted_follower());
        let before = self.states.insert(room.clone(), state);
        debug_assert!(before.is_none(), "{room} had the state {before:?}");
    }

    /// Frees the memory of removed rooms. Some spare capacity stays, so that the table is not rebuilt at each change.
    fn trim(&mut self) {
        self.states.shrink_to(2 * self.states.len());
    }
}

/// Returns the client's position in a room that is joined at `start`, after the `missed` messages, and the result that has these.
fn begin_at(
    room: &RoomName,
    start: Start,
    missed: &[StoredMessage],
    now_ms: u64,
) -> (DatedPosition, SubscribeResult) {
    let stream = StreamKey::Room(room.clone());
    let publications = missed
        .iter()
        .map(|stored| publication(stored.view(&stream)));
    let result = SubscribeResult {
        publications: publications.collect(),
        ..subscribed(start)
    };
    let at_start = DatedPosition {
        position: start.0,
        at_ms: now_ms,
    };
    (missed.last().map_or(at_start, DatedPosition::from), result)
}

/// Returns whether a reply has a temporary error for the join of a room.
fn has_temporary_error(reply: &Reply, room: &RoomName) -> bool {
    let Reply::JoinedAll { rooms, .. } = reply else {
        return false;
    };
    let mut joins = rooms.iter().filter(|joined| joined.room == *room);
    joins.any(|joined| matches!(&joined.outcome, Err(rejection) if rejection.code.retry()))
}
