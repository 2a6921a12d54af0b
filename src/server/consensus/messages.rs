//! The calls between nodes as types, and the conversions of `consensus.proto`. They are not in
//! `wire`, because they have openraft's types.

use std::sync::Arc;

use openraft::EntryPayload;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};

use super::raft_types::{
    Entry, LogId, Payload, Types, Vote, electorate, log_id, membership, position,
};
use crate::base::id::Generation;
use crate::cluster::map::founding::{Answer, LogPosition, MapSnapshot, Question};
use crate::cluster::map::voters::{Electorate, Voter};
use crate::cluster::map::{Holder, MapId, Record, Token};
use crate::protocol::wire::field::{at_most, ensure, number, optional, required};
use crate::protocol::wire::proto::map::{self as proto, entry, reply, request};
use crate::protocol::wire::{Wire, WireError};

/// Maximum number of records in one call.
pub(super) const RECORDS_MAX: usize = 64;

/// A call from one node to another.
#[derive(Debug, Clone)]
pub(super) enum Request {
    Founding(Question),
    /// To the coordinator of a generation.
    RenewLease(MapId, LeaseRequest),
    Submit(MapId, Vec<Record>),
    Raft {
        map: MapId,
        voter: Voter,
        call: RaftCall,
    },
}

/// A process asks the coordinator for the log and for a lease.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LeaseRequest {
    pub voter: Voter,
    pub process: Generation,
    pub token: Token,
    /// `None` until the process has joined.
    pub holder: Option<Holder>,
    /// It is leaving for good, and gives up its vote.
    pub resigns: bool,
    /// See [`super::instance::RaftInstance::is_temporary`].
    pub is_temporary: bool,
}

/// A call of Raft itself.
#[derive(Debug, Clone)]
pub(super) enum RaftCall {
    Append(AppendEntriesRequest<Types>),
    Campaign(VoteRequest<Types>),
    PreVote(VoteRequest<Types>),
    Install(Vote, MapSnapshot),
    Transfer(TransferLeaderRequest<Types>),
}

/// The answer to a [`Request`].
#[derive(Debug, Clone)]
pub(super) enum Reply {
    Founding(Answer),
    /// The coordinator has heard from a majority since the request came.
    Lease {
        has_lease: bool,
    },
    /// The request was received. Its result shows in the map, or in an election.
    Taken,
    Appended(AppendResult<Types>),
    Voted(VoteResponse<Types>),
    Installed(Vote),
}

impl Wire for LogId {
    type Proto = proto::LogPosition;

    fn into_proto(self) -> Self::Proto {
        position(self).into_proto()
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        LogPosition::from_proto(proto).map(log_id)
    }
}

impl Wire for Vote {
    type Proto = proto::Vote;

    fn into_proto(self) -> Self::Proto {
        proto::Vote {
            term: self.leader_id.term,
            leader: Some(self.leader_id.node_id.into_proto()),
            is_committed: self.committed,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let mut vote = Self::new(number(proto.term)?, required(proto.leader)?);
        vote.committed = proto.is_committed;
        Ok(vote)
    }
}

impl Wire for Entry {
    type Proto = proto::Entry;

    fn into_proto(self) -> Self::Proto {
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
            position: Some(self.log_id.into_proto()),
            kind: Some(kind),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let payload = match proto.kind.ok_or(WireError::UnknownKind("entry"))? {
            entry::Kind::Blank(proto::Empty {}) => EntryPayload::Blank,
            entry::Kind::Record(record) => {
                EntryPayload::Normal(Payload(Arc::new(Record::from_proto(record)?)))
            }
            entry::Kind::Electorate(electorate) => {
                EntryPayload::Membership(membership(&Electorate::from_proto(electorate)?))
            }
        };
        let log_id = required(proto.position)?;
        Ok(Self { log_id, payload })
    }
}

impl Wire for AppendEntriesRequest<Types> {
    type Proto = request::Append;

