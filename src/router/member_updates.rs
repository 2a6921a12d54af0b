//! The sessions of members follow their rooms: the changes that deliveries bring, and the answers to checks. See
//! [`crate::subscriptions::rooms::members`].
//!
//! A change of a membership pauses the member's sessions before any later message is posted. So no message after a removal
//! reaches them, however late the node learns of it.

use std::sync::Arc;

use super::memberships::MemberStatus;
use super::session::Session;
use super::state::Router;
use super::state::join::JoinTicket;
use super::state::member_work::{MemberStep, NewConversation};
use super::state::shard::Shard;
use crate::error::{ErrorCode, Refusal};
use crate::id::{RoomName, SessionId, StreamKey};
use crate::link::{Delivery, MemberCheck, MemberEvent, MemberNews, Standing, UpdateKind};
use crate::partition::Context;
use crate::protocol::{Event, Shared};
use crate::store::{Offset, Position};
use crate::subscriptions::rooms::members::News;
use crate::subscriptions::rooms::{Content, Fetch};

impl Router {
    /// Pauses a member until the owner has answered a check, which the caller starts with [`Self::settle_room`]. The
    /// session's status is `meanwhile` until then, if given.
    pub(super) fn doubt(
        &self,
        shard: &mut Shard,
        room: &RoomName,
        id: SessionId,
        meanwhile: Option<MemberStatus>,
    ) {
        let key = StreamKey::Room(room.clone());
        self.flush_member(&mut shard.rooms, &key, id);
        let node = shard.directory.position(&key);
        let Some(known) = shard.rooms.by_name.get_mut(room) else {
            return;
        };
        known.doubt(id, node);
        if let Some(session) = known.listener(id)
            && known.needs_check(id)
            && let Some(status) = meanwhile
        {
            session.with_attachment(room, |it| it.status = status);
        }
    }

    /// Posts the messages of a delivery after the offset `had`, and applies the changes of members between them. The node's
    /// position follows step by step, because members are paused there.
    pub(super) fn post_with_members(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        (room, had): (&RoomName, Offset),
        (delivery, news): (&Delivery, &MemberNews),
    ) {
        let (key, epoch) = (&delivery.key, delivery.position.epoch);
        let messages = delivery.messages.iter().zip(&news.versions);
        let mut messages = messages.filter(|((offset, _), _)| *offset > had).peekable();
        let mut post_until = |shard: &mut Shard, end: Offset| {
            shard
                .directory
                .set_position(key, Position { epoch, offset: end });
            self.post(&mut shard.rooms, key, |known| {
                while let Some(((offset, message), version)) =
                    messages.next_if(|(it, _)| it.0 <= end)
                {
                    let at = Position {
                        epoch,
                        offset: *offset,
                    };
                    known.post_stored(message.clone(), at, Some(*version));
                }
            });
        };
        let mut paused = Vec::new();
        for change in news.changes.iter().filter(|it| it.offset > had) {
            // A warning precedes the message that has its offset.
            let end = change.offset - Offset::from(change.kind == UpdateKind::RemovedLater);
            post_until(shard, end.min(delivery.position.offset));
            let at = (room, delivery.position);
            self.apply_update(shard, at, change, news.is_for_all, &mut paused);
        }
        post_until(shard, delivery.position.offset);
        for id in paused {
            self.settle_room(shard, ctx, room, Some(id));
        }
    }

    /// Applies one change of a membership, and tells the listeners. Adds the sessions that need a check to `paused`.
    fn apply_update(
        &self,
        shard: &mut Shard,
        (room, Position { epoch, .. }): (&RoomName, Position),
        change: &MemberEvent,
        is_for_all: bool,
        paused: &mut Vec<SessionId>,
    ) {
        let Some(known) = shard.rooms.by_name.get(room) else {
            return;
        };
        let own = known.sessions_of(&change.user).to_vec();
        if own.is_empty() && !is_for_all {
            return;
        }
        let key = StreamKey::Room(room.clone());
        let event = event_of(room, change, |offset| Position { epoch, offset }).map(Shared::new);
        for id in own {
            let Some(known) = shard.rooms.by_name.get(room) else {
                return;
            };
            let is_member = known.grant(id).is_some();
            match (change.kind, &event, known.listener(id).cloned()) {
                (UpdateKind::Read(_), Some(event), Some(session)) => {
                    if is_member {
                        self.flush_member(&mut shard.rooms, &key, id);
                        session.offer_event(event.clone(), &self.counters);
                    }
                }
                // The session has had this news from a check. It would have heard of a removal in between.
                (UpdateKind::Added, ..) if known.is_confirmed(id) => {}
                (kind, ..) => {
                    let ends = matches!(kind, UpdateKind::Removed | UpdateKind::RemovedLater);
                    let meanwhile = ends.then_some(MemberStatus::Changing);
                    self.doubt(shard, room, id, meanwhile);
                    paused.push(id);
                }
            }
        }
        // The user's own sessions hear of their membership from the check, so they hear of it once.
        if let Some(event) = event.filter(|_| is_for_all) {
            self.post(&mut shard.rooms, &key, |known| {
                for session in known.behind(JoinTicket::let_in) {
                    self.offer_member_event(session, room, &change.user, &event);
                }
                known.post(Content::Event(change.user.clone(), event), None, None);
            });
        }
    }

