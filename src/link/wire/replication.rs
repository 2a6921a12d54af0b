//! The conversions of `replication.proto`: the messages between the owner of a partition and the other nodes.

use super::field::{ensure, number, optional, required};
use super::proto::replication::{self, Kind};
use super::{Wire, WireError, proto};
use crate::partition::{Config, Part, Replica, ReplicaMessage, Report};

impl Wire for ReplicaMessage {
    type Proto = Kind;

    fn into_proto(self) -> Self::Proto {
        match self {
            Self::Owner { config, known } => Kind::Owner(replication::Owner {
                config: Some(config.into_proto()),
                known: known.into_proto(),
            }),
            Self::Ask {
                number,
                newest,
                known,
            } => Kind::Prepare(replication::Prepare {
                ballot: Some(number.into_proto()),
                newest: newest.map(Wire::into_proto),
                known: known.into_proto(),
            }),
            Self::Report(report) => Kind::Report(report.into_proto()),
            Self::Fetch { id, known } => Kind::Fetch(replication::Fetch {
                id,
                known: known.into_proto(),
            }),
            Self::Part(chunk) => Kind::SnapshotChunk(chunk.into_proto()),
            Self::Follow {
                number,
                known,
                whole,
                at_once,
            } => Kind::Follow(replication::Follow {
                ballot: Some(number.into_proto()),
                known: known.into_proto(),
                whole,
                at_once,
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
            Self::Remove { number, known } => Kind::Remove(replication::Remove {
                ballot: Some(number.into_proto()),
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
            Kind::Prepare(it) => Self::Ask {
                number: required(it.ballot)?,
                newest: optional(it.newest)?,
                known: Vec::from_proto(it.known)?,
            },
            Kind::Report(report) => Self::Report(Wire::from_proto(report)?),
            Kind::Fetch(it) => Self::Fetch {
                id: it.id,
                known: Vec::from_proto(it.known)?,
            },
            Kind::SnapshotChunk(chunk) => Self::Part(Wire::from_proto(chunk)?),
            Kind::Follow(it) => Self::Follow {
                number: required(it.ballot)?,
                known: Vec::from_proto(it.known)?,
                whole: number(it.whole)?,
                at_once: it.at_once,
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
            Kind::Remove(it) => Self::Remove {
                number: required(it.ballot)?,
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

impl Wire for Part {
    type Proto = replication::SnapshotChunk;

    fn into_proto(self) -> Self::Proto {
        replication::SnapshotChunk {
            id: self.id,
            branch: self.branch.map(Wire::into_proto),
            end: self.end,
            streams: self.streams.into_proto(),
            meta: self.rest.map(Wire::into_proto),
            is_last: self.is_last,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            id: proto.id,
            branch: optional(proto.branch)?,
            end: number(proto.end)?,
            streams: Vec::from_proto(proto.streams)?,
            rest: optional(proto.meta)?,
            is_last: proto.is_last,
        })
    }
}

impl Wire for Config {
    type Proto = proto::Configuration;

    fn into_proto(self) -> Self::Proto {
        proto::Configuration {
            ballot: Some(self.number.into_proto()),
            root: Some(self.root.into_proto()),
            replicas: self.replicas.into_proto(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let config = Self {
            number: required(proto.ballot)?,
            root: required(proto.root)?,
            replicas: Vec::from_proto(proto.replicas)?,
        };
        ensure(
            config.number.round > 0 && config.root.round > 0,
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
