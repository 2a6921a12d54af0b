//! Names: nodes, zones, users, rooms, sessions and generations, each a type of its own.
//!
//! Names are cheap to clone and are compared byte by byte. Names of users and rooms need no allocation up to 23 bytes.
//! Logs use `Quoted`, so that a name cannot forge log lines.

use std::borrow::Borrow;
use std::fmt;
use std::sync::Arc;

use smol_str::SmolStr;

/// Longest node id, in bytes.
pub const NODE_ID_BYTES_MAX: usize = 64;

/// Begins the id of each anonymous client. No user may have such an id.
pub const ANONYMOUS_PREFIX: &str = "~anon-";
/// The sender of what backends publish by Centrifugo's server API. No user may have this id.
pub const BACKEND_USER: &str = "$backend";
/// Length of the account at the start of an anonymous client's id, in bytes: the prefix and six digits of base 64.
const ACCOUNT_BYTES: usize = ANONYMOUS_PREFIX.len() + 6;

/// Error for an invalid id.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the texts say it")]
pub enum InvalidId {
    #[error("it is empty")]
    Empty,
    #[error("it is longer than {0} bytes")]
    TooLong(usize),
    #[error("it contains the character {0:?}, which is not allowed")]
    Character(char),
}

/// The name of a node, unique in its cluster: 1 to 64 of `A-Z a-z 0-9 . _ -`. It alone determines the node's place on the
/// ring, so a node that restarts under its id gets the same users back.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(Arc<str>);

impl NodeId {
    /// Checks and wraps a name.
    ///
    /// # Errors
    /// [`InvalidId`] if the name is empty, over 64 bytes, or has any other character.
    pub fn new(name: &str) -> Result<Self, InvalidId> {
        let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
        check(name, NODE_ID_BYTES_MAX, allowed)?;
        Ok(Self(name.into()))
    }
}

/// The name of a zone: a group of nodes that may fail together. It has the rules of node ids.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ZoneName(Arc<str>);

impl ZoneName {
    /// Checks and wraps a name.
    ///
    /// # Errors
    /// See [`NodeId::new`].
    pub fn new(zone: &str) -> Result<Self, InvalidId> {
        NodeId::new(zone).map(|name| Self(name.0))
    }
}

/// A user, the key of the ring: 1 to 256 bytes of UTF-8 without control characters, compared byte by byte.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UserId(SmolStr);

impl UserId {
    /// Checks and wraps a user id.
    ///
    /// # Errors
    /// [`InvalidId`] if the id is empty, over 256 bytes, or has a control character.
    pub fn new(user: &str) -> Result<Self, InvalidId> {
        Self::check(user)?;
        Ok(Self(user.into()))
    }

    /// Returns the id of an anonymous client: the prefix, 36 bits of `account`, and `random`. It has 23 bytes.
    pub fn anonymous(account: u64, random: u64) -> Self {
        const DIGITS: &[u8; 64] =
            b"0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz-_";
        let digits = |number: u64, count: usize| {
            (0..count).map(move |at| char::from(DIGITS[(number >> (6 * at) & 63) as usize]))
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

    /// Returns whether this is the id of an anonymous client (`--anonymous`). It begins with [`ANONYMOUS_PREFIX`].
    pub fn is_anonymous(&self) -> bool {
        self.0.starts_with(ANONYMOUS_PREFIX)
    }

    /// Returns [`BACKEND_USER`].
    #[doc(hidden)]
    pub fn backend() -> Self {
        Self(BACKEND_USER.into())
    }

    /// Returns whether no client may claim this id: it is that of an anonymous client, or [`BACKEND_USER`].
    pub fn is_reserved(&self) -> bool {
        self.is_anonymous() || self.0 == BACKEND_USER
    }

    /// Returns the user whose limits apply; see [`account_of`].
    pub fn account(&self) -> Self {
        if self.is_anonymous() {
            Self(account_of(&self.0).into())
        } else {
            self.clone()
        }
    }

    /// Checks a user id as [`Self::new`] does, without an allocation.
    pub fn check(user: &str) -> Result<(), InvalidId> {
        check(user, 256, |c| !c.is_control())
    }
}

/// Returns the name under which a user counts in the limits for each user. That is the id itself,
/// or for an anonymous client the part of the id that all clients of its address share. Because
/// the account is part of the id, any node can derive it from the sender of a stored message.
pub fn account_of(user: &str) -> &str {
    let account = user.get(..ACCOUNT_BYTES);
    account
        .filter(|account| account.starts_with(ANONYMOUS_PREFIX))
        .unwrap_or(user)
}

/// The name of a room, with the rules of user ids.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RoomName(SmolStr);

impl RoomName {
    /// Checks and wraps a name.
    ///
    /// # Errors
    /// See [`UserId::new`].
    pub fn new(room: &str) -> Result<Self, InvalidId> {
        UserId::new(room).map(|name| Self(name.0))
    }
}

/// Identifies a stream.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum StreamKey {
    /// The inbox of a user.
    Inbox(UserId),
    /// A room.
    Room(RoomName),
}

impl StreamKey {
    /// The key on the ring: the name of the user or the room. A user and a room with the same name share a place.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Inbox(user) => user.as_str(),
            Self::Room(room) => room.as_str(),
        }
    }

    /// Returns the name that webhooks and tables have for the stream: `room:NAME` or `inbox:USER`.
    pub fn full_name(&self) -> String {
        let kind = if self.is_room() { "room:" } else { "inbox:" };
        [kind, self.as_str()].concat()
    }

    /// Returns true for a room.
    pub fn is_room(&self) -> bool {
        matches!(self, Self::Room(_))
    }
}

