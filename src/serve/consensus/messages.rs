//! The consensus RPCs, which are encoded as `MessagePack`. See [`ringpost_common::rpc`] for how to
//! extend them.

use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderRequest, VoteRequest,
    VoteResponse,
};
use ringpost_base::id::Generation;
use ringpost_common::rpc::{self, DecodeError, Portable, are_safe};
use ringpost_map::bootstrap::{BootstrapRequest, BootstrapResponse, MapSnapshot};
use ringpost_map::voters::Voter;
use ringpost_map::{Incarnation, MapId, Record, Token};
use ringpost_protocol::wire::proto::RawBytes;
use serde::{Deserialize, Serialize};

use super::raft_types::{Entry, LogId, Types, Vote, is_valid_entry, is_valid_id, is_valid_vote};

/// Maximum number of records in one RPC.
pub(super) const RECORDS_MAX: usize = 64;

/// A consensus request from one node to another.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Request {
    Bootstrap(BootstrapRequest),
    /// Sent to the coordinator of a generation.
    RenewLease(MapId, LeaseRequest),
    Submit(MapId, Vec<Record>),
    Raft {
        map: MapId,
        /// The addressee. A successor on the same node must not respond in its place.
        voter: Voter,
        call: RaftCall,
    },
}

/// Asks the coordinator for a lease, and to replicate the log to the sender.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum RaftCall {
    Append(AppendEntriesRequest<Types>),
    Campaign(VoteRequest<Types>),
    PreVote(VoteRequest<Types>),
    Install(Vote, MapSnapshot),
    Transfer(TransferLeaderRequest<Types>),
}

/// The reply to a [`Request`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Reply {
    Bootstrap(BootstrapResponse),
    /// A quorum has confirmed the coordinator since the request arrived.
    Lease {
        has_lease: bool,
    },
    /// The request was received. Its outcome is visible in the map or in an election.
    Ack,
    /// The append succeeded, and the logs match up to this entry.
    Appended(Option<LogId>),
    /// The append failed, because the receiver does not have this preceding entry.
    Conflict(LogId),
    /// The append failed, because the receiver has seen a later leader or candidate.
    HigherVote(Vote),
    Voted(VoteResponse<Types>),
    Installed(Vote),
}

/// Encodes a [`Request`] or [`Reply`] for gRPC.
pub(super) fn encode(message: &impl Portable) -> RawBytes {
    let data = rpc::encode(message).into();
    RawBytes { data }
}

impl Request {
    /// Decodes and validates a peer's request.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let request: Self = rpc::decode(bytes)?;
        let is_valid = match &request {
            Self::Bootstrap(request) => request.is_valid(),
            Self::RenewLease(_, lease) => lease.voter.is_valid() && are_safe(&[lease.process.0]),
            Self::Submit(_, records) => {
                records.len() <= RECORDS_MAX && records.iter().all(Record::is_valid)
            }
            Self::Raft { map, voter, call } => voter.is_valid() && call.is_valid(*map),
        };
        is_valid.then_some(request).ok_or(DecodeError)
    }
}

impl RaftCall {
    /// Returns true if a decoded call to generation `map` is within bounds and consistent.
    fn is_valid(&self, map: MapId) -> bool {
        match self {
            Self::Append(append) => is_valid_append(append),
            Self::Campaign(request) | Self::PreVote(request) => {
                is_valid_vote(&request.vote)
                    && request.last_log_id.iter().all(is_valid_id)
                    && request.leadership_transfer_from.iter().all(is_valid_vote)
            }
            Self::Install(vote, snapshot) => {
                is_valid_vote(vote) && snapshot.is_valid() && snapshot.map.stamp.map == map
            }
            Self::Transfer(transfer) => {
                is_valid_vote(transfer.from_leader())
                    && transfer.to_node_id().is_valid()
                    && transfer.last_log_id().is_none_or(is_valid_id)
            }
        }
    }
}

/// Raft assumes that entries come from an elected leader, are in order, and are not from a later
/// term.
fn is_valid_append(append: &AppendEntriesRequest<Types>) -> bool {
    let is_within_bounds = is_valid_vote(&append.vote)
        && append.prev_log_id.iter().all(is_valid_id)
        && append.leader_commit.iter().all(is_valid_id)
        && append.entries.len() <= RECORDS_MAX
        && append.entries.iter().all(is_valid_entry);
    if !is_within_bounds {
        return false;
    }
    let mut last = append.prev_log_id.as_ref();
    for Entry { log_id, .. } in &append.entries {
        if log_id.index != last.map_or(0, |last| last.index + 1) || last >= Some(log_id) {
            return false;
        }
        last = Some(log_id);
    }
    append.vote.committed && last.is_none_or(|last| last.leader_id <= append.vote.leader_id)
}

impl Reply {
    /// Converts the result of an append. The conflict hint is optional, and is dropped.
    pub fn appended(result: AppendResult<Types>) -> Self {
        match result {
            Ok(matched) => Self::Appended(matched),
            Err(AppendError::Conflict { log_id, .. }) => Self::Conflict(log_id),
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }

    /// Decodes and validates a peer's reply.
    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let reply: Self = rpc::decode(bytes)?;
        let is_valid = match &reply {
            Self::Bootstrap(response) => response.is_valid(),
            Self::Lease { .. } | Self::Ack => true,
            Self::Appended(matched) => matched.iter().all(is_valid_id),
            Self::Conflict(log_id) => is_valid_id(log_id),
            Self::HigherVote(vote) | Self::Installed(vote) => is_valid_vote(vote),
            Self::Voted(voted) => {
                is_valid_vote(&voted.vote) && voted.last_log_id.iter().all(is_valid_id)
            }
        };
        is_valid.then_some(reply).ok_or(DecodeError)
    }
}
