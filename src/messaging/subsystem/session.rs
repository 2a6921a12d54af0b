//! A client's session, as the subjects see it.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::error::{CloseCode, ErrorCode, Rejection};
use ringpost_base::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_chat::Position;
use ringpost_protocol::client::presence::{ClientEntry, ProfileFields};
use ringpost_protocol::client::{Close, Event, Outgoing, Reply, RequestId, Shared};
use ringpost_protocol::link::Contents;

use super::subscriptions::{MemberStatus, Subscriptions};
use crate::auth::login::SessionClaims;
use crate::limits::user_work::UserBudget;

/// How a client continues from its position after a break.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recovery {
    /// The client recognises repeats. So after a gap it gets all messages that are still stored.
    Partial,
    /// The client recognises no repeats, and loads its state anew after a gap. So it gets all that it has missed in a room,
    /// or nothing; of its inbox at least the unread messages. It also gets [`Event::Position`], so that it sees no gap in a
    /// quiet stream.
    AllOrNothing,
}

/// What the protocol of a session needs from the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProtocolNeeds {
    /// The session is told which clients join and leave, not which users; see [`ringpost_protocol::client::presence`].
    pub sees_clients: bool,
    /// The protocol knows only subscriptions, so the session gets one for each room of which its user is a member.
    pub needs_subscriptions: bool,
    /// What the client gets after a gap.
    pub recovery: Recovery,
}

/// What has become of something that was offered to a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Queued {
    /// It waits in the outbox.
    Yes,
    /// The client reads too slowly. The session stays open.
    Dropped,
    /// The session is closing, or takes no such entries.
    Closed,
}

