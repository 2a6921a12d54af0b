//! Converts between a node's internal types and the protobuf messages that it sends to peers and
//! writes to disk.
//!
//! The messages are declared in `proto/ringpost/{peer,store,disk,backup}/v1`, from which prost
//! generates [`proto`]. The submodules that implement the conversions mirror those files. Protobuf
//! validates only field types, so [`Wire::from_proto`] checks every other invariant that the node
//! relies on: required fields, name syntax, bounds and ordering.
//!
//! The payloads of RPCs are opaque here. They are validated when their receiver decodes them.

mod archive;
mod backup;
mod changes;
mod codec;
mod data;
#[cfg(test)]
pub mod examples;
mod feed;
pub mod field;
mod gossip;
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

pub(crate) use self::codec::BoundedCodec;
pub use self::gossip::GossipCodec;
pub use self::link::{Batch, Replies, Requests};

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

/// The version of the protocol between nodes. A node refuses peers with another one, so raising it
/// would end rolling upgrades. CONTRIBUTING.md says how to extend the messages without that.
pub const PROTOCOL_VERSION: u32 = 39;

/// Why a value from a peer or from the disk is refused. Nothing of it was used, and the same bytes
/// would be refused again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// The bytes are not the expected protobuf message.
    #[error("malformed or truncated bytes")]
    Malformed,
    /// A required field with this generated type is absent.
    #[error("a missing {0}")]
    Missing(&'static str),
    /// A `oneof` or an enum has no value that this version knows.
    #[error("an unknown kind of {0}")]
    UnknownKind(&'static str),
    /// A value breaks a rule that the comments in `proto/` state.
    #[error("an invalid {0}")]
    Invalid(&'static str),
    /// A number is 2^53 or more, or too large for what it counts.
    #[error("a number out of bounds")]
    OutOfBounds,
    /// A list or a batch has too many items.
    #[error("a list that is too long")]
    TooLong,
    /// Only when encoding: a record does not fit into a gossip packet, which is unchanged.
    #[error("the packet is full")]
    PacketFull,
}

impl From<prost::DecodeError> for WireError {
    fn from(_: prost::DecodeError) -> Self {
        Self::Malformed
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
