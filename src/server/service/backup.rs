//! Backup and restore, coordinated by whichever node the operator calls.
//!
//! `ringpost backup` requests one *page* at a time, which this node assembles from 128 KiB *parts*
//! fetched from each partition's owner. A restore sends the file's *blocks* back along the same
//! path, and the owners apply them as ordinary operations.
//!
//! The coordinating node keeps no state between requests. A backup's position is in its cursor,
//! which any owner can interpret, so a backup survives a failover. A restore records its progress
//! in the cluster as a row, and advances it only once a block is on its replicas' disks.

use std::collections::BTreeMap;
use std::iter::successors;
use std::sync::Arc;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, stream};
use ringpost_base::error::{ErrorCode, Outcome};
use ringpost_base::id::{RoomName, StreamKey};
use ringpost_base::rpc::{self, Payload};
use ringpost_chat::{
    Bookmark, Cursor, Key, Message, Part, SAVED_BYTES, SavedRow, SavedStream, Skipped, Value,
    Version, Versioned,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_protocol::api::Fault;
use ringpost_protocol::api::backup::{
    BackupPage, Block, RestoreReply, RestoreRequest, RestoreStep,
};
use ringpost_protocol::link::{ReplyBody, Request};
use ringpost_protocol::wire::Wire as _;
use tokio::sync::oneshot;

use super::readiness::{NotReady, Readiness};
use crate::router::Router;

/// Target size of a backup page.
const PAGE_BYTES: usize = 1024 * 1024;
/// Time limit for filling a page, so that the caller sees regular progress.
const PAGE_TIME: Duration = Duration::from_secs(1);
/// Maximum number of partitions to read ahead while partitions are small. Sequential round trips
/// for thousands of partitions would otherwise dominate the backup time.
const READ_AHEAD_MAX: usize = 31;
/// Delay before retrying a request to an owner.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Maximum number of partitions to restore concurrently, which lets owners batch their disk writes.
const CONCURRENT_RESTORES_MAX: usize = 512;

/// The room whose rows record restore progress. Any messages in it are treated like those in other
/// rooms.
const PROGRESS_ROOM: &str = "ringpost:restore";

/// The reason a backup or restore step failed. Every step is safe to retry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BackupError {
    #[error("`after` is not the `next` of a page")]
    InvalidCursor,
    #[error(
        "a message's body, info or tags are not valid JSON; nothing in this block was restored"
    )]
    InvalidBody,
    /// This node's view may not reflect what the cluster stores. A retry may succeed.
    #[error("this node is not ready: {0}")]
    NotReady(&'static str),
    /// The block may be partially restored. A retry may succeed.
    #[error("partition {0} has no responsive owner, or too few replicas")]
    Unavailable(u16),
    /// A retry succeeds once the nodes return with their data.
    #[error(
        "nodes that may have the only copies of some messages are absent or have lost their data: \
         bring them back, or restore into new nodes"
    )]
    NodesMissing,
    /// The block may be partially restored.
    #[error("a node has no memory left for more messages (--max-node-inbox-bytes)")]
    Full,
    #[error(
        "the cluster is not empty: it contains messages or tombstones; a restore needs new nodes"
    )]
    NotEmpty,
    #[error("the cluster is not empty: this backup has been restored into it already")]
    Finished,
    #[error("the cluster is not empty: the restore of another backup is unfinished")]
    OtherRestore,
    #[error("the cluster has lost the progress of this restore, or the steps are out of order")]
    OutOfOrder,
}

impl From<BackupError> for Fault {
    fn from(error: BackupError) -> Self {
        use BackupError as Error;
        let message = error.to_string();
        match error {
            Error::InvalidCursor | Error::InvalidBody => Self::new(ErrorCode::BadRequest, message),
            Error::NotReady(_) | Error::Unavailable(_) | Error::NodesMissing => {
                Self::new(ErrorCode::Unreachable, message)
            }
            Error::Full => Self::new(ErrorCode::InboxFull, message),
            Error::NotEmpty | Error::Finished | Error::OtherRestore | Error::OutOfOrder => {
                Self::with_status(409, ErrorCode::NotAllowed, message)
            }
        }
    }
}

