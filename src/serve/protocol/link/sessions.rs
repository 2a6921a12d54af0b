//! RPCs addressed to a single session on the receiver.

use ringpost_common::id::{SessionId, StreamKey, UserId};
use ringpost_common::rpc::Rpc;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Closes a session because a newer session of the same user has replaced it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplaceSession {
    pub user: UserId,
    pub session: SessionId,
}

impl Rpc for ReplaceSession {
    const NAME: &'static str = "replace_session";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        Some((&self.user).into())
    }
}

/// Forwards a command to a session whose client has no WebSocket and posted it to another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RelayCommand {
    /// The session's secret ID.
    pub key: [u8; 16],
    // By default, serde would encode each byte as a separate integer.
    #[serde(serialize_with = "write_bytes", deserialize_with = "read_bytes")]
    pub command: Box<[u8]>,
}

impl Rpc for RelayCommand {
    const NAME: &'static str = "relay_command";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        None
    }
}

fn write_bytes<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

fn read_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<[u8]>, D::Error> {
    <&[u8]>::deserialize(deserializer).map(Box::from)
}