    /// Handles the answer to a check, or `None` if it has failed. Returns whether the listener has taken it.
    pub(super) fn take_check(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        (session, room): (&Arc<Session>, &RoomName),
        fetch: &Fetch,
        answer: Option<MemberCheck>,
    ) -> bool {
        let (is_welcomed, has_own_right) =
            (!session.outbox().is_held(), session.has_own_right(room));
        let known = shard.rooms.by_name.get_mut(room);
        let before = known.as_ref().and_then(|it| it.grant(fetch.session));
        let Some(checked) =
            known.and_then(|it| it.checked(fetch, answer, is_welcomed, has_own_right))
        else {
            return false;
        };
        let status = (checked.grant).map_or(MemberStatus::NoMember, MemberStatus::Member);
        let gates = if checked.is_removed {
            self.member_listeners.remove(session);
            session.detach(room).map(|it| it.gates)
        } else {
            session.with_attachment(room, |it| {
                it.status = status;
                it.start = checked.start.or(it.start);
                std::mem::take(&mut it.gates)
            })
        };
        let tell = |is_member| {
            let (room, user) = (room.clone(), session.user().clone());
            let start = session.member_start(&room).filter(|_| is_member);
            // Events may be dropped for a slow client. These come from backends, which must not close it.
            session.offer_event(
                Shared::new(Event::Membership {
                    room,
                    user,
                    is_member,
                    start,
                }),
                &self.counters,
            );
        };
        if checked.has_ended {
            if is_welcomed {
                tell(false);
            }
            self.end_join_of_member(shard, ctx, session, room);
            (shard.member_steps).push(MemberStep::Revoke(Arc::clone(session), room.clone()));
        }
        let grants = before.zip(checked.grant);
        let has_other_rights = grants.is_some_and(|(before, after)| before.rights != after.rights);
        if checked.news.is_some() || (is_welcomed && has_other_rights) {
            tell(true);
        }
        // A protocol that knows only subscriptions cannot say this before the subscription has begun.
        if is_welcomed
            && checked.start.is_some()
            && !session.needs_subscriptions
            && matches!(answer, Some(MemberCheck::Member { has_gap: true, .. }))
        {
            self.send_gap(room, [session]);
        }
        if checked.grant.is_none() {
            // The membership on which a `join` rests may have ended before this listener came.
            self.end_join_of_member(shard, ctx, session, room);
        } else if session.offer_membership(room, checked.has_ended) {
            let start = match answer {
                Some(MemberCheck::Member { start, .. }) => Some(start),
                _ => None,
            };
            shard
                .member_steps
                .push(MemberStep::Subscribe(NewConversation {
                    session: Arc::clone(session),
                    room: room.clone(),
                    start,
                    has_begun: checked.news == Some(News::Begun),
                }));
        }
        shard
            .member_steps
            .extend(gates.filter(|it| !it.is_empty()).map(MemberStep::Release));
        self.close_if_empty(shard, room);
        true
    }

    /// Ends a subscription that has rested on a membership, and tells the client as when any other right ends.
    fn end_join_of_member(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        session: &Session,
        room: &RoomName,
    ) {
        if !(session.has_joined_as_member(room) && session.leave(room)) {
            return;
        }
        self.remove_listener_in(shard, ctx, (session, Standing::Left), room);
        session.push(Event::Member {
            room: room.clone(),
            user: session.user().clone(),
            joined: false,
        });
        session.push(Event::RoomError {
            room: room.clone(),
            refusal: no_member(room),
        });
    }
}

/// Returns the refusal for a user who has lost a membership.
pub(super) fn no_member(room: &RoomName) -> Refusal {
    let message = format!("the user is no longer a member of the room {room}");
    Refusal::new(ErrorCode::NotAllowed, message)
}

/// Returns the event that tells all listeners of a change. Only the user hears of its new rights, from the check.
fn event_of(
    room: &RoomName,
    change: &MemberEvent,
    at: impl Fn(Offset) -> Position,
) -> Option<Event> {
    let (room, user) = (room.clone(), change.user.clone());
    let is_member = match change.kind {
        UpdateKind::Added => true,
        UpdateKind::Removed => false,
        UpdateKind::Terms | UpdateKind::RemovedLater => return None,
        UpdateKind::Read(offset) => {
            let position = at(offset);
            return Some(Event::Read {
                room,
                user,
                position,
            });
        }
    };
    Some(Event::Membership {
        room,
        user,
        is_member,
        start: None,
    })
}
