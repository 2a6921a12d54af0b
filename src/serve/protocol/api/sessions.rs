//! Session commands, which let a backend close, subscribe or refresh a user's sessions, and the
//! per-node session statistics that backends can query.

use std::sync::Arc;

use ringpost_common::error::close_code_is_valid;
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_common::rpc::{
    Rpc, SafeInteger, bounded_list, checked, invalid, optional_safe_integer, safe_integer,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::client::optional_info;
pub use crate::client::room::Subscription;

/// Maximum number of sessions that a [`Selection`] can exclude.
pub const SPARED_MAX: usize = 1024;
/// Maximum length of a [`CustomClose`] reason, which is all that fits in a WebSocket Close frame.
pub const REASON_BYTES_MAX: usize = 123;

/// A command for a set of sessions anywhere in the cluster. Each node applies it to its own
/// sessions. Commands are idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SessionCommand {
    pub sessions: Selection,
    pub action: SessionAction,
}

/// The reply is the number of sessions closed, and is sent once the command has taken effect. The
/// call fails with `TooMany` if a session would exceed its room limit, and with `Unreachable` if a
/// session could not join in time.
impl Rpc for SessionCommand {
    const NAME: &'static str = "session_command";
    type Reply = SafeInteger;

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

impl SessionCommand {
    /// Creates a command that closes all of a user's sessions with code 4510.
    pub fn disconnect(user: UserId) -> Self {
        Self {
            sessions: Selection::of(Some(user)),
            action: SessionAction::Close(None),
        }
    }

    /// Returns `true` if the command revokes access. A node that was unreachable must still apply
    /// such a command when it returns.
    pub fn revokes(&self) -> bool {
        match self.action {
            SessionAction::Close(_) | SessionAction::Unsubscribe { .. } | SessionAction::Expire => {
                true
            }
            SessionAction::Subscribe(_) | SessionAction::Renew { .. } => false,
        }
    }
}

/// The sessions that a command applies to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selection {
    /// The user whose sessions are selected, or `None` for all anonymous clients.
    pub user: Option<UserId>,
    /// Narrows the selection to this one session.
    pub only: Option<SessionId>,
    /// Sessions to exclude, up to [`SPARED_MAX`].
    #[serde(deserialize_with = "spared_sessions")]
    pub spared: Vec<SessionId>,
    /// Selects only sessions that started by this time, in milliseconds since the Unix epoch. Set
    /// when the command is replayed to a node that was unreachable.
    #[serde(default, deserialize_with = "optional_safe_integer")]
    pub started_by_ms: Option<u64>,
}

fn spared_sessions<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<SessionId>, D::Error> {
    checked(
        deserializer,
        "list of spared sessions",
        |spared: &Vec<_>| spared.len() <= SPARED_MAX,
    )
}

impl Selection {
    /// Selects all sessions of `user`, or of all anonymous clients if it is `None`.
    pub fn of(user: Option<UserId>) -> Self {
        Self {
            user,
            only: None,
            spared: Vec::new(),
            started_by_ms: None,
        }
    }

    /// Returns `true` if `session` passes the `only` and `spared` filters.
    pub fn includes(&self, session: SessionId) -> bool {
        self.only.is_none_or(|only| only == session) && !self.spared.contains(&session)
    }
}

/// What a [`SessionCommand`] does to each session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SessionAction {
    /// Closes the session, with code 4510 by default.
    Close(Option<CustomClose>),
    /// Adds the session to a room and notifies the client.
    Subscribe(Box<Subscription>),
    /// Removes the session from a room, regardless of how it joined, and notifies the client.
    Unsubscribe {
        /// The room to leave, or `None` for all rooms.
        room: Option<RoomName>,
        /// A random value that lets a node recognize a replay of this command. Without it, the
        /// replay would remove sessions that have legitimately joined since.
        nonce: u64,
    },
    /// Closes the session as if its token had expired.
    Expire,
    /// Overrides the expiry of the session's token, until the client presents a new token.
    Renew {
        /// The new expiry in milliseconds since the Unix epoch, or `None` for no expiry.
        #[serde(default, deserialize_with = "optional_safe_integer")]
        expires_at: Option<u64>,
        /// A JSON value that replaces the token's `info` claim.
        #[serde(default, deserialize_with = "optional_info")]
        info: Option<Arc<str>>,
    },
}

