//! Tracks one client's room subscriptions.
//!
//! In the normal case:
//!
//! 1. The client sends `subscribe`. We mark the room as `Joining`, and the session joins it.
//! 2. The session replies. We send the client its position and any messages that it missed, and
//!    mark the room as `Active`.
//! 3. We forward each of the room's messages, and remember the position of the last one.
//!
//! The protocol can give a client a new position only by renewing its subscription. When that is
//! needed, for example because the room's epoch has changed, we *interrupt* the subscription: we
//! send an `unsubscribe` push that makes the SDK subscribe again.
//!
//! Each room that the client knows about has a [`State`]:
//!
//! ```text
//!                  `connect`, `subscribe`                the join succeeds
//!   (no state) ───────────────────────────▶  Joining  ─────────────────────▶  Active
//!                                             ▲   ▲                            │  │
//!                                             │   └─ `subscribe` takes over ───┘  │ told to
//!                                 `subscribe` │        a conversation             │ resubscribe
//!                                             └────────── Interrupted ◀───────────┘
//! ```
//!
//! A subscription created by a backend or a new membership becomes `Active` immediately. A
//! rejection or `unsubscribe` removes the state.
//!
//! The main complication is that a room can have two overlapping subscriptions: the client's own
//! and a server-side one. The session joins the room only once, and must deliver each message only
//! once, so the server-side subscription is [`Deferred`] until the client's own join succeeds or
//! fails. When the client subscribes to one of its conversations, this is called a *takeover*:
//!
//! 1. The client sends `subscribe` for a room that is already `Active` as a conversation.
//! 2. We set the conversation aside as the *fallback*, and *hold* the room's messages.
//! 3. If the join succeeds, the client's subscription replaces the conversation, and we merge the
//!    held messages with those that the join returned.
//! 4. If the join is rejected, the conversation resumes and we send the held messages. If it cannot
//!    resume without a gap, the client must reconnect.
//!
//! This module makes no authorization decisions. It only mirrors the session's replies and events.
//!
//! # Terms
//!
//! - A *start* (`Start`) is the position at which a join began, and whether it recovered everything
//!   after the client's position. The second part is `None` if the client had no position.
//! - A *follower* here is a subscription that receives joins and leaves, not a replica.
//! - The *position budget* limits how many positions the client's next `connect` command will
//!   carry. See the `positions` module.

use std::collections::HashMap;

use ringpost_chat::{Position, Resume};
use ringpost_common::error::Rejection;
use ringpost_common::id::{RoomName, StreamKey};
use ringpost_protocol::client::centrifugo::proto::{SubscribeRequest, SubscribeResult};
use ringpost_protocol::client::presence::ClientChanges;
use ringpost_protocol::client::room::Start;
use ringpost_protocol::client::{
    Abort, EVENTS_DROPPED, Event, JoinRoom, JoinedRoom, Outgoing, Reply, Shared, StoredMessage,
    StoredMessages, Subscribed, TransientMessages,
};

use super::errors::ProtocolError;
use super::messages::{
    INSUFFICIENT_STATE, NEW_POSITION, RECONNECT, SERVER_SUBSCRIPTION_EXPIRED, SUBSCRIPTION_EXPIRED,
    UNSUBSCRIBED, data, disconnected, not_recoverable, publication, reply_with, subscribed,
    subscribed_by_server, time_to_live, unsubscribed,
};
use super::output::{INSUFFICIENT_STATE_REASON, MUST_RECONNECT, Output};
use super::pending::{CommandKey, Method};
use super::positions::{
    ChannelEnd, DatedPosition, PositionBudget, StaleRooms, position_before, recovers_from,
};
use super::replies;

/// Maximum bytes held across all of a client's [`Deferred`] subscriptions. Above this limit,
/// takeovers discard their stored messages, and if that is not enough, the client is told to
/// reconnect.
const HELD_BYTES_MAX: usize = 256 * 1024;
/// Maximum number of rooms with [`Interruption::follows_joins`] set. In any further room, the flag
/// is restored only by the next join or leave that the client receives.
const INTERRUPTED_FOLLOWERS_MAX: usize = 1024;
/// The bit in the `flag` field that makes a `subscribe` fail if it cannot recover all missed
/// messages.
const REJECT_UNRECOVERED: i64 = 2;

