//! The beginning and the end of a subscription to a room, after `connect`.

use super::client::{Deferred, Fallback, MadeBy, Phase, Subscription};
use super::encoder::{Encoder, MUST_RECONNECT};
use super::messages::{
    INSUFFICIENT_STATE, NEW_POSITION, RECONNECT, SERVER_SUBSCRIPTION_EXPIRED, SUBSCRIPTION_EXPIRED,
    UNSUBSCRIBED, answer, disconnected, not_recoverable, publication, refused, subscribed,
    subscribed_by_server, unrecoverable, unsubscribed,
};
use super::positions::Place;
use super::proto;
use super::tag::{Kind, Tag};
use crate::error::Refusal;
use crate::id::{RoomName, StreamKey};
use crate::protocol::room::Start;
use crate::protocol::{Abort, Event, JoinedRoom, Outgoing, Reply, StoredMessage, Subscribed};

/// Maximum bytes of the messages that wait for the [`Deferred`] subscriptions of a client.
const DEFERRED_BYTES_MAX: usize = 256 * 1024;

impl Encoder<'_> {
    /// Answers a `subscribe`. `joining` is the pending subscription with its id, unless the client has unsubscribed.
    pub fn subscribed(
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
                if self.client.is_taking_over(&room) {
                    // The session has skipped messages. The library subscribes again.
                    self.client.cancel_deferred(&room);
                }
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
    pub fn begin(
        &mut self,
        room: &RoomName,
        start: Start,
        missed: &[StoredMessage],
        is_recovering: bool,
    ) -> (Place, proto::SubscribeResult) {
        let mut all = self.client.deferred.iter_mut();
        let (start, missed) = match all.find(|it| it.room == *room) {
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

    /// Begins a server-side subscription, unless the client has subscribed by itself meanwhile. While the outcome of that is
    /// open, the subscription is deferred.
    pub fn subscribed_by_server(&mut self, it: &Subscribed) {
        if self.client.rooms.contains_key(&it.terms.room) {
            return;
        }
        if self.client.wants(&it.terms.room) {
            self.client.cancel_deferred(&it.terms.room);
            let deferred = Deferred::new(it.terms.room.clone(), Fallback::New(it.clone()));
            return self.client.deferred.push(deferred);
        }
        let (made_by, is_recoverable) = if it.is_conversation {
            let is_recoverable = self.client.position_space.take(&it.terms.room);
            let made_by = MadeBy::Node {
                is_recoverable,
                is_conversation: true,
            };
            (made_by, is_recoverable)
        } else {
            (MadeBy::Backend, it.terms.is_recoverable)
        };
        let subscription = Subscription {
            place: self.client.place(it.start.0),
            is_recovering: false,
            needs_recovery: false,
            follows_members: false,
            expires_at: it.terms.expires_at,
            made_by,
        };
        self.client
            .rooms
            .insert(it.terms.room.clone(), subscription);
        if it.is_conversation && self.client.leftovers.remove([&it.terms.room]) {
            self.send(unsubscribed(
                it.terms.room.as_str(),
                INSUFFICIENT_STATE,
                NEW_POSITION,
            ));
        }
        self.send(subscribed_by_server(it, is_recoverable));
    }

    /// Keeps messages or an event of a room in which the client has no subscription, if one is deferred.
    pub fn defer(&mut self, room: &RoomName, messages: Outgoing) {
        let all = &mut self.client.deferred;
        let Some(deferred) = all.iter_mut().find(|it| it.room == *room) else {
            return;
        };
        deferred.bytes += messages.size();
        deferred.held.push(messages);
        let is_full =
            |all: &[Deferred]| all.iter().map(|it| it.bytes).sum::<usize>() > DEFERRED_BYTES_MAX;
        if is_full(all) {
            all.iter_mut().for_each(Deferred::drop_stored);
            if is_full(all) {
                all.clear();
                self.must_reconnect();
            }
        }
    }

    /// Returns the rooms whose deferred subscriptions wait for a reply that is about to be sent.
    pub fn deferred_until(&self, reply: &Reply) -> Vec<RoomName> {
        let tag = match reply.ids() {
            [id] if !self.client.deferred.is_empty() => Tag::parse(id),
            _ => None,
        };
        match tag.map(|it| (it.kind, it.id)) {
            Some((Kind::Connect, _)) => self
                .client
                .deferred
                .iter()
                .map(|it| it.room.clone())
                .collect(),
            Some((Kind::Subscribe, id)) => {
                Vec::from_iter(self.client.joining.get(&id).map(|(room, _)| room.clone()))
            }
            _ => Vec::new(),
        }
    }

    /// Begins the deferred subscriptions to those of `rooms` that were refused to the client, and passes on what was held for
    /// all of them. `reply` has just been sent.
    pub fn begin_deferred(&mut self, rooms: &[RoomName], reply: &Reply) -> Result<(), Abort> {
        for room in rooms {
            let is_subscribed = self.client.rooms.contains_key(room);
            let index = self.client.deferred.iter().position(|it| it.room == *room);
            let Some(index) = index.filter(|_| is_subscribed || !self.client.wants(room)) else {
                continue;
            };
            let Deferred { fallback, held, .. } = self.client.deferred.swap_remove(index);
            if self.client.deferred.is_empty() {
                self.client.deferred.shrink_to_fit();
            }
            // A join that has timed out has taken the session out of the room.
            let is_in_room = !fails_for_now(reply, room);
            match fallback {
                Fallback::New(_) if is_subscribed => {}
                _ if is_subscribed => self.end_recovery(room),
                Fallback::New(it) if is_in_room => self.subscribed_by_server(&it),
                Fallback::Conversation(it) if is_in_room => {
                    self.client.rooms.insert(room.clone(), it);
                }
                Fallback::New(_) | Fallback::Conversation(_) | Fallback::Dropped => {
                    self.must_reconnect();
                    return Err(MUST_RECONNECT);
                }
            }
            held.iter().try_for_each(|it| self.encode(it))?;
        }
        Ok(())
    }

    /// Tells a library not to recover a conversation that its program has taken over. The library keeps that beside the program's
    /// subscription, at a position that no longer moves. Its next connection would get all messages since then again.
    fn end_recovery(&mut self, room: &RoomName) {
        if let Some(it) = self
            .client
            .rooms
            .get(room)
            .filter(|_| self.client.is_library)
        {
            self.send(not_recoverable(room, it.place.position));
        }
    }

    fn must_reconnect(&mut self) {
        self.send(disconnected(RECONNECT.into(), "insufficient state"));
        self.client.phase = Phase::Failed;
    }

    /// Ends a subscription or the connection, because the session has lost a room or some of its messages.
    pub fn room_error(&mut self, room: &RoomName, refusal: &Refusal) {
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

    /// Ends a subscription, and tells the client with this code.
    pub fn unsubscribe(&mut self, room: &RoomName, code: u32, reason: &str) {
        let ended = self.client.end_subscription(room);
        if code == INSUFFICIENT_STATE && ended.is_some_and(|it| it.follows_members) {
            self.client.keep_followed(room);
        }
        self.send(unsubscribed(room.as_str(), code, reason));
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
