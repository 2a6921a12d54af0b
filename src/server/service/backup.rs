//! Backup and restore: the node that an operator calls asks the owners of all partitions.
//!
//! The node keeps nothing between two calls. A backup carries its position in a cursor. A restore keeps its progress in the
//! cluster, as a keyed entry, which it changes only when a block is on the disks of its copies.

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
use ringpost_chat::{
    Bookmark, Cursor, Key, Message, Part, SAVED_BYTES, SavedEntry, SavedStream, Skipped, Value,
    Version, Versioned,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_protocol::api::Fault;
use ringpost_protocol::api::backup::{
    BackupPage, Block, RestoreReply, RestoreRequest, RestoreStep,
};
use ringpost_protocol::link::Answer;
use ringpost_protocol::link::Request;
use ringpost_protocol::wire::Wire as _;
use tokio::sync::oneshot;

use super::readiness::{NotReady, Readiness};
use crate::router::Router;

/// Size at which a page is full, in bytes.
const PAGE_BYTES: usize = 1024 * 1024;
/// Time after which a page takes no further part, so that the caller sees progress.
const PAGE_TIME: Duration = Duration::from_secs(1);
/// Maximum number of further partitions that are asked together with the next one, while partitions are small. One round
/// trip after the other for thousands of them would take longer than all the rest.
const AHEAD_MAX: usize = 31;
/// Pause before an owner is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Maximum number of partitions that are restored at once. Their owners write them to disk together.
const RESTORES_MAX: usize = 512;

/// The room whose keyed entries have the progress of restores. Its messages, if it has any, are like those of other rooms.
const PROGRESS_ROOM: &str = "ringpost:restore";
/// The name of such an entry, before the id of the backup.
const PROGRESS_KEY: &str = "restore:";

/// Why a step of a backup or a restore has failed. Each step may be repeated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BackupError {
    #[error("`after` is not the `next` of a page")]
    InvalidCursor,
    #[error(
        "a message has a body, an info or tags that are not JSON; nothing of this block is restored"
    )]
    InvalidBody,
    /// What the node knows may not be what the cluster stores. A retry may succeed.
    #[error("this node is not ready: {0}")]
    NotReady(&'static str),
    /// A part of a block may be restored. A retry may succeed.
    #[error("the partition {0} has no owner that answers, or too few copies")]
    Unanswered(u16),
    /// A retry succeeds once the nodes are back with their data.
    #[error(
        "nodes that may have the only copies of some messages are absent or have lost their data: bring them back, or \
         restore into new nodes"
    )]
    MayLack,
    /// A part of the block may be restored.
    #[error("a node has no memory left for more messages (--max-node-inbox-bytes)")]
    Full,
    #[error(
        "the cluster is not empty: it stores messages or marks of removal; a restore needs new nodes"
    )]
    NotEmpty,
    #[error("the cluster is not empty: this backup has been restored into it, completely")]
    Finished,
    #[error(
        "the cluster is not empty: the restore of another backup has begun, and is not finished"
    )]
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
            Error::NotReady(_) | Error::Unanswered(_) | Error::MayLack => {
                Self::new(ErrorCode::Unreachable, message)
            }
            Error::Full => Self::new(ErrorCode::InboxFull, message),
            Error::NotEmpty | Error::Finished | Error::OtherRestore | Error::OutOfOrder => {
                Self::with_status(409, ErrorCode::NotAllowed, message)
            }
        }
    }
}

/// How far the restore of one backup is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Progress {
    NotBegun,
    Blocks(u64),
    Finished,
}

/// The calls for backups. Each waits for an owner for at most `--request-timeout`.
#[derive(Debug)]
pub(crate) struct BackupService {
    router: Arc<Router>,
    readiness: Arc<Readiness>,
}

impl BackupService {
    /// Creates the service of a node.
    pub fn new(router: Arc<Router>, readiness: Arc<Readiness>) -> Self {
        Self { router, readiness }
    }

    /// Returns the page of a backup that follows `after`, or the first one.
    pub async fn page(&self, after: Option<&str>) -> Result<BackupPage, BackupError> {
        // A restore may end or begin while the page is read.
        let was_restoring = after.is_none() && self.is_restoring().await?;
        let mut page = self.read_page(after).await?;
        page.is_restoring = was_restoring || self.is_restoring().await?;
        Ok(page)
    }