/// The state of a client's subscription to one room.
#[derive(Debug)]
enum State {
    /// A join request has been sent to the session, which has not replied yet.
    Joining {
        cause: JoinCause,
        deferred: Option<Box<Deferred>>,
    },
    /// The client is receiving the room's messages.
    Active(Subscription),
    /// The client has been told to resubscribe, but has not done so yet.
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

/// The command that is waiting for a room to be joined.
#[derive(Debug, Clone, Copy)]
enum JoinCause {
    /// `connect`, for a room that is either listed in the token or is a conversation.
    Connect {
        is_conversation: bool,
    },
    Subscribe(SubscribeCommand),
}

/// The parts of a `subscribe` command that are needed to build its reply.
#[derive(Debug, Clone, Copy)]
struct SubscribeCommand {
    key: CommandKey,
    /// Whether the client requested the messages after a position.
    is_recovering: bool,
    /// Whether the command must fail if any of those messages are no longer available.
    needs_recovery: bool,
    follows_joins: bool,
}

/// A subscription that the client has been told about.
#[derive(Debug)]
struct Subscription {
    origin: Origin,
    /// The client's position once it has read everything sent so far.
    sent: DatedPosition,
    /// Whether the client receives joins and leaves, either on request or because a rule or token
    /// enables them.
    follows_joins: bool,
    /// Whether the subscription has an expiry. If so, losing the room is reported to the client as
    /// an expiration.
    expires: bool,
    /// Set if this server-side subscription started while the client's own was interrupted. The
    /// client may still resubscribe.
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

    /// Returns whether the client did not request this subscription, and so would not renew it.
    fn is_server_side(&self) -> bool {
        self.origin != Origin::Client
    }

    /// Moves this server-side subscription to a new position.
    fn send_position(&self, room: &RoomName, position: Position, out: &mut Output<'_>) {
        // Reconnecting would not help, because a new connection would not have this subscription.
        if self.origin == Origin::Backend && !out.sdk().handles_subscribe_push {
            return;
        }
        let is_recoverable = self.origin.has_budget() != Some(false);
        out.send_position(&StreamKey::Room(room.clone()), position, is_recoverable);
    }
}

/// What created a [`Subscription`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The client sent `subscribe`.
    Client,
    /// The connection token lists the room.
    Token { is_recoverable: bool },
    /// The user is a member of the room. The client can take this subscription over with
    /// `subscribe`.
    Conversation { is_recoverable: bool },
    /// A backend subscribed the session. The subscription ends with the session, so it is never
    /// recovered.
    Backend,
}

impl Origin {
    /// Returns whether the subscription holds space in the [`PositionBudget`], or `None` if the
    /// node does not restore it on reconnect.
    fn has_budget(self) -> Option<bool> {
        match self {
            Self::Token { is_recoverable } | Self::Conversation { is_recoverable } => {
                Some(is_recoverable)
            }
            Self::Client | Self::Backend => None,
        }
    }
}

/// State carried over from an interrupted subscription to the client's next `subscribe`.
#[derive(Debug, Default)]
struct Interruption {
    /// Set if the only purpose of the interruption was to refresh the client's position. The
    /// session stays in the room, so the per-session room limit bounds the number of these entries.
    skip: Option<Skip>,
    /// Whether the client was following joins and leaves. This must be remembered because the
    /// session stays in the room, so resubscribing produces no join event that would set the flag
    /// again.
    follows_joins: bool,
}

/// Two positions in a room with no messages between them. The client resubscribes from `from`,
/// which may have expired by then, so the node joins from `to` instead.
#[derive(Debug, Clone, Copy)]
struct Skip {
    from: Position,
    to: Position,
}

/// A server-side subscription that is waiting for the outcome of the client's join of the same
/// room. If that join is rejected, the server-side subscription starts or resumes. See
/// [`Subscriptions::resolve`].
#[derive(Debug)]
pub(super) struct Deferred {
    room: RoomName,
    fallback: Fallback,
    /// The room's messages and events since it was deferred, bounded by [`HELD_BYTES_MAX`].
    held: Vec<Outgoing>,
    held_bytes: usize,
}

