//! The messages of the replication protocol. Each message concerns a single partition.

use ringpost_map::epoch::{EpochId, Offset};

use crate::history::{History, ReplicaExtent};
use crate::retained::RetainedOperation;
use crate::snapshot::TransferStart;
use crate::state_machine::{Chunk, Operation, StateMachine};

/// The sequence number of a [`FencingToken`]. All subsequent requests and responses carry it, so
/// that messages from an earlier attempt can be recognized and ignored.
pub type Attempt = u32;

pub type MessageOf<S> = ReplicaMessage<<S as StateMachine>::Operation, <S as StateMachine>::Chunk>;
pub(crate) type ReportOf<S> = Report<<S as StateMachine>::Operation>;

/// The token with which an owner starts an exchange with another node. A node accepts only a token
/// that is newer than all those it has seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FencingToken {
    /// The map generation that elected the owner. Epochs from different clusters are not
    /// comparable.
    pub map: u64,
    pub epoch: EpochId,
    /// Increases with each token that a process issues for this partition.
    pub attempt: Attempt,
}

/// What a node may do with a replica that is too far behind to apply the owner's next operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfBehind {
    /// Leave the replica unchanged because it is required (rule 6), and respond with a report.
    Reject,
    /// Leave a gap in the replica, and fetch what has changed.
    Backfill,
    /// Start a new replica, and keep the old one complete (rule 8). If the old replica has
    /// everything that the temporary replica lacks, it can catch up from that replica's operations.
    KeepFormer,
}

/// Tells the receiver to follow the owner, which sends it all operations after `start`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Follow<O> {
    pub token: FencingToken,
    /// The owner's history, which ends with its own epoch.
    pub history: History,
    pub start: Offset,
    /// The operations after `start` that belong to earlier epochs. The rest are sent in
    /// [`ReplicaMessage::Append`].
    pub earlier: Vec<RetainedOperation<O>>,
    /// The owner's [horizon](StateMachine::horizon). A replica that is not complete through it has
    /// missed deletions that snapshots no longer mention.
    pub horizon: Offset,
    pub if_behind: IfBehind,
}

/// A node's description of its replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report<O> {
    pub attempt: Attempt,
    /// `None` if the node has no replica.
    pub current: Option<ReplicaExtent>,
    /// The replica retains all of its operations after this offset.
    pub retained_from: Offset,
    /// The oldest of those that the requester lacks, up to about 256 KiB.
    pub operations: Vec<RetainedOperation<O>>,
    /// The former replica, which the node keeps until `current` is complete.
    pub former: Option<ReplicaExtent>,
}

impl<O> Report<O> {
    /// Returns the report of a node that has no replica.
    pub fn empty(attempt: Attempt) -> Self {
        Self {
            attempt,
            current: None,
            retained_from: 0,
            operations: Vec::new(),
            former: None,
        }
    }
}

/// A message between two nodes about one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaMessage<O, C: Chunk> {
    /// Starts replication, and restarts it after each reconnect. The response is `Acked`, or
    /// `Report` if the replica is incompatible.
    Follow(Box<Follow<O>>),
    /// Replicates the next operations.
    Append {
        attempt: Attempt,
        /// The offset that precedes the first operation.
        before: Offset,
        /// The commit offset, through which the follower need not retain operations.
        committed: Offset,
        operations: Vec<O>,
    },
    /// Acknowledges everything through `offset`.
    Acked {
        attempt: Attempt,
        /// The end of the follower's replica.
        offset: Offset,
        /// The replica has every operation from this offset onward. It is 0 if there is no gap.
        tail: Offset,
    },
    /// Asks whether the receiver still follows this owner, which must know before it responds to a
    /// read (rule 7).
    Confirm { attempt: Attempt, round: u64 },
    /// The response to `Confirm`, echoing its fields.
    Confirmed { attempt: Attempt, round: u64 },
    /// Asks a follower to sync its replica to disk immediately, because the operation at `offset`
    /// must survive a power failure.
    Flush { attempt: Attempt, offset: Offset },
    /// The response to `Flush`, echoing its fields.
    Flushed { attempt: Attempt, offset: Offset },
    /// The sender rejected this attempt's token, or cannot apply a request made under it. The owner
    /// issues a new token after a delay.
    Rejected { attempt: Attempt },
    /// Requests the next chunk of a backfill.
    Fetch {
        attempt: Attempt,
        /// Matches the response to this request.
        id: u32,
        /// Present in the first request of a transfer.
        start: Option<Box<TransferStart<C::Cursor>>>,
    },
    /// The response to `Fetch`, or `None` if the sender has no such transfer.
    Snapshot(Option<Box<SnapshotChunk<C>>>),
    /// Tells a temporary replica to start its delayed backfill, because a caller is waiting for it.
    BackfillNow { attempt: Attempt },
    /// Asks a temporary replica for its retained operations after an offset. The sender is a
    /// returning node that has everything through that offset.
    Recall {
        /// Matches the response to this request.
        id: u32,
        after: Offset,
        /// Limits the response to the smaller size of a transfer's first chunk.
        is_first: bool,
    },
    /// The response to `Recall`, with the request's ID in place of the attempt.
    Recalled(Box<Report<O>>),
    /// A rebuilding owner's request for a `Report` with the operations after an offset.
    Query { token: FencingToken, after: Offset },
    /// The response to `Query`, or to a `Follow` that the replica cannot satisfy.
    Report(Box<Report<O>>),
    /// Tells the owner that the sender holds a replica that is neither listed nor desired.
    Leftover,
    /// Tells the receiver to delete its replicas.
    Drop(FencingToken),
}

impl<O: Operation, C: Chunk> ReplicaMessage<O, C> {
    /// Returns whether this is the response to a `Fetch` or `Recall`.
    pub fn is_fetch_response(&self) -> bool {
        matches!(self, Self::Snapshot(_) | Self::Recalled(_))
    }

    /// Returns the approximate size in memory and on the wire, in bytes.
    pub fn size(&self) -> usize {
        const FIXED: usize = 64;
        let total_size = |all: &[RetainedOperation<O>]| {
            all.iter().map(|retained| retained.operation.size()).sum()
        };
        let content = match self {
            Self::Append { operations, .. } => operations.iter().map(Operation::size).sum(),
            Self::Snapshot(Some(chunk)) => chunk.content.size(),
            Self::Follow(follow) => total_size(&follow.earlier),
            Self::Report(report) | Self::Recalled(report) => total_size(&report.operations),
            _ => 0,
        };
        FIXED + content
    }
}

/// A chunk of the owner's replica.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SnapshotChunk<C> {
    /// The ID of the `Fetch` request.
    pub id: u32,
    /// The end of the owner's replica when the chunk was built.
    pub end: Offset,
    pub content: C,
    pub is_last: bool,
}
