//! Consensus RPC types and their conversions to and from `consensus.proto`. They live here rather
//! than in `wire` because they contain openraft types.

use std::sync::Arc;

use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use ringpost_base::id::Generation;
use ringpost_cluster::map::bootstrap::{
    BootstrapRequest, BootstrapResponse, LogPosition, MapSnapshot,
};
use ringpost_cluster::map::voters::{Electorate, Voter};
use ringpost_cluster::map::{Incarnation, MapId, Record, Token};
use ringpost_protocol::wire::field::{at_most, ensure, number, required};
use ringpost_protocol::wire::proto::map::{self as proto, entry, reply, request};
use ringpost_protocol::wire::{Wire, WireError};

use super::raft_types::{
    Entry, LogId, Payload, Types, Vote, electorate, log_id, membership, position,
};

/// Maximum number of records in one RPC.
pub(super) const RECORDS_MAX: usize = 64;

/// A consensus request from one node to another.
#[derive(Debug, Clone)]
pub(super) enum Request {
    Bootstrap(BootstrapRequest),
    /// Sent to the coordinator of a generation.
    RenewLease(MapId, LeaseRequest),
    Submit(MapId, Vec<Record>),
    Raft {
        map: MapId,
        voter: Voter,
        call: RaftCall,
    },
}

/// Asks the coordinator for a lease, and to replicate the log to the sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LeaseRequest {
    pub voter: Voter,
    pub process: Generation,
    pub token: Token,
    /// `None` until the process has joined.
    pub incarnation: Option<Incarnation>,
    /// Whether the process is leaving permanently and resigning its vote.
    pub resigns: bool,
    /// See [`super::instance::RaftInstance::is_temporary`].
    pub is_temporary: bool,
}

/// An RPC of the Raft protocol itself.
#[derive(Debug, Clone)]
pub(super) enum RaftCall {
    Append(AppendEntriesRequest<Types>),
    Campaign(VoteRequest<Types>),
    PreVote(VoteRequest<Types>),
    Install(Vote, MapSnapshot),
    Transfer(TransferLeaderRequest<Types>),
}

/// The reply to a [`Request`].
#[derive(Debug, Clone)]
pub(super) enum Reply {
    Bootstrap(BootstrapResponse),
    /// A quorum has confirmed the coordinator since the request arrived.
    Lease {
        has_lease: bool,
    },
    /// The request was received. Its outcome is visible in the map or in an election.
    Ack,
    Appended(AppendResult<Types>),
    Voted(VoteResponse<Types>),
    Installed(Vote),
}

/// The equivalent of [`Wire`] for openraft's types, which cannot implement it because of the orphan
/// rule.
pub(super) trait RaftWire: Sized {
    type Proto;

    fn into_raft_proto(self) -> Self::Proto;

    fn from_raft_proto(proto: Self::Proto) -> Result<Self, WireError>;

    fn required(field: Option<Self::Proto>) -> Result<Self, WireError> {
        let missing = WireError::Missing(std::any::type_name::<Self::Proto>());
        Self::from_raft_proto(field.ok_or(missing)?)
    }

    fn optional(field: Option<Self::Proto>) -> Result<Option<Self>, WireError> {
        field.map(Self::from_raft_proto).transpose()
    }
}

impl RaftWire for LogId {
    type Proto = proto::LogPosition;

    fn into_raft_proto(self) -> Self::Proto {
        position(self).into_proto()
    }

    fn from_raft_proto(proto: Self::Proto) -> Result<Self, WireError> {
        LogPosition::from_proto(proto).map(log_id)
    }
}

impl RaftWire for Vote {
    type Proto = proto::Vote;

    fn into_raft_proto(self) -> Self::Proto {
        proto::Vote {
            term: self.leader_id.term,
            leader: Some(self.leader_id.node_id.into_proto()),
            is_committed: self.committed,
        }
    }

    fn from_raft_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let mut vote = Self::new(number(proto.term)?, required(proto.leader)?);
        vote.committed = proto.is_committed;
        Ok(vote)
    }
}

impl RaftWire for Entry {
    type Proto = proto::Entry;

    fn into_raft_proto(self) -> Self::Proto {
        let kind = match self.payload {
            EntryPayload::Blank => entry::Kind::Blank(proto::Empty {}),
            EntryPayload::Normal(Payload(record)) => {
                entry::Kind::Record(Arc::unwrap_or_clone(record).into_proto())
            }
            EntryPayload::Membership(membership) => {
                entry::Kind::Electorate(electorate(&membership).into_proto())
            }
        };
        proto::Entry {
            position: Some(self.log_id.into_raft_proto()),
            kind: Some(kind),
        }
    }

