//! What happens in a channel: publications, joins and leaves, and the positions that go with them.

use super::client::{Client, MadeBy, Phase};
use super::encoder::Encoder;
use super::messages::{
    INSUFFICIENT_STATE, NEW_POSITION, RECONNECT, delivered, disconnected, joins_or_leaves, moved,
};
use super::positions::Place;
use crate::id::StreamKey;
use crate::protocol::presence::ClientChanges;
use crate::protocol::{EVENTS_DROPPED, Outgoing, Shared, StoredMessages, TransientMessages};
use crate::store::Position;

impl Encoder<'_> {
    /// Delivers stored messages and changes, and moves the client if they are of another epoch.
    pub fn stored(&mut self, stored: &Shared<StoredMessages>) {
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
        // An inbox that was not served at `connect` may have no position yet.
        if before.is_none_or(|place| place.position.epoch != start.epoch) {
            start.offset = start.offset.saturating_sub(1);
            self.move_to(&stored.stream, start);
        }
        self.write(stored.encoded(format.name(), |it| {
            format.encode(it.messages().map(delivered))
        }));
        let Client { inbox, clock, .. } = self.client;
        if !stored.stream.is_room() && inbox.wants_ping(|| clock.now()) {
            self.ping();
        }
    }

    /// Delivers messages that are not stored.
    pub fn transient(&mut self, transient: &Shared<TransientMessages>) {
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

    /// Tells a follower who has joined or left a channel.
    pub fn client_changes(&mut self, changes: &Shared<ClientChanges>) {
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

    /// Moves the client to a position in a quiet channel, if its own is old. A follower also moves to each new epoch, because
    /// joins and leaves may be lost while the channel gets another owner.
    pub fn position(&mut self, stream: &StreamKey, position: Position, valid_ms: u64) {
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
    pub fn report_gap(&mut self, stream: &StreamKey) {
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
        let made_by = match stream {
            StreamKey::Room(room) => self.client.rooms.get(room).map(|it| it.made_by),
            StreamKey::Inbox(_) => None,
        };
        if self.client.takes_positions {
            let recoverable = !matches!(
                made_by,
                Some(MadeBy::Node {
                    is_recoverable: false,
                    ..
                })
            );
            return self.write(
                self.client
                    .format
                    .encode(moved(stream, position, recoverable)),
            );
        }
        if made_by == Some(MadeBy::Backend) {
            return;
        }
        // The reply to its next `connect` has the position. Until then it must get no message, and confirm none.
        self.send(disconnected(RECONNECT.into(), NEW_POSITION));
        self.client.phase = Phase::Failed;
    }
}