/// What to fall back to if the client's join is rejected.
#[derive(Debug)]
enum Fallback {
    /// A subscription that a backend or a new membership created during the join. The client has
    /// not been told about it yet.
    New(Subscribed),
    /// The conversation that the client is taking over.
    Conversation(Subscription),
    /// Like `Conversation`, but too many stored messages arrived to hold them. Only a reconnect can
    /// restore the conversation.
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

    /// Discards the stored messages held for a takeover. The join fetches them again, so they are
    /// needed only if it is rejected.
    fn drop_stored(&mut self) {
        let is_stored = |outgoing: &Outgoing| matches!(outgoing, Outgoing::Stored(_));
        if self.is_takeover() && self.held.iter().any(is_stored) {
            self.held.retain(|outgoing| !is_stored(outgoing));
            self.held_bytes = self.held.iter().map(Outgoing::size).sum();
            self.fallback = Fallback::Reconnect;
        }
    }

    /// Merges the held output with a successful join that began at `start` and returned `missed`.
    ///
    /// Returns the start and the messages to include in the reply. Whatever remains held is sent
    /// after the reply, so that every message arrives once and in order.
    fn merge<'m>(
        &mut self,
        start: Start,
        missed: &'m [StoredMessage],
        is_recovering: bool,
    ) -> (Start, &'m [StoredMessage]) {
        let (position, recovered) = start;
        let start = match &self.fallback {
            // The client did not recover from an earlier position, so it starts where the
            // server-side subscription did.
            Fallback::New(subscribed) if !(is_recovering && recovered == Some(true)) => {
                // Drop events that end the server-side subscription, since they do not end the
                // client's own. Keep those that report lost messages, which affect both.
                self.held.retain(|outgoing| match outgoing {
                    Outgoing::Event(event) => {
                        matches!(&**event, Event::RoomError { rejection, .. } if rejection.code.retry())
                    }
                    _ => true,
                });
                (subscribed.start.0, recovered.filter(|recovered| !recovered))
            }
            // The join fetched the stored messages again, so keep only the transient ones.
            _ => {
                self.held
                    .retain(|outgoing| matches!(outgoing, Outgoing::Transient(_)));
                if is_recovering {
                    return (start, missed);
                }
                // The node recovered from the conversation's position without being asked to. Do
                // not report that, or the application would skip loading the history.
                (position, None)
            }
        };
        // The missed messages do not go into the reply, so queue them after the held output.
        if !missed.is_empty() {
            self.held.push(Outgoing::Stored(Shared::new(StoredMessages {
                stream: StreamKey::Room(self.room.clone()),
                messages: missed.to_vec(),
            })));
        }
        (start, &[])
    }
}

/// Follow-up work after replying to a `subscribe`.
#[derive(Debug, Default)]
pub(super) struct AfterSubscribe {
    /// Whether the session must leave the room. The command failed, but the session may still be in
    /// the room from an interrupted subscription.
    pub must_leave: bool,
    /// The caller must pass this to [`Subscriptions::resolve`].
    pub deferred: Option<Box<Deferred>>,
}

/// The outcome of the join for a `connect` command.
#[derive(Debug, Default)]
pub(super) struct InitialRooms {
    /// The subscriptions to list in the reply.
    pub results: Vec<(RoomName, SubscribeResult)>,
    /// The caller must pass these to [`Subscriptions::resolve`] after sending the reply.
    pub deferred: Vec<Deferred>,
}

/// One client's room subscriptions.
#[derive(Debug)]
pub(super) struct Subscriptions {
    /// Bounded by the session's room limit and join rate.
    states: HashMap<RoomName, State>,
    /// The sum of [`State::held_bytes`] over all rooms. There may be thousands of rooms, so
    /// [`Self::take`] and [`Self::put`] maintain it incrementally.
    held_bytes: usize,
    /// The number of rooms for which [`State::is_interrupted_follower`] holds, maintained likewise.
    interrupted_followers: usize,
    position_budget: PositionBudget,
    stale_rooms: StaleRooms,
}

