//! Conversions for the rows in `store.proto`, such as memberships and tombstones.

use std::sync::Arc;

use bytes::Bytes;
use ringpost_chat::features::room_data::RoomData;
use ringpost_chat::{
    Key, MemberDetails, MembershipRecord, MessageName, Milestone, NumberSet, Permissions, Row, Run,
    TRAIL_MAX, Tally, Value, Version, Versioned, table,
};

use super::field::{at_most, ensure, number, required};
use super::proto::{key, tally, versioned};
use super::{Wire, WireError, proto};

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
            Self::Restore(backup) => key::Kind::Restore(backup),
            Self::Tally => key::Kind::Tally(proto::Empty {}),

            Self::Members => key::Kind::Members(proto::Empty {}),
            Self::Member(user) => key::Kind::Member(user.into_proto()),
            Self::Rooms => key::Kind::Rooms(proto::Empty {}),
            Self::Room(room) => key::Kind::Room(room.into_proto()),
            Self::Table(key) => key::Kind::Table(key.into()),
            Self::Message(name) => key::Kind::Message(name.into_proto()),
        };
        proto::Key { kind: Some(kind) }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(match proto.kind.ok_or(WireError::UnknownKind("key"))? {
            key::Kind::Messages(_) => Self::Messages,
            key::Kind::MessagesFrom(sender) => Self::MessagesFrom(Wire::from_proto(sender)?),
            key::Kind::Sent(_) => Self::Sent,
            key::Kind::Restore(backup) => Self::Restore(backup),
            key::Kind::Tally(_) => Self::Tally,
            key::Kind::Data(_) => table::key_of::<RoomData>(&()),
            key::Kind::Members(_) => Self::Members,
            key::Kind::Member(user) => Self::Member(Wire::from_proto(user)?),
            key::Kind::Rooms(_) => Self::Rooms,
            key::Kind::Room(room) => Self::Room(Wire::from_proto(room)?),
            key::Kind::Message(name) => Self::Message(Wire::from_proto(name)?),
            key::Kind::Table(key) => Self::Table(
                key.try_into()
                    .map_err(|_| WireError::Invalid("table key"))?,
            ),
        })
    }
}

impl Wire for MessageName {
    type Proto = key::MessageName;

