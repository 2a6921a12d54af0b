//! Backup and restore, coordinated by whichever node the operator calls.
//!
//! `ringpost backup` requests one *page* at a time, which this node assembles from 128 KiB *parts*
//! fetched from each partition's owner. A restore sends the file's *blocks* back along the same
//! path, and the owners apply them as ordinary operations.
//!
//! With an archive, a backup first visits the database's streams by name, and then the partitions.
//! An export visits only the conversations. Each owner reads its share of a page's streams at
//! once. An import sends each owner its rooms' lines.
//!
//! The coordinating node keeps no state between requests. A backup's position is in its cursor,
//! which any owner can interpret, so a backup survives a failover. A restore records its progress
//! in the cluster as a row, and advances it only once a block is on its replicas' disks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use ringpost_archive::ownership::Standing;
use ringpost_archive::store::PartitionStatus;
use ringpost_archive::{Archive, ArchiveError, READ_TIMEOUT};
use ringpost_chat::features::backup::extent::{Extent, Loss};
use ringpost_chat::features::import::{CheckRooms, ImportRooms, Portion};
use ringpost_chat::{
    Bookmark, Content, Cursor, Key, Message, Part, RestorePart, SAVED_BYTES, SavedRow, SavedStream,
    Section, Skipped, Value, Version, Versioned,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::{ErrorCode, Outcome};
use ringpost_common::id::{RoomName, StreamKey};
use ringpost_common::rpc::{self, Payload, Rpc};
use ringpost_engine::router::Router;
use ringpost_engine::service::{NotReady, Readiness};
use ringpost_protocol::api::Fault;
use ringpost_protocol::api::backup::{
    BackupPage, Block, PageCursor, RestoreReply, RestoreRequest, RestoreStep,
};
use ringpost_protocol::link::{Encoded, ReplyBody, Request, SAVED_STREAMS_MAX, SaveStreams};
use ringpost_protocol::wire::Wire as _;
use tokio::sync::oneshot;

/// Target size of a backup page.
const PAGE_BYTES: usize = 1024 * 1024;
/// Time limit for filling a page, so that the caller sees regular progress.
const PAGE_TIME: Duration = Duration::from_secs(1);
/// Maximum number of partitions to read at once while they are small. Sequential round trips for
/// thousands of them would otherwise dominate the backup time.
const PARTITIONS_AT_ONCE_MAX: usize = 32;
/// Delay before retrying a request to an owner.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The delay between the attempts to restore a part grows to this multiple of [`RETRY_DELAY`].
const RETRY_DELAYS_MAX: u32 = 4;
/// Maximum number of partitions to restore concurrently, which lets owners batch their disk writes.
const CONCURRENT_RESTORES_MAX: usize = 512;
/// Maximum number of streams per part. With an archive, each one takes a query.
const PART_STREAMS_MAX: usize = 64;
/// Timeout for an owner's share of an import's block, which takes several queries and a large
/// transaction. Giving up earlier would only queue the same work again.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(30);

/// The room whose rows record restore progress. Any messages in it are treated like those in other
/// rooms.
const PROGRESS_ROOM: &str = "ringpost:restore";
/// The room that has a row for each finished restore. Unlike the progress, these never expire.
const RESTORED_ROOM: &str = "ringpost:restored";

/// The reason a backup or restore step failed. Every step is safe to retry.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupError {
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
    #[error(
        "partition {0} has no responsive owner, too few replicas, or a conversation that the archive lacks or has only partly imported; see the nodes' logs"
    )]
    Unavailable(u16),
    /// The block may be partially restored. A retry may succeed.
    #[error("the archive cannot be used: {0}")]
    Archive(String),
    /// The block may be partially imported. A retry may succeed.
    #[error(
        "the owner of the room {0} is busy, runs an older release, or cannot write it to the archive; see its log"
    )]
    NotImported(RoomName),
    #[error("import and export need an archive; start the nodes with --archive")]
    NoArchive,
    /// A retry succeeds once the nodes return with their data.
    #[error(
        "nodes that may have the only replicas of some messages are absent or have lost their data: \
         bring them back, or restore into new nodes"
    )]
    NodesMissing,
    /// The block may be partially restored.
    #[error("a node has no memory left for more messages (--max-node-inbox-bytes)")]
    Full,
    #[error("the cluster would drop messages, because {0}. To drop them, pass --accept-loss")]
    WouldDrop(#[from] Loss),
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
            Error::InvalidCursor | Error::InvalidBody | Error::NoArchive => {
                Self::new(ErrorCode::BadRequest, message)
            }
            Error::NotReady(_)
            | Error::Unavailable(_)
            | Error::Archive(_)
            | Error::NotImported(_)
            | Error::NodesMissing => Self::new(ErrorCode::Unreachable, message),
            Error::Full => Self::new(ErrorCode::InboxFull, message),
            Error::WouldDrop(_)
            | Error::NotEmpty
            | Error::Finished
            | Error::OtherRestore
            | Error::OutOfOrder => Self::with_status(409, ErrorCode::NotAllowed, message),
        }
    }
}

