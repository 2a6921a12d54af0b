//! What clients may do, and the tokens that say so.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::hmac;
use ringpost_server::runtime::clock::Clock as _;
use serde_json::{Map, json};

use super::excuses::Excuse;
use super::ledger::Target;
use super::scenario::SECOND;
use super::world::{Pid, World};

/// The file with the secret of all tokens, for `--jwt-secret-file`.
pub const SECRET_FILE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/simulation/stream/token-secret.txt"
);
const SECRET: &[u8] = include_bytes!("token-secret.txt").trim_ascii_end();

/// A node ends a session within this time after its token has expired.
const EXPIRY_DELAY: u64 = SECOND;

/// What the token of a client allows in a room. A member has its rights in addition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Right {
    None,
    Read,
    Write,
    ReadWrite,
}

impl Right {
    pub fn may_read(self) -> bool {
        matches!(self, Self::Read | Self::ReadWrite)
    }

    pub fn may_write(self) -> bool {
        matches!(self, Self::Write | Self::ReadWrite)
    }

    fn claim(self) -> Option<&'static str> {
        match self {
            Self::None => None,
            Self::Read => Some("r"),
            Self::Write => Some("w"),
            Self::ReadWrite => Some("rw"),
        }
    }
}

impl World {
    /// Returns what the token of a client allows in a room.
    pub fn right(&self, client: usize, room: usize) -> Right {
        self.clients[client].permissions[room]
    }

    /// Returns whether the token of a client allows it to send to a stream.
    pub fn may_send(&self, client: usize, to: Target) -> bool {
        match to {
            Target::User(_) => true,
            Target::Room(room) => self.right(client, room).may_write(),
        }
    }

    /// Returns a new token for a client. After the last fault no new token expires, so that the sessions come to rest.
    pub fn issue_token(&mut self, client: usize) -> String {
        let client = &mut self.clients[client];
        let permissions = client.permissions.iter().enumerate();
        let rooms: Map<_, _> = permissions
            .filter_map(|(room, right)| Some((format!("r{room}"), right.claim()?.into())))
            .collect();
        let user = format!("u{}", client.user);
        let mut claims = json!({"sub": user, "users": {"*": "rw"}, "rooms": rooms});
        client.tokens_end_at = u64::MAX;
        if let Some(seconds) = client.habits.token_seconds.filter(|_| !self.calm) {
            claims["exp"] = (self.clock.unix_ms() / 1000 + seconds).into();
            client.tokens_end_at = self.now + seconds * SECOND;
        }
        let parts = [json!({"alg": "HS256"}), claims];
        let parts = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let signed = parts.join(".");
        let signature = hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA256, SECRET),
            signed.as_bytes(),
        );
        format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature))
    }

    /// Returns whether a client may get a message from the node `pid` that was first sent at `sent_at`, as far as the end of
    /// its tokens is concerned.
    pub fn has_token_for(&mut self, client: usize, pid: Pid, sent_at: u64) -> bool {
        let end = self.clients[client].tokens_end_at;
        sent_at < end.saturating_add(EXPIRY_DELAY)
            || self.excuse(Excuse::ExpiredWhileApart, self.was_apart(pid, end))
    }
}
