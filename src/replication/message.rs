//! The messages of the replication protocol. Each message concerns a single partition.

use ringpost_base::id::StreamKey;
use ringpost_chat::{
    Chunk, EpochId, History, Offset, Operation, ReplicaExtent, ResumePoint, RetainedOperation,
};

/// The number of an owner's [`Command`]. All later requests and answers carry it, so that messages
/// of an earlier command are recognized and ignored.
pub type Attempt = u32;

/// The fencing token with which an owner begins to work with another node. That node accepts only
/// the latest command that it knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Command {
    /// The name of the generation of the map that has chosen the owner. The epochs of two clusters
    /// cannot be compared.
    pub map: u64,
    pub epoch: EpochId,
    /// Rises with each command of a process for this partition.
    pub attempt: Attempt,
}

/// What a node may do with a replica that is too far behind to take the owner's next operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfBehind {
    /// It must not change the replica, because it is required (rule 6). It answers with a report.
    Reject,
    /// It may leave a gap in the replica, and fetch what has changed.
    Backfill,
    /// It begins a new replica, and keeps the old one complete (rule 8). The old replica may have
    /// all that the partition's temporary replica lacks, and can then catch up from the temporary
    /// replica's operations.
    KeepFormer,
}

/// Makes the receiver a follower: it gets all operations after `start`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Follow {
    pub command: Command,
    /// The owner's history, which ends with its own epoch.
    pub history: History,
    pub start: Offset,
    /// The operations after `start` that are of earlier epochs. The others come by
    /// [`ReplicaMessage::Append`].
    pub earlier: Vec<RetainedOperation>,
    /// A replica without the operations up to here has missed tombstones that the owner has
    /// forgotten.
    pub expired: Offset,
    pub if_behind: IfBehind,
}

/// A node's description of its replicas.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    pub attempt: Attempt,
    /// `None` if the node has no replica.
    pub current: Option<ReplicaExtent>,
    /// The replica keeps all its operations after this offset.
    pub retained_from: Offset,
    /// The first of those that the owner lacks: about 256 KiB at most.
    pub operations: Vec<RetainedOperation>,
    /// An earlier replica, which the node keeps until `current` is complete.
    pub former: Option<ReplicaExtent>,
}

/// Messages between nodes about one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaMessage {
    /// Begins replication, also after each new connection. The answer is `Acked`, or a `Report` if
    /// the replica does not fit.
    Follow(Box<Follow>),
    /// Replicates the next operations.
    Append {
        attempt: Attempt,
        /// Offset of the operation before the first one.
        before: Offset,
        /// The follower need not keep the operations up to here.
        committed: Offset,
        operations: Vec<Operation>,
    },
    /// Acknowledges everything up to `offset`.
    Acked {
        attempt: Attempt,
        /// Last operation of the follower's replica.
        offset: Offset,
        /// 0 if the replica is complete. Otherwise it has the operations from this offset on.
        tail: Offset,
    },
    /// Asks whether the follower still follows this owner. The owner needs the answer before it
    /// answers a read (rule 7).
    Confirm { attempt: Attempt, round: u64 },
    /// Answers `Confirm`, with its fields.
    Confirmed { attempt: Attempt, round: u64 },
    /// Asks a follower to write its replica to disk now, because the operation at `offset` must
    /// survive a power failure.
    Flush { attempt: Attempt, offset: Offset },
    /// Answers `Flush`, with its fields.
    Flushed { attempt: Attempt, offset: Offset },
    /// Says that the sender does not accept this command, or cannot apply a request under it. The
    /// owner gives a new command after a pause.
    Rejected { attempt: Attempt },
    /// Requests the next chunk of what a follower's replica lacks.
    Fetch {
        attempt: Attempt,
        /// Distinguishes the requests of the sender.
        id: u32,
        /// Present in the first request of a transfer.
        start: Option<Box<TransferStart>>,
    },
    /// Answers `Fetch`. `None` if the sender has no such transfer.
    Snapshot(Option<Box<SnapshotChunk>>),
    /// Tells a temporary replica not to put off its `Fetch`, because a sender waits for the old
    /// data.
    BackfillNow { attempt: Attempt },
    /// Asks a temporary replica for the operations that it keeps after an offset. The sender has
    /// been away, and has all operations up to that offset.
    Recall {
        /// Distinguishes the requests of the sender, like that of `Fetch`.
        id: u32,
        after: Offset,
        /// Asks for a small answer, of the size of a transfer's first chunk.
        is_first: bool,
    },
    /// Answers `Recall`, with its id in place of the attempt.
    Recalled(Box<Report>),
    /// Asks for a `Report` with the operations after an offset. A rebuilding owner sends it.
    Query { command: Command, after: Offset },
    /// Answers `Query`, and a `Follow` that a replica cannot accept.
    Report(Box<Report>),
    /// Tells the owner that the sender has a replica which neither the entry nor the ring wants.
    Leftover,
    /// Tells the receiver to delete its replicas.
    Drop(Command),
}

impl ReplicaMessage {
    /// Returns true if the receiver no longer waits for the answer to its `Fetch` or `Recall`.
    pub fn is_fetch_response(&self) -> bool {
        matches!(self, Self::Snapshot(_) | Self::Recalled(_))
    }

    /// Returns the approximate size in memory and on the wire, in bytes.
    pub fn size(&self) -> usize {
        const FIXED: usize = 64;
        let total_size =
            |all: &[RetainedOperation]| all.iter().map(|retained| retained.operation.size()).sum();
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

/// What a follower has when a transfer begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransferStart {
    /// It needs only what has changed after this offset.
    pub complete_through: Offset,
    /// What its replica has kept from an earlier transfer.
    pub resume: Option<ResumePoint>,
}

impl TransferStart {
    /// Returns the offset at which the follower's replica was last up to date for the message at
    /// `offset` in this stream. The follower needs the message only if it has changed since.
    pub(super) fn up_to_date_at(&self, stream: &StreamKey, offset: Offset) -> Offset {
        let has_passed = |point: &&ResumePoint| (stream, offset) <= (&point.stream, point.through);
        let resume = self.resume.as_ref().filter(has_passed);
        resume.map_or(self.complete_through, |point| point.end)
    }
}

/// A chunk of the owner's replica.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SnapshotChunk {
    /// The request that this chunk answers.
    pub id: u32,
    /// Last operation of the replica at this moment.
    pub end: Offset,
    /// The next part of what the receiver lacks.
    pub content: Chunk,
    pub is_last: bool,
}