impl Subscriptions {
    /// Creates an empty set of subscriptions.
    pub fn new(position_budget: PositionBudget, stale_rooms: StaleRooms) -> Self {
        Self {
            states: HashMap::new(),
            held_bytes: 0,
            interrupted_followers: 0,
            position_budget,
            stale_rooms,
        }
    }

    // ---- queries --------------------------------------------------------------------------------

    /// Returns whether the client is subscribed to `room` or is joining it.
    pub fn wants(&self, room: &RoomName) -> bool {
        matches!(
            self.states.get(room),
            Some(State::Joining { .. } | State::Active(_))
        )
    }

    /// Returns whether the client may refresh its token for `room`. This remains true while the
    /// subscription is interrupted only to update its position.
    pub fn may_refresh(&self, room: &RoomName) -> bool {
        match self.states.get(room) {
            Some(State::Interrupted(interruption)) => interruption.skip.is_some(),
            state => state.is_some(),
        }
    }

    /// Returns whether the client should receive conversation events, such as read positions.
    pub fn gets_events(&self, room: &RoomName) -> bool {
        self.active(room).is_some() || self.is_taking_over(room)
    }

    /// Returns whether `room` is still waiting for the `subscribe` command `key`. This is `false`
    /// if the client has since unsubscribed.
    pub fn waits_for(&self, room: &RoomName, key: CommandKey) -> bool {
        matches!(
            self.states.get(room),
            Some(State::Joining { cause: JoinCause::Subscribe(command), .. }) if command.key == key
        )
    }

    /// Returns whether no state is held for any room.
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

    // ---- client commands ------------------------------------------------------------------------

    /// Records that `connect` is joining a room. Returns `false` if the room was already recorded.
    pub fn join_at_connect(&mut self, join: &JoinRoom) -> bool {
        let is_new = !self.states.contains_key(&join.room);
        if is_new {
            let is_conversation = join.is_conversation;
            let cause = JoinCause::Connect { is_conversation };
            self.put(
                &join.room,
                State::Joining {
                    cause,
                    deferred: None,
                },
            );
        }
        is_new
    }

    /// Records a `subscribe` command, and returns the position from which the session should join.
    pub fn subscribe(
        &mut self,
        room: &RoomName,
        key: CommandKey,
        command: &SubscribeRequest,
    ) -> Result<Option<Resume>, ProtocolError> {
        // A `subscribe` can start afresh, follow an interruption or take over a conversation. In
        // any other state, the client is already subscribed.
        let (interruption, conversation) = match self.take(room) {
            None => (None, None),
            Some(State::Interrupted(interruption)) => (Some(interruption), None),
            // The conversation keeps its share of the position budget, because the SDK may continue
            // to list it in `connect`.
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
        // If we interrupted the client only to refresh its position, it comes back with the old
        // one. No messages lie between the two, so join from the new one.
        let since = match (recovers_from(command), interruption.skip) {
            (Some(Resume::After(requested)), Some(skip)) if requested == skip.from => {
                Some(Resume::After(skip.to))
            }
            (since, _) => since,
        };
        let cause = JoinCause::Subscribe(SubscribeCommand {
            key,
            is_recovering: since.is_some(),
            needs_recovery: since.is_some() && command.flag & REJECT_UNRECOVERED != 0,
            follows_joins: interruption.follows_joins || command.join_leave,
        });
        // If the client has no position of its own, continue from the conversation's, so that the
        // takeover loses no messages.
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
            // Keep the state, because the `connect` reply still lists the room if its join
            // succeeds.
            Some(State::Joining {
                cause: cause @ JoinCause::Connect { .. },
                ..
            }) => {
                self.put(
                    room,
                    State::Joining {
                        cause,
                        deferred: None,
                    },
                );
            }
            Some(State::Joining { .. } | State::Interrupted(_)) | None => {}
        }
        self.trim();
    }

    // ---- session replies ------------------------------------------------------------------------

