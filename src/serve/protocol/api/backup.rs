//! Request and response types for `GET /v1/backup` and `POST /v1/restore`. Their wire format is
//! defined in `backup.proto`.

use ringpost_chat::features::backup::extent::Extent;
use ringpost_chat::features::import::{Imported, Portion};
use ringpost_chat::{Content, Cursor, SavedStream, Skipped};

/// Maximum size of an encoded block, including its envelope. A block normally holds about 1 MiB,
/// and exceeds twice that by at most one part of a stream.
pub const BLOCK_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The media type of backup and restore bodies.
pub const MEDIA_TYPE: &str = "application/x-protobuf";

/// A chunk of a cluster's stored data. The parts of each stream appear in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Block(pub Vec<SavedStream>);

/// One page of a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupPage {
    /// The page's data, which may be empty.
    pub block: Block,
    /// The cursor to pass as `after` in the next request, or `None` on the last page.
    pub next: Option<String>,
    /// About how much has been read, from 1 to 100, or 0 if that is unknown.
    pub percent: u32,
    /// Whether absent nodes may hold data that is missing from this page.
    pub may_lack: bool,
    /// Whether a restore into this cluster has started but not finished.
    pub is_restoring: bool,
    /// When the cluster was bootstrapped, in ms since the Unix epoch, or 0 if that is unknown.
    pub cluster_created_ms: u64,
    /// The IDs of the backups that have been restored into the cluster. Only on the first page.
    pub restored: Vec<u64>,
    /// `None` unless the request names a user.
    pub hidden: Option<Hidden>,
}

/// What [`BackupPage::next`] encodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageCursor {
    pub cursor: Cursor,
    /// The number of messages on the earlier pages.
    pub messages_read: u64,
    /// About how many messages the archive has, or 0 if that is unknown.
    pub messages_estimated: u64,
}

impl PageCursor {
    /// Returns the [`BackupPage::percent`] of the page before this cursor, in a cluster with this
    /// many partitions.
    pub fn percent(&self, partitions: u16) -> u32 {
        let of_archive = match self.cursor.content {
            Content::Memory => 0,
            Content::All => 90,
            Content::Conversations => 99,
        };
        let percent = match self.cursor.archived_stream() {
            Some(_) if self.messages_estimated == 0 => return 0,
            Some(_) => (of_archive * self.messages_read / self.messages_estimated).min(of_archive),
            None => {
                let passed = u64::from(self.cursor.partition.0);
                of_archive + (100 - of_archive) * passed / u64::from(partitions)
            }
        };
        percent.clamp(1, 99) as u32
    }
}

/// What the access rules hide of a room from one of its members.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Hidden {
    /// All of it, because nobody may join.
    pub room: bool,
    pub history: bool,
    /// The other members.
    pub members: bool,
}

/// A request to run one step of a restore. Every step is safe to retry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RestoreRequest {
    /// The backup ID from the file's header.
    pub backup: u64,
    pub step: RestoreStep,
}

/// The steps of a restore, in the order in which they run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreStep {
    /// Fails if the cluster would drop some of these messages. It changes nothing.
    Check(Vec<Extent>),
    /// Starts a restore into an empty cluster, or queries the progress of one that has started.
    Begin,
    /// Restores one block. Blocks are numbered from 0.
    Block {
        number: u64,
        block: Block,
        /// Whether to restore it even if it would fail a [`Self::Check`].
        accepts_loss: bool,
    },
    /// Completes the restore, which consisted of `blocks` blocks.
    Finish { blocks: u64 },
    /// Imports conversations into a cluster that need not be empty. It is independent of all other
    /// steps.
    Import(Vec<Portion>),
    /// Replies like [`Self::Import`], but writes nothing.
    CheckImport(Vec<Portion>),
}

/// The response to a [`RestoreRequest`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RestoreReply {
    /// The number of blocks restored so far, which is also the next block's number.
    pub blocks: u64,
    /// The data that this step skipped.
    pub skipped: Skipped,
    /// The result for each portion of an import.
    pub imported: Vec<Imported>,
}

#[cfg(test)]
mod tests {
    use ringpost_chat::{Bookmark, Section};
    use ringpost_cluster::ring::PartitionId;
    use ringpost_common::id::{StreamKey, UserId};

    use super::*;

    #[test]
    fn progress_rises_through_the_archive_and_the_partitions() {
        let inbox = StreamKey::Inbox(UserId::new("ann").unwrap());
        let archived = Bookmark::Archived(inbox, Section::Rows(None));
        for (content, place, messages_read, messages_estimated, expected) in [
            (Content::All, &archived, 5, 0, 0),
            (Content::All, &archived, 0, 10, 1),
            (Content::All, &archived, 5, 10, 45),
            (Content::All, &archived, 50, 10, 90),
            (Content::All, &Bookmark::Start, 5, 10, 95),
            (Content::Conversations, &archived, 50, 10, 99),
            (Content::Memory, &Bookmark::Start, 5, 0, 50),
        ] {
            let cursor = Cursor {
                backup: 1,
                content,
                partition: PartitionId(8),
                place: place.clone(),
            };
            let next = PageCursor {
                cursor,
                messages_read,
                messages_estimated,
            };
            assert_eq!(next.percent(16), expected, "{next:?}");
        }
    }
}