    fn from_raft_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let payload = match proto.kind.ok_or(WireError::UnknownKind("entry"))? {
            entry::Kind::Blank(proto::Empty {}) => EntryPayload::Blank,
            entry::Kind::Record(record) => {
                EntryPayload::Normal(Payload(Arc::new(Record::from_proto(record)?)))
            }
            entry::Kind::Electorate(electorate) => {
                EntryPayload::Membership(membership(&Electorate::from_proto(electorate)?))
            }
        };
        let log_id = RaftWire::required(proto.position)?;
        Ok(Self { log_id, payload })
    }
}

impl RaftWire for AppendEntriesRequest<Types> {
    type Proto = request::Append;

    fn into_raft_proto(self) -> Self::Proto {
        request::Append {
            vote: Some(self.vote.into_raft_proto()),
            previous: self.prev_log_id.map(RaftWire::into_raft_proto),
            entries: self
                .entries
                .into_iter()
                .map(RaftWire::into_raft_proto)
                .collect(),
            committed: self.leader_commit.map(RaftWire::into_raft_proto),
        }
    }

    fn from_raft_proto(proto: Self::Proto) -> Result<Self, WireError> {
        if proto.entries.len() > RECORDS_MAX {
            return Err(WireError::TooLong);
        }
        let entries = proto.entries.into_iter().map(Entry::from_raft_proto);
        let append = Self {
            vote: RaftWire::required(proto.vote)?,
            prev_log_id: RaftWire::optional(proto.previous)?,
            entries: entries.collect::<Result<_, _>>()?,
            leader_commit: RaftWire::optional(proto.committed)?,
        };
        // Raft assumes that a leader's entries are in order and not from a later term, so validate
        // that here.
        let mut last = append.prev_log_id.as_ref();
        for Entry { log_id, .. } in &append.entries {
            let follows = log_id.index == last.map_or(0, |last| last.index + 1);
            ensure(follows && last < Some(log_id), "order of entries")?;
            last = Some(log_id);
        }
        let is_earlier = last.is_none_or(|last| last.leader_id <= append.vote.leader_id);
        ensure(append.vote.committed && is_earlier, "leader")?;
        Ok(append)
    }
}

impl RaftWire for VoteRequest<Types> {
    type Proto = request::Campaign;

    fn into_raft_proto(self) -> Self::Proto {
        request::Campaign {
            vote: Some(self.vote.into_raft_proto()),
            last: self.last_log_id.map(RaftWire::into_raft_proto),
            transfer_from: self.leadership_transfer_from.map(RaftWire::into_raft_proto),
        }
    }

    fn from_raft_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            vote: RaftWire::required(proto.vote)?,
            last_log_id: RaftWire::optional(proto.last)?,
            leadership_transfer_from: RaftWire::optional(proto.transfer_from)?,
        })
    }
}

impl RaftCall {
    fn into_kind(self) -> request::Kind {
        use request::Kind;
        match self {
            Self::Append(append) => Kind::Append(append.into_raft_proto()),
            Self::Campaign(campaign) => Kind::Campaign(campaign.into_raft_proto()),
            Self::PreVote(campaign) => Kind::PreVote(campaign.into_raft_proto()),
            Self::Install(vote, snapshot) => Kind::Install(request::Install {
                vote: Some(vote.into_raft_proto()),
                snapshot: Some(snapshot.into_proto()),
            }),
            Self::Transfer(transfer) => Kind::Transfer(request::Transfer {
                from: Some(transfer.from_leader().clone().into_raft_proto()),
                to: Some(transfer.to_node_id().clone().into_proto()),
                last: transfer
                    .last_log_id()
                    .cloned()
                    .map(RaftWire::into_raft_proto),
            }),
        }
    }
}

impl Wire for LeaseRequest {
    type Proto = request::RenewLease;

    fn into_proto(self) -> Self::Proto {
        request::RenewLease {
            voter: Some(self.voter.into_proto()),
            process: self.process.0,
            token: self.token.0,
            incarnation: self.incarnation.map(|incarnation| incarnation.0),
            resigns: self.resigns,
            is_temporary: self.is_temporary,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            voter: required(proto.voter)?,
            process: Generation(number(proto.process)?),
            token: Token(proto.token),
            incarnation: proto.incarnation.map(Incarnation),
            resigns: proto.resigns,
            is_temporary: proto.is_temporary,
        })
    }
}

impl Wire for Request {
    type Proto = proto::Request;

