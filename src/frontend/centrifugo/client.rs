//! What has to be remembered of a client to word its replies. None of it decides about rights.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use arc_swap::ArcSwap;
use bytes::Bytes;

use super::format::Format;
use super::history::Readings;
use super::inbox::Inbox;
use super::pause::Pause;
use super::positions::{Leftovers, Moves, Place, PositionSpace};
use super::proto::ConnectResult;
use super::tag::{Kind, tag};
use crate::auth::access::Access;
use crate::auth::login::SubscriptionOptions;
use crate::id::{RoomName, SessionId, StreamKey, UserId};
use crate::protocol::room::Start;
use crate::protocol::{
    Event, Join, JoinRoom, Outgoing, Request, Shared, StoredMessage, StoredMessages, Subscribed,
};
use crate::runtime::clock::NodeClock;
use crate::store::Position;

/// Maximum length of [`Client::followed`]. In further rooms a client counts as a follower from the next join or leave on.
const FOLLOWED_MAX: usize = 1024;

/// One client of the protocol, from its `connect` command on.
#[derive(Debug)]
pub(super) struct Client {
    pub format: Format,
    pub user: UserId,
    /// Replies tell how long a token is still valid.
    pub clock: NodeClock,
    /// The rules of the node, which say what namespaces there are.
    pub access: Arc<ArcSwap<Access>>,
    /// The id of the `connect` command.
    pub connect_id: u32,
    /// The session has read the `connect` command. Another one is an error.
    pub has_read_connect: bool,
    pub phase: Phase,
    /// The id that the answer to `connect` has told the client.
    pub id: SessionId,
    /// Requests that no command of the client makes, until the session takes them: the join of `claimed`, and at most
    /// one for each command that has no reply yet or has just failed.
    pub own_requests: VecDeque<Request<'static>>,
    /// The rooms that the token names and the conversations of the user, until `connect` is answered.
    pub claimed: Box<[Claimed]>,
    /// The options of the token's rooms in the claim `subs`, until `connect` is answered.
    pub first_options: Box<[(Box<str>, SubscriptionOptions)]>,
    /// The rooms that the client is subscribed to.
    pub rooms: HashMap<RoomName, Subscription>,
    /// The rooms that it is joining, by the id of the command.
    pub joining: HashMap<u32, (RoomName, Subscription)>,
    /// Server-side subscriptions to rooms that the client is joining, at most one for each room.
    pub deferred: Vec<Deferred>,
    /// The library takes a new position in a server-side subscription from a push; see [`takes_positions`](super::positions::takes_positions).
    pub takes_positions: bool,
    /// See [`is_library`](super::pause::is_library).
    pub is_library: bool,
    pub pause: Option<Box<Pause>>,
    pub moves: Moves,
    pub leftovers: Leftovers,
    pub position_space: PositionSpace,
    /// The rooms whose members the client followed when it was told to subscribe again. Its session stays in them, so no join of
    /// its own will show that it is a follower.
    pub followed: Vec<RoomName>,
    pub readings: Readings,
    pub inbox: Inbox,
    /// A random part of the ids of published messages. A message must have an id that its sender never uses again.
    pub nonce: u64,
    /// The number of messages that were published by commands without an id.
    pub unnumbered: u64,
}

impl Client {
    /// Returns a position that is the end of its channel now.
    pub fn place(&self, position: Position) -> Place {
        let since_ms = self.clock.unix_ms();
        Place { position, since_ms }
    }

    /// Returns whether the client is subscribed to a room, or has asked for that.
    pub fn wants(&self, room: &RoomName) -> bool {
        let mut pending = self
            .joining
            .values()
            .map(|(it, _)| it)
            .chain(self.claimed.iter().map(|it| &it.room));
        self.rooms.contains_key(room) || pending.any(|it| it == room)
    }

