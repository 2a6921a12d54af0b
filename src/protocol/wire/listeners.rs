//! Conversions for `listeners.proto`: the membership information that owners send to members'
//! sessions.

use ringpost_chat::Version;

use super::field::{ensure, list, number};
use super::proto::member_event;
use super::{Wire, WireError, proto};
use crate::link::{MemberDelta, MemberEvent, UpdateKind};

impl Wire for MemberDelta {
    type Proto = proto::MemberDelta;

    fn into_proto(self) -> Self::Proto {
        proto::MemberDelta {
            changes: self.changes.into_proto(),
            is_for_all: self.is_for_all,
            versions: self.versions.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let changes: Vec<MemberEvent> = Vec::from_proto(proto.changes)?;
        ensure(
            changes.is_sorted_by_key(|change| change.offset),
            "order of changes",
        )?;
        Ok(Self {
            changes,
            is_for_all: proto.is_for_all,
            versions: list(proto.versions, Version::from_proto)?,
        })
    }
}

impl Wire for MemberEvent {
    type Proto = proto::MemberEvent;

    fn into_proto(self) -> Self::Proto {
        let kind = match self.kind {
            UpdateKind::Added => member_event::Kind::Added(proto::Empty {}),
            UpdateKind::Permissions => member_event::Kind::Permissions(proto::Empty {}),
            UpdateKind::Removed => member_event::Kind::Removed(proto::Empty {}),
            UpdateKind::Read(offset) => member_event::Kind::Read(offset),
            UpdateKind::Data => member_event::Kind::Data(proto::Empty {}),
            UpdateKind::Prefs(prefs) => member_event::Kind::Prefs(proto::NewPrefs {
                prefs: prefs.into_proto(),
            }),
            UpdateKind::RoomData(data) => member_event::Kind::RoomData(data.into_proto()),
            UpdateKind::RemovedLater => member_event::Kind::RemovedLater(proto::Empty {}),
        };
        proto::MemberEvent {
            offset: self.offset,
            user: self.user.into_proto(),
            kind: Some(kind),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let kind = match proto.kind.ok_or(WireError::UnknownKind("change"))? {
            member_event::Kind::Added(_) => UpdateKind::Added,
            member_event::Kind::Permissions(_) => UpdateKind::Permissions,
            member_event::Kind::Removed(_) => UpdateKind::Removed,
            member_event::Kind::Read(offset) => UpdateKind::Read(number(offset)?),
            member_event::Kind::Data(_) => UpdateKind::Data,
            member_event::Kind::Prefs(new) => UpdateKind::Prefs(Wire::from_proto(new.prefs)?),
            member_event::Kind::RoomData(data) => UpdateKind::RoomData(Wire::from_proto(data)?),
            member_event::Kind::RemovedLater(_) => UpdateKind::RemovedLater,
        };
        Ok(Self {
            offset: number(proto.offset)?,
            user: Wire::from_proto(proto.user)?,
            kind,
        })
    }
}
