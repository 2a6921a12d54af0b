//! Strongly typed identifiers for users, rooms and sessions.
//!
//! String IDs are validated on construction, cheap to clone, and compared bytewise. User IDs and
//! room names of up to 23 bytes are stored inline. Clients choose them, so wrap them in `Quoted`
//! when logging to prevent log injection.

use std::fmt;

use ringpost_base::id::{InvalidId, check};
use ringpost_base::impl_string_id;
use serde::{Deserialize, Serialize};
use smol_str::SmolStr;

/// The prefix of every anonymous client's ID. Regular user IDs cannot start with it.
pub const ANONYMOUS_PREFIX: &str = "~anon-";
/// The reserved sender ID for messages published through the Centrifugo server API.
pub const BACKEND_USER: &str = "$backend";
/// The length of the account portion of an anonymous ID: the prefix plus six base64 digits.
const ACCOUNT_BYTES: usize = ANONYMOUS_PREFIX.len() + 6;

/// The ID of a user, and its key on the ring: 1-256 bytes of UTF-8 without control characters.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UserId(SmolStr);

impl UserId {
    /// Creates a user ID.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidId`] if `user` is empty, is longer than 256 bytes, or contains a control
    /// character.
    pub fn new(user: &str) -> Result<Self, InvalidId> {
        Self::check(user)?;
        Ok(Self(user.into()))
    }

    /// Creates an anonymous client's ID from [`ANONYMOUS_PREFIX`], the low 36 bits of `account`,
    /// and `random`. The result is 23 bytes long, so it is stored inline.
    pub fn anonymous(account: u64, random: u64) -> Self {
        const DIGITS: &[u8; 64] =
            b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz-_";
        let digits = |number: u64, count: usize| {
            (0..count).map(move |index| char::from(DIGITS[(number >> (6 * index) & 63) as usize]))
        };
        let account = digits(account, ACCOUNT_BYTES - ANONYMOUS_PREFIX.len());
        Self(
            ANONYMOUS_PREFIX
                .chars()
                .chain(account)
                .chain(digits(random, 11))
                .collect(),
        )
    }

    /// Returns `true` if this ID belongs to an anonymous client (see `--anonymous`).
    pub fn is_anonymous(&self) -> bool {
        self.0.starts_with(ANONYMOUS_PREFIX)
    }

    /// Returns the ID [`BACKEND_USER`].
    #[doc(hidden)]
    pub fn backend() -> Self {
        Self(BACKEND_USER.into())
    }

    /// Returns `true` if clients cannot claim this ID, because it is anonymous or is
    /// [`BACKEND_USER`].
    pub fn is_reserved(&self) -> bool {
        self.is_anonymous() || self.0 == BACKEND_USER
    }

    /// Returns the account that this user's usage is charged to. See [`account_of`].
    #[must_use]
    pub fn account(&self) -> Self {
        if self.is_anonymous() {
            Self(account_of(&self.0).into())
        } else {
            self.clone()
        }
    }

    /// Validates a user ID like [`Self::new`], but without allocating.
    ///
    /// # Errors
    ///
    /// See [`Self::new`].
    pub fn check(user: &str) -> Result<(), InvalidId> {
        check(user, 256, |c| !c.is_control())
    }
}

/// Returns the account that `user` is charged to for per-user limits.
///
/// A regular user is its own account. An anonymous client's account is the ID prefix that all
/// clients from its IP address share. Because the account is embedded in the ID, any node can
/// derive it from the sender of a stored message.
pub fn account_of(user: &str) -> &str {
    user.get(..ACCOUNT_BYTES)
        .filter(|account| account.starts_with(ANONYMOUS_PREFIX))
        .unwrap_or(user)
}

/// The name of a room. Follows the same rules as [`UserId`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RoomName(SmolStr);

impl RoomName {
    /// Creates a room name.
    ///
    /// # Errors
    ///
    /// See [`UserId::new`].
    pub fn new(room: &str) -> Result<Self, InvalidId> {
        UserId::new(room).map(|name| Self(name.0))
    }
}

/// Identifies a stream of stored messages.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum StreamKey {
    /// A user's inbox.
    Inbox(UserId),
    /// A room.
    Room(RoomName),
}

impl StreamKey {
    /// Returns the user ID or room name, which is the stream's key on the ring. A user and a room
    /// with the same name therefore hash to the same partition.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Inbox(user) => user.as_str(),
            Self::Room(room) => room.as_str(),
        }
    }

    /// Returns the name used in webhooks and database tables: `room:NAME` or `inbox:USER`.
    pub fn full_name(&self) -> String {
        let kind = if self.is_room() { "room:" } else { "inbox:" };
        [kind, self.as_str()].concat()
    }

    /// Returns `true` if the stream is a room.
    pub fn is_room(&self) -> bool {
        matches!(self, Self::Room(_))
    }
}

impl From<&UserId> for StreamKey {
    fn from(user: &UserId) -> Self {
        Self::Inbox(user.clone())
    }
}

/// Identifies a client connection within a node process. Combined with the node's generation, it is
/// unique across the cluster and is never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub u64);

impl_string_id!(UserId, RoomName);

impl SessionId {
    /// Parses the output of `Display`, and no other spelling.
    pub fn parse(text: &str) -> Option<Self> {
        let id = Self(u64::from_str_radix(text, 16).ok()?);
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_ids_may_be_any_printable_text_up_to_256_bytes() {
        assert!(UserId::new("Zoë +1 🦀").is_ok());
        assert!(UserId::new(&"a".repeat(256)).is_ok());
        assert_eq!(UserId::new(&"a".repeat(257)), Err(InvalidId::TooLong(256)));
        assert_eq!(UserId::new(""), Err(InvalidId::Empty));
        assert_eq!(UserId::new("a\nb"), Err(InvalidId::Character('\n')));
        assert_eq!(UserId::new("a\u{85}b"), Err(InvalidId::Character('\u{85}')));
    }
}