    /// Adds rooms to the one join that the answer to `connect` waits for, unless it has them.
    pub fn join_at_connect(&mut self, mut rooms: Vec<JoinRoom>) {
        let known: HashSet<_> = self.claimed.iter().map(|it| &it.room).collect();
        rooms.retain(|it| !known.contains(&it.room));
        if rooms.is_empty() {
            return;
        }
        // No command has been read yet, so there is no other request.
        let mut all = match self.own_requests.pop_back() {
            Some(Request::JoinClaimed(join)) => join.rooms,
            _ => Vec::new(),
        };
        all.append(&mut rooms);
        let claimed = all.iter().map(|it| Claimed {
            room: it.room.clone(),
            is_conversation: it.is_conversation,
        });
        self.claimed = claimed.collect();
        let join = Join::list(tag(Kind::Connect, self.connect_id), all);
        self.own_requests.push_back(Request::JoinClaimed(join));
    }

    /// Sets a conversation aside for the client's own subscription, and returns its position. It keeps its
    /// [`PositionSpace`], because a library may go on naming it.
    pub fn take_over(&mut self, room: &RoomName) -> Option<Position> {
        self.rooms.get(room).filter(|it| {
            matches!(
                it.made_by,
                MadeBy::Node {
                    is_conversation: true,
                    ..
                }
            )
        })?;
        let conversation = self.rooms.remove(room)?;
        let position = conversation.place.position;
        let fallback = Fallback::Conversation(conversation);
        self.deferred.push(Deferred::new(room.clone(), fallback));
        Some(position)
    }

    /// Returns whether the client's subscription to a conversation has no outcome yet.
    pub fn is_taking_over(&self, room: &RoomName) -> bool {
        (self.deferred.iter()).any(|it| it.room == *room && it.is_takeover())
    }

    /// Ends the subscription to a room, and returns it.
    pub fn end_subscription(&mut self, room: &RoomName) -> Option<Subscription> {
        let ended = self.rooms.remove(room)?;
        if matches!(
            ended.made_by,
            MadeBy::Node {
                is_recoverable: true,
                ..
            }
        ) {
            self.position_space.release(room);
        }
        Some(ended)
    }

    /// Removes the pending subscription of the command `id`. An idle client keeps no memory for these.
    pub fn take_joining(&mut self, id: u32) -> Option<(RoomName, Subscription)> {
        let joining = self.joining.remove(&id);
        if self.joining.is_empty() {
            self.joining.shrink_to_fit();
        }
        joining
    }

    /// Adds a room to [`Self::followed`].
    pub fn keep_followed(&mut self, room: &RoomName) {
        if self.followed.len() < FOLLOWED_MAX {
            self.followed.push(room.clone());
        }
    }

    /// Removes a room from [`Self::followed`], and returns whether it was there.
    pub fn take_followed(&mut self, room: &RoomName) -> bool {
        let before = self.followed.len();
        self.followed.retain(|it| it != room);
        if self.followed.is_empty() {
            self.followed.shrink_to_fit();
        }
        self.followed.len() < before
    }

    /// Forgets the deferred subscription to a room.
    pub fn cancel_deferred(&mut self, room: &RoomName) {
        self.deferred.retain(|it| it.room != *room);
    }

    /// Makes the session leave a room in which the client has no subscription.
    pub fn leave(&mut self, room: RoomName) {
        // A request without an id has no reply.
        let id = "".into();
        self.own_requests.push_back(Request::Leave { id, room });
    }
}

/// How far the `connect` command has come.
#[derive(Debug)]
pub(super) enum Phase {
    /// The node has not accepted the session yet.
    Connecting {
        /// Names the session for commands that come in other requests. Empty on a WebSocket.
        session: String,
        /// JSON from the backend that has logged the client in.
        data: Option<Box<str>>,
    },
    /// The answer to `connect`, and all that follows it, waits until [`Client::claimed`] are joined.
    Joining {
        result: Box<ConnectResult>,
        held: Vec<Bytes>,
    },
    Connected,
    /// The client has to connect again, and gets no more replies.
    Failed,
    /// A fresh token names other channels. The client gets no more replies, and is told to connect again.
    Outdated,
}

/// A room that the answer to `connect` waits for.
#[derive(Debug)]
pub(super) struct Claimed {
    pub room: RoomName,
    /// The token does not name the room.
    pub is_conversation: bool,
}