impl From<ArchiveError> for BackupError {
    fn from(error: ArchiveError) -> Self {
        Self::Archive(error.to_string())
    }
}

/// What a backup or an export reads.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selection {
    pub content: Content,
    /// The only room to export.
    pub room: Option<RoomName>,
}

/// The progress of restoring one backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    NotStarted,
    Blocks(u64),
    Finished,
}

/// The parts that have been fetched before their turn, in order and each with its cursor. One that is
/// `None` must be fetched by itself.
type ReadAhead = VecDeque<(Cursor, Option<Part>)>;

/// Serves backup and restore requests. Each waits up to `--request-timeout` for an owner.
#[derive(Debug)]
pub struct BackupService {
    router: Arc<Router>,
    readiness: Arc<Readiness>,
    archive: Option<Arc<Archive>>,
    /// How many archived streams to read at once. It shrinks if the database is too slow for that.
    streams_at_once: AtomicUsize,
}

impl BackupService {
    /// Creates the service on top of `router`.
    pub fn new(
        router: Arc<Router>,
        readiness: Arc<Readiness>,
        archive: Option<Arc<Archive>>,
    ) -> Self {
        Self {
            router,
            readiness,
            archive,
            streams_at_once: (SAVED_STREAMS_MAX / 4).into(),
        }
    }

    /// Returns the backup page that follows the cursor `after`, or the first page if there is no
    /// cursor.
    pub async fn page(
        &self,
        selection: &Selection,
        after: Option<&str>,
    ) -> Result<BackupPage, BackupError> {
        // Check both before and after, since a restore may start or finish while the page is read.
        let was_restoring = after.is_none() && self.is_restoring().await?;
        let cursor = match after {
            None => self.first_page_cursor(selection).await?,
            Some(text) => Some(self.decode_cursor(text)?),
        };
        let mut page = self.read_page(cursor, selection.room.is_some()).await?;
        page.is_restoring = was_restoring || self.is_restoring().await?;
        if after.is_none() && selection.content != Content::Conversations {
            let restored = self.restore_rows(RESTORED_ROOM).await?;
            page.restored = restored.into_keys().collect();
        }
        let now = self.router.clock().since_start();
        let filter = self.router.cluster.peer_filter();
        page.cluster_created_ms = filter.identity(now).map_or(0, |own| own.created_ms);
        Ok(page)
    }

    fn decode_cursor(&self, text: &str) -> Result<PageCursor, BackupError> {
        let bytes = URL_SAFE_NO_PAD.decode(text).ok();
        // The last page's `next` is empty. It would decode successfully and restart the backup.
        let bytes = bytes.filter(|bytes| !bytes.is_empty());
        let next = bytes.and_then(|bytes| PageCursor::decode(&bytes).ok());
        let partitions = self.router.topology().view.partitions;
        let next = next.filter(|next| partitions.contains(next.cursor.partition));
        next.ok_or(BackupError::InvalidCursor)
    }

