//! The messages of the bootstrap protocol, and the state that it persists.

use std::sync::Arc;

use ringpost_base::id::Generation;
use ringpost_common::rpc::are_safe;
use serde::{Deserialize, Serialize};

use super::lineage::Lineage;
use crate::voters::{Electorate, Voter};
use crate::{DirectoryToken, MapId, PartitionMap, TOKENS_MAX};

/// Identifies a Raft log entry. Of two logs, the one with the greater last position is more up to
/// date.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    pub term: u64,
    pub leader: Voter,
    pub index: u64,
}

/// A log position, together with the Raft membership in effect at that position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    pub position: LogPosition,
    pub electorate: Arc<Electorate>,
}

impl Head {
    /// Returns true if a decoded value is within bounds.
    fn is_valid(&self) -> bool {
        are_safe(&[self.position.term, self.position.index])
            && self.position.leader.is_valid()
            && self.electorate.is_valid()
    }
}

/// The state that results from applying a log up to some position.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapSnapshot {
    pub head: Head,
    pub map: Arc<PartitionMap>,
}

impl MapSnapshot {
    /// Returns true if a decoded value is within bounds.
    pub fn is_valid(&self) -> bool {
        self.head.is_valid() && self.map.is_valid()
    }
}

/// A Paxos ballot: one attempt to bootstrap the next generation. Higher ballots preempt lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ballot {
    pub round: u64,
    /// A random tiebreaker. It becomes the generation's name if this ballot proposes a new plan.
    pub name: u64,
}

impl Ballot {
    /// Returns true if a decoded value is within bounds.
    fn is_valid(self) -> bool {
        are_safe(&[self.round])
    }
}

/// The value that a ballot decides: a new generation's lineage, initial map and voters.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub lineage: Lineage,
    pub first: MapSnapshot,
}

/// A plan, and the ballot that proposed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    pub ballot: Ballot,
    pub plan: Arc<Plan>,
}

impl Proposal {
    /// Returns true if a decoded value is within bounds and consistent.
    fn is_valid(&self) -> bool {
        let Plan { lineage, first } = &*self.plan;
        self.ballot.is_valid()
            && lineage.is_valid()
            && first.is_valid()
            && first.map.stamp.map == lineage.id
    }
}

/// A node's persistent state as a Paxos acceptor. It must be synced to disk before the node sends
/// any response that depends on it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptorState {
    pub voter: Voter,
    /// The node's current generation. Ballots decide its successor.
    pub lineage: Option<Lineage>,
    /// The highest ballot promised. After any promise, this voter never votes in its current
    /// generation again.
    pub promised: Option<Ballot>,
    pub accepted: Option<Proposal>,
}

impl AcceptorState {
    /// Returns true if a decoded value is within bounds and consistent.
    pub fn is_valid(&self) -> bool {
        self.voter.is_valid()
            && self.lineage.iter().all(Lineage::is_valid)
            && self.promised.is_none_or(Ballot::is_valid)
            && self.accepted.iter().all(Proposal::is_valid)
    }
}

/// A node's description of its own bootstrap state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub struct Report {
    pub voter: Voter,
    /// The gossip generation of the node's process.
    pub process: Generation,
    /// The tokens in the node's data directory. Empty for a diskless node.
    pub tokens: Vec<DirectoryToken>,
    pub map: Option<KnownMap>,
    pub promised: Option<Ballot>,
    /// Whether the node is the coordinator and was recently acknowledged by a quorum.
    pub is_coordinator: bool,
    /// Whether a coordinator recently confirmed its quorum to the node.
    pub has_coordinator: bool,
    /// Whether the node has had no coordinator for longer than an election or a restart would
    /// explain.
    pub is_stalled: bool,
    /// Whether the node has no map and is still waiting for its own seeds or for `--min-members`.
    pub awaits_nodes: bool,
}

impl Report {
    /// Returns the node's current generation, if it has a map.
    pub fn map_id(&self) -> Option<MapId> {
        self.map.as_ref().map(|map| map.lineage.id)
    }

    /// Returns true if a decoded value is within bounds.
    fn is_valid(&self) -> bool {
        let is_valid_map = |map: &KnownMap| map.lineage.is_valid() && map.head.is_valid();
        self.voter.is_valid()
            && are_safe(&[self.process.0])
            && self.tokens.len() <= TOKENS_MAX
            && self.map.iter().all(is_valid_map)
            && self.promised.is_none_or(Ballot::is_valid)
    }
}

/// A node's current generation, and the end of its log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownMap {
    pub lineage: Lineage,
    pub head: Head,
}

/// A bootstrap request. Both the request and its response can be lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BootstrapRequest {
    /// Exchanges reports: the receiver responds with its own.
    Hello(Report),
    /// Requests the receiver's committed map, which the sender intends to adopt.
    Fetch,
    /// Paxos phase 1. The receiver promises `ballot` only if its current generation is `parent`,
    /// where `None` means that it has no map.
    Prepare {
        parent: Option<MapId>,
        ballot: Ballot,
    },
    /// Paxos phase 2.
    Accept(Proposal),
    /// Starts the new generation. Sent once every node that promised the ballot has accepted its
    /// plan.
    Start(Ballot),
}

impl BootstrapRequest {
    /// Returns true if a decoded value is within bounds and consistent.
    pub fn is_valid(&self) -> bool {
        match self {
            Self::Hello(report) => report.is_valid(),
            Self::Fetch => true,
            Self::Prepare { ballot, .. } | Self::Start(ballot) => ballot.is_valid(),
            Self::Accept(proposal) => proposal.is_valid(),
        }
    }
}

/// The response to a [`BootstrapRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BootstrapResponse {
    /// The response to `Hello`. It also rejects any other request, in which case the report shows
    /// why.
    Report(Report),
    /// The response to `Fetch`, with as much of the map as the responder knows to be committed.
    Map {
        report: Report,
        committed: MapSnapshot,
    },
    Promise(Promise),
    Accepted(Ballot),
    Started(Ballot),
}

impl BootstrapResponse {
    /// Returns true if a decoded value is within bounds and consistent.
    pub fn is_valid(&self) -> bool {
        match self {
            Self::Report(report) => report.is_valid(),
            Self::Map { report, committed } => {
                report.is_valid()
                    && committed.is_valid()
                    && report.map_id() == Some(committed.map.stamp.map)
            }
            Self::Promise(promise) => promise.is_valid(),
            Self::Accepted(ballot) | Self::Started(ballot) => ballot.is_valid(),
        }
    }
}

/// A node's promise to accept no lower ballot, and to stop voting in its current generation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promise {
    pub ballot: Ballot,
    pub voter: Voter,
    pub process: Generation,
    /// The tokens in the node's data directory. Empty for a diskless node.
    pub tokens: Vec<DirectoryToken>,
    /// The state after the node's entire log, including records that may not be committed.
    pub log: Option<MapSnapshot>,
    pub accepted: Option<Proposal>,
}

impl Promise {
    /// Returns true if a decoded value is within bounds and consistent.
    fn is_valid(&self) -> bool {
        self.ballot.is_valid()
            && self.voter.is_valid()
            && are_safe(&[self.process.0])
            && self.tokens.len() <= TOKENS_MAX
            && self.log.iter().all(MapSnapshot::is_valid)
            && self.accepted.iter().all(Proposal::is_valid)
    }
}
