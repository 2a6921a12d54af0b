//! The messages that nodes exchange about one partition.

use ringpost_base::id::StreamKey;
use ringpost_chat::{
    Chunk, CopyExtent, EpochId, History, KeptOperation, Offset, Operation, ResumePoint,
};

/// The number of an owner's [`Order`]. All later requests and answers carry it, so that messages of
/// an earlier order are recognised and ignored.
pub type Attempt = u32;

/// The fencing token with which an owner begins to work with another node. That node obeys only the
/// latest order that it knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Order {
    /// The name of the generation of the map that has chosen the owner. The epochs of two clusters
    /// cannot be compared.
    pub map: u64,
    pub epoch: EpochId,
    /// Rises with each order of a process for this partition.
    pub attempt: Attempt,
}

/// What a node may do with a copy that is too far behind to take the owner's next operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IfBehind {
    /// It must not change the copy, because the owner awaits it (rule 6). It answers with a report.
    Reject,
    /// It may leave a gap in the copy, and fetch what has changed.
    Fill,
    /// It begins a new copy, and keeps the old one whole (rule 8). The old copy may have all that
    /// the partition's stand-in lacks, and can then catch up from the stand-in's operations.
    KeepFormer,
}

/// Makes the receiver a replica: it gets all operations after `start`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Follow {
    pub order: Order,
    /// The owner's history, which ends with its own epoch.
    pub history: History,
    pub start: Offset,
    /// The operations after `start` that are of earlier epochs. The others come by
    /// [`ReplicaMessage::Append`].
    pub earlier: Vec<KeptOperation>,
    /// A copy without the operations up to here has missed marks that the owner has forgotten.
    pub forgotten: Offset,
    pub if_behind: IfBehind,
}

/// A node's description of its copies.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    pub attempt: Attempt,
    /// `None` if the node has no copy.
    pub copy: Option<CopyExtent>,
    /// The copy keeps all its operations after this offset.
    pub kept_from: Offset,
    /// The first of those that the owner lacks: about 256 KiB at most.
    pub operations: Vec<KeptOperation>,
    /// An earlier copy, which the node keeps until `copy` is whole.
    pub former: Option<CopyExtent>,
}

/// Messages between nodes about one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaMessage {
    /// Begins replication, also after each new connection. The answer is `Acked`, or a `Report` if
    /// the copy does not fit.
    Follow(Box<Follow>),
    /// Replicates the next operations.
    Append {
        attempt: Attempt,
        /// Offset of the operation before the first one.
        before: Offset,
        /// The replica need not keep the operations up to here.
        committed: Offset,
        operations: Vec<Operation>,
    },
    /// Acknowledges everything up to `offset`.
    Acked {
        attempt: Attempt,
        /// Last operation of the replica's copy.
        offset: Offset,
        /// 0 if the copy is whole. Otherwise it has the operations from this offset on.
        tail: Offset,
    },
    /// Asks whether the replica still follows this owner. The owner needs the answer before it
    /// answers a read (rule 7).
    Confirm { attempt: Attempt, question: u64 },
    /// Answers `Confirm`, with its fields.
    Confirmed { attempt: Attempt, question: u64 },
    /// Asks a replica to write its copy to disk now, because the operation at `offset` must survive
    /// a power failure.
    Flush { attempt: Attempt, offset: Offset },
    /// Answers `Flush`, with its fields.
    Flushed { attempt: Attempt, offset: Offset },
    /// Says that the sender does not obey this order, or cannot apply a request under it. The owner
    /// gives a new order after a pause.
    Rejected { attempt: Attempt },
    /// Requests the next chunk of what a replica's copy lacks.
    Fetch {
        attempt: Attempt,
        /// Distinguishes the requests of the sender.
        id: u32,
        /// Present in the first request of a transfer.
        begin: Option<Box<TransferStart>>,
    },
    /// Answers `Fetch`. `None` if the sender has no such transfer.
    Snapshot(Option<Box<SnapshotChunk>>),
    /// Tells a stand-in not to put off its `Fetch`, because a sender waits for the old data.
    FillNow { attempt: Attempt },
    /// Asks a stand-in for the operations that it keeps after an offset. The sender has been away,
    /// and has all operations up to that offset.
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
    Query { order: Order, after: Offset },
    /// Answers `Query`, and a `Follow` that a copy cannot obey.
    Report(Box<Report>),
    /// Tells the owner that the sender has a copy which neither the entry nor the ring wants.
    Leftover,
    /// Tells the receiver to delete its copies.
    Drop(Order),
}

impl ReplicaMessage {
    /// Returns true if the receiver no longer waits for the answer to its `Fetch` or `Recall`.
    pub fn answers_fetch(&self) -> bool {
        matches!(self, Self::Snapshot(_) | Self::Recalled(_))
    }

    /// Returns the approximate size in memory and on the wire, in bytes.
    pub fn size(&self) -> usize {
        const FIXED: usize = 64;
        let of_kept = |all: &[KeptOperation]| all.iter().map(|kept| kept.operation.size()).sum();
        let content = match self {
            Self::Append { operations, .. } => operations.iter().map(Operation::size).sum(),
            Self::Snapshot(Some(chunk)) => chunk.content.size(),
            Self::Follow(follow) => of_kept(&follow.earlier),
            Self::Report(report) | Self::Recalled(report) => of_kept(&report.operations),
            _ => 0,
        };
        FIXED + content
    }
}

/// What a replica has when a transfer begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransferStart {
    /// It needs only what has changed after this offset.
    pub whole: Offset,
    /// What its copy has kept from an earlier transfer.
    pub resume: Option<ResumePoint>,
}

impl TransferStart {
    /// Returns the offset at which the replica's copy was last up to date for the message at
    /// `offset` in this stream. The replica needs the message only if it has changed since.
    pub(super) fn up_to_date_at(&self, stream: &StreamKey, offset: Offset) -> Offset {
        let has_passed = |point: &&ResumePoint| (stream, offset) <= (&point.stream, point.through);
        let resume = self.resume.as_ref().filter(has_passed);
        resume.map_or(self.whole, |point| point.end)
    }
}

/// A chunk of the owner's copy.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct SnapshotChunk {
    /// The request that this chunk answers.
    pub id: u32,
    /// Last operation of the copy at this moment.
    pub end: Offset,
    /// The next part of what the receiver lacks.
    pub content: Chunk,
    pub is_last: bool,
}
