//! Puts the two directions of a client behind [`ClientProtocol`].

use std::collections::VecDeque;
use std::time::Instant;

use bytes::Bytes;

use super::client::{Client, Phase};
use super::encoder::Encoder;
use crate::protocol::{
    Abort, ClientProtocol, Decoded, Input, JoinRoom, Outgoing, RawMessage, Request, RequestLimits,
};

impl ClientProtocol for Client {
    fn decode<'m>(&mut self, message: &'m RawMessage, _: &RequestLimits) -> Decoded<'m> {
        let mut rest = message.payload().clone();
        let command = self.format.next_command(&mut rest);
        Decoded {
            input: command.map_or(Input::Alive { ack: None }, |command| self.input(command)),
            rest: (!rest.is_empty()).then_some(RawMessage::Binary(rest)),
        }
    }

    fn encode(&mut self, outgoing: &Outgoing, out: &mut VecDeque<Bytes>) -> Result<(), Abort> {
        let client = self;
        Encoder { client, out }.encode_or_hold(outgoing)
    }

    fn add_conversations(&mut self, rooms: Vec<JoinRoom>) {
        self.join_at_connect(rooms);
    }

    fn has_own_request(&self) -> bool {
        !self.own_requests.is_empty()
    }

    fn take_own_request(&mut self) -> Option<Request<'static>> {
        let request = self.own_requests.pop_front();
        if self.own_requests.is_empty() {
            // Frees the memory.
            self.own_requests = VecDeque::new();
        }
        // The client may have subscribed again meanwhile.
        request.filter(|it| !matches!(it, Request::Leave { room, .. } if self.wants(room)))
    }

    fn deadline(&self) -> Option<Instant> {
        let of_pause = self.pause.as_ref().and_then(|it| it.deadline());
        of_pause.into_iter().chain(self.inbox.deadline()).min()
    }

    fn on_deadline(&mut self, now: Instant) -> bool {
        let ends_pause = self.pause.as_mut().is_some_and(|it| it.on_deadline(now));
        self.inbox.on_deadline(now) || ends_pause
    }

    fn delays_requests(&self) -> bool {
        // The library for JavaScript sends `subscribe` along with `connect`. Only a conversation that has begun can be taken
        // over. Conversations are the last of these rooms.
        self.claimed.last().is_some_and(|it| it.is_conversation)
    }

    fn holds_back(&self) -> bool {
        matches!(self.phase, Phase::Joining { .. })
    }
}
