//! Puts the two directions of a client behind [`ClientProtocol`].

use std::collections::VecDeque;

use bytes::Bytes;

use super::client::{Client, Phase};
use super::replies::Encoder;
use crate::protocol::{
    Abort, ClientProtocol, Decoded, Input, Outgoing, RawMessage, Request, RequestLimits,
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
        Encoder { client, out }.encode(outgoing)
    }

    fn take_first_request(&mut self) -> Option<Request<'static>> {
        self.first_join.take().map(Request::JoinClaimed)
    }

    fn holds_back(&self) -> bool {
        matches!(self.phase, Phase::Joining { .. })
    }
}
