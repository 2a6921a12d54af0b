//! The requests and answers of `GET /v1/backup` and `POST /v1/restore`. `backup.proto` has their encoded form.

use ringpost_chat::{SavedStream, Skipped};

/// Maximum size of an encoded block with what surrounds it, in bytes. A block has about 1 MiB, and at most one message more.
pub const BLOCK_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The media type of these requests and answers.
pub const MEDIA_TYPE: &str = "application/x-protobuf";

/// Some of what a cluster stores. The parts of one stream are in their order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Block(pub Vec<SavedStream>);

/// The next block of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupPage {
    /// It may be empty.
    pub block: Block,
    /// The `after` of the next request. `None` after the last page.
    pub next: Option<String>,
    /// How much of the ring is done, 0 to 100.
    pub percent: u32,
    /// Nodes that are absent may have data that belongs into this page.
    pub may_lack: bool,
    /// A restore into this cluster has begun, and is not finished.
    pub is_restoring: bool,
}

/// A step in the restore of one backup. Each may be repeated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreRequest {
    /// The id in the header of the file.
    pub backup: u64,
    pub step: RestoreStep,
}

/// See [`RestoreRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreStep {
    /// Begins a restore into an empty cluster, or asks how far it is.
    Begin,
    /// Restores a block. Their numbers count from 0.
    Block { number: u64, block: Block },
    /// Ends the restore after this number of blocks.
    Finish { blocks: u64 },
}

/// The answer to a [`RestoreRequest`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RestoreReply {
    /// Number of blocks that are restored, which is the number of the next one.
    pub blocks: u64,
    /// What this step has left out.
    pub skipped: Skipped,
}