/// A close code and reason chosen by a backend.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CustomClose {
    /// The close code for Ringpost's own protocol.
    #[serde(deserialize_with = "close_code")]
    pub code: u16,
    /// The close code for Centrifugo's protocol, whose code ranges have different meanings.
    #[serde(deserialize_with = "close_code")]
    pub other_code: u16,
    /// The close reason, up to [`REASON_BYTES_MAX`] bytes.
    #[serde(deserialize_with = "close_reason")]
    pub reason: Box<str>,
}

fn close_code<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u16, D::Error> {
    checked(deserializer, "close code", |code| {
        close_code_is_valid(*code)
    })
}

fn close_reason<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<str>, D::Error> {
    let fits = |reason: &String| reason.len() <= REASON_BYTES_MAX;
    checked(deserializer, "close reason", fits).map(Box::from)
}

/// Asks any node for its version and load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetNodeReport;

impl Rpc for GetNodeReport {
    const NAME: &'static str = "get_node_report";
    type Reply = NodeReport;

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

/// A snapshot of one node's load.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeReport {
    /// The node's Ringpost version.
    pub version: String,
    #[serde(deserialize_with = "safe_integer")]
    pub uptime_ms: u64,
    #[serde(deserialize_with = "safe_integer")]
    pub sessions: u64,
    /// The number of users with a session on the node.
    #[serde(deserialize_with = "safe_integer")]
    pub users: u64,
    /// The number of rooms that the node's sessions have joined.
    #[serde(deserialize_with = "safe_integer")]
    pub rooms: u64,
    /// The sum of those rooms' session counts.
    #[serde(deserialize_with = "safe_integer")]
    pub subscriptions: u64,
}

/// Asks any node for the rooms in which it has sessions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListRooms {
    /// `None` matches all rooms.
    pub pattern: Option<NamePattern>,
    /// The zero-based index of the part to return.
    pub part: u32,
}

impl Rpc for ListRooms {
    const NAME: &'static str = "list_rooms";
    type Reply = RoomList;

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

/// One part of the list of rooms that have sessions on a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RoomList {
    /// The rooms, in no particular order.
    #[serde(deserialize_with = "bounded_list")]
    pub rooms: Vec<ListedRoom>,
    /// Whether rooms were omitted because this part exceeded the size limit.
    pub is_truncated: bool,
    /// Whether another part follows.
    pub more: bool,
}

/// A room and its session count on one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedRoom {
    pub room: RoomName,
    #[serde(deserialize_with = "safe_integer")]
    pub sessions: u64,
}

/// A glob pattern for names. `*` matches any text, `?` any character, `[a-c]` a character in a set,
/// and `[!a-c]` a character outside it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamePattern(glob::Pattern);

/// The error returned when parsing an invalid [`NamePattern`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a pattern is limited to {} bytes, and supports `*`, `?` and `[…]` but not braces or \
     backslashes",
    NamePattern::BYTES_MAX
)]
pub struct InvalidPattern;

impl NamePattern {
    const BYTES_MAX: usize = 256;

    /// Parses a pattern. Braces and backslashes are rejected because other glob implementations
    /// give them a special meaning.
    pub fn new(text: &str) -> Result<Self, InvalidPattern> {
        if text.len() > Self::BYTES_MAX || text.contains(['{', '}', '\\']) {
            return Err(InvalidPattern);
        }
        // Names are not paths, so `**` is equivalent to `*`.
        let mut characters: Vec<char> = text.chars().collect();
        characters.dedup_by(|a, b| *a == '*' && *b == '*');
        let pattern = glob::Pattern::new(&String::from_iter(characters));
        pattern.map(Self).map_err(|_| InvalidPattern)
    }

    /// Returns the pattern as text.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// Returns `true` if the pattern matches the entire name.
    pub fn matches(&self, name: &str) -> bool {
        self.0.matches(name)
    }
}

impl Serialize for NamePattern {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for NamePattern {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::new(&String::deserialize(deserializer)?).map_err(|_| invalid("pattern"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_whole_names_without_path_semantics() {
        let matches = |pattern, name| NamePattern::new(pattern).unwrap().matches(name);
        assert!(matches("chat:*", "chat:a/b") && matches("chat**", "chat/.a"));
        assert!(matches("r?[0-9][!x]", "ré1y"));
        assert!(!matches("chat", "chat:1") && !matches("chat:*", "Chat:1"));
        for invalid in ["{a,b}", "a\\*", "[a", &"a".repeat(257)] {
            assert_eq!(NamePattern::new(invalid), Err(InvalidPattern), "{invalid}");
        }
    }

    #[test]
    fn many_stars_do_not_make_a_match_slow() {
        let pattern = NamePattern::new(&("*a".repeat(100) + "b")).unwrap();
        assert!(!pattern.matches(&"a".repeat(256)));
    }
}