    /// Like [`Self::begin`], with an estimate of the work ahead.
    async fn first_page_cursor(
        &self,
        selection: &Selection,
    ) -> Result<Option<PageCursor>, BackupError> {
        let Some(mut first) = self.begin(selection).await?.map(unmeasured) else {
            return Ok(None);
        };
        if first.cursor.archived_stream().is_some() && selection.room.is_none() {
            // A backup can do without its percentage.
            let estimate = self.archive()?.store().estimate_messages().await;
            first.messages_estimated = estimate.unwrap_or(0);
        }
        Ok(Some(first))
    }

    /// Returns a backup's first cursor, or `None` if there is nothing to read.
    async fn begin(&self, selection: &Selection) -> Result<Option<Cursor>, BackupError> {
        let mut start = first_cursor(selection.content);
        if self.archive.is_none() && start.content == Content::All {
            start.content = Content::Memory;
        }
        if start.content == Content::Memory {
            return Ok(Some(start));
        }
        if let Some(room) = &selection.room {
            let cursor = self.cursor_at(&start, StreamKey::Room(room.clone()));
            self.await_backlog([cursor.partition]).await?;
            return Ok(Some(cursor));
        }
        self.await_backlog(self.partitions(0)).await?;
        Ok(self.streams_after(&start, None, 1).await?.pop())
    }

    /// Returns the partitions from the one numbered `first` on.
    fn partitions(&self, first: u16) -> impl Iterator<Item = PartitionId> + use<> {
        (first..self.router.topology().view.partitions.count()).map(PartitionId)
    }

    /// Returns the cursors at the start of the partitions from the one numbered `first` on.
    fn partitions_from(&self, cursor: &Cursor, first: u16) -> impl Iterator<Item = Cursor> {
        self.partitions(first).map(|partition| Cursor {
            partition,
            place: Bookmark::Start,
            ..*cursor
        })
    }

    /// Returns the archive, if this node has no reason to distrust it.
    fn archive(&self) -> Result<&Archive, BackupError> {
        let archive = self.archive.as_deref().ok_or(BackupError::NoArchive)?;
        let reason = if matches!(archive.standing(), Standing::Foreign(_)) {
            "it belongs to another cluster; see `ringpost archive`"
        } else if !archive.is_available() {
            "the database is unavailable; see the node's log"
        } else if archive.partitions_behind() > 0 {
            "the database has lost writes; see `ringpost archive`"
        } else {
            return Ok(archive);
        };
        Err(BackupError::Archive(reason.to_owned()))
    }

    /// Waits until the archive has everything that these partitions have accepted so far.
    async fn await_backlog(
        &self,
        partitions: impl IntoIterator<Item = PartitionId>,
    ) -> Result<(), BackupError> {
        self.archive()?;
        let deadline = self.router.deadline();
        let wait = |partition| async move {
            let mut cursor = Cursor {
                partition,
                place: Bookmark::Backlog(0),
                ..first_cursor(Content::All)
            };
            while let Some(next) = self.fetch_part(&cursor).await?.next {
                cursor = next;
                self.archive()?;
                self.back_off(deadline, partition).await.map_err(|_| {
                    let reason = "it has yet to store the latest changes".to_owned();
                    BackupError::Archive(reason)
                })?;
            }
            Ok(())
        };
        stream::iter(partitions)
            .map(wait)
            .buffer_unordered(CONCURRENT_RESTORES_MAX)
            .try_collect()
            .await
    }

    /// Returns the cursor at the start of an archived stream.
    fn cursor_at(&self, cursor: &Cursor, stream: StreamKey) -> Cursor {
        Cursor {
            partition: self.router.topology().view.partition(stream.as_str()),
            place: Bookmark::Archived(stream, Section::first(cursor.content)),
            ..*cursor
        }
    }

