//! Socket.IO 4 over WebSocket, using the events defined in `socketio/server.js`.

use super::{Event, Frames, Protocol, between};
use crate::error::Error;
use crate::payload::{Body, EVERYONE, User};

pub struct SocketIo {
    user: User,
    ready: bool,
}

impl SocketIo {
    pub(super) fn new(user: User) -> Self {
        Self { user, ready: false }
    }
}

impl Protocol for SocketIo {
    fn path(&self) -> String {
        "/socket.io/?EIO=4&transport=websocket".to_owned()
    }

    fn is_ready(&self) -> bool {
        self.ready
    }

    fn receive(
        &mut self,
        data: &[u8],
        out: &mut Frames,
        emit: &mut dyn FnMut(Event),
    ) -> Result<(), Error> {
        // Packet types: 0 open, 2 ping, 3 pong, 40 connect, 42 event.
        match data {
            [b'0', ..] => out.text(&[format!(r#"40{{"user":"u{}"}}"#, self.user).as_bytes()]),
            b"2" => out.text(&[b"3"]),
            [b'4', b'0', ..] => self.ready = true,
            _ => {
                let body = between(data, br#"42["message",""#, b'"');
                emit(Event::Message(body.ok_or_else(|| Error::unexpected(data))?));
            }
        }
        Ok(())
    }

    fn send(&mut self, to: User, body: &Body, out: &mut Frames) {
        let head = match to {
            EVERYONE => r#"42["broadcast",""#.to_owned(),
            user => format!(r#"42["send","u{user}",""#),
        };
        out.text(&[head.as_bytes(), &body.0, br#""]"#]);
    }
}
