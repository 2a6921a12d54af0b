//! The answer to `connect`, with the subscriptions that a client has from the start.

use std::collections::HashSet;

use super::client::{MadeBy, Phase, Subscription};
use super::encoder::{Encoder, VERSION};
use super::messages::{answer, data, refused, subscribed};
use super::pause::Pause;
use super::proto;
use crate::error::CloseCode;
use crate::id::StreamKey;
use crate::protocol::centrifugo::channel_of;
use crate::protocol::{Abort, JoinedRoom, Outgoing, Reply, Shared, StoredMessages, Welcome};
use crate::store::Resume;

impl Encoder<'_> {
    /// Answers the `connect` command. If the token names rooms or the user has conversations, the answer waits until they are
    /// joined.
    pub fn welcome(&mut self, welcome: &Welcome) {
        let phase = std::mem::replace(&mut self.client.phase, Phase::Connected);
        let Phase::Connecting {
            session,
            data: of_backend,
        } = phase
        else {
            unreachable!("an outbox has one welcome, before all else");
        };
        self.client.id = welcome.session;
        // While the inbox is not served, the client keeps its own position, and is told nothing of a recovery.
        let start = (welcome.start).map(|(position, recovered)| {
            // After a gap the inbox starts as for a client without a position.
            (
                position,
                self.client.inbox.given.map(|_| recovered == Some(true)),
            )
        });
        let given = self.client.inbox.given.and_then(Resume::position);
        let start = start.or(given.map(|position| (position, None)));
        self.client.inbox.sent = start.map(|(position, _)| self.client.place(position));
        // A library drops the transient messages of a channel that is not in `subs`.
        let subscription =
            (!welcome.user.is_anonymous()).then(|| start.map(subscribed).unwrap_or_default());
        let inbox = channel_of(&StreamKey::from(&welcome.user));
        let (expires, ttl) = self.time_to_live(welcome.expires_at);
        let result = proto::ConnectResult {
            client: welcome.session.to_string(),
            version: VERSION.to_owned(),
            expires,
            ttl,
            subs: subscription
                .map(|subscription| (inbox, subscription))
                .into_iter()
                .collect(),
            // The interval varies by a tenth.
            ping: ((welcome.heartbeat_ms / 10 * 11).div_ceil(1000).try_into()).unwrap_or(u32::MAX),
            pong: true,
            data: of_backend.as_deref().map(data).unwrap_or_default(),
            session,
            node: welcome.node.to_string(),
        };
        if self.client.claimed.is_empty() {
            self.send(answer(self.client.connect_id, |it| {
                it.connect = Some(Box::new(result));
            }));
        } else {
            let (result, held) = (Box::new(result), Vec::new());
            self.client.phase = Phase::Joining { result, held };
        }
        if matches!(start, Some((_, Some(false)))) {
            // The answer acknowledges the messages that were skipped, or the next page would get them.
            self.ping();
        }
    }

    /// Adds these rooms to the answer to `connect`, and sends it. A room that is refused for good is left out.
    /// After a temporary error `connect` fails, because only a new connection asks for these rooms again.
    pub fn finish_connect(&mut self, reply: &Reply) -> Result<(), Abort> {
        let Phase::Joining { mut result, held } =
            std::mem::replace(&mut self.client.phase, Phase::Failed)
        else {
            // The client has been told to connect again.
            return Ok(());
        };
        self.client.phase = Phase::Connected;
        let claimed = std::mem::take(&mut self.client.claimed).into_iter();
        let conversations: HashSet<_> = claimed
            .filter(|it| it.is_conversation)
            .map(|it| it.room)
            .collect();
        let pauses = self.client.is_library && !conversations.is_empty();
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
                reason: "a channel of the connection cannot be joined now",
            });
        }
        // Only the join of a single room has messages in its reply. Those of a conversation wait like all others.
        let (missed, later) = missed.split_at(if pauses { 0 } else { missed.len() });
        for JoinedRoom { room, outcome } in rooms {
            let Ok(start) = *outcome else { continue };
            let (place, mut begun) = self.begin(room, start, missed, start.1.is_some());
            let is_recoverable = self.client.position_space.take(room);
            begun.recoverable = is_recoverable;
            let subscription = Subscription {
                place,
                made_by: MadeBy::Node {
                    is_recoverable,
                    is_conversation: conversations.contains(room),
                },
                ..Subscription::default()
            };
            self.client.rooms.insert(room.clone(), subscription);
            result.subs.insert(room.to_string(), begun);
        }
        self.client.leftovers.remove(self.client.rooms.keys());
        for (channel, options) in std::mem::take(&mut self.client.first_options) {
            if let (Some(result), Some(json)) = (result.subs.get_mut(&*channel), options.data) {
                result.data = data(&json);
            }
        }
        self.send(answer(self.client.connect_id, |it| {
            it.connect = Some(result);
        }));
        self.out.extend(held);
        if pauses {
            self.ping();
            self.client.pause = Some(Box::new(Pause::new(self.client.clock.now())));
        }
        if !later.is_empty() {
            return self.encode_or_hold(&Outgoing::Stored(Shared::new(StoredMessages {
                stream: StreamKey::Room(rooms[0].room.clone()),
                messages: later.to_vec(),
            })));
        }
        Ok(())
    }
}