/// A client's subscription to a room.
#[derive(Debug, Default)]
pub(super) struct Subscription {
    pub place: Place,
    /// The client has asked for the messages after a position.
    pub is_recovering: bool,
    /// The subscription must fail if the client has missed messages that are gone.
    pub needs_recovery: bool,
    /// The client has asked who joins and leaves, or has been told.
    pub follows_members: bool,
    /// The expiry of the subscription's token as the session has reported it, in milliseconds since the Unix epoch.
    pub expires_at: Option<u64>,
    pub made_by: MadeBy,
}

impl Subscription {
    /// Returns whether the client has not asked for the subscription, and so does not subscribe again by itself.
    pub fn is_server_side(&self) -> bool {
        self.made_by != MadeBy::Client
    }
}

/// Who has made a [`Subscription`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum MadeBy {
    #[default]
    Client,
    /// The node subscribes each connection: its token names the room, or its user is a member. The client recovers from its
    /// position if that has got [`PositionSpace`].
    Node {
        is_recoverable: bool,
        /// The token does not name the room, so the client may take the subscription over.
        is_conversation: bool,
    },
    /// The subscription ends with the session, so the client never recovers from its position.
    Backend,
}

/// A server-side subscription that waits for the outcome of the client's own. It begins or goes on if that is refused.
#[derive(Debug)]
pub(super) struct Deferred {
    pub room: RoomName,
    pub fallback: Fallback,
    /// The room's messages and events since then. If they get too many, the client is told to connect again.
    pub held: Vec<Outgoing>,
    /// Their size in bytes.
    pub bytes: usize,
}

/// What a [`Deferred`] subscription is.
#[derive(Debug)]
pub(super) enum Fallback {
    /// A backend or a membership has made it while the client was subscribing.
    New(Subscribed),
    /// A conversation that the client takes over. Its join fetches the stored messages again.
    Conversation(Subscription),
    /// Such a conversation whose stored messages were too many to hold. Only a new connection brings it back.
    Dropped,
}

impl Deferred {
    /// Creates a subscription for which nothing is held yet.
    pub fn new(room: RoomName, fallback: Fallback) -> Self {
        Self {
            room,
            fallback,
            held: Vec::new(),
            bytes: 0,
        }
    }

    /// Returns whether the client takes over a conversation.
    pub fn is_takeover(&self) -> bool {
        !matches!(self.fallback, Fallback::New(_))
    }

    /// Drops the stored messages that only a refusal of the takeover would need.
    pub fn drop_stored(&mut self) {
        let is_stored = |it: &Outgoing| matches!(it, Outgoing::Stored(_));
        if self.is_takeover() && self.held.iter().any(is_stored) {
            self.held.retain(|it| !is_stored(it));
            self.bytes = self.held.iter().map(Outgoing::size).sum();
            self.fallback = Fallback::Dropped;
        }
    }

    /// Prepares [`Self::held`] to follow the answer to the client's own subscription, which has succeeded with `start` and
    /// `missed`. Returns what the answer has in their place, so that each message comes once.
    pub fn hand_over<'m>(
        &mut self,
        start: Start,
        missed: &'m [StoredMessage],
        is_recovering: bool,
    ) -> (Start, &'m [StoredMessage]) {
        let start = match &self.fallback {
            Fallback::New(it) if !(is_recovering && start.1 == Some(true)) => {
                // The end of the backend's subscription does not end the client's.
                self.held.retain(|it| match it {
                    Outgoing::Event(event) => {
                        matches!(&**event, Event::RoomError { refusal, .. } if refusal.code.retry())
                    }
                    _ => true,
                });
                (it.start.0, start.1.filter(|recovered| !recovered))
            }
            _ => {
                self.held.retain(|it| matches!(it, Outgoing::Transient(_)));
                if is_recovering {
                    return (start, missed);
                }
                // A program that is told of a recovery would not load the history.
                (start.0, None)
            }
        };
        // The node goes on behind the held messages if the session had not got all.
        if !missed.is_empty() {
            self.held.push(Outgoing::Stored(Shared::new(StoredMessages {
                stream: StreamKey::Room(self.room.clone()),
                messages: missed.to_vec(),
            })));
        }
        (start, &[])
    }
}
