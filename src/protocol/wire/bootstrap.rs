//! Conversions for `bootstrap.proto`: discovering an existing partition map or bootstrapping a new
//! one.

use std::collections::BTreeSet;
use std::sync::Arc;

use ringpost_base::id::{Generation, NodeId};
use ringpost_cluster::map::bootstrap::{
    ANCESTORS_MAX, AcceptorState, Ballot, BootstrapRequest, BootstrapResponse, Head, KnownMap,
    Lineage, LogPosition, MapSnapshot, Plan, Promise, Proposal, Report,
};
use ringpost_cluster::map::voters::{Electorate, VOTERS_MAX, Voter};
use ringpost_cluster::map::{MEMBERS_MAX, TOKENS_MAX};

use super::field::{at_most, ensure, number, optional, required};
use super::proto::map as proto;
use super::proto::map::{bootstrap_request, bootstrap_response};
use super::{Wire, WireError};

/// Maximum number of sets of voters. During a change of voters there are two (Raft's joint
/// consensus).
const SETS_MAX: usize = 8;

impl Wire for Voter {
    type Proto = proto::Voter;

    fn into_proto(self) -> Self::Proto {
        proto::Voter {
            node: self.node.into_proto(),
            since: self.since.0,
            tag: self.tag,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            node: NodeId::from_proto(proto.node)?,
            since: Generation(number(proto.since)?),
            tag: proto.tag,
        })
    }
}

impl Wire for BTreeSet<Voter> {
    type Proto = proto::electorate::Set;

    fn into_proto(self) -> Self::Proto {
        let voters = self.into_iter().map(Wire::into_proto).collect();
        proto::electorate::Set { voters }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        ensure(!proto.voters.is_empty(), "voter set")?;
        let voters: Vec<Voter> = at_most(VOTERS_MAX, proto.voters)?;
        Ok(voters.into_iter().collect())
    }
}

impl Wire for Electorate {
    type Proto = proto::Electorate;

    fn into_proto(self) -> Self::Proto {
        proto::Electorate {
            sets: self.sets.into_proto(),
            learners: self.learners.into_iter().map(Wire::into_proto).collect(),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let learners: Vec<Voter> = at_most(2 * MEMBERS_MAX, proto.learners)?;
        let electorate = Self {
            sets: at_most(SETS_MAX, proto.sets)?,
            learners: learners.into_iter().collect(),
        };
        let is_both = electorate
            .voters()
            .any(|voter| electorate.learners.contains(voter));
        ensure(!electorate.sets.is_empty() && !is_both, "electorate")?;
        Ok(electorate)
    }
}

impl Wire for LogPosition {
    type Proto = proto::LogPosition;

    fn into_proto(self) -> Self::Proto {
        proto::LogPosition {
            term: self.term,
            leader: Some(self.leader.into_proto()),
            index: self.index,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            term: number(proto.term)?,
            leader: required(proto.leader)?,
            index: number(proto.index)?,
        })
    }
}

impl Wire for Head {
    type Proto = proto::Head;

    fn into_proto(self) -> Self::Proto {
        proto::Head {
            position: Some(self.position.into_proto()),
            electorate: Some(Arc::unwrap_or_clone(self.electorate).into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            position: required(proto.position)?,
            electorate: Arc::new(required(proto.electorate)?),
        })
    }
}

impl Wire for MapSnapshot {
    type Proto = proto::MapSnapshot;

    fn into_proto(self) -> Self::Proto {
        proto::MapSnapshot {
            head: Some(self.head.into_proto()),
            map: Some(Arc::unwrap_or_clone(self.map).into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            head: required(proto.head)?,
            map: Arc::new(required(proto.map)?),
        })
    }
}

impl Wire for Lineage {
    type Proto = proto::Lineage;

    fn into_proto(self) -> Self::Proto {
        proto::Lineage {
            id: Some(self.id.into_proto()),
            ancestors: self.ancestors.into_proto(),
            is_exact: self.is_exact,
            cluster: self.cluster,
            created_by: self.created_by.into_proto(),
            created_ms: self.created_ms,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            id: required(proto.id)?,
            ancestors: at_most(ANCESTORS_MAX, proto.ancestors)?,
            is_exact: proto.is_exact,
            cluster: proto.cluster,
            created_by: NodeId::from_proto(proto.created_by)?,
            created_ms: number(proto.created_ms)?,
        })
    }
}

impl Wire for Ballot {
    type Proto = proto::Ballot;

    fn into_proto(self) -> Self::Proto {
        let Self { round, name } = self;
        proto::Ballot { round, name }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let round = number(proto.round)?;
        let name = proto.name;
        Ok(Self { round, name })
    }
}

impl Wire for Proposal {
    type Proto = proto::Proposal;

    fn into_proto(self) -> Self::Proto {
        let Plan { lineage, first } = Arc::unwrap_or_clone(self.plan);
        proto::Proposal {
            ballot: Some(self.ballot.into_proto()),
            lineage: Some(lineage.into_proto()),
            first: Some(first.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let plan = Plan {
            lineage: required(proto.lineage)?,
            first: required(proto.first)?,
        };
        ensure(plan.first.map.stamp.map == plan.lineage.id, "plan")?;
        Ok(Self {
            ballot: required(proto.ballot)?,
            plan: Arc::new(plan),
        })
    }
}

impl Wire for AcceptorState {
    type Proto = proto::AcceptorState;

    fn into_proto(self) -> Self::Proto {
        proto::AcceptorState {
            voter: Some(self.voter.into_proto()),
            lineage: self.lineage.map(Wire::into_proto),
            promised: self.promised.map(Wire::into_proto),
            accepted: self.accepted.map(Wire::into_proto),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            voter: required(proto.voter)?,
            lineage: optional(proto.lineage)?,
            promised: optional(proto.promised)?,
            accepted: optional(proto.accepted)?,
        })
    }
}

impl Wire for Report {
    type Proto = proto::Report;