/// The progress of restoring one backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    NotStarted,
    Blocks(u64),
    Finished,
}

/// Serves backup and restore requests. Each waits up to `--request-timeout` for an owner.
#[derive(Debug)]
pub(crate) struct BackupService {
    router: Arc<Router>,
    readiness: Arc<Readiness>,
}

impl BackupService {
    /// Creates the service on top of `router`.
    pub fn new(router: Arc<Router>, readiness: Arc<Readiness>) -> Self {
        Self { router, readiness }
    }

    /// Returns the backup page that follows the cursor `after`, or the first page if there is no
    /// cursor.
    pub async fn page(&self, after: Option<&str>) -> Result<BackupPage, BackupError> {
        // Check both before and after, since a restore may start or finish while the page is read.
        let was_restoring = after.is_none() && self.is_restoring().await?;
        let mut page = self.read_page(after).await?;
        page.is_restoring = was_restoring || self.is_restoring().await?;
        Ok(page)
    }

    /// Returns `true` if a restore has started but not finished.
    ///
    /// This looks up the progress of a random backup ID, so that any unfinished restore shows up as
    /// belonging to another backup.
    async fn is_restoring(&self) -> Result<bool, BackupError> {
        match self.progress(rand::random()).await {
            Err(BackupError::OtherRestore) => Ok(true),
            progress => progress.map(|_| false),
        }
    }

    async fn read_page(&self, after: Option<&str>) -> Result<BackupPage, BackupError> {
        let partitions = u32::from(self.router.topology().view.partitions.count());
        let cursor = match after {
            None => Some(Cursor {
                backup: rand::random(),
                partition: PartitionId(0),
                place: Bookmark::Start,
            }),
            Some(text) => URL_SAFE_NO_PAD
                .decode(text)
                .ok()
                // The last page's `next` is empty. It would decode successfully and restart the
                // backup.
                .filter(|bytes| !bytes.is_empty())
                .and_then(|bytes| Cursor::decode(&bytes).ok()),
        };
        let mut next = Some(cursor.ok_or(BackupError::InvalidCursor)?);
        let mut page = BackupPage::default();
        let mut bytes = 0;
        let page_deadline = self.router.now() + PAGE_TIME;
        // Each round fetches the part at the cursor, plus the first parts of the next `read_ahead`
        // partitions. We double `read_ahead` while the partitions turn out to be small.
        let mut read_ahead = 0;
        while let Some(first) =
            next.take_if(|_| bytes < PAGE_BYTES && self.router.now() < page_deadline)
        {
            let following = |cursor: &Cursor| {
                let partition = PartitionId(cursor.partition.0 + 1);
                (u32::from(partition.0) < partitions).then_some(Cursor {
                    backup: cursor.backup,
                    partition,
                    place: Bookmark::Start,
                })
            };
            let cursors: Vec<_> = successors(Some(first), following)
                .take(1 + read_ahead)
                .collect();
            let parts = try_join_all(cursors.iter().map(|cursor| self.fetch_part(cursor))).await?;
            read_ahead = (2 * read_ahead + 1).min(READ_AHEAD_MAX);
            for (cursor, mut part) in cursors.iter().zip(parts) {
                part.streams
                    .retain(|saved| progress_entries(saved).next().is_none());
                let size = part.streams.iter().map(SavedStream::size).sum::<usize>();
                bytes += size;
                page.block.0.append(&mut part.streams);
                page.may_lack |= part.may_lack;
                next = part.next.clone().or_else(|| following(cursor));
                if part.next.is_some() || bytes >= PAGE_BYTES {
                    // Discard the parts that were read ahead. They are fetched again later.
                    read_ahead = 0;
                    break;
                }
                // Read ahead no further than the number of parts of this size that still fit.
                read_ahead = read_ahead.min((PAGE_BYTES - bytes) / size.max(1));
            }
        }
        // A node that has never reached its cluster has no data, and cannot tell which nodes are
        // absent.
        let has_no_peers = self.router.topology().view.members.len() <= 1;
        page.may_lack |= has_no_peers && self.readiness.is_alone_despite_seeds();
        page.percent = next.as_ref().map_or(100, |cursor| {
            100 * u32::from(cursor.partition.0) / partitions
        });
        page.next = next.map(|cursor| URL_SAFE_NO_PAD.encode(cursor.encode_to_vec()));
        Ok(page)
    }