    /// Applies the results of the join for `connect`. Rooms that were rejected or have no result
    /// are omitted.
    pub fn finish_connect(
        &mut self,
        rooms: &[JoinedRoom],
        missed: &[StoredMessage],
        now_ms: u64,
    ) -> InitialRooms {
        let mut initial = InitialRooms::default();
        // Activate each room that was joined.
        for JoinedRoom { room, outcome } in rooms {
            let Ok(start) = *outcome else { continue };
            let Some(State::Joining {
                cause: JoinCause::Connect { is_conversation },
                mut deferred,
            }) = self.take(room)
            else {
                unreachable!("only this reply clears the state set by `join_at_connect`");
            };
            // The node reports a recovery outcome only if the client provided a position.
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
            initial.results.push((room.clone(), result));
            initial.deferred.extend(deferred.map(|deferred| *deferred));
        }
        // Any room that is still waiting for `connect` was not joined. Remove it, but return its
        // deferred subscription, which may now start.
        let rejected = self.rooms_where(|state| {
            matches!(state, State::Joining { cause, .. } if matches!(cause, JoinCause::Connect { .. }))
        });
        for room in rejected {
            if let Some(State::Joining { deferred, .. }) = self.take(&room) {
                initial.deferred.extend(deferred.map(|deferred| *deferred));
            }
        }
        // Most clients keep exactly these rooms for the lifetime of the connection.
        self.states.shrink_to_fit();
        let active = self
            .states
            .iter()
            .filter(|(_, state)| matches!(state, State::Active(_)));
        self.stale_rooms.remove(active.map(|(room, _)| room));
        initial
    }

    /// Replies to a `subscribe` command with the outcome of its join.
    pub fn finish_subscribe(
        &mut self,
        room: &RoomName,
        key: CommandKey,
        reply: &Reply,
        now_ms: u64,
        out: &mut Output<'_>,
    ) -> AfterSubscribe {
        let id = key.command_id();
        let state = self.waits_for(room, key).then(|| self.take(room));
        let Some(Some(State::Joining {
            cause: JoinCause::Subscribe(command),
            mut deferred,
        })) = state
        else {
            // The client has unsubscribed in the meantime. Any state for this room belongs to a
            // later subscription.
            out.send(replies::translate(id, &Method::Other, reply));
            return AfterSubscribe::default();
        };
        // Reply to the command. The room becomes active only if the join succeeded and, where the
        // client insisted on it, recovered every missed message.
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
                // The session skipped messages, so the conversation cannot resume either. The SDK
                // will resubscribe.
                deferred.take_if(|deferred| deferred.is_takeover());
                out.send(ProtocolError::UnrecoverablePosition.reply(id));
            } else {
                let (start, missed) = match &mut deferred {
                    Some(deferred) => deferred.merge(start, missed, command.is_recovering),
                    None => (start, &missed[..]),
                };
                let (sent, mut result) = begin_at(room, start, missed, now_ms);
                (result.expires, result.ttl) = time_to_live(*expires_at, now_ms);
                result.data = token_data.as_deref().map_or_default(data);
                out.send(reply_with(id, |reply| {
                    reply.subscribe = Some(Box::new(result));
                }));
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

    /// Resolves a deferred subscription once the client has been sent the `reply` to the join that
    /// it was waiting for. Returns the held output, which must be sent next.
    pub fn resolve(
        &mut self,
        deferred: Deferred,
        reply: &Reply,
        now_ms: u64,
        out: &mut Output<'_>,
    ) -> Result<Vec<Outgoing>, Abort> {
        let room = &deferred.room;
        let joined_at = self.active(room).map(|joined| joined.sent.position);
        // A join that timed out has also removed the session from the room.
        let is_in_room = !has_temporary_error(reply, room);
        // `joined_at` is `Some` if the join succeeded, in which case it replaces the fallback.
        match (deferred.fallback, joined_at) {
            (Fallback::New(_), Some(_)) => {}
            (Fallback::Conversation(_) | Fallback::Reconnect, Some(position)) => {
                // The SDK keeps the conversation alongside the application's subscription, frozen
                // at its old position. Mark it non-recoverable, or the next connection would
                // receive every later message a second time.
                if out.sdk().resubscribes {
                    out.send(not_recoverable(room, position));
                }
            }
            // The join was rejected, so start or resume the server-side subscription.
            (Fallback::New(subscribed), None) if is_in_room => {
                self.begin_server_side(&subscribed, now_ms, out);
            }
            (Fallback::Conversation(conversation), None) if is_in_room => {
                self.put(room, State::Active(conversation));
            }
            // The fallback is unusable: either the session has left the room, or we discarded
            // messages that it needs.
            (_, None) => {
                out.reconnect(INSUFFICIENT_STATE_REASON);
                return Err(MUST_RECONNECT);
            }
        }
        Ok(deferred.held)
    }

    /// Records whether an active subscription expires. This is ignored for a room that is being
    /// joined, because the join is more recent and its reply carries its own expiry.
    pub fn set_expires(&mut self, room: &RoomName, expires: bool) {
        if let Some(subscription) = self.active_mut(room) {
            subscription.expires = expires;
        }
    }

    // ---- messages and events --------------------------------------------------------------------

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
        // Publications carry only an offset, and the client takes the epoch from its subscription.
        // A new epoch therefore requires a new subscription.
        if subscription.sent.position.epoch != first.position.epoch {
            if !subscription.is_server_side() {
                return self.interrupt(room, None, NEW_POSITION, out);
            }
            subscription.send_position(room, position_before(first), out);
        }
        subscription.sent = last.into();
        out.send_stored(stored);
    }