    fn into_proto(self) -> Self::Proto {
        use request::Kind;
        let (map, voter, kind) = match self {
            Self::Bootstrap(message) => (None, None, Kind::Bootstrap(message.into_proto())),
            Self::RenewLease(map, lease_request) => (
                Some(map),
                None,
                Kind::RenewLease(lease_request.into_proto()),
            ),
            Self::Submit(map, records) => {
                let records = records.into_proto();
                (Some(map), None, Kind::Submit(request::Submit { records }))
            }
            Self::Raft { map, voter, call } => (Some(map), Some(voter), call.into_kind()),
        };
        proto::Request {
            map: map.map(Wire::into_proto),
            voter: voter.map(Wire::into_proto),
            kind: Some(kind),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        use request::Kind;
        let map = required(proto.map);
        let call = match proto.kind.ok_or(WireError::UnknownKind("request"))? {
            Kind::Bootstrap(message) => {
                return BootstrapRequest::from_proto(message).map(Self::Bootstrap);
            }
            Kind::RenewLease(renewal) => {
                return Ok(Self::RenewLease(map?, LeaseRequest::from_proto(renewal)?));
            }
            Kind::Submit(submit) => {
                return Ok(Self::Submit(map?, at_most(RECORDS_MAX, submit.records)?));
            }
            Kind::Append(append) => RaftCall::Append(RaftWire::from_raft_proto(append)?),
            Kind::Campaign(campaign) => RaftCall::Campaign(RaftWire::from_raft_proto(campaign)?),
            Kind::PreVote(campaign) => RaftCall::PreVote(RaftWire::from_raft_proto(campaign)?),
            Kind::Install(install) => {
                let snapshot: MapSnapshot = required(install.snapshot)?;
                ensure(snapshot.map.stamp.map == map?, "snapshot")?;
                RaftCall::Install(RaftWire::required(install.vote)?, snapshot)
            }
            Kind::Transfer(transfer) => RaftCall::Transfer(TransferLeaderRequest::new(
                RaftWire::required(transfer.from)?,
                required(transfer.to)?,
                RaftWire::optional(transfer.last)?,
            )),
        };
        let map = map?;
        let voter = required(proto.voter)?;
        Ok(Self::Raft { map, voter, call })
    }
}

impl RaftWire for AppendResult<Types> {
    type Proto = reply::Appended;

    fn into_raft_proto(self) -> Self::Proto {
        let mut proto = reply::Appended::default();
        match self {
            Ok(matched) => proto.matched = matched.map(RaftWire::into_raft_proto),
            Err(AppendError::Conflict { log_id, .. }) => {
                proto.conflict = Some(log_id.into_raft_proto());
            }
            Err(AppendError::HigherVote(vote)) => proto.higher_vote = Some(vote.into_raft_proto()),
        }
        proto
    }

    fn from_raft_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let conflict = RaftWire::optional(proto.conflict)?;
        let higher_vote = RaftWire::optional(proto.higher_vote)?;
        match (RaftWire::optional(proto.matched)?, conflict, higher_vote) {
            (matched, None, None) => Ok(Ok(matched)),
            (None, Some(log_id), None) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (None, None, Some(vote)) => Ok(Err(AppendError::HigherVote(vote))),
            _ => Err(WireError::Invalid("result of an append")),
        }
    }
}

impl Wire for Reply {
    type Proto = proto::Reply;

    fn into_proto(self) -> Self::Proto {
        use reply::Kind;
        let kind = match self {
            Self::Bootstrap(response) => Kind::Bootstrap(response.into_proto()),
            Self::Lease { has_lease } => Kind::HasLease(has_lease),
            Self::Ack => Kind::Ack(proto::Empty {}),
            Self::Appended(result) => Kind::Appended(result.into_raft_proto()),
            Self::Voted(voted) => Kind::Voted(reply::Voted {
                vote: Some(voted.vote.into_raft_proto()),
                is_granted: voted.vote_granted,
                last: voted.last_log_id.map(RaftWire::into_raft_proto),
            }),
            Self::Installed(vote) => Kind::Installed(vote.into_raft_proto()),
        };
        proto::Reply { kind: Some(kind) }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        use reply::Kind;
        Ok(match proto.kind.ok_or(WireError::UnknownKind("reply"))? {
            Kind::Bootstrap(response) => Self::Bootstrap(BootstrapResponse::from_proto(response)?),
            Kind::HasLease(has_lease) => Self::Lease { has_lease },
            Kind::Ack(proto::Empty {}) => Self::Ack,
            Kind::Appended(result) => Self::Appended(RaftWire::from_raft_proto(result)?),
            Kind::Voted(voted) => Self::Voted(VoteResponse {
                vote: RaftWire::required(voted.vote)?,
                vote_granted: voted.is_granted,
                last_log_id: RaftWire::optional(voted.last)?,
            }),
            Kind::Installed(vote) => Self::Installed(RaftWire::from_raft_proto(vote)?),
        })
    }
}
