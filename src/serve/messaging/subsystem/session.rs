//! The interface through which subsystems access a client session.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use ringpost_chat::Position;
use ringpost_common::error::{CloseCode, ErrorCode, Rejection};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_protocol::client::presence::{ClientEntry, ProfileFields};
use ringpost_protocol::client::{Close, Event, Outgoing, Reply, RequestId, Shared};
use ringpost_protocol::link::Contents;

use super::subscriptions::{MemberStatus, Subscriptions};
use crate::auth::login::SessionClaims;
use crate::limits::user_work::UserBudget;

/// How a client resumes from its last position after a disconnect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    /// The client deduplicates messages, so after a gap it receives everything that is still
    /// stored.
    Partial,
    /// The client does not deduplicate, and reloads its state after a gap. For a room, it receives
    /// either all missed messages or none. For its inbox, it receives at least the unread messages.
    /// It is also sent [`Event::Position`], so that a quiet stream does not appear to have a gap.
    AllOrNothing,
}

/// Protocol-specific behavior that a session requires from the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProtocolNeeds {
    /// Join and leave events refer to individual clients rather than users. See
    /// [`ringpost_protocol::client::presence`].
    pub sees_clients: bool,
    /// The protocol has no concept of membership, so the node subscribes the session to every room
    /// that its user is a member of.
    pub needs_subscriptions: bool,
    /// How the client recovers from a gap.
    pub recovery: Recovery,
}

/// The result of offering a message or event to a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Queued {
    /// The item was added to the session's outbox.
    Yes,
    /// The item was dropped because the client is reading too slowly. The session stays open.
    Dropped,
    /// The session is closing, or does not accept this kind of item.
    Closed,
}

