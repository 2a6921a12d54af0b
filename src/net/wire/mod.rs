//! The messages in `proto/ringpost/peer/v1/gossip.proto`, their conversions, and the checks that all
//! messages between nodes share. Protobuf validates only field types, so each `TryFrom` checks every
//! other invariant that a node relies on.

mod codec;
mod gossip;
#[cfg(test)]
mod tests;

use std::any::type_name;

pub use self::codec::BoundedCodec;
pub use self::gossip::GossipCodec;

/// The generated messages and service.
#[allow(clippy::all, clippy::pedantic, reason = "generated")]
pub mod proto {
    tonic::include_proto!("ringpost.peer.v1");
}

/// The version of `gossip.proto`. Each [`Mode`](crate::peer::Mode) has its own version for the rest
/// of its protocol. A node rejects peers with another one, so raising it would end rolling upgrades
/// in every mode.
pub const PROTOCOL_VERSION: u32 = 43;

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

/// Reads a `uint64` or `uint32`. It must be less than 2^53, so that sums cannot overflow and JSON
/// parsers preserve it exactly.
pub fn number<T: TryFrom<u64>>(field: impl Into<u64>) -> Result<T, WireError> {
    match field.into() {
        value if value < 1 << 53 => T::try_from(value).map_err(|_| WireError::OutOfBounds),
        _ => Err(WireError::OutOfBounds),
    }
}

/// Fails with [`WireError::Invalid`] for the value named `what`, unless `is_valid`.
pub fn ensure(is_valid: bool, what: &'static str) -> Result<(), WireError> {
    is_valid.then_some(()).ok_or(WireError::Invalid(what))
}

/// Reads a message field that must be present.
fn required<P, T: TryFrom<P, Error = WireError>>(field: Option<P>) -> Result<T, WireError> {
    field
        .ok_or(WireError::Missing(type_name::<P>()))?
        .try_into()
}