    /// Delivers a room's transient messages.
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

    /// Advances the client's position to the end of a quiet room, if necessary.
    pub fn on_channel_end(&mut self, room: &RoomName, end: ChannelEnd, out: &mut Output<'_>) {
        let Some(subscription) = self.active_mut(room) else {
            return;
        };
        // Renew for the sake of lost joins and leaves only if the client can do so without
        // reconnecting. See `on_lost_joins`.
        let is_cheap = !subscription.is_server_side() || out.sdk().handles_subscribe_push;
        let Some(next) = end.replacing(subscription.sent, subscription.follows_joins && is_cheap)
        else {
            return;
        };
        if subscription.is_server_side() {
            subscription.sent = next;
            subscription.send_position(room, next.position, out);
        } else {
            let from = subscription.sent.position;
            let to = next.position;
            self.interrupt(room, Some(Skip { from, to }), NEW_POSITION, out);
        }
    }

    /// Notifies the client of joins or leaves in a room.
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

    /// Handles the session dropping events for a slow client. The dropped events may have included
    /// joins and leaves from any room.
    pub fn on_events_dropped(&mut self, out: &mut Output<'_>) {
        let followed = self.rooms_where(
            |state| matches!(state, State::Active(subscription) if subscription.follows_joins),
        );
        for room in followed {
            self.on_lost_joins(&room, out);
        }
    }

    /// Notifies the client that it has missed joins or leaves.
    ///
    /// The protocol can signal this only by renewing the subscription. Clients that would have to
    /// reconnect for that are skipped, because their own leaves and joins would add to the flood
    /// that caused the loss.
    fn on_lost_joins(&mut self, room: &RoomName, out: &mut Output<'_>) {
        let Some(subscription) = self.active(room) else {
            return;
        };
        if !subscription.is_server_side() {
            self.interrupt(room, None, EVENTS_DROPPED, out);
        } else if out.sdk().handles_subscribe_push {
            subscription.send_position(room, subscription.sent.position, out);
        }
    }

    /// Handles a subscription created by a backend or a new membership. `event` is the original
    /// event, which is held during a takeover.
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

    /// Handles an unsubscription by a backend or the end of a membership. `event` is the original
    /// event, which is held during a takeover.
    pub fn on_unsubscribed(
        &mut self,
        room: &RoomName,
        event: &Shared<Event>,
        out: &mut Output<'_>,
    ) {
        if self.is_taking_over(room) {
            // This matters only if the takeover is rejected and the conversation resumes.
            self.hold(room, Outgoing::Event(event.clone()), out);
        } else if self.active(room).is_some() {
            self.end(room, UNSUBSCRIBED, "server unsubscribe", out);
        } else {
            self.set_deferred(room, None);
        }
    }

