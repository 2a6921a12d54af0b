//! Helpers for decoding and validating common fields: numbers, names, lists and optional values.

use std::any::type_name;

use ringpost_base::id::NodeId;
use ringpost_cluster::ring::{PartitionId, Partitions};
use ringpost_common::id::{RoomName, UserId};
use ringpost_common::rpc::LIST_MAX;
pub use ringpost_net::wire::{ensure, number};

use super::{Wire, WireError};

/// Reads a message field that must be present.
pub fn required<T: Wire>(field: Option<T::Proto>) -> Result<T, WireError> {
    T::from_proto(field.ok_or(WireError::Missing(type_name::<T::Proto>()))?)
}

/// Reads a field that may be absent.
pub fn optional<T: Wire>(field: Option<T::Proto>) -> Result<Option<T>, WireError> {
    field.map(T::from_proto).transpose()
}

/// Reads UTF-8 text from a field that is declared as `bytes`.
pub(super) fn text(field: &[u8]) -> Result<&str, WireError> {
    std::str::from_utf8(field).map_err(|_| WireError::Invalid("UTF-8 text"))
}

/// Reads a repeated field whose items do not implement [`Wire`].
pub(super) fn list<P, T>(
    field: Vec<P>,
    read: impl Fn(P) -> Result<T, WireError>,
) -> Result<Vec<T>, WireError> {
    if field.len() > LIST_MAX {
        return Err(WireError::TooLong);
    }
    field.into_iter().map(read).collect()
}

/// Reads a repeated field that may have at most `items` items.
pub fn at_most<T: Wire>(items: usize, field: Vec<T::Proto>) -> Result<Vec<T>, WireError> {
    if field.len() > items {
        return Err(WireError::TooLong);
    }
    Vec::from_proto(field)
}

impl<T: Wire> Wire for Vec<T> {
    type Proto = Vec<T::Proto>;

    fn into_proto(self) -> Self::Proto {
        self.into_iter().map(T::into_proto).collect()
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        list(proto, T::from_proto)
    }
}

impl Wire for PartitionId {
    type Proto = u32;

    fn into_proto(self) -> u32 {
        self.0.into()
    }

    fn from_proto(proto: u32) -> Result<Self, WireError> {
        let id = number(proto)?;
        ensure(id < Partitions::MAX.count(), "partition")?;
        Ok(Self(id))
    }
}

impl Wire for NodeId {
    type Proto = String;

    fn into_proto(self) -> String {
        self.as_str().to_owned()
    }

    fn from_proto(proto: String) -> Result<Self, WireError> {
        Self::new(&proto).map_err(|_| WireError::Invalid("node id"))
    }
}

impl Wire for UserId {
    type Proto = String;

    fn into_proto(self) -> String {
        self.as_str().to_owned()
    }

    fn from_proto(proto: String) -> Result<Self, WireError> {
        Self::new(&proto).map_err(|_| WireError::Invalid("user id"))
    }
}

impl Wire for RoomName {
    type Proto = String;

    fn into_proto(self) -> String {
        self.as_str().to_owned()
    }

    fn from_proto(proto: String) -> Result<Self, WireError> {
        Self::new(&proto).map_err(|_| WireError::Invalid("room name"))
    }
}
