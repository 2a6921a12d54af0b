//! Presence for protocols that tell the sessions of a user apart. There, a session in a stream is a *client*.

use std::ops::Deref;
use std::sync::Arc;

use ringpost_base::id::{SessionId, StreamKey, UserId};

/// About the size of a client in JSON without its user and its infos, in bytes.
const CLIENT_BYTES: usize = 64;
/// Maximum size of the list of clients that a session gets, in bytes. That is about
/// 3,500 clients without infos, and a quarter of the default outbox.
pub const SESSION_LIST_BYTES: u32 = 256 * 1024;
/// Maximum size of any list of clients, in bytes. The owner makes it under a shard's lock, in about a millisecond.
pub const LIST_BYTES_MAX: u32 = 1024 * 1024;

/// What a `join`, or the token for it, says about the session's presence in a room.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct JoinPresence {
    /// The client asks to be told which clients join and leave.
    pub asks: bool,
    /// Replaces the room's option `push_join_leave`.
    pub push: Option<bool>,
    /// See [`ProfileFields::room_info`].
    pub room_info: Option<Arc<str>>,
    /// See [`ProfileFields::is_hidden`].
    pub is_hidden: bool,
    /// See [`ProfileFields::announce`].
    pub announce: Option<bool>,
}

/// How a client takes part in the presence of a stream.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProfileFields {
    /// The `info` in the session's token, a JSON value.
    pub session_info: Option<Arc<str>>,
    /// The `info` in the token for this room, a JSON value.
    pub room_info: Option<Arc<str>>,
    /// The client is left out of lists of clients.
    pub is_hidden: bool,
    /// Whether others are told when the client joins and leaves. `None` means that the room's option `announce` decides.
    pub announce: Option<bool>,
    /// The client is a *follower*: it is told which clients join and leave.
    pub follows: bool,
}

impl ProfileFields {
    /// Returns the size of both infos, in bytes.
    pub fn info_bytes(&self) -> usize {
        let infos = [&self.session_info, &self.room_info].into_iter().flatten();
        infos.map(|info| info.len()).sum()
    }

    /// Returns a profile with these flags and the infos of `other`.
    pub fn with_infos_of(&self, other: &Self) -> Profile {
        Profile::from(Self {
            session_info: other.session_info.clone(),
            room_info: other.room_info.clone(),
            ..*self
        })
    }
}

/// [`ProfileFields`] behind one pointer. The default, which most clients have, needs no allocation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Profile(Option<Arc<ProfileFields>>);

impl From<ProfileFields> for Profile {
    fn from(fields: ProfileFields) -> Self {
        Self((fields != ProfileFields::default()).then(|| Arc::new(fields)))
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

/// A client, as others see it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientEntry {
    pub user: UserId,
    pub session: SessionId,
    pub profile: Profile,
}

impl ClientEntry {
    /// Returns about the size of the client in JSON, in bytes.
    pub fn size(&self) -> usize {
        CLIENT_BYTES + self.user.as_str().len() + self.profile.info_bytes()
    }
}

/// The clients in a room, or the sessions of a user.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Clients {
    /// Number of all clients that are not hidden.
    pub clients: u64,
    /// Number of their users.
    pub users: u64,
    /// The first clients in the order of their users, as many as were asked for.
    pub entries: Vec<ClientEntry>,
}

impl Clients {
    /// Creates a list with these numbers, and with as many of the `entries` as fit into `bytes_max` bytes.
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

    /// Returns about the size of the list in JSON, in bytes.
    pub fn size(&self) -> usize {
        self.entries.iter().map(ClientEntry::size).sum()
    }
}

/// Clients that have joined or left a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientChanges {
    pub stream: StreamKey,
    /// True if the clients have joined, false if they have left.
    pub joined: bool,
    /// Empty only in a [gap](Self::gap).
    pub clients: Vec<ClientEntry>,
}

impl ClientChanges {
    /// Describes the change of one client.
    pub fn one(stream: StreamKey, joined: bool, client: ClientEntry) -> Self {
        Self {
            stream,
            joined,
            clients: vec![client],
        }
    }

    /// Says that some changes are lost, so that followers have to ask for the clients again.
    pub fn gap(stream: StreamKey) -> Self {
        Self {
            stream,
            joined: false,
            clients: Vec::new(),
        }
    }

    /// Returns whether this is a [gap](Self::gap).
    pub fn is_gap(&self) -> bool {
        self.clients.is_empty()
    }

    /// Returns about the size of the changes in JSON, in bytes.
    pub fn size(&self) -> usize {
        let size = |client: &ClientEntry| self.stream.as_str().len() + client.size();
        self.clients.iter().map(size).sum()
    }
}