    fn into_proto(self) -> Self::Proto {
        request::Append {
            vote: Some(self.vote.into_proto()),
            previous: self.prev_log_id.map(Wire::into_proto),
            entries: self.entries.into_proto(),
            committed: self.leader_commit.map(Wire::into_proto),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let append = Self {
            vote: required(proto.vote)?,
            prev_log_id: optional(proto.previous)?,
            entries: at_most(RECORDS_MAX, proto.entries)?,
            leader_commit: optional(proto.committed)?,
        };
        // Raft assumes that a leader's entries are in order and not from a later term, so check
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

impl Wire for VoteRequest<Types> {
    type Proto = request::Campaign;

    fn into_proto(self) -> Self::Proto {
        request::Campaign {
            vote: Some(self.vote.into_proto()),
            last: self.last_log_id.map(Wire::into_proto),
            transfer_from: self.leadership_transfer_from.map(Wire::into_proto),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            vote: required(proto.vote)?,
            last_log_id: optional(proto.last)?,
            leadership_transfer_from: optional(proto.transfer_from)?,
        })
    }
}

impl RaftCall {
    fn into_kind(self) -> request::Kind {
        use request::Kind;
        match self {
            Self::Append(append) => Kind::Append(append.into_proto()),
            Self::Campaign(campaign) => Kind::Campaign(campaign.into_proto()),
            Self::PreVote(campaign) => Kind::PreVote(campaign.into_proto()),
            Self::Install(vote, snapshot) => Kind::Install(request::Install {
                vote: Some(vote.into_proto()),
                snapshot: Some(snapshot.into_proto()),
            }),
            Self::Transfer(transfer) => Kind::Transfer(request::Transfer {
                from: Some(transfer.from_leader().clone().into_proto()),
                to: Some(transfer.to_node_id().clone().into_proto()),
                last: transfer.last_log_id().cloned().map(Wire::into_proto),
            }),
        }
    }
}

impl Wire for LeaseRequest {
    type Proto = request::Attend;

    fn into_proto(self) -> Self::Proto {
        request::Attend {
            voter: Some(self.voter.into_proto()),
            process: self.process.0,
            token: self.token.0,
            holder: self.holder.map(|holder| holder.0),
            resigns: self.resigns,
            is_temporary: self.is_temporary,
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            voter: required(proto.voter)?,
            process: Generation(number(proto.process)?),
            token: Token(proto.token),
            holder: proto.holder.map(Holder),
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
            Self::Founding(question) => (None, None, Kind::Founding(question.into_proto())),
            Self::RenewLease(map, lease_request) => {
                (Some(map), None, Kind::Attend(lease_request.into_proto()))
            }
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
            Kind::Founding(question) => return Question::from_proto(question).map(Self::Founding),
            Kind::Attend(attend) => {
                return Ok(Self::RenewLease(map?, LeaseRequest::from_proto(attend)?));
            }
            Kind::Submit(submit) => {
                return Ok(Self::Submit(map?, at_most(RECORDS_MAX, submit.records)?));
            }
            Kind::Append(append) => RaftCall::Append(Wire::from_proto(append)?),
            Kind::Campaign(campaign) => RaftCall::Campaign(Wire::from_proto(campaign)?),
            Kind::PreVote(campaign) => RaftCall::PreVote(Wire::from_proto(campaign)?),
            Kind::Install(install) => {
                let snapshot: MapSnapshot = required(install.snapshot)?;
                ensure(snapshot.map.stamp.map == map?, "snapshot")?;
                RaftCall::Install(required(install.vote)?, snapshot)
            }
            Kind::Transfer(transfer) => RaftCall::Transfer(TransferLeaderRequest::new(
                required(transfer.from)?,
                required(transfer.to)?,
                optional(transfer.last)?,
            )),
        };
        let (map, voter) = (map?, required(proto.voter)?);
        Ok(Self::Raft { map, voter, call })
    }
}

impl Wire for AppendResult<Types> {
    type Proto = reply::Appended;

    fn into_proto(self) -> Self::Proto {
        let mut proto = reply::Appended::default();
        match self {
            Ok(matched) => proto.matched = matched.map(Wire::into_proto),
            Err(AppendError::Conflict { log_id, .. }) => proto.conflict = Some(log_id.into_proto()),
            Err(AppendError::HigherVote(vote)) => proto.higher_vote = Some(vote.into_proto()),
        }
        proto
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let (conflict, higher_vote) = (optional(proto.conflict)?, optional(proto.higher_vote)?);
        match (optional(proto.matched)?, conflict, higher_vote) {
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
            Self::Founding(answer) => Kind::Founding(answer.into_proto()),
            Self::Lease { has_lease } => Kind::Attended(has_lease),
            Self::Taken => Kind::Taken(proto::Empty {}),
            Self::Appended(result) => Kind::Appended(result.into_proto()),
            Self::Voted(voted) => Kind::Voted(reply::Voted {
                vote: Some(voted.vote.into_proto()),
                is_granted: voted.vote_granted,
                last: voted.last_log_id.map(Wire::into_proto),
            }),
            Self::Installed(vote) => Kind::Installed(vote.into_proto()),
        };
        proto::Reply { kind: Some(kind) }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        use reply::Kind;
        Ok(match proto.kind.ok_or(WireError::UnknownKind("reply"))? {
            Kind::Founding(answer) => Self::Founding(Answer::from_proto(answer)?),
            Kind::Attended(has_lease) => Self::Lease { has_lease },
            Kind::Taken(proto::Empty {}) => Self::Taken,
            Kind::Appended(result) => Self::Appended(Wire::from_proto(result)?),
            Kind::Voted(voted) => Self::Voted(VoteResponse {
                vote: required(voted.vote)?,
                vote_granted: voted.is_granted,
                last_log_id: optional(voted.last)?,
            }),
            Kind::Installed(vote) => Self::Installed(Vote::from_proto(vote)?),
        })
    }
}