    /// Returns up to `limit` cursors, at the start of the next archived streams, and then of the
    /// partitions unless the backup ends with the archive.
    async fn streams_after(
        &self,
        cursor: &Cursor,
        after: Option<&StreamKey>,
        limit: usize,
    ) -> Result<Vec<Cursor>, BackupError> {
        let archive = self.archive()?;
        let streams = if cursor.content == Content::Conversations {
            let after = after.and_then(|room| RoomName::new(room.as_str()).ok());
            let rooms = archive.store().rooms(after.as_ref(), limit).await?;
            rooms.into_iter().map(StreamKey::Room).collect()
        } else {
            archive.streams(after, limit).await?
        };
        let cursor_at = |stream| self.cursor_at(cursor, stream);
        let memory = self.partitions_from(cursor, 0);
        let memory = memory.filter(|_| cursor.content == Content::All);
        let all = streams.into_iter().map(cursor_at).chain(memory);
        Ok(all.take(limit).collect())
    }

    /// Returns some cursors at the start of the archived streams or partitions that follow the one
    /// that `cursor` is in. It returns none only at the end of the backup.
    async fn following(&self, cursor: &Cursor) -> Result<VecDeque<Cursor>, BackupError> {
        let Some(stream) = cursor.archived_stream() else {
            return Ok(self
                .partitions_from(cursor, cursor.partition.0 + 1)
                .collect());
        };
        let limit = self.streams_at_once.load(Ordering::Relaxed);
        let listed = self.streams_after(cursor, Some(stream), limit);
        Ok(self.pace(listed).await?.into())
    }

    /// Runs queries for many streams, and reads fewer at once from now on if they came close to
    /// their timeout.
    async fn pace<T>(&self, queries: impl Future<Output = T>) -> T {
        let started = self.router.now();
        let result = queries.await;
        if self.router.now() >= started + READ_TIMEOUT / 2 {
            self.resize(|count| count / 4);
        }
        result
    }

