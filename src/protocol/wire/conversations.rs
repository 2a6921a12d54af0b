//! Conversions for `conversations.proto`: conversation steps and their results.

use ringpost_base::error::Outcome;
use ringpost_base::id::{RoomName, UserId};
use ringpost_chat::{MessageKey, Permissions, Version};

use super::field::{ensure, number, optional, required};
use super::proto::{reply, step, step_output};
use super::{Wire, WireError, proto};
use crate::client::StoredMessage;
use crate::client::conversation::{
    ENTRIES_MAX, Member, MemberOptions, MemberPage, MemberUpdate, MembersQuery, Recency,
};
use crate::link::conversations::{
    IndexWrite, RoomSummary, STEPS_MAX, Step, StepOutput, StepResult, Steps,
};

impl Wire for Steps {
    type Proto = proto::Steps;

    fn into_proto(self) -> Self::Proto {
        proto::Steps {
            steps: self.all.into_proto(),
            not_after_ms: self.not_after_ms,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        if proto.steps.len() > STEPS_MAX {
            return Err(WireError::TooLong);
        }
        Ok(Self {
            all: Vec::from_proto(proto.steps)?,
            not_after_ms: number(proto.not_after_ms)?,
        })
    }
}

fn may_write(permissions: Permissions) -> bool {
    permissions == Permissions::ReadWrite
}

fn permissions(may_write: bool) -> Permissions {
    if may_write {
        Permissions::ReadWrite
    } else {
        Permissions::Read
    }
}

impl Wire for Step {
    type Proto = proto::Step;

    fn into_proto(self) -> Self::Proto {
        let place = |user: UserId, room: RoomName| step::Place {
            user: user.into_proto(),
            room: room.into_proto(),
        };
        let erase = |name, id: Option<MessageKey>| step::Erase {
            name,
            id: id.map(Wire::into_proto),
        };
        let kind = match self {
            Self::Update {
                room,
                update,
                above,
            } => step::Kind::Update(step::Update {
                room: room.into_proto(),
                add: update.added().to_vec().into_proto(),
                remove: update.removed().to_vec().into_proto(),
                may_write: update.options().permissions.map(may_write),
                shows_history: update.options().history,
                data: update.options().data.clone().map(Wire::into_proto),
                above: above.into_proto(),
            }),
            Self::Expel {
                room,
                user,
                through,
            } => step::Kind::Expel(step::Expel {
                room: room.into_proto(),
                user: user.into_proto(),
                through: through.into_proto(),
            }),
            Self::EraseRoom { room, id } => step::Kind::EraseRoom(erase(room.into_proto(), id)),
            Self::Read {
                room,
                user,
                position,
            } => step::Kind::Read(step::Read {
                room: room.into_proto(),
                user: user.into_proto(),
                position: position.map(Wire::into_proto),
            }),
            Self::Members {
                room,
                requester,
                query,
            } => step::Kind::Members(step::Members {
                room: room.into_proto(),
                requester: requester.map(Wire::into_proto),
                after: query.after.map(Wire::into_proto),
                limit: query.limit,
            }),
            Self::Summary {
                room,
                user,
                wants_last,
                wants_data,
            } => step::Kind::Summary(step::Summary {
                room: room.into_proto(),
                user: user.into_proto(),
                wants_last,
                wants_data,
            }),
            Self::Data(room) => step::Kind::Data(room.into_proto()),
            Self::Reserve { user, room } => step::Kind::Reserve(place(user, room)),
            Self::Release { user, room } => step::Kind::Release(place(user, room)),
            Self::Index(write) => step::Kind::Index(write.into_proto()),
            Self::Rooms(user) => step::Kind::Rooms(user.into_proto()),
            Self::EraseUser { user, id } => step::Kind::EraseUser(erase(user.into_proto(), id)),
        };
        proto::Step { kind: Some(kind) }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(match proto.kind.ok_or(WireError::UnknownKind("step"))? {
            step::Kind::Update(request) => {
                let options = MemberOptions {
                    permissions: request.may_write.map(permissions),
                    history: request.shows_history,
                    data: optional(request.data)?,
                };
                let add = Vec::from_proto(request.add)?;
                let remove = Vec::from_proto(request.remove)?;
                let update = MemberUpdate::new(add, remove, options);
                Self::Update {
                    room: Wire::from_proto(request.room)?,
                    update: Box::new(update.map_err(|_| WireError::Invalid("member update"))?),
                    above: Wire::from_proto(request.above)?,
                }
            }
            step::Kind::Expel(expel) => Self::Expel {
                room: Wire::from_proto(expel.room)?,
                user: Wire::from_proto(expel.user)?,
                through: Wire::from_proto(expel.through)?,
            },
            step::Kind::EraseRoom(erase) => Self::EraseRoom {
                room: Wire::from_proto(erase.name)?,
                id: optional(erase.id)?,
            },
            step::Kind::Read(read) => Self::Read {
                room: Wire::from_proto(read.room)?,
                user: Wire::from_proto(read.user)?,
                position: optional(read.position)?,
            },
            step::Kind::Members(members) => {
                ensure((1..=ENTRIES_MAX).contains(&members.limit), "page size")?;
                Self::Members {
                    room: Wire::from_proto(members.room)?,
                    requester: optional(members.requester)?,
                    query: MembersQuery {
                        after: optional(members.after)?,
                        limit: members.limit,
                    },
                }
            }
            step::Kind::Summary(summary) => Self::Summary {
                room: Wire::from_proto(summary.room)?,
                user: Wire::from_proto(summary.user)?,
                wants_last: summary.wants_last,
                wants_data: summary.wants_data,
            },
            step::Kind::Data(room) => Self::Data(Wire::from_proto(room)?),
            step::Kind::Reserve(reserve) => Self::Reserve {
                user: Wire::from_proto(reserve.user)?,
                room: Wire::from_proto(reserve.room)?,
            },
            step::Kind::Release(release) => Self::Release {
                user: Wire::from_proto(release.user)?,
                room: Wire::from_proto(release.room)?,
            },
            step::Kind::Index(write) => Self::Index(Wire::from_proto(write)?),
            step::Kind::Rooms(user) => Self::Rooms(Wire::from_proto(user)?),
            step::Kind::EraseUser(erase) => Self::EraseUser {
                user: Wire::from_proto(erase.name)?,
                id: optional(erase.id)?,
            },
        })
    }
}

impl Wire for IndexWrite {
    type Proto = step::Index;

