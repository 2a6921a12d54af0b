//! Per-session presence, for protocols such as Centrifugo's that distinguish between a user's
//! sessions.
//!
//! In this module, a *client* is one session in one stream. Its *info* is application-defined JSON
//! from its tokens, which other clients can see.

use std::ops::Deref;
use std::sync::Arc;

use ringpost_chat::Meta;
use ringpost_common::id::{SessionId, StreamKey, UserId};
use ringpost_common::rpc::{bounded_list, checked, safe_integer};
use serde::{Deserialize, Deserializer, Serialize};

use super::body::optional_info;

/// Approximate JSON size of a client, excluding its user ID and info.
const CLIENT_BYTES: usize = 64;
/// Maximum size of a client list sent to a session, in bytes. This holds about 3,500 clients
/// without info, and is a quarter of the default outbox size.
pub const SESSION_LIST_BYTES: u32 = 256 * 1024;
/// Maximum size of any client list, in bytes. The owner builds the list while holding a shard lock,
/// which takes about a millisecond at this size.
pub const LIST_BYTES_MAX: u32 = 1024 * 1024;

/// The presence options that a `join` request or its token sets for a room.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinPresence {
    /// Whether the client requested join and leave events for other clients.
    #[serde(skip)]
    pub wants_join_leave: bool,
    /// Overrides the room's `push_join_leave` option.
    pub push: Option<bool>,
    /// See [`ProfileFields::room_info`].
    #[serde(default, deserialize_with = "optional_info")]
    pub room_info: Option<Arc<str>>,
    /// See [`ProfileFields::is_hidden`].
    pub is_hidden: bool,
    /// See [`ProfileFields::announce`].
    pub announce: Option<bool>,
}

/// A client's presence settings and info in one stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProfileFields {
    /// The `info` claim of the session's token, as JSON.
    pub session_info: Option<Arc<str>>,
    /// The `info` claim of the token for this room, as JSON.
    pub room_info: Option<Arc<str>>,
    /// Whether the client is omitted from client lists.
    pub is_hidden: bool,
    /// Whether others are notified when the client joins or leaves. `None` defers to the room's
    /// `announce` option.
    pub announce: Option<bool>,
    /// Whether the client is a *follower*, meaning that it is notified when other clients join or
    /// leave.
    pub follows: bool,
}

impl ProfileFields {
    /// Returns whether each `info` is nonempty and fits in a message's [`Meta`].
    pub(crate) fn is_valid(&self) -> bool {
        let mut infos = self.session_info.iter().chain(&self.room_info);
        infos.all(|info| (1..=Meta::TEXT_BYTES_MAX).contains(&info.len()))
    }

    /// Returns the combined size of the session info and room info, in bytes.
    pub fn info_bytes(&self) -> usize {
        [&self.session_info, &self.room_info]
            .into_iter()
            .flatten()
            .map(|info| info.len())
            .sum()
    }

    /// Returns a profile that combines the flags of `self` with the info of `other`.
    pub fn with_info_from(&self, other: &Self) -> Profile {
        Profile::from(Self {
            session_info: other.session_info.clone(),
            room_info: other.room_info.clone(),
            ..*self
        })
    }
}

/// A pointer-sized handle to [`ProfileFields`]. The default profile, which most clients have, does
/// not allocate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct Profile(Option<Arc<ProfileFields>>);

impl From<ProfileFields> for Profile {
    fn from(fields: ProfileFields) -> Self {
        Self((fields != ProfileFields::default()).then(|| Arc::new(fields)))
    }
}

impl<'de> Deserialize<'de> for Profile {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let fields = checked(
            deserializer,
            "info length",
            |fields: &Option<ProfileFields>| fields.as_ref().is_none_or(ProfileFields::is_valid),
        )?;
        Ok(fields.unwrap_or_default().into())
    }
}

impl Deref for Profile {
    type Target = ProfileFields;

    fn deref(&self) -> &ProfileFields {
        static DEFAULT: ProfileFields = ProfileFields {
            session_info: None,
            room_info: None,
            is_hidden: false,
            announce: None,
            follows: false,
        };
        self.0.as_deref().unwrap_or(&DEFAULT)
    }
}

/// A client, as other clients see it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientEntry {
    pub user: UserId,
    pub session: SessionId,
    pub profile: Profile,
}

impl ClientEntry {
    /// Returns the approximate JSON size of the entry, in bytes.
    pub fn size(&self) -> usize {
        CLIENT_BYTES + self.user.as_str().len() + self.profile.info_bytes()
    }
}

/// The clients in a room, or a user's sessions.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clients {
    /// The total number of clients, excluding hidden ones.
    #[serde(deserialize_with = "safe_integer")]
    pub clients: u64,
    /// The number of distinct users among those clients.
    #[serde(deserialize_with = "safe_integer")]
    pub users: u64,
    /// The clients, ordered by user ID and truncated to the requested size.
    #[serde(deserialize_with = "bounded_list")]
    pub entries: Vec<ClientEntry>,
}

impl Clients {
    /// Creates a list with the given totals and as many `entries` as fit in `bytes_max` bytes.
    pub fn new(
        clients: u64,
        users: u64,
        entries: impl IntoIterator<Item = ClientEntry>,
        bytes_max: u32,
    ) -> Self {
        let mut bytes = 0;
        let fits = |entry: &ClientEntry| {
            bytes += entry.size();
            bytes <= bytes_max.min(LIST_BYTES_MAX) as usize
        };
        Self {
            clients,
            users,
            entries: entries.into_iter().take_while(fits).collect(),
        }
    }

    /// Returns the approximate JSON size of the list, in bytes.
    pub fn size(&self) -> usize {
        self.entries.iter().map(ClientEntry::size).sum()
    }
}

/// A batch of clients that joined or left a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientChanges {
    pub stream: StreamKey,
    /// `true` if the clients joined, or `false` if they left.
    pub joined: bool,
    /// Empty only for a [gap](Self::gap).
    pub clients: Vec<ClientEntry>,
}

impl ClientChanges {
    /// Creates a change for a single client.
    pub fn one(stream: StreamKey, joined: bool, client: ClientEntry) -> Self {
        Self {
            stream,
            joined,
            clients: vec![client],
        }
    }

    /// Creates a marker for lost changes. Followers that receive it must fetch the client list
    /// again.
    pub fn gap(stream: StreamKey) -> Self {
        Self {
            stream,
            joined: false,
            clients: Vec::new(),
        }
    }

    /// Returns `true` if this is a [gap](Self::gap).
    pub fn is_gap(&self) -> bool {
        self.clients.is_empty()
    }

    /// Returns the approximate JSON size of the changes, in bytes.
    pub fn size(&self) -> usize {
        let size = |client: &ClientEntry| self.stream.as_str().len() + client.size();
        self.clients.iter().map(size).sum()
    }
}
