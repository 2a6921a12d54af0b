//! Conversions for `replication.proto`: the messages of the replication protocol.

use ringpost_chat::{Chunk, History, Offset, Operation, ReplicaMessage};
use ringpost_common::id::StreamKey;
use ringpost_replication::{FencingToken, Follow, IfBehind, Report, SnapshotChunk, TransferStart};

use super::field::{ensure, number, optional, required};
use super::proto::replication::{self, Kind};
use super::{Wire, WireError};

impl Wire for ReplicaMessage {
    type Proto = Kind;

    fn into_proto(self) -> Self::Proto {
        match self {
            Self::Follow(follow) => Kind::Follow(follow.into_proto()),
            Self::Append {
                attempt,
                before,
                committed,
                operations,
            } => Kind::Append(replication::Append {
                attempt,
                before,
                // Send the distance instead of the offset. It is usually 0, which protobuf omits.
                uncommitted: before.saturating_sub(committed),
                operations: operations.into_proto(),
            }),
            Self::Acked {
                attempt,
                offset,
                tail,
            } => Kind::Acked(replication::Acked {
                attempt,
                offset,
                tail,
            }),
            Self::Confirm { attempt, round } => {
                Kind::Confirm(replication::Confirm { attempt, round })
            }
            Self::Confirmed { attempt, round } => {
                Kind::Confirmed(replication::Confirm { attempt, round })
            }
            Self::Flush { attempt, offset } => Kind::Flush(replication::Flush { attempt, offset }),
            Self::Flushed { attempt, offset } => {
                Kind::Flushed(replication::Flush { attempt, offset })
            }
            Self::Rejected { attempt } => Kind::Rejected(attempt),
            Self::Fetch { attempt, id, start } => Kind::Fetch(replication::Fetch {
                attempt,
                id,
                start: start.map(|start| start.into_proto()),
            }),
            Self::Snapshot(Some(chunk)) => Kind::SnapshotChunk(chunk.into_proto()),
            Self::Snapshot(None) => Kind::NoSnapshot(super::proto::Empty {}),
            Self::BackfillNow { attempt } => Kind::BackfillNow(attempt),
            Self::Recall {
                id,
                after,
                is_first,
            } => Kind::Recall(replication::Recall {
                id,
                after,
                is_first,
            }),
            Self::Recalled(report) => Kind::Recalled(report.into_proto()),
            Self::Query { token, after } => Kind::Query(replication::Query {
                token: Some(token.into_proto()),
                after,
            }),
            Self::Report(report) => Kind::Report(report.into_proto()),
            Self::Leftover => Kind::Leftover(super::proto::Empty {}),
            Self::Drop(token) => Kind::Drop(token.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(match proto {
            Kind::Follow(follow) => Self::Follow(Box::new(Wire::from_proto(follow)?)),
            Kind::Append(append) => Self::Append {
                attempt: append.attempt,
                before: number(append.before)?,
                committed: append.before.saturating_sub(append.uncommitted),
                operations: Vec::from_proto(append.operations)?,
            },
            Kind::Acked(acked) => Self::Acked {
                attempt: acked.attempt,
                offset: number(acked.offset)?,
                tail: number(acked.tail)?,
            },
            Kind::Confirm(confirm) => Self::Confirm {
                attempt: confirm.attempt,
                round: number(confirm.round)?,
            },
            Kind::Confirmed(confirm) => Self::Confirmed {
                attempt: confirm.attempt,
                round: number(confirm.round)?,
            },
            Kind::Flush(flush) => Self::Flush {
                attempt: flush.attempt,
                offset: number(flush.offset)?,
            },
            Kind::Flushed(flush) => Self::Flushed {
                attempt: flush.attempt,
                offset: number(flush.offset)?,
            },
            Kind::Rejected(attempt) => Self::Rejected { attempt },
            Kind::Fetch(fetch) => Self::Fetch {
                attempt: fetch.attempt,
                id: fetch.id,
                start: optional(fetch.start)?.map(Box::new),
            },
            Kind::SnapshotChunk(chunk) => Self::Snapshot(Some(Box::new(Wire::from_proto(chunk)?))),
            Kind::NoSnapshot(_) => Self::Snapshot(None),
            Kind::BackfillNow(attempt) => Self::BackfillNow { attempt },
            Kind::Recall(recall) => Self::Recall {
                id: recall.id,
                after: number(recall.after)?,
                is_first: recall.is_first,
            },
            Kind::Recalled(report) => Self::Recalled(Box::new(Wire::from_proto(report)?)),
            Kind::Query(query) => Self::Query {
                token: required(query.token)?,
                after: number(query.after)?,
            },
            Kind::Report(report) => Self::Report(Box::new(Wire::from_proto(report)?)),
            Kind::Leftover(_) => Self::Leftover,
            Kind::Drop(token) => Self::Drop(Wire::from_proto(token)?),
        })
    }
}

impl Wire for FencingToken {
    type Proto = replication::FencingToken;

    fn into_proto(self) -> Self::Proto {
        replication::FencingToken {
            map: self.map,
            epoch: Some(self.epoch.into_proto()),
            attempt: self.attempt,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            map: proto.map,
            epoch: required(proto.epoch)?,
            attempt: proto.attempt,
        })
    }
}

impl Wire for Follow<Operation> {
    type Proto = replication::Follow;