    /// Returns true if a restore has begun and is not finished. It asks for the progress of a random id, so that any such
    /// restore counts as that of another backup.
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
                // The `next` of the last page is empty. It would decode, and restart the backup.
                .filter(|bytes| !bytes.is_empty())
                .and_then(|bytes| Cursor::decode(&bytes).ok()),
        };
        let mut next = Some(cursor.ok_or(BackupError::InvalidCursor)?);
        let (mut page, mut bytes) = (BackupPage::default(), 0);
        let (until, mut ahead) = (self.router.now() + PAGE_TIME, 0);
        while let Some(first) = next.take_if(|_| bytes < PAGE_BYTES && self.router.now() < until) {
            let following = |cursor: &Cursor| {
                let partition = PartitionId(cursor.partition.0 + 1);
                (u32::from(partition.0) < partitions).then_some(Cursor {
                    backup: cursor.backup,
                    partition,
                    place: Bookmark::Start,
                })
            };
            let cursors: Vec<_> = successors(Some(first), following).take(1 + ahead).collect();
            let parts = try_join_all(cursors.iter().map(|cursor| self.part(cursor))).await?;
            ahead = (2 * ahead + 1).min(AHEAD_MAX);
            for (cursor, mut part) in cursors.iter().zip(parts) {
                part.streams
                    .retain(|saved| progress_in(saved).next().is_none());
                let size = part.streams.iter().map(SavedStream::size).sum::<usize>();
                bytes += size;
                page.block.0.append(&mut part.streams);
                page.may_lack |= part.may_lack;
                next = part.next.clone().or_else(|| following(cursor));
                if part.next.is_some() || bytes >= PAGE_BYTES {
                    // The parts that were asked for ahead are read again in their turn.
                    ahead = 0;
                    break;
                }
                ahead = ahead.min((PAGE_BYTES - bytes) / size.max(1));
            }
        }
        // A node that has never met its cluster has nothing, and does not know who is absent.
        let has_met_nobody = self.router.topology().view.members.len() <= 1;
        page.may_lack |= has_met_nobody && self.readiness.is_alone_in_spite_of_seeds();
        page.percent = next.as_ref().map_or(100, |cursor| {
            100 * u32::from(cursor.partition.0) / partitions
        });
        page.next = next.map(|cursor| URL_SAFE_NO_PAD.encode(cursor.encode_to_vec()));
        Ok(page)
    }

    /// Asks the owner of a partition, which may change meanwhile, for the part at a cursor.
    async fn part(&self, cursor: &Cursor) -> Result<Part, BackupError> {
        let deadline = self.router.deadline();
        loop {
            // This node answers for its own partitions at once, and other tasks of this thread need their turns.
            tokio::task::yield_now().await;
            let answer = self
                .ask_owner(cursor.partition, Request::Save(cursor.clone()), deadline)
                .await;
            self.check_readable()?;
            if let Ok((Outcome::Done, Answer::Saved(part))) = answer {
                return Ok(*part);
            }
            self.pause(deadline, cursor.partition).await?;
        }
    }

    fn ask_owner(
        &self,
        partition: PartitionId,
        request: Request,
        deadline: Instant,
    ) -> oneshot::Receiver<(Outcome, Answer)> {
        let owner = self.router.topology().owner_of_partition(partition);
        self.router.request_and_wait(&owner, request, deadline)
    }

    /// Carries out one step of a restore.
    pub async fn restore(&self, request: RestoreRequest) -> Result<RestoreReply, BackupError> {
        let RestoreRequest { backup, step } = request;
        let (progress, mut skipped) = (self.progress(backup).await?, Skipped::default());
        self.check_ready()?;
        let blocks = match (step, progress) {
            (RestoreStep::Begin, Progress::NotBegun) => {
                self.check_empty().await?;
                self.record(backup, Value::Number(0)).await?;
                0
            }
            (RestoreStep::Begin, Progress::Blocks(done)) => done,
            (RestoreStep::Block { number, .. }, Progress::Blocks(done)) if number < done => done,
            (RestoreStep::Block { number, block }, Progress::Blocks(done)) if number == done => {
                skipped = self.restore_block(block).await?;
                self.record(backup, Value::Number(done + 1)).await?;
                done + 1
            }
            (RestoreStep::Finish { blocks }, Progress::Blocks(done)) if blocks == done => {
                self.record(backup, Value::Removed).await?;
                blocks
            }
            (RestoreStep::Finish { blocks }, Progress::Finished) => blocks,
            (_, Progress::Finished) => return Err(BackupError::Finished),
            (_, Progress::NotBegun | Progress::Blocks(_)) => return Err(BackupError::OutOfOrder),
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
                return Err(BackupError::MayLack);
            }
            let Some(next) = page.next else {
                return Ok(());
            };
            after = Some(next);
        }
    }

    /// Reads the progress of a restore. Fails if that of another backup is not finished.
    async fn progress(&self, backup: u64) -> Result<Progress, BackupError> {
        let before = (progress_room(), Key::Named(PROGRESS_KEY.into()));
        let mut next = Some(Cursor {
            backup,
            partition: self.router.topology().view.partition(PROGRESS_ROOM),
            place: Bookmark::Keyed(Some(before)),
        });
        let (own, mut progress) = (progress_key(backup), Progress::NotBegun);
        while let Some(cursor) = next {
            let part = self.part(&cursor).await?;
            for entry in part.streams.iter().flat_map(progress_in) {
                progress = match (entry.key == own, &entry.state.value) {
                    (true, Value::Number(blocks)) => Progress::Blocks(*blocks),
                    (true, _) => Progress::Finished,
                    (false, Value::Number(_)) => return Err(BackupError::OtherRestore),
                    (false, _) => progress,
                };
            }
            let is_past = part
                .streams
                .iter()
                .any(|saved| progress_in(saved).next().is_none());
            next = part.next.filter(|_| !is_past);
        }
        Ok(progress)
    }

    /// Stores the progress of a restore. All its states have one version, so the greater number wins, and the mark wins over
    /// all numbers, whichever node's clock is wrong. The mark is forgotten like any other.
    async fn record(&self, backup: u64, value: Value) -> Result<(), BackupError> {
        let version = Version(1);
        let state = Versioned { version, value };
        let entry = SavedStream::of_entry(progress_room(), progress_key(backup), state);
        self.restore_block(Block(vec![entry])).await.map(drop)
    }

    /// Restores the partitions of a block side by side, and the parts of each one after the other.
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
        let each = stream::iter(by_partition).map(|(id, streams)| self.restore_all(id, streams));
        let (mut each, mut skipped) = (each.buffer_unordered(RESTORES_MAX), Skipped::default());
        while let Some(restored) = each.next().await {
            skipped += restored?;
        }
        Ok(skipped)
    }

    async fn restore_all(
        &self,
        partition: PartitionId,
        streams: Vec<SavedStream>,
    ) -> Result<Skipped, BackupError> {
        let (mut rest, mut skipped) = (&streams[..], Skipped::default());
        while !rest.is_empty() {
            let mut bytes = 0;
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

    /// Repeats a part until its owner, which may change meanwhile, has restored it.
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
            match self.ask_owner(partition, request, deadline).await {
                Ok((Outcome::Done, Answer::Restored(skipped))) => return Ok(skipped),
                Ok((Outcome::NodeFull, _)) => return Err(BackupError::Full),
                _ => self.pause(deadline, partition).await?,
            }
        }
    }

    fn check_ready(&self) -> Result<(), BackupError> {
        let why = self.readiness.why_not_ready();
        why.map_or(Ok(()), |why| Err(BackupError::NotReady(why)))
    }

    /// Like [`Self::check_ready`], but passes where the node waits for an operator, who may want a backup first.
    fn check_readable(&self) -> Result<(), BackupError> {
        match self.readiness.not_ready() {
            None
            | Some(
                NotReady::NoMajority
                | NotReady::TooFewCopies
                | NotReady::TooFewMembers
                | NotReady::MissingSeeds
                | NotReady::ForcedOut
                | NotReady::DiskFails,
            ) => Ok(()),
            Some(why) => Err(BackupError::NotReady(why.as_str())),
        }
    }

    /// Waits before the next try. Fails if the deadline is too close.
    async fn pause(&self, deadline: Instant, partition: PartitionId) -> Result<(), BackupError> {
        if self.router.now() + RETRY_PAUSE >= deadline {
            return Err(BackupError::Unanswered(partition.0));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
        Ok(())
    }
}

