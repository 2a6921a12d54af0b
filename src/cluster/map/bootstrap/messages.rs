//! What nodes ask and tell each other to find a map or to found one, and what they keep of it on
//! disk.

use std::sync::Arc;

use ringpost_base::id::Generation;

use super::lineage::Lineage;
use crate::map::voters::{Electorate, Voter};
use crate::map::{DirectoryToken, MapId, PartitionMap};

/// Names an entry of Raft's log. Of two logs, the one whose last position is greater is the better
/// one.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    pub term: u64,
    pub leader: Voter,
    pub index: u64,
}

/// A position of the log, and the voters there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Head {
    pub position: LogPosition,
    pub electorate: Arc<Electorate>,
}

/// All that a log says up to one position.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MapSnapshot {
    pub head: Head,
    pub map: Arc<PartitionMap>,
}

/// An attempt to found the next generation. The higher ballot wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ballot {
    pub round: u64,
    /// A random number. It becomes the generation's name if this ballot makes a new plan.
    pub name: u64,
}

/// What a ballot decides: how a generation begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    pub lineage: Lineage,
    pub first: MapSnapshot,
}

/// A plan, and the ballot that has proposed it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposed {
    pub ballot: Ballot,
    pub plan: Arc<Plan>,
}

/// The persistent state of a voter in the founding. It must be on disk before the node sends an
/// answer that depends on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pledge {
    pub voter: Voter,
    /// The generation that the node knows. Its ballots are about the next one.
    pub lineage: Option<Lineage>,
    /// The highest ballot that it has promised. After any promise the node no longer votes in its
    /// generation.
    pub promised: Option<Ballot>,
    pub accepted: Option<Proposed>,
}

/// What a node says about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub struct Report {
    pub voter: Voter,
    /// The start of the process, as gossip has it.
    pub process: Generation,
    /// The tokens of its data directory. Empty without one.
    pub tokens: Vec<DirectoryToken>,
    pub map: Option<KnownMap>,
    pub promised: Option<Ballot>,
    /// It is the coordinator, and has lately heard from a majority.
    pub leads: bool,
    /// A coordinator has lately confirmed to it that it has a majority.
    pub has_coordinator: bool,
    /// No coordinator has confirmed that for longer than an election or a restart takes.
    pub is_stalled: bool,
    /// It has no map, and still lacks some of its own seeds or of its `--min-members`.
    pub awaits_nodes: bool,
}

impl Report {
    /// Returns the generation that the node knows.
    pub fn map_id(&self) -> Option<MapId> {
        self.map.as_ref().map(|map| map.lineage.id)
    }
}

/// The generation that a node knows, and the end of its log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownMap {
    pub lineage: Lineage,
    pub head: Head,
}

/// A request to a node. It may get lost, and so may its answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Question {
    /// The sender's report, which is answered by the receiver's.
    Hello(Report),
    /// The sender wants to take the receiver's map.
    Fetch,
    /// Asks for a promise. Only a node that knows the generation `parent`, or none without one,
    /// gives it.
    Prepare {
        parent: Option<MapId>,
        ballot: Ballot,
    },
    Accept(Proposed),
    /// All who have promised this ballot have accepted its plan.
    Begin(Ballot),
}

/// The answer to a [`Question`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer {
    /// Also the refusal of any other question: the report says why.
    Report(Report),
    /// What is committed of the sender's map, as far as it knows.
    Map {
        report: Report,
        committed: MapSnapshot,
    },
    Promise(Promise),
    Accepted(Ballot),
    Begun(Ballot),
}

/// A node's promise to accept no lower ballot, and to vote no more in its generation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Promise {
    pub ballot: Ballot,
    pub voter: Voter,
    pub process: Generation,
    /// The tokens of its data directory. Empty without one.
    pub tokens: Vec<DirectoryToken>,
    /// Its whole log, with the records that are not known to be committed.
    pub log: Option<MapSnapshot>,
    pub accepted: Option<Proposed>,
}