    fn into_proto(self) -> Self::Proto {
        let if_behind = match self.if_behind {
            IfBehind::Reject => replication::IfBehind::Reject,
            IfBehind::Backfill => replication::IfBehind::Backfill,
            IfBehind::KeepFormer => replication::IfBehind::KeepFormer,
        };
        replication::Follow {
            token: Some(self.token.into_proto()),
            history: self.history.into_proto(),
            start: self.start,
            earlier: self.earlier.into_proto(),
            horizon: self.horizon,
            if_behind: if_behind.into(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let follow = Self {
            if_behind: match proto.if_behind() {
                replication::IfBehind::Reject => IfBehind::Reject,
                replication::IfBehind::Backfill => IfBehind::Backfill,
                replication::IfBehind::KeepFormer => IfBehind::KeepFormer,
                replication::IfBehind::Unspecified => {
                    return Err(WireError::UnknownKind("`if_behind` policy"));
                }
            },
            token: required(proto.token)?,
            history: History::from_proto(proto.history)?,
            start: number(proto.start)?,
            earlier: Vec::from_proto(proto.earlier)?,
            horizon: number(proto.horizon)?,
        };
        let history = &follow.history;
        let is_owner_epoch = history.position(0).epoch == follow.token.epoch;
        ensure(
            is_owner_epoch && starts_at_one(history) && follow.start <= history.end(),
            "history",
        )?;
        Ok(follow)
    }
}

/// Returns whether a history's first epoch starts at offset 1. If so, some epoch covers any offset
/// at which a replica may end, so the replica can apply further operations.
fn starts_at_one(history: &History) -> bool {
    history.0.first().is_some_and(|root| root.first == 1)
}

impl Wire for Report<Operation> {
    type Proto = replication::Report;

    fn into_proto(self) -> Self::Proto {
        replication::Report {
            attempt: self.attempt,
            current: self.current.map(Wire::into_proto),
            retained_from: self.retained_from,
            operations: self.operations.into_proto(),
            former: self.former.map(Wire::into_proto),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            attempt: proto.attempt,
            current: optional(proto.current)?,
            retained_from: number(proto.retained_from)?,
            operations: Vec::from_proto(proto.operations)?,
            former: optional(proto.former)?,
        })
    }
}

impl Wire for TransferStart<(StreamKey, Offset)> {
    type Proto = replication::TransferStart;

    fn into_proto(self) -> Self::Proto {
        replication::TransferStart {
            complete_through: self.complete_through,
            resume: self.resume.map(Wire::into_proto),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            complete_through: number(proto.complete_through)?,
            resume: optional(proto.resume)?,
        })
    }
}

impl Wire for SnapshotChunk<Chunk> {
    type Proto = replication::SnapshotChunk;

    fn into_proto(self) -> Self::Proto {
        replication::SnapshotChunk {
            id: self.id,
            end: self.end,
            content: Some(self.content.into_proto()),
            is_last: self.is_last,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let chunk = Self {
            id: proto.id,
            end: number(proto.end)?,
            content: required(proto.content)?,
            is_last: proto.is_last,
        };
        // Without this check, the next operation could append its message after one with a higher
        // offset.
        let mut streams = chunk.content.streams.iter();
        ensure(
            streams.all(|state| state.through <= chunk.end),
            "range of entries",
        )?;
        Ok(chunk)
    }
}
