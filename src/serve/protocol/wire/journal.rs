//! Conversions for `journal.proto`: the on-disk format of replica changes.

use ringpost_chat::{JournalRecord, ReplicaChange};
use ringpost_cluster::ring::PartitionId;
use ringpost_replication::RecordLocation;

use super::field::{list, number, required};
use super::proto::change::{self, Kind};
use super::{Wire, WireError, proto};

impl Wire for JournalRecord {
    type Proto = proto::Changes;

    fn into_proto(self) -> Self::Proto {
        let change = |(copy, change): (_, ReplicaChange)| proto::Change {
            copy,
            kind: Some(change.into_proto()),
        };
        let (after, checkpoint) = match self.location {
            RecordLocation::Journal { after } => (after, None),
            RecordLocation::Checkpoint {
                after,
                part,
                is_last,
            } => (after, Some(proto::changes::Checkpoint { part, is_last })),
        };
        proto::Changes {
            clock_ms: self.clock,
            changes: self.all.into_iter().map(change).collect(),
            partition: self.partition.into_proto(),
            after,
            checkpoint,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let change = |change: proto::Change| {
            let kind = change.kind.ok_or(WireError::UnknownKind("change"))?;
            Ok((number(change.copy)?, ReplicaChange::from_proto(kind)?))
        };
        let after = proto.after;
        Ok(Self {
            clock: number(proto.clock_ms)?,
            partition: PartitionId::from_proto(proto.partition)?,
            location: match proto.checkpoint {
                None => RecordLocation::Journal { after },
                Some(checkpoint) => RecordLocation::Checkpoint {
                    after,
                    part: checkpoint.part,
                    is_last: checkpoint.is_last,
                },
            },
            all: list(proto.changes, change)?,
        })
    }
}

impl Wire for ReplicaChange {
    type Proto = Kind;

    fn into_proto(self) -> Self::Proto {
        match self {
            Self::Begin => Kind::Begin(proto::Empty {}),
            Self::Head(extent) => Kind::Head(extent.into_proto()),
            Self::Apply {
                now,
                operation,
                committed,
            } => Kind::Apply(change::Apply {
                now_ms: now,
                operation: Some(operation.into_proto()),
                committed,
            }),
            Self::Retained(all) => Kind::Retained(change::Retained {
                operations: all.into_proto(),
            }),
            Self::Add { now, chunk } => Kind::Add(change::Add {
                now_ms: now,
                chunk: Some(chunk.into_proto()),
            }),
            Self::Part { now, chunk } => Kind::Part(change::Part {
                now_ms: now,
                chunk: Some(chunk.into_proto()),
            }),
            Self::End => Kind::End(proto::Empty {}),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(match proto {
            Kind::Begin(_) => Self::Begin,
            Kind::Head(extent) => Self::Head(Wire::from_proto(extent)?),
            Kind::Apply(apply) => Self::Apply {
                now: number(apply.now_ms)?,
                operation: required(apply.operation)?,
                committed: number(apply.committed)?,
            },
            Kind::Retained(retained) => Self::Retained(Vec::from_proto(retained.operations)?),
            Kind::Add(add) => Self::Add {
                now: number(add.now_ms)?,
                chunk: required(add.chunk)?,
            },
            Kind::Part(part) => Self::Part {
                now: number(part.now_ms)?,
                chunk: required(part.chunk)?,
            },
            Kind::End(_) => Self::End,
        })
    }
}
