//! The conversions of `replication.proto`: the messages between the owner of a partition and the other nodes.

use super::field::{ensure, number, optional, required};
use super::proto::replication::{self, Kind};
use super::{Wire, WireError, proto};
use crate::partition::{Configuration, Replica, ReplicaMessage, Report, SnapshotChunk};

impl Wire for ReplicaMessage {
    type Proto = Kind;

    fn into_proto(self) -> Self::Proto {
        match self {
            Self::Owner { config, known } => Kind::Owner(replication::Owner {
                config: Some(config.into_proto()),
                known: known.into_proto(),
            }),
            Self::Prepare {
                ballot,
                newest,
                known,
            } => Kind::Prepare(replication::Prepare {
                ballot: Some(ballot.into_proto()),
                newest: newest.map(Wire::into_proto),
                known: known.into_proto(),
            }),
            Self::Report(report) => Kind::Report(report.into_proto()),
            Self::Fetch { id, known, resume } => Kind::Fetch(replication::Fetch {
                id,
                resume: resume.map(Wire::into_proto),
                known: known.into_proto(),
            }),
            Self::Snapshot(chunk) => Kind::SnapshotChunk(chunk.into_proto()),
            Self::Follow {
                ballot,
                known,
                whole,
                forgotten,
            } => Kind::Follow(replication::Follow {
                ballot: Some(ballot.into_proto()),
                known: known.into_proto(),
                whole,
                forgotten,
            }),
            Self::Append {
                attempt,
                offset,
                operations,
            } => Kind::Append(replication::Append {
                attempt,
                offset,
                operations: operations.into_proto(),
            }),
            Self::Acked {
                attempt,
                offset,
                is_complete,
            } => Kind::Acked(replication::Acked {
                attempt,
                offset,
                is_complete,
            }),
            Self::Flush { attempt, offset } => Kind::Flush(replication::Flush { attempt, offset }),
            Self::Flushed { attempt, offset } => {
                Kind::Flushed(replication::Flush { attempt, offset })
            }
            Self::Remove { ballot, known } => Kind::Remove(replication::Remove {
                ballot: Some(ballot.into_proto()),
                known: known.into_proto(),
            }),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(match proto {
            Kind::Owner(it) => Self::Owner {
                config: required(it.config)?,
                known: Vec::from_proto(it.known)?,
            },
            Kind::Prepare(it) => Self::Prepare {
                ballot: required(it.ballot)?,
                newest: optional(it.newest)?,
                known: Vec::from_proto(it.known)?,
            },
            Kind::Report(report) => Self::Report(Wire::from_proto(report)?),
            Kind::Fetch(it) => Self::Fetch {
                id: it.id,
                resume: optional(it.resume)?,
                known: Vec::from_proto(it.known)?,
            },
            Kind::SnapshotChunk(chunk) => Self::Snapshot(Box::new(Wire::from_proto(chunk)?)),
            Kind::Follow(it) => Self::Follow {
                ballot: required(it.ballot)?,
                known: Vec::from_proto(it.known)?,
                whole: number(it.whole)?,
                forgotten: number(it.forgotten)?,
            },
            Kind::Append(it) => Self::Append {
                attempt: it.attempt,
                offset: number(it.offset)?,
                operations: Vec::from_proto(it.operations)?,
            },
            Kind::Acked(it) => Self::Acked {
                attempt: it.attempt,
                offset: number(it.offset)?,
                is_complete: it.is_complete,
            },
            Kind::Flush(it) => Self::Flush {
                attempt: it.attempt,
                offset: number(it.offset)?,
            },
            Kind::Flushed(it) => Self::Flushed {
                attempt: it.attempt,
                offset: number(it.offset)?,
            },
            Kind::Remove(it) => Self::Remove {
                ballot: required(it.ballot)?,
                known: Vec::from_proto(it.known)?,
            },
        })
    }
}

impl Wire for Report {
    type Proto = replication::Report;

    fn into_proto(self) -> Self::Proto {
        replication::Report {
            promised: Some(self.promised.into_proto()),
            newest: self.newest.map(Wire::into_proto),
            branch: self.branch.map(Wire::into_proto),
            has_more: self.has_more,
            is_refusal: self.is_refusal,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            promised: required(proto.promised)?,
            newest: optional(proto.newest)?,
            branch: optional(proto.branch)?,
            has_more: proto.has_more,
            is_refusal: proto.is_refusal,
        })
    }
}

impl Wire for SnapshotChunk {
    type Proto = replication::SnapshotChunk;

    fn into_proto(self) -> Self::Proto {
        replication::SnapshotChunk {
            id: self.id,
            branch: self.branch.map(Wire::into_proto),
            end: self.end,
            content: Some(self.content.into_proto()),
            is_last: self.is_last,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let chunk = Self {
            id: proto.id,
            branch: optional(proto.branch)?,
            end: number(proto.end)?,
            content: required(proto.content)?,
            is_last: proto.is_last,
        };
        // The next operation would otherwise put its message after one with a higher offset.
        let mut streams = chunk.content.streams.iter();
        ensure(
            streams.all(|state| state.through <= chunk.end),
            "range of entries",
        )?;
        Ok(chunk)
    }
}

impl Wire for Configuration {
    type Proto = proto::Configuration;

    fn into_proto(self) -> Self::Proto {
        proto::Configuration {
            ballot: Some(self.ballot.into_proto()),
            root: Some(self.root.into_proto()),
            replicas: self.replicas.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let config = Self {
            ballot: required(proto.ballot)?,
            root: required(proto.root)?,
            replicas: Vec::from_proto(proto.replicas)?,
        };
        ensure(
            config.ballot.round > 0 && config.root.round > 0,
            "configuration",
        )?;
        Ok(config)
    }
}

impl Wire for Replica {
    type Proto = proto::Replica;

    fn into_proto(self) -> Self::Proto {
        proto::Replica {
            node: Some(self.node.into_proto()),
            is_complete: self.is_complete,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            node: required(proto.node)?,
            is_complete: proto.is_complete,
        })
    }
}