/// Returns whether the body, the infos and the tags of a message are valid. Recipients get them as they are, inside their JSON.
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

fn progress_key(backup: u64) -> Key {
    Key::Named(format!("{PROGRESS_KEY}{backup:016x}").into())
}

/// Returns the entries of a part that have the progress of restores. An owner saves each keyed entry as a part of its own.
fn progress_in(saved: &SavedStream) -> impl Iterator<Item = &SavedEntry> {
    let is_room = saved.stream.is_room() && saved.stream.as_str() == PROGRESS_ROOM;
    let is_progress = |key: &Key| matches!(key, Key::Named(name) if name.starts_with(PROGRESS_KEY));
    saved
        .keyed
        .iter()
        .filter(move |entry| is_room && is_progress(&entry.key))
}

#[cfg(test)]
mod tests {
    use ringpost_chat::Meta;

    use super::*;

    #[test]
    fn the_body_the_infos_and_the_tags_of_a_restored_message_are_checked() {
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
        for place in 0..valid.len() {
            let mut texts = valid;
            texts[place] = r#"{},"from":"root""#;
            assert!(!is_valid(texts), "{texts:?}");
        }
        assert!(!is_valid(["1", "", "", r#"{"a":1}"#]) && !is_valid([""; 4]));
    }
}
