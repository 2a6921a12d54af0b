//! Conversions for `listeners.proto`: the membership information that owners send to members'
//! sessions.

use ringpost_chat::{MemberChange, MemberChangeKind, Version};

use super::field::{ensure, list, number};
use super::proto::member_event;
use super::{Wire, WireError, proto};
use crate::link::MemberDelta;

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
        let changes: Vec<MemberChange> = Vec::from_proto(proto.changes)?;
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

impl Wire for MemberChange {
    type Proto = proto::MemberEvent;

    fn into_proto(self) -> Self::Proto {
        let kind = match self.kind {
            MemberChangeKind::Added => member_event::Kind::Added(proto::Empty {}),
            MemberChangeKind::Permissions => member_event::Kind::Permissions(proto::Empty {}),
            MemberChangeKind::Removed => member_event::Kind::Removed(proto::Empty {}),
            MemberChangeKind::Read(offset) => member_event::Kind::Read(offset),
            MemberChangeKind::Data => member_event::Kind::Data(proto::Empty {}),
            MemberChangeKind::Prefs(prefs) => member_event::Kind::Prefs(proto::NewPrefs {
                prefs: prefs.into_proto(),
            }),
            MemberChangeKind::Row(row) => member_event::Kind::Row(Box::new((*row).into_proto())),
            MemberChangeKind::RemovedLater => member_event::Kind::RemovedLater(proto::Empty {}),
        };
        proto::MemberEvent {
            offset: self.offset,
            user: self.user.into_proto(),
            kind: Some(kind),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let kind = match proto.kind.ok_or(WireError::UnknownKind("change"))? {
            member_event::Kind::Added(_) => MemberChangeKind::Added,
            member_event::Kind::Permissions(_) => MemberChangeKind::Permissions,
            member_event::Kind::Removed(_) => MemberChangeKind::Removed,
            member_event::Kind::Read(offset) => MemberChangeKind::Read(number(offset)?),
            member_event::Kind::Data(_) => MemberChangeKind::Data,
            member_event::Kind::Prefs(new) => MemberChangeKind::Prefs(Wire::from_proto(new.prefs)?),
            member_event::Kind::Row(row) => {
                MemberChangeKind::Row(Box::new(Wire::from_proto(*row)?))
            }
            member_event::Kind::RemovedLater(_) => MemberChangeKind::RemovedLater,
        };
        Ok(Self {
            offset: number(proto.offset)?,
            user: Wire::from_proto(proto.user)?,
            kind,
        })
    }
}
