//! Conversions for `presence.proto`: changes to a stream's client list.

use std::sync::Arc;

use ringpost_common::id::{SessionId, UserId};

use super::field::{ensure, optional, required};
use super::{Wire, WireError, proto};
use crate::client::presence::{ClientChanges, ClientEntry, Profile, ProfileFields};

impl Wire for Profile {
    type Proto = proto::Profile;

    fn into_proto(self) -> Self::Proto {
        proto::Profile {
            session_info: self.session_info.as_deref().map(str::to_owned),
            room_info: self.room_info.as_deref().map(str::to_owned),
            is_hidden: self.is_hidden,
            announce: self.announce,
            follows: self.follows,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let fields = ProfileFields {
            session_info: proto.session_info.map(Arc::from),
            room_info: proto.room_info.map(Arc::from),
            is_hidden: proto.is_hidden,
            announce: proto.announce,
            follows: proto.follows,
        };
        ensure(fields.is_valid(), "info length")?;
        Ok(fields.into())
    }
}

impl Wire for ClientEntry {
    type Proto = proto::ClientEntry;

    fn into_proto(self) -> Self::Proto {
        let has_profile = self.profile != Profile::default();
        proto::ClientEntry {
            user: self.user.into_proto(),
            session: self.session.0,
            profile: has_profile.then(|| self.profile.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            user: UserId::from_proto(proto.user)?,
            session: SessionId(proto.session),
            profile: optional(proto.profile)?.unwrap_or_default(),
        })
    }
}

impl Wire for ClientChanges {
    type Proto = proto::ClientChanges;

    fn into_proto(self) -> Self::Proto {
        proto::ClientChanges {
            is_gap: self.is_gap(),
            stream: Some(self.stream.into_proto()),
            joined: self.joined,
            clients: self.clients.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        ensure(proto.clients.is_empty() == proto.is_gap, "client list")?;
        Ok(Self {
            stream: required(proto.stream)?,
            joined: proto.joined,
            clients: Vec::from_proto(proto.clients)?,
        })
    }
}