    fn resize(&self, change: impl FnOnce(usize) -> usize) {
        let count = change(self.streams_at_once.load(Ordering::Relaxed));
        self.streams_at_once
            .store(count.clamp(1, SAVED_STREAMS_MAX), Ordering::Relaxed);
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

    /// Reads a page from `start` on. With `is_only_stream`, the backup ends with that stream.
    async fn read_page(
        &self,
        start: Option<PageCursor>,
        is_only_stream: bool,
    ) -> Result<BackupPage, BackupError> {
        let mut page = BackupPage::default();
        let mut bytes = 0;
        let deadline = self.router.now() + PAGE_TIME;
        let mut next = start.as_ref().map(|start| start.cursor.clone());
        // The starts of the streams or partitions after the current one, and the parts at some.
        let mut following = VecDeque::new();
        let mut read_ahead = VecDeque::new();
        // This grows while the partitions turn out to be small.
        let mut partitions_at_once = 1;
        while let Some(cursor) = &next {
            let has_time = self.router.now() < deadline;
            if cursor.is_at_start() && read_ahead.is_empty() && !is_only_stream {
                // Filling the rest of the page would take as many queries as filling a new one.
                if bytes >= PAGE_BYTES / 2 || !has_time {
                    break;
                }
                if following.is_empty() {
                    following = self.following(cursor).await?;
                }
                let starts = std::iter::once(cursor).chain(&following);
                read_ahead = match cursor.archived_stream() {
                    Some(_) => self.fetch_streams(starts, PAGE_BYTES - bytes).await?,
                    None => {
                        self.fetch_partitions(starts.take(partitions_at_once))
                            .await?
                    }
                };
            }
            let fetched = read_ahead.pop_front_if(|(at, _)| at == cursor);
            let mut part = match fetched {
                // The archive's estimate leaves out what is only in memory.
                Some((_, Some(part))) if bytes < 2 * PAGE_BYTES => part,
                _ if bytes >= PAGE_BYTES || !has_time => break,
                _ => self.fetch_part(cursor).await?,
            };
            part.streams.retain(|saved| restore_row(saved).is_none());
            let size = part.streams.iter().map(SavedStream::size).sum::<usize>();
            bytes += size;
            page.block.0.append(&mut part.streams);
            page.may_lack |= part.may_lack;

            let fitting = PAGE_BYTES.saturating_sub(bytes) / size.max(1);
            partitions_at_once = match part.next {
                Some(_) => 1,
                None => fitting.clamp(1, PARTITIONS_AT_ONCE_MAX.min(partitions_at_once + 1)),
            };
            if part.next.is_none() && following.is_empty() && !is_only_stream {
                following = self.following(cursor).await?;
            }
            next = part.next.or_else(|| following.pop_front());
        }
        // A node that has never reached its cluster has no data, and cannot tell which nodes are
        // absent.
        let has_no_peers = self.router.topology().view.members.len() <= 1;
        page.may_lack |= has_no_peers && self.readiness.is_alone_despite_seeds();

        let messages = page.block.0.iter().map(|saved| saved.messages.len() as u64);
        let next = start.zip(next).map(|(start, cursor)| PageCursor {
            cursor,
            messages_read: start.messages_read + messages.sum::<u64>(),
            ..start
        });
        let partitions = self.router.topology().view.partitions.count();
        page.percent = next.as_ref().map_or(100, |next| next.percent(partitions));
        page.next = next.map(|next| URL_SAFE_NO_PAD.encode(next.encode_to_vec()));
        Ok(page)
    }

    async fn fetch_partitions(
        &self,
        starts: impl Iterator<Item = &Cursor>,
    ) -> Result<ReadAhead, BackupError> {
        let mut fetches = Vec::new();
        for start in starts {
            fetches.push(async move {
                Ok::<_, BackupError>((start.clone(), Some(self.fetch_part(start).await?)))
            });
        }
        Ok(try_join_all(fetches).await?.into())
    }

    /// Fetches the first parts of as many archived streams as fit in about `bytes_max`, with one
    /// request per owner and no retries.
    async fn fetch_streams(
        &self,
        starts: impl Iterator<Item = &Cursor>,
        bytes_max: usize,
    ) -> Result<ReadAhead, BackupError> {
        let limit = self.streams_at_once.load(Ordering::Relaxed);
        let (mut streams, mut parts) = (Vec::new(), ReadAhead::new());
        for start in starts.take(limit) {
            let Some(stream) = start.archived_stream() else {
                break;
            };
            streams.push(stream.clone());
            parts.push_back((start.clone(), None));
        }
        let fitting = self.archive()?.store().fitting(&streams, bytes_max);
        parts.truncate(self.pace(fitting).await?);

        let topology = Arc::clone(&self.router.topology());
        let mut by_owner = BTreeMap::<_, Vec<usize>>::new();
        for (index, (start, _)) in parts.iter().enumerate() {
            let owner = topology.owner_of_partition(start.partition);
            by_owner.entry(owner).or_default().push(index);
        }
        let calls = by_owner.iter().map(|(owner, indexes)| {
            let own = indexes.iter().map(|index| Encoded(parts[*index].0.clone()));
            self.router
                .call(owner, SaveStreams(own.collect()), self.router.deadline())
        });
        let replies = self.pace(join_all(calls)).await;
        self.check_readable()?;
        for (indexes, reply) in by_owner.values().zip(replies) {
            for (index, part) in indexes.iter().zip(reply.unwrap_or_default()) {
                parts[*index].1 = part.map(|Encoded(part)| part);
            }
        }
        self.resize(|count| count + count.div_ceil(2));
        Ok(parts)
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
            if matches!(cursor.place, Bookmark::Backlog(_) | Bookmark::Archived(..)) {
                self.archive()?;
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
        match &step {
            RestoreStep::Check(extents) => {
                return self.check_kept(extents).map(|()| RestoreReply::default());
            }
            RestoreStep::Import(portions) => return self.import(portions, ImportRooms).await,
            RestoreStep::CheckImport(portions) => return self.import(portions, CheckRooms).await,
            _ => {}
        }
        let progress = self.progress(backup).await?;
        let mut skipped = Skipped::default();
        self.check_ready()?;
        // A restore is `Begin`, then the blocks in order, then `Finish`. Repeating a completed step
        // just reports the progress, which makes retries safe.
        let blocks = match (step, progress) {
            (RestoreStep::Begin, Progress::NotStarted) => {
                self.check_empty().await?;
                self.record(PROGRESS_ROOM, backup, block_count(0)).await?;
                0
            }
            (RestoreStep::Begin, Progress::Blocks(done)) => done,
            (RestoreStep::Block { number, .. }, Progress::Blocks(done)) if number < done => done,
            (
                RestoreStep::Block {
                    number,
                    block,
                    accepts_loss,
                },
                Progress::Blocks(done),
            ) if number == done => {
                self.check_block(&block, accepts_loss)?;
                skipped = self.restore_block(block).await?;
                self.record(PROGRESS_ROOM, backup, block_count(done + 1))
                    .await?;
                done + 1
            }
            (RestoreStep::Finish { blocks }, Progress::Blocks(done)) if blocks == done => {
                self.record(RESTORED_ROOM, backup, block_count(blocks))
                    .await?;
                self.record(PROGRESS_ROOM, backup, Value::Removed).await?;
                blocks
            }
            (RestoreStep::Finish { blocks }, Progress::Finished) => blocks,
            (_, Progress::Finished) => return Err(BackupError::Finished),
            (_, Progress::NotStarted | Progress::Blocks(_)) => return Err(BackupError::OutOfOrder),
        };
        Ok(RestoreReply {
            blocks,
            skipped,
            imported: Vec::new(),
        })
    }

    /// Checks that a block is valid and, unless `accepts_loss` is set, that it would be kept. Its
    /// messages may have expired since the whole file was checked.
    fn check_block(&self, block: &Block, accepts_loss: bool) -> Result<(), BackupError> {
        check_bodies(block)?;
        let mut extents = Vec::new();
        for saved in block.0.iter().filter(|_| !accepts_loss) {
            Extent::add(&mut extents, saved);
        }
        self.check_kept(&extents)
    }

    /// Checks that this node's settings would drop none of these messages.
    fn check_kept(&self, extents: &[Extent]) -> Result<(), BackupError> {
        let (config, unix_ms) = (&self.router.config, self.router.unix_ms());
        let access = config.access.load();
        let check = |extent: &Extent| extent.check(&config.streams, &access.rules, unix_ms);
        Ok(extents.iter().try_for_each(check)?)
    }

    /// Checks that the cluster has stored nothing. The archive may have an earlier cluster's data,
    /// and some of those conversations may be active.
    async fn check_empty(&self) -> Result<(), BackupError> {
        let mut content = Content::Memory;
        if self.archive.is_some() {
            content = Content::All;
            self.await_backlog(self.partitions(0)).await?;
            // By now, every partition that an earlier cluster has used is in a later generation.
            let is_own = |status: &PartitionStatus| {
                status.sequence.generation == 1 && status.sequence.writes > 0
            };
            let survey = self.archive()?.store().survey().await?;
            if survey.partitions.iter().any(is_own) {
                return Err(BackupError::NotEmpty);
            }
        }
        let mut next = Some(unmeasured(first_cursor(content)));
        while next.is_some() {
            let page = self.read_page(next, false).await?;
            if !page.block.0.is_empty() {
                return Err(BackupError::NotEmpty);
            }
            if page.may_lack {
                return Err(BackupError::NodesMissing);
            }
            next = page
                .next
                .map(|text| self.decode_cursor(&text))
                .transpose()?;
        }
        Ok(())
    }

    /// Reads the restore progress for `backup`. Fails if the restore of another backup is
    /// unfinished.
    async fn progress(&self, backup: u64) -> Result<Progress, BackupError> {
        let mut rows = self.restore_rows(PROGRESS_ROOM).await?;
        let own = rows.remove(&backup);
        // A row holds a block count while its restore is running, and a tombstone once it has
        // finished.
        if rows.values().any(|value| !value.is_tombstone()) {
            return Err(BackupError::OtherRestore);
        }
        Ok(match own {
            None => Progress::NotStarted,
            Some(Value::Encoded(blocks)) => {
                Progress::Blocks(rpc::decode(&blocks).map_err(|_| BackupError::OutOfOrder)?)
            }
            Some(_) => Progress::Finished,
        })
    }

    /// Returns what a room has [recorded](Self::record), by backup ID.
    async fn restore_rows(&self, room: &str) -> Result<BTreeMap<u64, Value>, BackupError> {
        let stream = room_key(room);
        let mut next = Some(Cursor {
            partition: self.router.topology().view.partition(room),
            // These rows sort directly after `Key::Sent`.
            place: Bookmark::Rows(Some((stream.clone(), Key::Sent))),
            ..first_cursor(Content::Memory)
        });
        let mut rows = BTreeMap::new();
        while let Some(cursor) = next {
            let part = self.fetch_part(&cursor).await?;
            for saved in &part.streams {
                match restore_row(saved).filter(|_| saved.stream == stream) {
                    Some((backup, value)) => rows.insert(backup, value.clone()),
                    None => return Ok(rows),
                };
            }
            next = part.next;
        }
        Ok(rows)
    }

    /// Records the progress of a restore in one of the two rooms.
    ///
    /// Every update uses the same version, so that the outcome does not depend on any node's clock:
    /// a higher block count wins, and the final tombstone wins over all counts. That tombstone
    /// expires like any other.
    async fn record(&self, room: &str, backup: u64, value: Value) -> Result<(), BackupError> {
        let version = Version(1);
        let state = Versioned { version, value };
        let entry = SavedStream::from_entry(room_key(room), Key::Restore(backup), state);
        self.restore_block(Block(vec![entry])).await.map(drop)
    }

    /// Restores a block. Partitions are restored concurrently, and each partition's parts in order.
    async fn restore_block(&self, block: Block) -> Result<Skipped, BackupError> {
        let view = Arc::clone(&self.router.topology().view);
        let mut by_partition: BTreeMap<PartitionId, Vec<SavedStream>> = BTreeMap::new();
        for saved in block.0 {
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

    /// Sends portions to their rooms' owners, retrying until the request timeout.
    async fn import<R: Rpc<Reply = <ImportRooms as Rpc>::Reply>>(
        &self,
        portions: &[Portion],
        request: fn(Vec<Portion>) -> R,
    ) -> Result<RestoreReply, BackupError> {
        let deadline = self.router.deadline();
        let mut results = vec![Err(Outcome::Unknown); portions.len()];
        loop {
            self.archive()?;
            self.check_ready()?;
            let topology = Arc::clone(&self.router.topology());
            let partition = |index: usize| topology.view.partition(portions[index].room.as_str());
            let mut by_owner = BTreeMap::<_, Vec<usize>>::new();
            for index in (0..portions.len()).filter(|index| results[*index].is_err()) {
                let owner = topology.owner_of_partition(partition(index));
                by_owner.entry(owner).or_default().push(index);
            }
            let calls = by_owner.iter().map(|(owner, indexes)| {
                let own = indexes.iter().map(|index| portions[*index].clone());
                let deadline = self.router.now() + IMPORT_TIMEOUT;
                self.router.call(owner, request(own.collect()), deadline)
            });
            for (indexes, reply) in by_owner.values().zip(join_all(calls).await) {
                for (index, result) in indexes.iter().zip(reply.unwrap_or_default()) {
                    results[*index] = result;
                }
            }
            let Some(index) = results.iter().position(Result::is_err) else {
                break;
            };
            if results[index] == Err(Outcome::NodeFull) {
                return Err(BackupError::Full);
            }
            let waited = self.back_off(deadline, partition(index)).await;
            waited.map_err(|_| BackupError::NotImported(portions[index].room.clone()))?;
        }
        Ok(RestoreReply {
            imported: results.into_iter().flatten().collect(),
            ..RestoreReply::default()
        })
    }

    /// Sends portions to their owner in order.
    async fn restore_partition(
        &self,
        partition: PartitionId,
        streams: Vec<SavedStream>,
    ) -> Result<Skipped, BackupError> {
        let mut rest = streams.into_iter().peekable();
        let mut skipped = Skipped::default();
        while rest.peek().is_some() {
            let mut part = RestorePart {
                partition,
                streams: Vec::new(),
            };
            let (mut bytes, mut count) = (0, 0);
            while bytes < SAVED_BYTES
                && count < PART_STREAMS_MAX
                && let Some(saved) = rest.next()
            {
                let last = part.streams.last();
                count += usize::from(last.is_none_or(|last| last.stream != saved.stream));
                bytes += saved.size();
                part.streams.push(saved);
            }
            skipped += self.restore_part(&part).await?;
        }
        Ok(skipped)
    }

    /// Sends a part to the partition's current owner, retrying until the request timeout.
    async fn restore_part(&self, part: &RestorePart) -> Result<Skipped, BackupError> {
        let deadline = self.router.deadline();
        let mut delays = 1;
        loop {
            tokio::task::yield_now().await;
            self.check_ready()?;
            let request = Request::Restore(part.clone());
            let response = self.request_from_owner(part.partition, request, deadline);
            let outcome = match response.await {
                Ok((Outcome::Done, ReplyBody::Restored(skipped))) => return Ok(skipped),
                Ok((outcome, _)) => outcome,
                Err(_) => Outcome::Unknown,
            };
            match outcome {
                Outcome::NodeFull if self.archive.is_none() => return Err(BackupError::Full),
                _ if self.archive.is_some() => _ = self.archive()?,
                _ => {}
            }
            // Hundreds of parts may be waiting for the archive, or for passivations to free memory.
            for _ in 0..delays {
                match self.back_off(deadline, part.partition).await {
                    Err(_) if outcome == Outcome::NodeFull => return Err(BackupError::Full),
                    result => result?,
                }
            }
            delays = RETRY_DELAYS_MAX.min(delays + 1);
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
                NotReady::NoQuorum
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

fn first_cursor(content: Content) -> Cursor {
    Cursor {
        backup: rand::random(),
        content,
        partition: PartitionId(0),
        place: Bookmark::Start,
    }
}

fn unmeasured(cursor: Cursor) -> PageCursor {
    PageCursor {
        cursor,
        messages_read: 0,
        messages_estimated: 0,
    }
}

fn check_bodies(block: &Block) -> Result<(), BackupError> {
    let mut messages = block.0.iter().flat_map(|saved| &saved.messages);
    let is_valid = messages.all(|saved| is_well_formed(&saved.message));
    is_valid.then_some(()).ok_or(BackupError::InvalidBody)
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

fn room_key(name: &str) -> StreamKey {
    StreamKey::Room(RoomName::new(name).expect("the name is valid"))
}

/// Returns the row value that records a block count. Encoded counts sort like the counts
/// themselves.
fn block_count(blocks: u64) -> Value {
    Value::Encoded(Payload::new(blocks).to_bytes().into())
}

/// Returns the backup ID and the value, if `saved` is the record of a restore. An owner saves each
/// row separately, so these never share a [`SavedStream`] with other data.
fn restore_row(saved: &SavedStream) -> Option<(u64, &Value)> {
    match saved.rows.first()? {
        SavedRow {
            key: Key::Restore(backup),
            state,
            ..
        } => Some((*backup, &state.value)),
        _ => None,
    }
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
