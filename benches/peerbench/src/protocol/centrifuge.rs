//! Centrifugo's JSON protocol, which Ringpost also supports. User `N` subscribes to the channels
//! `uN` and `all`.

use super::{Event, Frames, Protocol, between, has_error};
use crate::error::Error;
use crate::payload::{Body, EVERYONE, User};

/// One `connect` and two `subscribe` commands.
const SETUP_COMMANDS: u64 = 3;

pub struct Centrifuge {
    user: User,
    last_id: u64,
    replies: u64,
}

impl Centrifuge {
    pub(super) fn new(user: User) -> Self {
        Self {
            user,
            last_id: SETUP_COMMANDS,
            replies: 0,
        }
    }
}

impl Protocol for Centrifuge {
    fn path(&self) -> String {
        format!("/connection/websocket?user=u{}", self.user)
    }

    fn greet(&self, out: &mut Frames) {
        out.text(&[br#"{"id":1,"connect":{}}"#]);
    }

    fn is_ready(&self) -> bool {
        self.replies >= SETUP_COMMANDS
    }

    fn receive(
        &mut self,
        data: &[u8],
        out: &mut Frames,
        emit: &mut dyn FnMut(Event),
    ) -> Result<(), Error> {
        for line in data.trim_ascii_end().split(|&byte| byte == b'\n') {
            if line == b"{}" {
                // An empty object is a ping, and the pong is identical.
                out.text(&[b"{}"]);
            } else if line.starts_with(br#"{"push""#) {
                let body = between(line, br#""data":""#, b'"');
                emit(Event::Message(body.ok_or_else(|| Error::unexpected(line))?));
            } else if has_error(line) {
                emit(Event::Rejection(line));
            } else {
                self.replies += 1;
                if self.replies == 1 {
                    let own = format!(r#"{{"id":2,"subscribe":{{"channel":"u{}"}}}}"#, self.user);
                    out.text(&[own.as_bytes()]);
                    out.text(&[br#"{"id":3,"subscribe":{"channel":"all"}}"#]);
                }
            }
        }
        Ok(())
    }

    fn send(&mut self, to: User, body: &Body, out: &mut Frames) {
        self.last_id += 1;
        let id = self.last_id;
        let head = match to {
            EVERYONE => format!(r#"{{"id":{id},"publish":{{"channel":"all","data":""#),
            user => format!(r#"{{"id":{id},"publish":{{"channel":"u{user}","data":""#),
        };
        out.text(&[head.as_bytes(), &body.0, br#""}}"#]);
    }
}