    /// Fetches the part at `cursor` from the partition's current owner, retrying until the request
    /// timeout.
    async fn fetch_part(&self, cursor: &Cursor) -> Result<Part, BackupError> {
        let deadline = self.router.deadline();
        loop {
            // Local requests complete immediately, so yield to avoid starving other tasks.
            tokio::task::yield_now().await;
            let response = self
                .request_from_owner(cursor.partition, Request::Save(cursor.clone()), deadline)
                .await;
            self.check_readable()?;
            if let Ok((Outcome::Done, ReplyBody::Saved(part))) = response {
                return Ok(*part);
            }
            self.back_off(deadline, cursor.partition).await?;
        }
    }

    fn request_from_owner(
        &self,
        partition: PartitionId,
        request: Request,
        deadline: Instant,
    ) -> oneshot::Receiver<(Outcome, ReplyBody)> {
        let owner = self.router.topology().owner_of_partition(partition);
        self.router.request_and_wait(&owner, request, deadline)
    }

    /// Executes one step of a restore.
    pub async fn restore(&self, request: RestoreRequest) -> Result<RestoreReply, BackupError> {
        let RestoreRequest { backup, step } = request;
        let progress = self.progress(backup).await?;
        let mut skipped = Skipped::default();
        self.check_ready()?;
        // A restore is `Begin`, then the blocks in order, then `Finish`. Repeating a completed step
        // just reports the progress, which makes retries safe.
        let blocks = match (step, progress) {
            (RestoreStep::Begin, Progress::NotStarted) => {
                self.check_empty().await?;
                self.record_progress(backup, block_count(0)).await?;
                0
            }
            (RestoreStep::Begin, Progress::Blocks(done)) => done,
            (RestoreStep::Block { number, .. }, Progress::Blocks(done)) if number < done => done,
            (RestoreStep::Block { number, block }, Progress::Blocks(done)) if number == done => {
                skipped = self.restore_block(block).await?;
                self.record_progress(backup, block_count(done + 1)).await?;
                done + 1
            }
            (RestoreStep::Finish { blocks }, Progress::Blocks(done)) if blocks == done => {
                self.record_progress(backup, Value::Removed).await?;
                blocks
            }
            (RestoreStep::Finish { blocks }, Progress::Finished) => blocks,
            (_, Progress::Finished) => return Err(BackupError::Finished),
            (_, Progress::NotStarted | Progress::Blocks(_)) => return Err(BackupError::OutOfOrder),
        };
        Ok(RestoreReply { blocks, skipped })
    }

    async fn check_empty(&self) -> Result<(), BackupError> {
        let mut after = None;
        loop {
            let page = self.read_page(after.as_deref()).await?;
            if !page.block.0.is_empty() {
                return Err(BackupError::NotEmpty);
            }
            if page.may_lack {
                return Err(BackupError::NodesMissing);
            }
            let Some(next) = page.next else {
                return Ok(());
            };
            after = Some(next);
        }
    }