    fn into_proto(self) -> Self::Proto {
        key::MessageName {
            sender: self.sender().to_owned(),
            id: self.id().to_owned(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Self::checked(&proto.sender, &proto.id).ok_or(WireError::Invalid("message name"))
    }
}

impl Wire for Versioned {
    type Proto = proto::Versioned;

    fn into_proto(self) -> Self::Proto {
        let value = match self.value {
            Value::Tally(tally) => {
                versioned::Value::Tally(Arc::unwrap_or_clone(tally).into_proto())
            }
            Value::Member(record) => versioned::Value::Member(record.into_proto()),
            Value::Encoded(bytes) => versioned::Value::Encoded(Bytes::from_owner(bytes)),
            Value::Leaving => versioned::Value::Leaving(proto::Empty {}),
            Value::Indexed(active_at) => versioned::Value::Indexed(active_at),
            Value::Removed => versioned::Value::Removed(proto::Empty {}),
        };
        proto::Versioned {
            version: self.version.into_proto(),
            value: Some(value),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let value = match proto.value.ok_or(WireError::UnknownKind("value"))? {
            versioned::Value::Encoded(bytes) => {
                ensure(bytes.len() <= table::VALUE_BYTES_LIMIT, "row size")?;
                Value::Encoded(bytes[..].into())
            }
            versioned::Value::Tally(tally) => Value::Tally(Arc::new(Wire::from_proto(tally)?)),
            versioned::Value::Member(record) => Value::Member(Wire::from_proto(record)?),
            versioned::Value::Data(data) => table::encode::<RoomData>(Wire::from_proto(data)?),
            versioned::Value::Leaving(_) => Value::Leaving,
            versioned::Value::Indexed(active_at) => Value::Indexed(number(active_at)?),
            versioned::Value::Removed(_) | versioned::Value::Deleted(_) => Value::Removed,
        };
        let version = Version::from_proto(proto.version)?;
        Ok(Self { version, value })
    }
}

impl Wire for Row {
    type Proto = proto::Row;

    fn into_proto(self) -> Self::Proto {
        proto::Row {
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

impl Wire for MembershipRecord {
    type Proto = proto::MembershipRecord;

    fn into_proto(self) -> Self::Proto {
        proto::MembershipRecord {
            is_read_only: self.permissions == Permissions::Read,
            hides_history: self.hides_history,
            since: self.since.into_proto(),
            read: self.read,
            marked: (!self.is_reader).then_some(self.details.marked),
            count: self.count,
            has_read: self.has_read,
            is_pending: self.is_pending,
            notice: self.notice,
            own: self.details.own.clone().into_proto(),
            mentioned: self.details.mentioned.clone().into_proto(),
            data: self.details.data.clone().into_proto(),
            prefs: self.details.prefs.clone().into_proto(),
            prefs_version: self.details.prefs_version.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let details = MemberDetails {
            own: Wire::from_proto(proto.own)?,
            mentioned: Wire::from_proto(proto.mentioned)?,
            data: Wire::from_proto(proto.data)?,
            prefs: Wire::from_proto(proto.prefs)?,
            prefs_version: Wire::from_proto(proto.prefs_version)?,
            marked: number(proto.marked.unwrap_or(0))?,
        };
        Ok(Self {
            permissions: if proto.is_read_only {
                Permissions::Read
            } else {
                Permissions::ReadWrite
            },
            hides_history: proto.hides_history,
            since: Wire::from_proto(proto.since)?,
            read: number(proto.read)?,
            is_reader: proto.marked.is_none(),
            count: number(proto.count)?,
            has_read: proto.has_read,
            is_pending: proto.is_pending,
            notice: number(proto.notice)?,
            details: details.into(),
        })
    }
}

impl Wire for NumberSet {
    type Proto = Vec<tally::Run>;

    fn into_proto(self) -> Self::Proto {
        self.runs().to_vec().into_proto()
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let runs: Vec<Run> = at_most(Self::RUNS_MAX, proto)?;
        ensure(
            runs.is_sorted_by(|one, next| one.last < next.first),
            "order of runs",
        )?;
        Ok(Self::new(runs))
    }
}

impl Wire for Run {
    type Proto = tally::Run;

    fn into_proto(self) -> Self::Proto {
        let Self { first, last } = self;
        tally::Run { first, last }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let first = proto.first;
        let last = number(proto.last)?;
        ensure((1..=last).contains(&first), "run of numbers")?;
        Ok(Self { first, last })
    }
}

impl Wire for Milestone {
    type Proto = tally::Milestone;

    fn into_proto(self) -> Self::Proto {
        tally::Milestone {
            number: self.number,
            offset: self.offset,
            newest: self.newest.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            number: number(proto.number)?,
            offset: number(proto.offset)?,
            newest: Wire::from_proto(proto.newest)?,
        })
    }
}

impl Wire for Tally {
    type Proto = proto::Tally;

    fn into_proto(self) -> Self::Proto {
        proto::Tally {
            number: self.number,
            offset: self.offset,
            uncounted: self.uncounted.into_proto(),
            trail: self.trail.into_proto(),
            members_changed: self.members_changed,
            newest_dropped: self.newest_dropped.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let tally = Self {
            number: number(proto.number)?,
            offset: number(proto.offset)?,
            uncounted: Vec::from_proto(proto.uncounted)?,
            trail: Vec::from_proto(proto.trail)?,
            members_changed: number(proto.members_changed)?,
            newest_dropped: Wire::from_proto(proto.newest_dropped)?,
        };
        let runs = &tally.uncounted;
        let trail = &tally.trail;
        ensure(
            runs.is_sorted_by(|one, next| one.last < next.first),
            "order of runs",
        )?;
        let is_rising = trail.is_sorted_by(|one, next| one.number < next.number);
        ensure(is_rising && trail.len() <= TRAIL_MAX, "tally trail")?;
        Ok(tally)
    }
}
