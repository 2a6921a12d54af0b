//! Client permissions, and the tokens that grant them.

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ringpost_net::runtime::clock::Clock as _;
use serde_json::{Map, json};

use super::exemptions::Exemption;
use super::ledger::Target;
use super::scenario::SECOND;
use super::world::{Pid, World};

/// The file containing the signing secret, as passed to `--jwt-secret-file`.
pub const SECRET_FILE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/serve/stream_simulation/token-secret.txt"
);
const SECRET: &[u8] = include_bytes!("token-secret.txt").trim_ascii_end();

/// Maximum time that a node may keep a session open after its token expires.
const EXPIRY_DELAY: u64 = SECOND;

/// What a client's token allows in a room, in addition to any permissions from membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    None,
    Read,
    Write,
    ReadWrite,
}

impl Permission {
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
    /// Returns the permission that a client's token grants in a room.
    pub fn permission(&self, client: usize, room: usize) -> Permission {
        self.clients[client].permissions[room]
    }

    /// Returns whether a client's token allows it to send to a stream.
    pub fn may_send(&self, client: usize, to: Target) -> bool {
        match to {
            Target::User(_) => true,
            Target::Room(room) => self.permission(client, room).may_write(),
        }
    }

    /// Issues a new token for a client. Tokens issued after the last fault never expire, so that
    /// sessions can settle.
    pub fn issue_token(&mut self, client: usize) -> String {
        let client = &mut self.clients[client];
        let permissions = client.permissions.iter().enumerate();
        let rooms: Map<_, _> = permissions
            .filter_map(|(room, permission)| Some((format!("r{room}"), permission.claim()?.into())))
            .collect();
        let user = format!("u{}", client.user);
        let mut claims = json!({"sub": user, "users": {"*": "rw"}, "rooms": rooms});
        client.token_expires_at = u64::MAX;
        if let Some(seconds) = client.behavior.token_seconds.filter(|_| !self.calm) {
            claims["exp"] = (self.clock.unix_ms() / 1000 + seconds).into();
            client.token_expires_at = self.now + seconds * SECOND;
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

    /// Returns whether token expiry allows a client to receive, from node `pid`, a message that was
    /// first sent at `sent_at`.
    pub fn has_token_for(&mut self, client: usize, pid: Pid, sent_at: u64) -> bool {
        let end = self.clients[client].token_expires_at;
        sent_at < end.saturating_add(EXPIRY_DELAY)
            || self.exempt(Exemption::ExpiredWhileCutOff, self.was_cut_off(pid, end))
    }
}
