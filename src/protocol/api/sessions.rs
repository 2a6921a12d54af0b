//! What backends order the sessions of a user to do, and what they learn about the sessions of each node.

use std::sync::Arc;

use ringpost_base::id::{RoomName, SessionId, UserId};
use ringpost_chat::Resume;

use crate::client::presence::JoinPresence;

/// Maximum number of sessions that a [`Selection`] spares.
pub const SPARED_MAX: usize = 1024;
/// Maximum length of the reason of a [`CustomClose`], in bytes. A Close frame has no space for more.
pub const REASON_BYTES_MAX: usize = 123;

/// An order for sessions, wherever they are. Each node carries it out for its own. A repeat changes nothing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionOrder {
    pub sessions: Selection,
    pub action: SessionAction,
}

impl SessionOrder {
    /// Returns the order to close all sessions of a user with 4510.
    pub fn disconnect(user: UserId) -> Self {
        Self {
            sessions: Selection::of(Some(user)),
            action: SessionAction::Close(None),
        }
    }

    /// Returns whether the order takes a right away. A node that was lost has to carry out such an order when it returns.
    pub fn revokes(&self) -> bool {
        match self.action {
            SessionAction::Close(_) | SessionAction::Unsubscribe { .. } | SessionAction::Expire => {
                true
            }
            SessionAction::Subscribe(_) | SessionAction::Renew { .. } => false,
        }
    }
}

/// The sessions that an order is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selection {
    /// `None` selects the sessions of all anonymous clients.
    pub user: Option<UserId>,
    /// Selects only this session of the user.
    pub only: Option<SessionId>,
    /// Sessions that are not selected, at most [`SPARED_MAX`].
    pub spared: Vec<SessionId>,
    /// Latest start of the sessions, in milliseconds since the Unix epoch. Set when the order is repeated for a lost node.
    pub begun_by_ms: Option<u64>,
}

impl Selection {
    /// Selects all sessions of a user, or of all anonymous clients.
    pub fn of(user: Option<UserId>) -> Self {
        Self {
            user,
            only: None,
            spared: Vec::new(),
            begun_by_ms: None,
        }
    }

    /// Returns whether `only` and `spared` leave a session selected.
    pub fn includes(&self, session: SessionId) -> bool {
        self.only.is_none_or(|only| only == session) && !self.spared.contains(&session)
    }
}

/// What a [`SessionOrder`] does to each session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SessionAction {
    /// Closes the session, by default with 4510.
    Close(Option<CustomClose>),
    /// Adds the session to a room, and tells the client.
    Subscribe(Box<Subscription>),
    /// Removes the session from a room, however it got there, and tells the client.
    Unsubscribe {
        /// `None` for all rooms.
        room: Option<RoomName>,
        /// A random number. A node that gets the order again, because it was lost, recognises it by this. Else it would
        /// remove sessions that have rightly joined since.
        nonce: u64,
    },
    /// Closes the session as if its token had expired.
    Expire,
    /// Replaces the expiry of the session's token, until the client shows another one.
    Renew {
        /// In milliseconds since the Unix epoch; `None` for never.
        expires_at: Option<u64>,
        /// A JSON value that replaces the token's `info`, too.
        info: Option<Arc<str>>,
    },
}

/// The end of a session in the words of a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CustomClose {
    /// The close code for Ringpost's own protocol.
    pub code: u16,
    /// The close code for other protocols, whose ranges of codes mean something else.
    pub other_code: u16,
    /// At most [`REASON_BYTES_MAX`] bytes.
    pub reason: Box<str>,
}

/// The terms on which a backend adds sessions to a room. No rule or token is asked, and none ends the subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subscription {
    pub room: RoomName,
    /// Replay the messages after this position; `None` replays nothing.
    pub since: Option<Resume>,
    /// When the subscription ends, in milliseconds since the Unix epoch, if ever.
    pub expires_at: Option<u64>,
    /// A JSON value for the client.
    pub data: Option<Box<str>>,
    /// How the sessions take part in the room's presence.
    pub presence: JoinPresence,
    /// The client is told that it may resume from its position, if its protocol says such a thing.
    pub is_recoverable: bool,
    /// The client is told that it hears of gaps, if its protocol says such a thing.
    pub is_positioned: bool,
}

/// What one node serves at the moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeReport {
    /// The version of Ringpost.
    pub version: String,
    pub uptime_ms: u64,
    pub sessions: u64,
    /// Users with a session on the node.
    pub users: u64,
    /// Rooms with a session of the node.
    pub rooms: u64,
    /// The sum of these rooms' sessions.
    pub subscriptions: u64,
}

/// A part of the rooms that have sessions on one node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RoomList {
    /// The rooms, in no order.
    pub rooms: Vec<ListedRoom>,
    /// The part has more rooms than a list may have, and they are left out.
    pub is_cut: bool,
    /// Another part follows.
    pub more: bool,
}

/// A room, and the number of its sessions on one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ListedRoom {
    pub room: RoomName,
    pub sessions: u64,
}

/// A shell pattern for names: `*` is any text, `?` any character, and `[a-c]` or `[!a-c]` one of a set.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamePattern(glob::Pattern);

/// Why a text is no [`NamePattern`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "a pattern has at most {} bytes, with `*`, `?` and `[…]`, but no braces or backslashes",
    NamePattern::BYTES_MAX
)]
pub struct InvalidPattern;

impl NamePattern {
    const BYTES_MAX: usize = 256;

    /// Parses a pattern. Braces and backslashes are refused, because other matchers give them a meaning.
    pub fn new(text: &str) -> Result<Self, InvalidPattern> {
        if text.len() > Self::BYTES_MAX || text.contains(['{', '}', '\\']) {
            return Err(InvalidPattern);
        }
        // Names are no paths, so `**` means nothing else than `*`.
        let mut letters: Vec<char> = text.chars().collect();
        letters.dedup_by(|one, next| (*one, *next) == ('*', '*'));
        let pattern = glob::Pattern::new(&String::from_iter(letters));
        pattern.map(Self).map_err(|_| InvalidPattern)
    }

    /// Returns the pattern as text.
    pub fn as_str(&self) -> &str {
        self.0.as_str()
    }

    /// Returns whether the whole name matches.
    pub fn matches(&self, name: &str) -> bool {
        self.0.matches(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_whole_names_and_knows_no_paths() {
        let matches = |pattern, name| NamePattern::new(pattern).unwrap().matches(name);
        assert!(matches("chat:*", "chat:a/b") && matches("chat**", "chat/.a"));
        assert!(matches("r?[0-9][!x]", "ré1y"));
        assert!(!matches("chat", "chat:1") && !matches("chat:*", "Chat:1"));
        for wrong in ["{a,b}", "a\\*", "[a", &"a".repeat(257)] {
            assert_eq!(NamePattern::new(wrong), Err(InvalidPattern), "{wrong}");
        }
    }

    #[test]
    fn many_stars_do_not_make_a_match_slow() {
        let pattern = NamePattern::new(&("*a".repeat(100) + "b")).unwrap();
        assert!(!pattern.matches(&"a".repeat(256)));
    }
}
