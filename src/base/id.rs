//! Strongly typed identifiers for nodes, zones, users, rooms and sessions.
//!
//! String IDs are validated on construction, cheap to clone, and compared bytewise. User IDs and
//! room names of up to 23 bytes are stored inline. Clients choose them, so wrap them in `Quoted`
//! when logging to prevent log injection.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use smol_str::SmolStr;

/// The maximum length of a node ID, in bytes.
pub const NODE_ID_BYTES_MAX: usize = 64;

/// The prefix of every anonymous client's ID. Regular user IDs cannot start with it.
pub const ANONYMOUS_PREFIX: &str = "~anon-";
/// The reserved sender ID for messages published through the Centrifugo server API.
pub const BACKEND_USER: &str = "$backend";
/// The length of the account portion of an anonymous ID: the prefix plus six base64 digits.
const ACCOUNT_BYTES: usize = ANONYMOUS_PREFIX.len() + 6;

/// The error returned for an invalid identifier.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the error messages are self-explanatory")]
pub enum InvalidId {
    #[error("it is empty")]
    Empty,
    #[error("it is longer than {0} bytes")]
    TooLong(usize),
    #[error("it contains the character {0:?}, which is not allowed")]
    Character(char),
}

/// The unique name of a node in its cluster: 1-64 characters from `A-Z a-z 0-9 . _ -`.
///
/// A node's position on the ring depends only on its ID, so a node that restarts with the same ID
/// owns the same users again.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(Arc<str>);

impl NodeId {
    /// Creates a node ID.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidId`] if `name` is empty, is longer than 64 bytes, or contains a disallowed
    /// character.
    pub fn new(name: &str) -> Result<Self, InvalidId> {
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        check(name, NODE_ID_BYTES_MAX, allowed)?;
        Ok(Self(name.into()))
    }
}

/// The name of a zone, which is a group of nodes that can fail together. Follows the same rules as
/// [`NodeId`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ZoneName(Arc<str>);

impl ZoneName {
    /// Creates a zone name.
    ///
    /// # Errors
    ///
    /// See [`NodeId::new`].
    pub fn new(zone: &str) -> Result<Self, InvalidId> {
        NodeId::new(zone).map(|name| Self(name.0))
    }
}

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

/// Formats untrusted text for logging by quoting, escaping and truncating it.
///
/// The output is at most 10 bytes per displayed character, plus 24.
#[derive(Debug, Clone, Copy)]
#[doc(hidden)]
pub struct Quoted<'a> {
    text: &'a str,
    chars_max: usize,
}

impl<'a> Quoted<'a> {
    /// Displays up to 64 characters of `text`, which is enough to recognize a name.
    pub fn new(text: &'a str) -> Self {
        Self::up_to(64, text)
    }

    /// Displays up to `chars_max` characters of `text`.
    pub fn up_to(chars_max: usize, text: &'a str) -> Self {
        Self { text, chars_max }
    }
}

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.text.char_indices().nth(self.chars_max) {
            None => write!(f, "{:?}", self.text),
            Some((index, _)) => write!(
                f,
                "{:?}... ({} bytes)",
                &self.text[..index],
                self.text.len()
            ),
        }
    }
}

fn check(text: &str, bytes_max: usize, allowed: impl Fn(char) -> bool) -> Result<(), InvalidId> {
    if text.is_empty() {
        return Err(InvalidId::Empty);
    }
    if text.len() > bytes_max {
        return Err(InvalidId::TooLong(bytes_max));
    }
    match text.chars().find(|&c| !allowed(c)) {
        Some(c) => Err(InvalidId::Character(c)),
        None => Ok(()),
    }
}

/// Identifies a client connection within a node process. Combined with the node's generation, it is
/// unique across the cluster and is never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SessionId(pub u64);

/// Distinguishes successive processes that use the same node ID.
///
/// A generation is the process's start time in milliseconds since the Unix epoch, and increases
/// with every restart.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize,
)]
pub struct Generation(pub u64);

impl Generation {
    /// The exclusive upper bound, which keeps generations exactly representable in JSON and
    /// JavaScript.
    pub const END: u64 = 1 << 53;

    /// Returns the next generation, or `None` if it would reach [`Self::END`].
    pub fn next(self) -> Option<Self> {
        let next = self.0.checked_add(1)?;
        (next < Self::END).then_some(Self(next))
    }
}

/// Implements `as_str`, `Borrow<str>`, `Display`, `Debug` and serde for string newtypes.
macro_rules! impl_string_id {
    ($($name:ident),*) => {$(
        impl $name {
            /// Returns the identifier as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }
        impl Borrow<str> for $name {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&*self.0, f)
            }
        }
        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(&self.0)
            }
        }
        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Self::new(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
            }
        }
    )*};
}
impl_string_id!(NodeId, ZoneName, UserId, RoomName);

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

impl fmt::Display for Generation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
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

    #[test]
    fn the_last_generation_has_no_successor() {
        assert_eq!(Generation(7).next(), Some(Generation(8)));
        assert_eq!(Generation(Generation::END - 1).next(), None);
        assert_eq!(Generation(u64::MAX).next(), None);
    }

    #[test]
    fn quoted_text_is_escaped_and_truncated() {
        let quoted = |text: &str| Quoted::new(text).to_string();
        assert_eq!(quoted("Zo\u{eb} 🦀"), "\"Zo\u{eb} 🦀\"");
        assert_eq!(quoted("a\n\u{1b}[31m\""), r#""a\n\u{1b}[31m\"""#);
        assert_eq!(quoted("\u{202e}\u{2028}"), r#""\u{202e}\u{2028}""#);
        let truncated = format!("\"{}\"... (256 bytes)", "x".repeat(64));
        assert_eq!(quoted(&"x".repeat(256)), truncated);
        assert_eq!(quoted(&"x".repeat(64)), format!("\"{}\"", "x".repeat(64)));
        assert!(quoted(&"\u{10ffff}".repeat(64)).len() < 64 * 10 + 24);
    }

    #[test]
    fn node_ids_are_short_and_ascii() {
        assert!(NodeId::new("ringpost-0.eu_west").is_ok());
        assert_eq!(NodeId::new("n 1"), Err(InvalidId::Character(' ')));
        assert_eq!(NodeId::new(&"n".repeat(65)), Err(InvalidId::TooLong(64)));
    }
}
