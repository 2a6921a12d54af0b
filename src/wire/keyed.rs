//! The conversions of the keyed entries in `store.proto`.

use bytes::Bytes;

use super::field::{ensure, number, required};
use super::proto::{key, versioned};
use super::{Wire, WireError, proto};
use crate::store::{Key, KeyedEntry, Value, Version, Versioned};

/// Maximum length of [`Key::Named`], in bytes.
const NAME_BYTES_MAX: usize = 1024;

impl Wire for Version {
    type Proto = u64;

    fn into_proto(self) -> u64 {
        self.0
    }

    fn from_proto(proto: u64) -> Result<Self, WireError> {
        number(proto).map(Self)
    }
}

impl Wire for Key {
    type Proto = proto::Key;

    fn into_proto(self) -> Self::Proto {
        let kind = match self {
            Self::Messages => key::Kind::Messages(proto::Empty {}),
            Self::MessagesFrom(sender) => key::Kind::MessagesFrom(sender.into_proto()),
            Self::Sent => key::Kind::Sent(proto::Empty {}),
            Self::Named(name) => key::Kind::Named(name.as_ref().to_owned()),
        };
        proto::Key { kind: Some(kind) }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(match proto.kind.ok_or(WireError::UnknownKind("key"))? {
            key::Kind::Messages(_) => Self::Messages,
            key::Kind::MessagesFrom(sender) => Self::MessagesFrom(Wire::from_proto(sender)?),
            key::Kind::Sent(_) => Self::Sent,
            key::Kind::Named(name) => {
                ensure((1..=NAME_BYTES_MAX).contains(&name.len()), "name of a key")?;
                Self::Named(name.into())
            }
        })
    }
}

impl Wire for Versioned {
    type Proto = proto::Versioned;

    fn into_proto(self) -> Self::Proto {
        let value = match self.value {
            Value::Data(data) => versioned::Value::Data(Bytes::from_owner(data)),
            Value::Maximum(number) => versioned::Value::Maximum(number),
            Value::Removed => versioned::Value::Removed(proto::Empty {}),
            Value::Deleted => versioned::Value::Deleted(proto::Empty {}),
        };
        proto::Versioned {
            version: self.version.into_proto(),
            value: Some(value),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let value = match proto.value.ok_or(WireError::UnknownKind("value"))? {
            versioned::Value::Data(data) => Value::Data(data[..].into()),
            versioned::Value::Maximum(number) => Value::Maximum(number),
            versioned::Value::Removed(_) => Value::Removed,
            versioned::Value::Deleted(_) => Value::Deleted,
        };
        let version = Version::from_proto(proto.version)?;
        Ok(Self { version, value })
    }
}

impl Wire for KeyedEntry {
    type Proto = proto::KeyedEntry;

    fn into_proto(self) -> Self::Proto {
        proto::KeyedEntry {
            stream: Some(self.stream.into_proto()),
            key: Some(self.key.into_proto()),
            state: Some(self.state.into_proto()),
            offset: self.offset,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            stream: required(proto.stream)?,
            key: required(proto.key)?,
            state: required(proto.state)?,
            offset: number(proto.offset)?,
        })
    }
}
