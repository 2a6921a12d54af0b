//! The messages that nodes exchange about one partition, and the configuration that they agree on.

use crate::store::{Ballot, Branch, Chunk, Offset, Operation, Process, ResumePoint};

/// A node that follows the owner, and whose acknowledgements count for commits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Replica {
    pub node: Process,
    /// True if the replica also has all earlier operations, and may take over.
    pub is_complete: bool,
}

/// The owner of a partition and its replicas. The owner is part of the ballot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Configuration {
    /// Orders configurations. Every change takes a higher ballot.
    pub ballot: Ballot,
    /// Epoch in which this partition began empty.
    pub root: Ballot,
    /// Replicas, without the owner.
    pub replicas: Vec<Replica>,
}

impl Configuration {
    /// Returns true if `node` has everything that was committed under this configuration.
    pub fn includes(&self, node: Process) -> bool {
        self.ballot.owner == node || self.replicas.iter().any(|replica| replica.node == node)
    }

    /// Returns true if `node` is the owner or a complete replica.
    pub(super) fn is_complete_at(&self, node: Process) -> bool {
        let mut replicas = self.replicas.iter();
        self.ballot.owner == node || replicas.any(|it| it.node == node && it.is_complete)
    }

    /// Like [`Self::includes`], also for a process that has brought back the copy of an earlier one from its disk.
    pub(super) fn covers(&self, node: Process, branch: &Branch) -> bool {
        let last = branch.history.0.last();
        let is_of_owner = last.is_some_and(|epoch| epoch.id.owner == self.ballot.owner);
        let mut members = self.replicas.iter().map(|replica| replica.node);
        let is_back = self.ballot.owner.id == node.id || members.any(|it| it.id == node.id);
        self.includes(node) || (is_of_owner && is_back)
    }

    /// Returns true if this owner goes on when it meets the other one. The older root wins, so that a node that was cut
    /// off and began empty never replaces a partition that has a past.
    pub(super) fn beats(&self, other: &Self) -> bool {
        self.root < other.root || (self.root == other.root && self.ballot > other.ballot)
    }
}

/// A member's description of its copies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// Highest promised ballot. The member acknowledges nothing under a lower one.
    pub promised: Ballot,
    /// Newest configuration that the member knows.
    pub newest: Option<Configuration>,
    /// Branch of the member's copy, if it has one.
    pub branch: Option<Branch>,
    /// True if the member has operations that the receiver lacks. The receiver fetches them, and asks again.
    pub has_more: bool,
    /// True if the member refuses a message that does not fit its copy. The owner has to start again with this replica.
    pub is_refusal: bool,
}

/// Messages between nodes about one partition. `known` has the branches of which the sender has the messages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaMessage {
    /// Announces the owner, until every live member has answered. Other nodes pass it on, without `known`.
    Owner {
        config: Configuration,
        known: Vec<Branch>,
    },
    /// Asks for permission to take over. The receiver seals its copy, unless it follows a live owner.
    Prepare {
        /// Ballot under which the candidate wants to open the partition.
        ballot: Ballot,
        /// Newest configuration that the candidate knows. So the receiver follows no owner that has handed over.
        newest: Option<Configuration>,
        known: Vec<Branch>,
    },
    /// Answers `Owner` and `Prepare`, or refuses a message that does not fit.
    Report(Report),
    /// Requests the next chunk of the copies that the sender lacks.
    Fetch {
        /// Distinguishes the requests of the sender.
        id: u32,
        /// Branches that the sender has, in its first request; empty in all others. The first branch is that of the
        /// copy which gets the chunks: only streams that changed after it are needed.
        known: Vec<Branch>,
        /// In the first request of a replica: what its copy has kept from an earlier transfer.
        resume: Option<ResumePoint>,
    },
    /// Answers `Fetch`.
    Snapshot(Box<SnapshotChunk>),
    /// Makes the receiver a replica, unless it has operations that the owner lacks. It gets all later operations.
    Follow {
        /// The owner's ballot. Each `Follow` has a higher round.
        ballot: Ballot,
        /// Branches that the owner's copy has. The first one is its own history.
        known: Vec<Branch>,
        /// Last operation up to which the replica's copy agrees with the owner's.
        whole: Offset,
        /// A copy without the operations up to here has missed marks that the owner has forgotten.
        forgotten: Offset,
    },
    /// Replicates the next operations.
    Append {
        /// Round of the `Follow` that started this replica.
        attempt: u32,
        /// Offset of the first one.
        offset: Offset,
        operations: Vec<Operation>,
    },
    /// Acknowledges everything up to `offset` that was sent since `Follow`.
    Acked {
        /// Round of the `Follow` that started this replica, so that late acknowledgements of earlier ones are ignored.
        attempt: u32,
        /// Last operation of the replica's copy.
        offset: Offset,
        /// True if the copy has just become complete.
        is_complete: bool,
    },
    /// Asks a replica to write its copy to disk now, because the operation at `offset` must survive a power failure.
    Flush { attempt: u32, offset: Offset },
    /// Answers `Flush`, with its fields.
    Flushed { attempt: u32, offset: Offset },
    /// Tells the receiver to delete its copy, unless it has operations that the owner lacks.
    Remove { ballot: Ballot, known: Vec<Branch> },
}

impl ReplicaMessage {
    /// Returns true if the receiver no longer waits for the answer to its `Fetch`, if it has sent one.
    pub fn answers_fetch(&self) -> bool {
        matches!(
            self,
            Self::Snapshot(_)
                | Self::Report(Report {
                    is_refusal: true,
                    ..
                })
        )
    }

    /// Returns the approximate size in memory and on the wire, in bytes.
    pub fn size(&self) -> usize {
        const FIXED: usize = 64;
        let content = match self {
            Self::Append { operations, .. } => operations.iter().map(Operation::size).sum(),
            Self::Snapshot(chunk) => chunk.content.size(),
            _ => 0,
        };
        FIXED + content
    }
}

/// A chunk of a node's copies.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SnapshotChunk {
    /// The request that this chunk answers.
    pub id: u32,
    /// Branch of the copy that begins with this chunk, if one does.
    pub branch: Option<Branch>,
    /// Last operation of the copy at this moment.
    pub end: Offset,
    /// The next part of what the receiver lacks.
    pub content: Chunk,
    /// True if this chunk ends the last of the copies.
    pub is_last: bool,
}
