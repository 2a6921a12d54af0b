//! RPCs that query or subscribe to presence.

use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::{Rpc, SafeInteger, bounded_list};
use serde::{Deserialize, Serialize};

use crate::client::presence::Clients;
use crate::client::room::RosterPage;

/// Checks which of these users are online. The receiver must own all of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckOnline(#[serde(deserialize_with = "bounded_list")] pub Vec<UserId>);

impl Rpc for CheckOnline {
    const NAME: &'static str = "check_online";
    type Reply = Online;

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

/// Whether each user in a [`CheckOnline`] is online, in request order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Online(#[serde(deserialize_with = "bounded_list")] pub Vec<bool>);

/// Asks a room's owner for the room's clients, or any node for a user's local sessions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListClients {
    pub key: StreamKey,
    /// The maximum size of the list. 0 requests only the counts.
    pub bytes_max: u32,
}

impl Rpc for ListClients {
    const NAME: &'static str = "list_clients";
    type Reply = Clients;

    fn stream(&self) -> Option<StreamKey> {
        Some(self.key.clone())
    }
}

/// Asks a room's owner for a page of the users in the room.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListUsers {
    pub room: RoomName,
    /// The last user on the previous page.
    pub after: Option<UserId>,
    pub max: u32,
}

impl Rpc for ListUsers {
    const NAME: &'static str = "list_users";
    type Reply = RosterPage;

    fn stream(&self) -> Option<StreamKey> {
        Some(StreamKey::Room(self.room.clone()))
    }
}

/// Asks a room's owner for the users whose join it has announced, but whose leave it has not.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListAnnouncedUsers(pub RoomName);

impl Rpc for ListAnnouncedUsers {
    const NAME: &'static str = "list_announced_users";
    type Reply = RosterPage;

    fn stream(&self) -> Option<StreamKey> {
        Some(StreamKey::Room(self.0.clone()))
    }
}

/// Subscribes to the presence of a user or room. The owner replies with the number of users
/// present, and then reports every change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watch {
    pub key: StreamKey,
    /// Unsubscribes instead, in which case the count is 0.
    pub ends: bool,
}

impl Rpc for Watch {
    const NAME: &'static str = "watch";
    type Reply = SafeInteger;

    fn stream(&self) -> Option<StreamKey> {
        Some(self.key.clone())
    }
}
