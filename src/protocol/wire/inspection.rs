//! Conversions for `inspection.proto`: operator requests that inspect a node.

use super::field::{number, required};
use super::proto::inspection::{Kind, Rooms, Tail};
use super::{Wire, WireError, proto};
use crate::inspect::{Inspection, TailRequest};

impl Wire for Inspection {
    type Proto = proto::Inspection;

    fn into_proto(self) -> Self::Proto {
        let kind = match self {
            Self::Subject(subject) => Kind::Subject(subject.into_proto()),
            Self::Rooms {
                prefix,
                limit,
                part,
            } => Kind::Rooms(Rooms {
                prefix,
                limit: limit.into(),
                part: part.into(),
            }),
            Self::Tail(tail) => Kind::Tail(Tail {
                id: tail.id,
                subject: Some(tail.subject.into_proto()),
                has_bodies: tail.has_bodies,
            }),
            Self::Stats(since_ms) => Kind::StatsSinceMs(since_ms),
            Self::Settings => Kind::Settings(proto::Empty {}),
            Self::SetLogFilter(filter) => Kind::SetLogFilter(filter),
            Self::Leave => Kind::Leave(proto::Empty {}),
        };
        proto::Inspection { kind: Some(kind) }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let kind = proto.kind.ok_or(WireError::UnknownKind("inspection"))?;
        Ok(match kind {
            Kind::Subject(subject) => Self::Subject(Wire::from_proto(subject)?),
            Kind::Rooms(rooms) => Self::Rooms {
                prefix: rooms.prefix,
                limit: number(rooms.limit)?,
                part: number(rooms.part)?,
            },
            Kind::Tail(tail) => Self::Tail(TailRequest {
                id: tail.id,
                subject: required(tail.subject)?,
                has_bodies: tail.has_bodies,
            }),
            Kind::StatsSinceMs(since_ms) => Self::Stats(number(since_ms)?),
            Kind::Settings(_) => Self::Settings,
            Kind::SetLogFilter(filter) => Self::SetLogFilter(filter),
            Kind::Leave(_) => Self::Leave,
        })
    }
}
