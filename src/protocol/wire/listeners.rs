//! Conversions for `listeners.proto`: the membership information that owners send to members'
//! sessions.

use ringpost_chat::{Permissions, Prefs, Version};

use super::field::{ensure, list, number, optional, required};
use super::proto::{member_check, member_event};
use super::{Wire, WireError, proto};
use crate::link::{
    Announcement, ChangedData, IndexPage, MemberCheck, MemberDelta, MemberEvent, MemberGrant,
    PageReader, UpdateKind,
};

fn permissions(may_write: bool) -> Permissions {
    if may_write {
        Permissions::ReadWrite
    } else {
        Permissions::Read
    }
}

fn new_prefs(prefs: Prefs) -> proto::NewPrefs {
    let prefs = prefs.into_proto();
    proto::NewPrefs { prefs }
}

impl Wire for MemberGrant {
    type Proto = proto::MemberGrant;

    fn into_proto(self) -> Self::Proto {
        proto::MemberGrant {
            may_write: self.permissions == Permissions::ReadWrite,
            since: self.since.into_proto(),
            hides_history: self.hides_history,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            permissions: permissions(proto.may_write),
            since: Wire::from_proto(proto.since)?,
            hides_history: proto.hides_history,
        })
    }
}

impl Wire for MemberCheck {
    type Proto = proto::MemberCheck;

    fn into_proto(self) -> Self::Proto {
        let kind = match self {
            Self::Unknown => member_check::Kind::Unknown(proto::Empty {}),
            Self::Removed => member_check::Kind::Removed(proto::Empty {}),
            Self::Member {
                grant,
                start,
                has_gap,
                now,
                changed,
            } => member_check::Kind::Member(member_check::Member {
                grant: Some(grant.into_proto()),
                start: Some(start.into_proto()),
                has_gap,
                now: Some(now.into_proto()),
                room_data: changed.room.map(Wire::into_proto),
                prefs: changed.prefs.map(new_prefs),
            }),
        };
        proto::MemberCheck { kind: Some(kind) }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(match proto.kind.ok_or(WireError::UnknownKind("check"))? {
            member_check::Kind::Unknown(_) => Self::Unknown,
            member_check::Kind::Removed(_) => Self::Removed,
            member_check::Kind::Member(member) => Self::Member {
                grant: required(member.grant)?,
                start: required(member.start)?,
                has_gap: member.has_gap,
                now: required(member.now)?,
                changed: ChangedData {
                    room: optional(member.room_data)?,
                    prefs: optional(member.prefs.map(|new| new.prefs))?,
                },
            },
        })
    }
}

impl Wire for PageReader {
    type Proto = proto::PageReader;

    fn into_proto(self) -> Self::Proto {
        proto::PageReader {
            user: self.user.into_proto(),
            grant: self.grant.map(Wire::into_proto),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            user: Wire::from_proto(proto.user)?,
            grant: optional(proto.grant)?,
        })
    }
}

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
            UpdateKind::Prefs(prefs) => member_event::Kind::Prefs(new_prefs(prefs)),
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

impl Wire for Announcement {
    type Proto = proto::Announcement;

    fn into_proto(self) -> Self::Proto {
        proto::Announcement {
            user: self.user.into_proto(),
            room: self.room.into_proto(),
            may_write: self
                .permissions
                .map(|permissions| permissions == Permissions::ReadWrite),
            version: self.version.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            user: Wire::from_proto(proto.user)?,
            room: Wire::from_proto(proto.room)?,
            permissions: proto.may_write.map(permissions),
            version: Wire::from_proto(proto.version)?,
        })
    }
}

impl Wire for IndexPage {
    type Proto = proto::IndexNames;

    fn into_proto(self) -> Self::Proto {
        proto::IndexNames {
            rooms: self.rooms.into_proto(),
            more: self.more,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        ensure(!(proto.more && proto.rooms.is_empty()), "page of rooms")?;
        Ok(Self {
            rooms: Vec::from_proto(proto.rooms)?,
            more: proto.more,
        })
    }
}