    /// Reads the restore progress for `backup`. Fails if the restore of another backup is
    /// unfinished.
    async fn progress(&self, backup: u64) -> Result<Progress, BackupError> {
        // Progress rows sort directly after `Key::Sent`.
        let before = (progress_room(), Key::Sent);
        let mut next = Some(Cursor {
            backup,
            partition: self.router.topology().view.partition(PROGRESS_ROOM),
            place: Bookmark::Rows(Some(before)),
        });
        let own_key = Key::Restore(backup);
        let mut progress = Progress::NotStarted;
        while let Some(cursor) = next {
            let part = self.fetch_part(&cursor).await?;
            // A row holds a block count while its restore is running, and a tombstone once it has
            // finished.
            for entry in part.streams.iter().flat_map(progress_entries) {
                progress = match (entry.key == own_key, &entry.state.value) {
                    (true, Value::Encoded(blocks)) => {
                        Progress::Blocks(rpc::decode(blocks).map_err(|_| BackupError::OutOfOrder)?)
                    }
                    (true, _) => Progress::Finished,
                    (false, Value::Encoded(_)) => return Err(BackupError::OtherRestore),
                    (false, _) => progress,
                };
            }
            // Stop once the part contains anything else, because we are then past the progress
            // rows.
            let is_past = part
                .streams
                .iter()
                .any(|saved| progress_entries(saved).next().is_none());
            next = part.next.filter(|_| !is_past);
        }
        Ok(progress)
    }

    /// Records the progress of a restore.
    ///
    /// Every update uses the same version, so that the outcome does not depend on any node's clock:
    /// a higher block count wins, and the final tombstone wins over all counts. That tombstone
    /// expires like any other.
    async fn record_progress(&self, backup: u64, value: Value) -> Result<(), BackupError> {
        let version = Version(1);
        let state = Versioned { version, value };
        let entry = SavedStream::from_entry(progress_room(), Key::Restore(backup), state);
        self.restore_block(Block(vec![entry])).await.map(drop)
    }

    /// Restores a block. Partitions are restored concurrently, and each partition's parts in order.
    async fn restore_block(&self, block: Block) -> Result<Skipped, BackupError> {
        let view = Arc::clone(&self.router.topology().view);
        let mut by_partition: BTreeMap<PartitionId, Vec<SavedStream>> = BTreeMap::new();
        for saved in block.0 {
            if !saved
                .messages
                .iter()
                .all(|stored| is_well_formed(&stored.message))
            {
                return Err(BackupError::InvalidBody);
            }
            let partition = view.partition(saved.stream.as_str());
            by_partition.entry(partition).or_default().push(saved);
        }
        let mut restores = stream::iter(by_partition)
            .map(|(id, streams)| self.restore_partition(id, streams))
            .buffer_unordered(CONCURRENT_RESTORES_MAX);
        let mut skipped = Skipped::default();
        while let Some(restored) = restores.next().await {
            skipped += restored?;
        }
        Ok(skipped)
    }

    async fn restore_partition(
        &self,
        partition: PartitionId,
        streams: Vec<SavedStream>,
    ) -> Result<Skipped, BackupError> {
        let mut rest = &streams[..];
        let mut skipped = Skipped::default();
        while !rest.is_empty() {
            let mut bytes = 0;
            // Take streams until the part reaches `SAVED_BYTES`. We test the size before adding
            // each stream, so a part always contains at least one.
            let has_space = |saved: &&SavedStream| {
                let before = bytes;
                bytes += saved.size();
                before < SAVED_BYTES
            };
            let part;
            (part, rest) = rest.split_at(rest.iter().take_while(has_space).count());
            skipped += self.restore_part(partition, part).await?;
        }
        Ok(skipped)
    }

    /// Sends a part to the partition's current owner, retrying until the request timeout.
    async fn restore_part(
        &self,
        partition: PartitionId,
        part: &[SavedStream],
    ) -> Result<Skipped, BackupError> {
        let deadline = self.router.deadline();
        loop {
            tokio::task::yield_now().await;
            self.check_ready()?;
            let request = Request::Restore(partition, part.to_vec());
            match self.request_from_owner(partition, request, deadline).await {
                Ok((Outcome::Done, ReplyBody::Restored(skipped))) => return Ok(skipped),
                Ok((Outcome::NodeFull, _)) => return Err(BackupError::Full),
                _ => self.back_off(deadline, partition).await?,
            }
        }
    }

