//! Conversions for `presence.proto`: a stream's client list and changes to it.

use std::sync::Arc;

use ringpost_base::id::{SessionId, UserId};
use ringpost_chat::Meta;

use super::field::{ensure, number, optional, required};
use super::{Wire, WireError, proto};
use crate::client::presence::{ClientChanges, ClientEntry, Clients, Profile, ProfileFields};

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
        let info = |info: String| {
            let is_valid = (1..=Meta::TEXT_BYTES_MAX).contains(&info.len());
            ensure(is_valid, "info length").map(|()| Arc::from(info))
        };
        Ok(Self::from(ProfileFields {
            session_info: proto.session_info.map(info).transpose()?,
            room_info: proto.room_info.map(info).transpose()?,
            is_hidden: proto.is_hidden,
            announce: proto.announce,
            follows: proto.follows,
        }))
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

impl Wire for Clients {
    type Proto = proto::Clients;

    fn into_proto(self) -> Self::Proto {
        proto::Clients {
            clients: self.clients,
            users: self.users,
            entries: self.entries.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            clients: number(proto.clients)?,
            users: number(proto.users)?,
            entries: Vec::from_proto(proto.entries)?,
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