    /// Handles the session losing access to a room or missing some of its messages. `event` is the
    /// original event, which is held if the room's subscription is deferred.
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
        // A server-side subscription can be renewed only by reconnecting.
        let is_server_side = subscription.is_server_side();
        let reason = &*rejection.message;
        if rejection.code.retry() {
            // Either messages were lost, or the backend did not reconfirm access in time.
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

    // ---- state transitions ----------------------------------------------------------------------

    /// Starts a server-side subscription to a room that is neither active nor being joined.
    fn begin_server_side(&mut self, subscribed: &Subscribed, now_ms: u64, out: &mut Output<'_>) {
        let terms = &subscribed.terms;
        let room = &subscribed.terms.room;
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

    /// Ends an active subscription, and sends the client an `unsubscribe` push with `code`.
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

    /// Ends an active client-initiated subscription, and tells the client to resubscribe from its
    /// position.
    fn interrupt(
        &mut self,
        room: &RoomName,
        skip: Option<Skip>,
        reason: &str,
        out: &mut Output<'_>,
    ) {
        // Remove the subscription. We keep an `Interrupted` entry only if the next `subscribe`
        // needs something from it.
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

    /// Holds a message or event for the room's deferred subscription.
    ///
    /// If there is none, the item is dropped: the client has either unsubscribed, or will fetch the
    /// message with its next join.
    fn hold(&mut self, room: &RoomName, outgoing: Outgoing, out: &mut Output<'_>) {
        let Some(State::Joining {
            deferred: Some(deferred),
            ..
        }) = self.states.get_mut(room)
        else {
            return;
        };
        // Hold the item. If that exceeds the limit, first discard the takeovers' stored messages,
        // which their joins fetch again. If that is not enough, discard everything and make the
        // client reconnect.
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

    /// Replaces the room's deferred subscription, if the room is being joined. `new` must not hold
    /// any output yet.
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

    /// Returns the rooms whose state matches `predicate`, sorted to keep simulations deterministic.
    fn rooms_where(&self, predicate: impl Fn(&State) -> bool) -> Vec<RoomName> {
        let found = self.states.iter().filter(|(_, state)| predicate(state));
        let mut rooms: Vec<_> = found.map(|(room, _)| room.clone()).collect();
        rooms.sort_unstable();
        rooms
    }

    /// Removes and returns a room's state, and updates the running totals.
    fn take(&mut self, room: &RoomName) -> Option<State> {
        let state = self.states.remove(room)?;
        self.held_bytes -= state.held_bytes();
        if state.is_interrupted_follower() {
            self.interrupted_followers -= 1;
        }
        Some(state)
    }

    /// Inserts the state for a room that has none, and updates the running totals.
    fn put(&mut self, room: &RoomName, state: State) {
        self.held_bytes += state.held_bytes();
        if state.is_interrupted_follower() {
            self.interrupted_followers += 1;
        }
        let previous = self.states.insert(room.clone(), state);
        debug_assert!(previous.is_none(), "{room} already had state {previous:?}");
    }

    /// Frees the memory of removed rooms, leaving some headroom to avoid rehashing on every change.
    fn trim(&mut self) {
        self.states.shrink_to(2 * self.states.len());
    }
}

/// Builds the subscribe result for a room joined at `start`, including the `missed` messages. Also
/// returns the client's position after those messages.
fn begin_at(
    room: &RoomName,
    start: Start,
    missed: &[StoredMessage],
    now_ms: u64,
) -> (DatedPosition, SubscribeResult) {
    let stream = StreamKey::Room(room.clone());
    let publications = missed
        .iter()
        .map(|stored| publication(&stored.view(&stream)));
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

/// Returns whether `reply` reports a temporary error for joining `room`.
fn has_temporary_error(reply: &Reply, room: &RoomName) -> bool {
    let Reply::JoinedAll { rooms, .. } = reply else {
        return false;
    };
    let mut joins = rooms.iter().filter(|joined| joined.room == *room);
    joins.any(|joined| matches!(&joined.outcome, Err(rejection) if rejection.code.retry()))
}