/// A client's session. Its connection and all shards share it, so any answer may be outdated a moment later. No method calls
/// a subject.
pub trait SessionHandle: Debug + Send + Sync + 'static {
    // Who the client is.

    /// Returns the id, which is unique on this node.
    fn id(&self) -> SessionId;
    /// Returns the user, who never changes.
    fn user(&self) -> &UserId;
    /// Returns the key of the user's inbox.
    fn inbox(&self) -> &StreamKey;
    /// Returns what the session's protocol needs.
    fn needs(&self) -> ProtocolNeeds;
    /// Returns the claims of the present token; `None` without a token.
    fn claims(&self) -> Option<Arc<SessionClaims>>;
    /// Returns what a token or a backend has last said about the session, a JSON value.
    fn info(&self) -> Option<Arc<str>>;
    /// Returns when the client needs a fresh token, in milliseconds since the Unix epoch.
    fn renews_at(&self) -> Option<u64>;

    // The life of the session.

    /// Lets the client have `welcome`, and then all that was queued before. Returns false, without any change, if the session
    /// was welcomed or closed before.
    fn welcome(&self, welcome: Outgoing) -> bool;
    /// Returns false while the client has heard nothing.
    fn is_welcomed(&self) -> bool;
    /// Queues the end of the session. Returns false if one was queued before.
    fn close(&self, close: Close) -> bool;
    /// Returns whether the end of the session is queued or written.
    fn is_closing(&self) -> bool;
    /// Returns whether the router has removed the session.
    fn is_gone(&self) -> bool;

    // The way to the client.

    /// Queues something that must not be dropped, and closes the session if too much of that waits. Returns whether it is
    /// queued.
    fn push(&self, outgoing: Outgoing) -> bool;
    /// Queues stored messages or a page, for which the caller has found space. Returns whether they are queued.
    fn push_paced(&self, outgoing: Outgoing) -> bool;
    /// Queues transient messages or a notice, or drops and counts them.
    fn offer(&self, contents: &Contents) -> Queued;
    /// Queues an event, or drops and counts it.
    fn offer_event(&self, event: Shared<Event>) -> Queued;

    // Flow control.

    /// Returns the size of the replies and stored messages that the client has not read, in bytes.
    fn queued_bytes(&self) -> usize;
    /// Returns the size of the sends and pages for which the session waits, in bytes.
    fn pending_bytes(&self) -> usize;
    /// Returns whether so much waits for the client that it must get no more stored messages of rooms.
    fn is_lagging(&self) -> bool;
    /// Returns whether the session takes more of its inbox. If not, delivery is paused.
    fn has_space_for_inbox(&self) -> bool;
    /// Asks the connection to tell the router when the client has read more.
    fn pause_delivery(&self);
    /// Lets the inbox add one delivery even to a full outbox, so that rooms which catch up cannot starve it.
    fn let_inbox_go_next(&self);

    // The user's CPU budget, in microseconds; see `limits::user_work`.

    /// Returns the budget that the user's sessions share.
    fn budget(&self) -> &UserBudget;
    /// Charges an estimate. Returns the time until the user is within the budget again.
    fn charge(&self, estimate_us: u32) -> Duration;
    /// Books large work; see `UserBudget::book`.
    fn book(&self, estimate_us: u32, wait_max: Duration) -> Option<Duration>;
    /// Counts a requested page until [`Self::end_page`], and reserves an estimate of its cost.
    /// Otherwise a user could request hundreds of pages before the first one is measured. Returns
    /// the amount that was reserved.
    #[must_use]
    fn begin_page(&self, estimate_us: u32) -> u32;
    /// Releases what [`Self::begin_page`] has reserved.
    fn end_page(&self, reserved_us: u32);

    // The rooms of the session.

    /// Reads the subscriptions. `read` must not use the session.
    fn subscriptions<T>(&self, read: impl FnOnce(&Subscriptions) -> T) -> T;
    /// Changes the subscriptions in one step. `change` must not use the session, except for [`Self::is_gone`].
    fn change_subscriptions<T>(&self, change: impl FnOnce(&mut Subscriptions) -> T) -> T;
    /// Notes that the session listens in all rooms of its user's index.
    fn note_index_read(&self);
    /// Returns whether the session needs a subscription for a membership that was just checked. That is true once for each
    /// membership, and never for one that the session has got with its welcome. `is_another` if an earlier one has ended.
    fn offer_membership(&self, room: &RoomName, is_another: bool) -> bool;
    /// Shows operators that the client says how far it has read a stream.
    fn note_acknowledged(&self, stream: &StreamKey, position: Option<Position>);

    /// Returns whether the session has joined or is joining a room. An ended session is in no room.
    fn is_in(&self, room: &RoomName) -> bool {
        // Check `is_gone` last: a join can still add a name after the end.
        self.subscriptions(|all| all.has_room(room)) && !self.is_gone()
    }

    /// Removes a room from the subscriptions. Returns whether it was there.
    fn leave(&self, room: &RoomName) -> bool {
        self.change_subscriptions(|all| all.leave(room))
    }

    /// Returns whether the session's user is a member of a room, as far as this node knows.
    fn member_status(&self, room: &RoomName) -> MemberStatus {
        self.subscriptions(|all| all.member_status(room))
    }

    /// Returns the position after which a membership brings the session the messages of its room. A session that needs
    /// subscriptions has none, because each subscription has a position of its own.
    fn member_start(&self, room: &RoomName) -> Option<Position> {
        let start = self.subscriptions(|all| all.member_start(room));
        start.filter(|_| !self.needs().needs_subscriptions)
    }

    /// Returns whether the session has joined a room, and may do so only because its user is a member.
    fn has_joined_as_member(&self, room: &RoomName) -> bool {
        self.subscriptions(|all| all.has_joined_as_member(room))
    }

    /// Returns whether the session has joined a room by another right than a membership.
    fn has_own_right(&self, room: &RoomName) -> bool {
        self.is_in(room) && !self.has_joined_as_member(room)
    }

    /// Returns whether this is the session's own message, which it does not want to receive.
    fn is_muted(&self, stream: &StreamKey, from: &str, id: &str) -> bool {
        self.user().as_str() == from && self.subscriptions(|all| all.is_muted(stream, id))
    }

    /// Returns the session as a client of its user's inbox.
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

    /// Queues a reply, unless it answers a send without an id.
    fn send_reply(&self, reply: Reply) {
        if !matches!(reply.ids(), [id] if id.is_empty()) {
            self.push(reply.into());
        }
    }

    /// Answers the request `id` with an error.
    fn fail(&self, id: &str, rejection: impl Into<Rejection>) {
        let (id, rejection) = (id.into(), rejection.into());
        self.send_reply(Reply::Failed { id, rejection });
    }

    /// Closes the session after an error for its client.
    fn reject(&self, code: ErrorCode, message: &str, close: CloseCode) {
        self.close(Close {
            error: Some(code),
            ..Close::new(close.number(), message)
        });
    }
}

/// A client's request that other nodes have to answer, such as one for a page or a list. The number of such requests of a session is bounded.
#[derive(Debug)]
pub(crate) struct OpenRequest<S> {
    pub session: Arc<S>,
    pub id: RequestId,
    reserved_us: u32,
}

impl<S: SessionHandle> OpenRequest<S> {
    /// Reserves an estimate of the work until the request ends. By then it has been measured.
    pub fn begin(session: &Arc<S>, id: &str, estimate_us: u32) -> Self {
        Self {
            reserved_us: session.begin_page(estimate_us),
            session: Arc::clone(session),
            id: RequestId::new(id),
        }
    }

    /// Queues the page.
    pub fn answer(self, page: Reply) {
        self.session.push_paced(page.into());
        self.end();
    }

    /// Queues an error.
    pub fn fail(self, rejection: Rejection) {
        self.session.fail(&self.id, rejection);
        self.end();
    }

    /// Tells the client that another node did not answer.
    pub fn unanswered(self, message: &'static str) {
        self.fail(Rejection::new(ErrorCode::Unreachable, message));
    }

    /// Ends a request whose reply is queued already.
    pub fn end(self) {
        self.session.end_page(self.reserved_us);
    }
}