/// A handle to a client session.
///
/// The session is shared between its connection task and all shards, so any value returned here may
/// be stale by the time it is used. Implementations must not call into a subsystem.
pub trait SessionHandle: Debug + Send + Sync + 'static {
    // Identity.

    /// Returns the session ID, which is unique within this node.
    fn id(&self) -> SessionId;
    /// Returns the session's user, which never changes.
    fn user(&self) -> &UserId;
    /// Returns the stream key of the user's inbox.
    fn inbox(&self) -> &StreamKey;
    /// Returns the requirements of the session's protocol.
    fn needs(&self) -> ProtocolNeeds;
    /// Returns the current token's claims, or `None` if the session has no token.
    fn claims(&self) -> Option<Arc<SessionClaims>>;
    /// Returns the session's `info` as JSON, as last set by a token or the backend.
    fn info(&self) -> Option<Arc<str>>;
    /// Returns when the client must refresh its token, in Unix milliseconds.
    fn renews_at(&self) -> Option<u64>;

    // Lifecycle.

    /// Sends `welcome` to the client, followed by everything queued so far. Does nothing and
    /// returns `false` if the session was already welcomed or closed.
    fn welcome(&self, welcome: Outgoing) -> bool;
    /// Returns `false` until the first message has been released to the client.
    fn is_welcomed(&self) -> bool;
    /// Queues a close. Returns `false` if one was already queued.
    fn close(&self, close: Close) -> bool;
    /// Returns whether a close has been queued or written.
    fn is_closing(&self) -> bool;
    /// Returns whether the router has removed the session.
    fn is_gone(&self) -> bool;

    // Output.

    /// Queues an item that must not be dropped, and returns whether it was queued. Closes the
    /// session if too many such items accumulate.
    fn push(&self, outgoing: Outgoing) -> bool;
    /// Queues stored messages or a page, and returns whether they were queued. The caller must have
    /// checked that there is space.
    fn push_paced(&self, outgoing: Outgoing) -> bool;
    /// Queues transient messages or a notice. If the client is too slow, drops and counts them.
    fn offer(&self, contents: &Contents) -> Queued;
    /// Queues an event. If the client is too slow, drops and counts it.
    fn offer_event(&self, event: Shared<Event>) -> Queued;

    // Flow control.

    /// Returns the total size of the replies and stored messages in the outbox, in bytes.
    fn queued_bytes(&self) -> usize;
    /// Returns the total size of the session's in-flight sends and page requests, in bytes.
    fn pending_bytes(&self) -> usize;
    /// Returns whether the outbox is too full to accept more stored messages from rooms.
    fn is_lagging(&self) -> bool;
    /// Returns whether the session can accept more inbox messages. Pauses delivery if it cannot.
    fn has_space_for_inbox(&self) -> bool;
    /// Pauses delivery. The connection notifies the router once the client has read more.
    fn pause_delivery(&self);
    /// Allows the next inbox delivery even if the outbox is full, so that rooms that are catching
    /// up cannot starve the inbox.
    fn prioritize_inbox(&self);

    // The user's CPU budget, in microseconds. See `limits::user_work`.

    /// Returns the budget shared by all of the user's sessions.
    fn budget(&self) -> &UserBudget;
    /// Charges an estimated cost. Returns the time until the user is back within budget.
    fn charge(&self, estimate_us: u32) -> Duration;
    /// Books expensive work in advance. See [`UserBudget::book`].
    fn book(&self, estimate_us: u32, wait_max: Duration) -> Option<Duration>;
    /// Marks a page request as pending until [`Self::end_page`], and reserves its estimated cost.
    /// Returns the amount reserved.
    ///
    /// Without the reservation, a user could request hundreds of pages before the first one is
    /// measured.
    #[must_use]
    fn begin_page(&self, estimate_us: u32) -> u32;
    /// Releases a reservation made by [`Self::begin_page`].
    fn end_page(&self, reserved_us: u32);

    // Rooms and subscriptions.

    /// Calls `read` with the session's subscriptions. `read` must not access the session.
    fn subscriptions<T>(&self, read: impl FnOnce(&Subscriptions) -> T) -> T;
    /// Updates the subscriptions atomically. `change` must not access the session, except to call
    /// [`Self::is_gone`].
    fn change_subscriptions<T>(&self, change: impl FnOnce(&mut Subscriptions) -> T) -> T;
    /// Records that the session is now listening to every room in its user's room index.
    fn mark_index_read(&self);
    /// Returns whether the session needs a subscription for a membership that was just checked.
    ///
    /// Returns `true` at most once per membership, and never for one that was included in the
    /// welcome. Set `is_rejoin` if an earlier membership in the same room has ended.
    fn offer_membership(&self, room: &RoomName, is_rejoin: bool) -> bool;
    /// Records the client's acknowledgment of a stream position, for operators to inspect.
    fn record_ack(&self, stream: &StreamKey, position: Option<Position>);

    /// Returns whether the session has joined or is joining `room`. Always `false` once the session
    /// has ended.
    fn is_in(&self, room: &RoomName) -> bool {
        // Check `is_gone` last, because a racing join can add a room after the session has ended.
        self.subscriptions(|all| all.contains_room(room)) && !self.is_gone()
    }

    /// Removes `room` from the subscriptions. Returns whether it was present.
    fn leave(&self, room: &RoomName) -> bool {
        self.change_subscriptions(|all| all.leave(room))
    }

    /// Returns the user's membership status in `room`, as known to this node.
    fn member_status(&self, room: &RoomName) -> MemberStatus {
        self.subscriptions(|all| all.member_status(room))
    }

    /// Returns the position after which the session receives a room's messages through its
    /// membership. Always `None` if the protocol needs subscriptions, because each subscription
    /// tracks its own position.
    fn member_start(&self, room: &RoomName) -> Option<Position> {
        let start = self.subscriptions(|all| all.member_start(room));
        start.filter(|_| !self.needs().needs_subscriptions)
    }

    /// Returns whether the session has joined `room` solely on the basis of its membership.
    fn has_joined_as_member(&self, room: &RoomName) -> bool {
        self.subscriptions(|all| all.has_joined_as_member(room))
    }

    /// Returns whether the session has joined `room` with a permission other than membership.
    fn has_independent_access(&self, room: &RoomName) -> bool {
        self.is_in(room) && !self.has_joined_as_member(room)
    }

    /// Returns the session's presence entry for its user's inbox.
    fn entry(&self) -> ClientEntry {
        let profile = ProfileFields {
            session_info: self.info(),
            ..ProfileFields::default()
        };
        ClientEntry {
            user: self.user().clone(),
            session: self.id(),
            profile: profile.into(),
        }
    }

    /// Queues a reply. Sends without an ID get no reply.
    fn send_reply(&self, reply: Reply) {
        if !matches!(reply.ids(), [id] if id.is_empty()) {
            self.push(reply.into());
        }
    }

    /// Replies to request `id` with an error.
    fn fail(&self, id: &str, rejection: impl Into<Rejection>) {
        let id = id.into();
        let rejection = rejection.into();
        self.send_reply(Reply::Failed { id, rejection });
    }

    /// Reports an error to the client and closes the session.
    fn reject(&self, code: ErrorCode, message: &str, close: CloseCode) {
        self.close(Close {
            error: Some(code),
            ..Close::new(close.number(), message)
        });
    }
}

/// A client request that is waiting on other nodes, such as for a history page or a list. Each
/// session can have only a limited number of these.
#[derive(Debug)]
pub(crate) struct OpenRequest<S> {
    pub session: Arc<S>,
    pub id: RequestId,
    reserved_us: u32,
}

impl<S: SessionHandle> OpenRequest<S> {
    /// Starts a request and reserves its estimated cost. The reservation is released when the
    /// request ends, by which time the actual cost has been measured.
    pub fn begin(session: &Arc<S>, id: &str, estimate_us: u32) -> Self {
        Self {
            reserved_us: session.begin_page(estimate_us),
            session: Arc::clone(session),
            id: RequestId::new(id),
        }
    }

    /// Completes the request with `page`.
    pub fn respond(self, page: Reply) {
        self.session.push_paced(page.into());
        self.end();
    }

    /// Completes the request with an error.
    pub fn fail(self, rejection: Rejection) {
        self.session.fail(&self.id, rejection);
        self.end();
    }

    /// Fails the request because another node did not respond.
    pub fn unanswered(self, message: &'static str) {
        self.fail(Rejection::new(ErrorCode::Unreachable, message));
    }

    /// Completes a request whose reply has already been queued.
    pub fn end(self) {
        self.session.end_page(self.reserved_us);
    }
}
