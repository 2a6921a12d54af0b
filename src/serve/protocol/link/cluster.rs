//! RPCs through which nodes compare their clocks, routing and replication status.

use ringpost_cluster::ring::Digest;
use ringpost_common::id::{RoomName, StreamKey};
use ringpost_common::rpc::{Rpc, SafeInteger, safe_integer};
use ringpost_map::Stamp;
use ringpost_replication::OwnerTable;
use serde::{Deserialize, Serialize};

/// Reads the receiver's wall clock, in milliseconds since the Unix epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadClock;

impl Rpc for ReadClock {
    const NAME: &'static str = "read_clock";
    type Reply = SafeInteger;

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

/// Makes the receiver forget those of its passive rooms that the archive lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GiveUpRooms;

impl Rpc for GiveUpRooms {
    const NAME: &'static str = "give_up_rooms";
    type Reply = LostRooms;

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

/// The reply to [`GiveUpRooms`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostRooms {
    pub count: u32,
    /// The rooms that a request has asked for. Of the others, a node knows only a hash.
    pub names: Vec<RoomName>,
}

/// Asks any node for the partition owners that it uses for routing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GetOwners;

impl Rpc for GetOwners {
    const NAME: &'static str = "get_owners";
    type Reply = OwnerTable;

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

/// The state that determines where a node routes each partition's requests. A node sends it to its
/// peers once it has registered its readers with those owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Routing {
    /// The version of the node's [`OwnerTable`].
    pub owners: Stamp,
    pub ring: Digest,
}

impl Rpc for Routing {
    const NAME: &'static str = "routing";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

/// Reports how many of the sender's streams are under-replicated, so that any node can show the
/// cluster-wide total.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnderReplicated {
    #[serde(deserialize_with = "safe_integer")]
    pub streams: u64,
    /// The ring under which they were counted.
    pub ring: Digest,
}

impl Rpc for UnderReplicated {
    const NAME: &'static str = "under_replicated";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}
