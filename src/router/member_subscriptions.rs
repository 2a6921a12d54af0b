//! A session whose protocol knows only subscriptions gets one for each room of which its user is a member.
//!
//! The membership itself brings such a session no messages. It makes the node join the room for the session, on
//! [`Basis::Conversation`](crate::auth::access::Basis::Conversation). From there on it is a subscription like any other, with its
//! position, its recovery and its place in the presence. A session that is in the room by another right keeps that
//! subscription, which goes on as a conversation when the right ends.

use std::sync::Arc;

use super::memberships::MemberStatus;
use super::session::Session;
use super::state::Router;
use super::state::join::JoinAnswer;
use super::state::member_work::NewConversation;
use crate::auth::access::Subject;
use crate::id::RoomName;
use crate::limits::work;
use crate::protocol::JoinRoom;
use crate::protocol::centrifugo::INBOX;
use crate::store::Resume;

impl Router {
    /// Returns the conversations of a session that has just got its `welcome`, each from the client's position. The caller
    /// joins them. From now on the router joins those that are confirmed later.
    pub(crate) fn first_conversations(&self, session: &Session) -> Vec<JoinRoom> {
        if !session.needs_subscriptions {
            return Vec::new();
        }
        let rooms = session.offer_memberships().into_iter();
        let rooms = rooms.filter(|room| self.may_subscribe(session, room));
        rooms
            .map(|room| JoinRoom::conversation(room.clone(), session.take_position(&room)))
            .collect()
    }

    /// Joins a conversation and tells the client, unless the session is in the room. The caller holds no shard's lock.
    pub(super) fn subscribe_member(&self, it: &NewConversation) {
        let NewConversation {
            session,
            room,
            start,
            has_begun,
        } = it;
        // A position from before the addition would bring messages that a new member has to ask for.
        let since = session.take_position(room).filter(|_| !has_begun);
        if !session.enter_conversation(room) {
            return;
        }
        // After entering: new rules that come later find the lease.
        if !self.may_subscribe(session, room) {
            self.leave(session, room);
            return;
        }
        self.user_work.charge(session, work::ROOM);
        let join = JoinRoom::conversation(room.clone(), since.or(start.map(Resume::After)));
        let mut joining = self.join_request(Arc::clone(session), vec![join], JoinAnswer::Member);
        self.join_next(&mut joining);
    }

    /// Returns whether a session has to stay in a room although its own right ends. If the `status` is in doubt, the check
    /// ends the subscription when it finds no membership.
    pub(crate) fn needs_conversation(
        &self,
        session: &Session,
        room: &RoomName,
        status: MemberStatus,
    ) -> bool {
        session.needs_subscriptions
            && status != MemberStatus::NoMember
            && self.may_subscribe(session, room)
    }

    /// Returns false if a rule lets nobody into a room, or its name would stand for an inbox.
    fn may_subscribe(&self, session: &Session, room: &RoomName) -> bool {
        let claims = session.claims();
        let subject = Subject::new(session.user(), claims.as_deref());
        !room.as_str().starts_with(INBOX) && !self.config.access.load().is_closed(&subject, room)
    }
}