    fn into_proto(self) -> Self::Proto {
        let (lineage, head) = self.map.map(|map| (map.lineage, map.head)).unzip();
        proto::Report {
            voter: Some(self.voter.into_proto()),
            process: self.process.0,
            lineage: lineage.map(Wire::into_proto),
            head: head.map(Wire::into_proto),
            promised: self.promised.map(Wire::into_proto),
            is_coordinator: self.is_coordinator,
            has_coordinator: self.has_coordinator,
            is_stalled: self.is_stalled,
            tokens: self.tokens.into_proto(),
            awaits_nodes: self.awaits_nodes,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        ensure(proto.lineage.is_some() == proto.head.is_some(), "report")?;
        let map = optional(proto.lineage)?.zip(optional(proto.head)?);
        Ok(Self {
            voter: required(proto.voter)?,
            process: Generation(number(proto.process)?),
            map: map.map(|(lineage, head)| KnownMap { lineage, head }),
            promised: optional(proto.promised)?,
            is_coordinator: proto.is_coordinator,
            has_coordinator: proto.has_coordinator,
            is_stalled: proto.is_stalled,
            tokens: at_most(TOKENS_MAX, proto.tokens)?,
            awaits_nodes: proto.awaits_nodes,
        })
    }
}

impl Wire for BootstrapRequest {
    type Proto = proto::BootstrapRequest;

    fn into_proto(self) -> Self::Proto {
        use bootstrap_request::Kind;
        let kind = match self {
            Self::Hello(report) => Kind::Hello(report.into_proto()),
            Self::Fetch => Kind::Fetch(proto::Empty {}),
            Self::Prepare { parent, ballot } => Kind::Prepare(bootstrap_request::Prepare {
                parent: parent.map(Wire::into_proto),
                ballot: Some(ballot.into_proto()),
            }),
            Self::Accept(proposed) => Kind::Accept(proposed.into_proto()),
            Self::Start(ballot) => Kind::Start(ballot.into_proto()),
        };
        proto::BootstrapRequest { kind: Some(kind) }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        use bootstrap_request::Kind;
        Ok(
            match proto.kind.ok_or(WireError::UnknownKind("question"))? {
                Kind::Hello(report) => Self::Hello(Report::from_proto(report)?),
                Kind::Fetch(proto::Empty {}) => Self::Fetch,
                Kind::Prepare(prepare) => Self::Prepare {
                    parent: optional(prepare.parent)?,
                    ballot: required(prepare.ballot)?,
                },
                Kind::Accept(proposed) => Self::Accept(Proposal::from_proto(proposed)?),
                Kind::Start(ballot) => Self::Start(Ballot::from_proto(ballot)?),
            },
        )
    }
}

impl Wire for BootstrapResponse {
    type Proto = proto::BootstrapResponse;

    fn into_proto(self) -> Self::Proto {
        use bootstrap_response::Kind;
        let kind = match self {
            Self::Report(report) => Kind::Report(report.into_proto()),
            Self::Map { report, committed } => Kind::Map(bootstrap_response::Fetched {
                report: Some(report.into_proto()),
                committed: Some(committed.into_proto()),
            }),
            Self::Promise(promise) => Kind::Promise(bootstrap_response::Promise {
                ballot: Some(promise.ballot.into_proto()),
                voter: Some(promise.voter.into_proto()),
                process: promise.process.0,
                tokens: promise.tokens.into_proto(),
                log: promise.log.map(Wire::into_proto),
                accepted: promise.accepted.map(Wire::into_proto),
            }),
            Self::Accepted(ballot) => Kind::Accepted(ballot.into_proto()),
            Self::Started(ballot) => Kind::Started(ballot.into_proto()),
        };
        proto::BootstrapResponse { kind: Some(kind) }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        use bootstrap_response::Kind;
        Ok(match proto.kind.ok_or(WireError::UnknownKind("answer"))? {
            Kind::Report(report) => Self::Report(Report::from_proto(report)?),
            Kind::Map(fetched) => {
                let report: Report = required(fetched.report)?;
                let committed: MapSnapshot = required(fetched.committed)?;
                ensure(report.map_id() == Some(committed.map.stamp.map), "map")?;
                Self::Map { report, committed }
            }
            Kind::Promise(promise) => Self::Promise(Promise {
                ballot: required(promise.ballot)?,
                voter: required(promise.voter)?,
                process: Generation(number(promise.process)?),
                tokens: at_most(TOKENS_MAX, promise.tokens)?,
                log: optional(promise.log)?,
                accepted: optional(promise.accepted)?,
            }),
            Kind::Accepted(ballot) => Self::Accepted(Ballot::from_proto(ballot)?),
            Kind::Started(ballot) => Self::Started(Ballot::from_proto(ballot)?),
        })
    }
}