impl From<&UserId> for StreamKey {
    fn from(user: &UserId) -> Self {
        Self::Inbox(user.clone())
    }
}

/// Displays untrusted text in a log: quoted, escaped and cut. The output has at most ten bytes for each character, plus two dozen.
#[derive(Debug, Clone, Copy)]
#[doc(hidden)]
pub struct Quoted<'a> {
    text: &'a str,
    chars_max: usize,
}

impl<'a> Quoted<'a> {
    /// Shows a name, or enough of it to recognise it.
    pub fn new(text: &'a str) -> Self {
        Self::up_to(64, text)
    }

    /// Shows at most this many characters of a text.
    pub fn up_to(chars_max: usize, text: &'a str) -> Self {
        Self { text, chars_max }
    }
}

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.text.char_indices().nth(self.chars_max) {
            None => write!(f, "{:?}", self.text),
            Some((at, _)) => write!(f, "{:?}... ({} bytes)", &self.text[..at], self.text.len()),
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
    let wrong = text.chars().find(|&c| !allowed(c));
    wrong.map_or(Ok(()), |c| Err(InvalidId::Character(c)))
}

/// Identifies a client connection, unique among all connections of its node since the node's start. Together with the
/// node's generation it is unique in the cluster, for ever.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SessionId(pub u64);

/// The boot time of a node in milliseconds since the Unix epoch, below 2^53. It grows with every start of the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Generation(pub u64);

impl Generation {
    /// Generations are below this limit, so that they stay exact in JSON and JavaScript.
    pub const END: u64 = 1 << 53;

    /// Returns the next generation, unless this is the last.
    pub fn next(self) -> Option<Self> {
        let next = self.0.checked_add(1)?;
        (next < Self::END).then_some(Self(next))
    }
}

macro_rules! names {
    ($($name:ident),*) => {$(
        impl $name {
            /// The name as text.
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
    )*};
}
names!(NodeId, ZoneName, UserId, RoomName);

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
    fn the_last_generation_has_no_next_one() {
        assert_eq!(Generation(7).next(), Some(Generation(8)));
        assert_eq!(Generation(Generation::END - 1).next(), None);
        assert_eq!(Generation(u64::MAX).next(), None);
    }

    #[test]
    fn shown_text_is_escaped_and_truncated() {
        let shown = |text: &str| Quoted::new(text).to_string();
        assert_eq!(shown("Zo\u{eb} 🦀"), "\"Zo\u{eb} 🦀\"");
        assert_eq!(shown("a\n\u{1b}[31m\""), r#""a\n\u{1b}[31m\"""#);
        assert_eq!(shown("\u{202e}\u{2028}"), r#""\u{202e}\u{2028}""#);
        let cut = format!("\"{}\"... (256 bytes)", "x".repeat(64));
        assert_eq!(shown(&"x".repeat(256)), cut);
        assert_eq!(shown(&"x".repeat(64)), format!("\"{}\"", "x".repeat(64)));
        assert!(shown(&"\u{10ffff}".repeat(64)).len() < 64 * 10 + 24);
    }

    #[test]
    fn node_ids_fit_into_a_host_name_or_a_log_line() {
        assert!(NodeId::new("ringpost-0.eu_west").is_ok());
        assert_eq!(NodeId::new("n 1"), Err(InvalidId::Character(' ')));
        assert_eq!(NodeId::new(&"n".repeat(65)), Err(InvalidId::TooLong(64)));
    }
}