    fn into_proto(self) -> Self::Proto {
        step::Index {
            user: self.user.into_proto(),
            room: self.room.into_proto(),
            may_write: self.permissions.map(may_write),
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

impl Wire for StepResult {
    type Proto = reply::StepResult;

    fn into_proto(self) -> Self::Proto {
        reply::StepResult {
            outcome: self
                .as_ref()
                .err()
                .map_or(Outcome::Done, |failure| *failure)
                .into_proto(),
            output: self.ok().map(Wire::into_proto),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(match Outcome::from_proto(proto.outcome)? {
            Outcome::Done => Ok(required(proto.output)?),
            failure => Err(failure),
        })
    }
}

impl Wire for StepOutput {
    type Proto = proto::StepOutput;

    fn into_proto(self) -> Self::Proto {
        use step_output::Kind;
        let kind = match self {
            Self::Done => Kind::Done(proto::Empty {}),
            Self::NotMember => Kind::NotMember(proto::Empty {}),
            Self::UnknownPosition => Kind::UnknownPosition(proto::Empty {}),
            Self::Count(count) => Kind::Count(count),
            Self::Version(version) => Kind::Version(version.into_proto()),
            Self::Members(page) => Kind::Members(step_output::Members {
                count: page.count,
                members: page.members.into_proto(),
                more: page.more,
            }),
            Self::Summary(summary) => Kind::Summary(summary.into_proto()),
            Self::Data(data) => Kind::Data(data.into_proto()),
            Self::Rooms(rooms) => Kind::Rooms(step_output::Rooms {
                rooms: rooms.into_proto(),
            }),
        };
        proto::StepOutput { kind: Some(kind) }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        use step_output::Kind;
        Ok(
            match proto.kind.ok_or(WireError::UnknownKind("step output"))? {
                Kind::Done(_) => Self::Done,
                Kind::NotMember(_) => Self::NotMember,
                Kind::UnknownPosition(_) => Self::UnknownPosition,
                Kind::Count(count) => Self::Count(number(count)?),
                Kind::Version(version) => Self::Version(Wire::from_proto(version)?),
                Kind::Members(page) => Self::Members(MemberPage {
                    count: number(page.count)?,
                    members: Vec::from_proto(page.members)?,
                    more: page.more,
                }),
                Kind::Summary(summary) => Self::Summary(Box::new(Wire::from_proto(summary)?)),
                Kind::Data(data) => Self::Data(Wire::from_proto(data)?),
                Kind::Rooms(list) => Self::Rooms(Vec::from_proto(list.rooms)?),
            },
        )
    }
}

impl Wire for Member {
    type Proto = step_output::Member;

    fn into_proto(self) -> Self::Proto {
        step_output::Member {
            user: self.user.into_proto(),
            may_write: may_write(self.permissions),
            read: Some(self.read.into_proto()),
            data: self.data.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            user: Wire::from_proto(proto.user)?,
            permissions: permissions(proto.may_write),
            read: required(proto.read)?,
            data: Wire::from_proto(proto.data)?,
        })
    }
}

impl Wire for RoomSummary {
    type Proto = step_output::Summary;

    fn into_proto(self) -> Self::Proto {
        let last = self.recency.map(|recency| step_output::Last {
            ts_ms: recency.ts_ms,
            version: recency.version.into_proto(),
            bytes: self.last_bytes,
            position: self.last.as_ref().map(|last| last.position.into_proto()),
            message: self.last.map(|last| last.message.into_proto()),
        });
        step_output::Summary {
            may_write: may_write(self.permissions),
            unread: self.unread,
            mentions: self.mentions,
            data: self.data.into_proto(),
            prefs: self.prefs.into_proto(),
            data_bytes: self.data_bytes,
            read: Some(self.read.into_proto()),
            top: Some(self.top.into_proto()),
            since: self.since.into_proto(),
            last,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let mut summary = Self {
            permissions: permissions(proto.may_write),
            unread: number(proto.unread)?,
            mentions: number(proto.mentions)?,
            data: Wire::from_proto(proto.data)?,
            prefs: Wire::from_proto(proto.prefs)?,
            data_bytes: proto.data_bytes,
            read: required(proto.read)?,
            top: required(proto.top)?,
            since: Version::from_proto(proto.since)?,
            recency: None,
            last_bytes: 0,
            last: None,
        };
        if let Some(last) = proto.last {
            summary.recency = Some(Recency {
                ts_ms: number(last.ts_ms)?,
                version: Version::from_proto(last.version)?,
            });
            summary.last_bytes = last.bytes;
            if let Some(message) = optional(last.message)? {
                let position = required(last.position)?;
                summary.last = Some(StoredMessage { position, message });
            }
        }
        Ok(summary)
    }
}