    fn check_ready(&self) -> Result<(), BackupError> {
        match self.readiness.why_not_ready() {
            None => Ok(()),
            Some(reason) => Err(BackupError::NotReady(reason)),
        }
    }

    /// Like [`Self::check_ready`], but also passes if the node is waiting for an operator, who may
    /// want to take a backup first.
    fn check_readable(&self) -> Result<(), BackupError> {
        match self.readiness.not_ready() {
            None
            | Some(
                NotReady::NoMajority
                | NotReady::TooFewReplicas
                | NotReady::TooFewMembers
                | NotReady::MissingSeeds
                | NotReady::ForcedOut
                | NotReady::DiskFailed,
            ) => Ok(()),
            Some(reason) => Err(BackupError::NotReady(reason.as_str())),
        }
    }

    /// Sleeps before the next attempt. Fails if that would pass the deadline.
    async fn back_off(&self, deadline: Instant, partition: PartitionId) -> Result<(), BackupError> {
        if self.router.now() + RETRY_DELAY >= deadline {
            return Err(BackupError::Unavailable(partition.0));
        }
        tokio::time::sleep(RETRY_DELAY).await;
        Ok(())
    }
}

/// Returns `true` if a message's body, info fields and tags are valid JSON. They are embedded
/// verbatim in the JSON sent to recipients, so malformed text could inject fields.
fn is_well_formed(message: &Message) -> bool {
    let is_json = |text: &str| serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok();
    let are_tags = |text| serde_json::from_str::<BTreeMap<String, String>>(text).is_ok();
    let (meta, body) = message.meta_and_body();
    let infos = [meta.session_info, meta.room_info];
    is_json(body)
        && infos.iter().all(|info| info.is_empty() || is_json(info))
        && (meta.tags.is_empty() || are_tags(meta.tags))
}

fn progress_room() -> StreamKey {
    StreamKey::Room(RoomName::new(PROGRESS_ROOM).expect("the name is valid"))
}

/// Returns the row value that records a block count. Encoded counts sort like the counts
/// themselves.
fn block_count(blocks: u64) -> Value {
    Value::Encoded(Payload::new(blocks).to_bytes().into())
}

/// Returns the restore progress rows in `saved`. An owner saves each row separately, so they never
/// share a [`SavedStream`] with other data.
fn progress_entries(saved: &SavedStream) -> impl Iterator<Item = &SavedRow> {
    let is_room = saved.stream.is_room() && saved.stream.as_str() == PROGRESS_ROOM;
    let is_progress = |key: &Key| matches!(key, Key::Restore(_));
    saved
        .rows
        .iter()
        .filter(move |entry| is_room && is_progress(&entry.key))
}

#[cfg(test)]
mod tests {
    use ringpost_chat::Meta;

    use super::*;

    #[test]
    fn validates_the_json_in_restored_messages() {
        let is_valid = |[body, session_info, room_info, tags]: [&str; 4]| {
            let meta = Meta {
                session_info,
                room_info,
                tags,
                ..Meta::default()
            };
            is_well_formed(&Message::joined("alice", "m1", meta, body, 0, false))
        };
        let valid = ["1", "\"Alice\"", "[1]", r#"{"a":"b"}"#];
        assert!(is_valid(valid) && is_valid(["1", "", "", ""]));
        for index in 0..valid.len() {
            let mut texts = valid;
            texts[index] = r#"{},"from":"root""#;
            assert!(!is_valid(texts), "{texts:?}");
        }
        assert!(!is_valid(["1", "", "", r#"{"a":1}"#]) && !is_valid([""; 4]));
    }
}
