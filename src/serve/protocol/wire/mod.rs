//! Converts between a node's internal types and the protobuf messages that it sends to peers and
//! writes to disk.
//!
//! The messages are declared in `proto/ringpost/{peer,store,disk,backup}/v1`, from which prost
//! generates [`proto`]. The submodules that implement the conversions mirror those files. Protobuf
//! validates only field types, so [`Wire::from_proto`] checks every other invariant that the node
//! relies on: required fields, name syntax, bounds and ordering.
//!
//! Gossip's messages are in [`ringpost_net::wire`].
//!
//! The payloads of RPCs are opaque here. They are validated when their receiver decodes them.

mod archive;
mod backup;
mod changes;
mod data;
#[cfg(test)]
pub mod examples;
mod feed;
pub mod field;
mod identity;
mod journal;
mod link;
mod listeners;
mod presence;
mod replication;
mod rows;
mod store;
#[cfg(test)]
mod tests;

use bytes::Bytes;
use prost::Message as _;
pub(crate) use ringpost_net::wire::BoundedCodec;
pub use ringpost_net::wire::WireError;

pub use self::link::{Batch, Replies, Requests};

/// The version of the protocol between the nodes of `serve`. A node rejects peers with another one,
/// so raising it would end rolling upgrades. CONTRIBUTING.md says how to extend the messages without
/// that.
pub const PROTOCOL_VERSION: u32 = 43;

/// The generated messages and services of all packages.
#[allow(clippy::all, clippy::pedantic, reason = "generated")]
pub mod proto {
    pub use self::backup::v1::*;
    pub use self::disk::v1::*;
    pub use self::peer::v1::*;
    pub use self::store::v1::*;

    // Generated code finds the messages of another package by these paths.
    mod backup {
        pub mod v1 {
            tonic::include_proto!("ringpost.backup.v1");
        }
    }
    mod disk {
        pub mod v1 {
            tonic::include_proto!("ringpost.disk.v1");
        }
    }
    mod peer {
        pub mod v1 {
            tonic::include_proto!("ringpost.peer.v1");
        }
    }
    mod store {
        pub mod v1 {
            tonic::include_proto!("ringpost.store.v1");
        }
    }
}

/// A type that has a protobuf form.
pub trait Wire: Sized {
    /// The generated message, or the type of a field.
    type Proto;

    /// Converts to the protobuf form. The bodies of messages are shared with it, not copied.
    fn into_proto(self) -> Self::Proto;

    /// Checks and converts the protobuf form. The result copies what it needs, because a slice
    /// would hold the whole received buffer in memory for as long as a message is stored or queued.
    ///
    /// # Errors
    /// If the value breaks a rule of `proto/`.
    fn from_proto(proto: Self::Proto) -> Result<Self, WireError>;

    /// Converts and encodes a message.
    fn encode_to_vec(self) -> Vec<u8>
    where
        Self::Proto: prost::Message,
    {
        self.into_proto().encode_to_vec()
    }

    /// Decodes, checks and converts a message.
    ///
    /// # Errors
    /// If the bytes are malformed, and as [`Self::from_proto`].
    fn decode(bytes: &[u8]) -> Result<Self, WireError>
    where
        Self::Proto: prost::Message + Default,
    {
        // Copy once into `Bytes`. From a plain slice prost would copy each `bytes` field
        // separately.
        Self::from_proto(Self::Proto::decode(Bytes::copy_from_slice(bytes))?)
    }
}
