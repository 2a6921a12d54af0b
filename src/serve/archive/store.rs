//! [`ArchiveStore`], the interface to the database.
//!
//! The documentation of its methods is the specification that every implementation follows, and
//! that the conformance suite checks. `docs/internals/passivation.md` explains the protocol.

use async_trait::async_trait;
use ringpost_chat::features::archive_sync::Fence;
use ringpost_chat::features::backup::recall::{RecallQuery, Recalled};
use ringpost_chat::{
    ArchivedList, ArchivedRoom, Key, ListQuery, MessageName, MessageRecord, Number, Offset,
    PageQuery, Position, Sequence, SortKey, Version,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_messaging::limits::cpu::CpuCounter;

use super::batch::Batch;
use super::ownership::{Claim, Owner};

/// Maximum number of messages that a load returns, besides the one that room lists show.
pub const LOAD_MESSAGES_MAX: usize = ringpost_chat::features::passivation::WINDOW_MESSAGES;
/// A load ends with the message whose body and reactions reach this total size, in bytes. It is
/// well above the size of a passivated room's messages, which are measured differently.
pub const LOAD_BYTES_MAX: usize = 2 * ringpost_chat::features::passivation::WINDOW_BYTES;
/// Maximum number of member tombstones that a load returns. It selects the highest versions.
pub const LOAD_TOMBSTONES_MAX: usize = 1000;
/// A list ends with the room whose last message reaches this total size, in bytes.
pub const LIST_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum number of rooms in [`ArchivedList::unlisted`]. A list that reaches it is partial.
pub const UNLISTED_MAX: usize = 1000;
/// Number of a room's newest messages that [`ArchiveStore::numbers`] covers.
pub const NUMBERS_MAX: usize = 4096;
/// Number of rows among which a position is looked for. Offsets repeat only if the cluster has lost
/// all of its data.
pub const NEAR_ROWS: usize = 100;
/// Number of messages that [`ArchiveStore::last_through`] returns. A member's receipt passes over
/// streamed messages whose ending the member has not read.
pub const RECEIPT_CANDIDATES: usize = 5;
/// What [`ArchiveStore::fitting`] adds to the size of each stream, message and row, in bytes.
pub const ITEM_BYTES: usize = 128;
/// Maximum number of rooms in [`Survey::importing`].
pub const IMPORTING_MAX: usize = 200;

tokio::task_local! {
    /// Where an embedded database adds the CPU time of the calls in this scope.
    pub(crate) static ACCOUNT: CpuCounter;
}

/// Why a call to the database failed. A failed call has changed nothing, except after
/// [`Self::Unavailable`], when its outcome is unknown.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    /// The database is down, slow, read-only, full or not this cluster's. A retry may succeed.
    #[error("{reason}")]
    Unavailable {
        /// One of a few fixed strings, by which log messages are throttled.
        kind: String,
        reason: String,
    },
    /// The database rejects one of the batch's rows, for example because of a constraint.
    #[error("{0}")]
    Rejected(String),
    /// One of the batch's rows must wait for an operator, for example to add a table partition.
    #[error("{0}")]
    Blocked(String),
    /// The database lacks some or all of a passive room.
    #[error("it lacks the conversation {0}")]
    Missing(RoomName),
    /// An import has yet to write the rest of a passive room.
    #[error("the import of the conversation {0} is unfinished")]
    Importing(RoomName),
    /// Another session has locked one of the batch's rows.
    #[error("another session has locked a row")]
    Locked,
    /// A partition's sequence is not what the caller expects. A survey reveals which, and why.
    #[error("the database and this node disagree on how much has been archived")]
    Mismatch,
}

impl ArchiveError {
    pub fn timeout() -> Self {
        Self::Unavailable {
            kind: "timeout".into(),
            reason: "the database did not respond in time".into(),
        }
    }
}

pub type ArchiveResult<T> = Result<T, ArchiveError>;

/// The sequences that partitions must have reached, or else a read fails with
/// [`ArchiveError::Mismatch`]. The check and the read use the same transaction.
pub type Expected<'a> = &'a [(PartitionId, Sequence)];

/// The result of [`ArchiveStore::write`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Written {
    /// The new sequence for each of [`Batch::partitions`].
    pub sequences: Vec<Sequence>,
    /// The number of messages that were recorded as gaps, because the operator has dropped the
    /// table partition for their time.
    pub too_old: u64,
}

/// A partition's row in the database. A partition without one has the default sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PartitionStatus {
    pub partition: PartitionId,
    pub sequence: Sequence,
    /// That of the last transaction, or 0 at the start of a generation.
    pub fencing_token: u64,
    /// Whether an owner has [reported](ArchiveStore::set_behind) the partition as behind.
    pub is_behind: bool,
}

/// The result of [`ArchiveStore::survey`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Survey {
    pub partitions: Vec<PartitionStatus>,
    /// Identifies the table of messages. It changes if an operator replaces the table with a copy.
    pub messages_table: u64,
    /// Whether any room is [stale](ArchiveStore::stale_rooms).
    pub has_stale_rooms: bool,
    /// The first [`IMPORTING_MAX`] rooms [whose import is unfinished](ArchivedRoom::is_importing),
    /// in byte order.
    pub importing: Vec<RoomName>,
}

/// A room to [load](ArchiveStore::load).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoadQuery {
    pub room: RoomName,
    /// Skips the messages unless this user has a live membership.
    pub member: Option<UserId>,
}

impl From<&RoomName> for LoadQuery {
    fn from(room: &RoomName) -> Self {
        Self {
            room: room.clone(),
            member: None,
        }
    }
}

/// Fails unless the archive has all of a room. Accepting a loss never opens a partly imported one,
/// because the rest of the import could neither follow nor replace what its members would write.
pub(crate) fn check_complete(
    room: &RoomName,
    archived: &ArchivedRoom,
    is_loss_accepted: bool,
) -> ArchiveResult<()> {
    if archived.is_importing() {
        Err(ArchiveError::Importing(room.clone()))
    } else if archived.is_missing() && !is_loss_accepted {
        Err(ArchiveError::Missing(room.clone()))
    } else {
        Ok(())
    }
}

/// Where a page of messages is read.
#[derive(Debug, Clone, Copy)]
pub enum Side {
    /// `None` selects the newest messages.
    Before(Option<SortKey>),
    After(SortKey),
}

/// A database that holds the archive. Each call is one transaction, unless noted otherwise.
///
/// No read returns a message that a removal covers, whether or not it has been purged yet. A
/// message's position is the one that it was last written with.
#[async_trait]
pub trait ArchiveStore: Send + Sync {
    /// Identifies the database without any I/O. Nodes whose values differ reject each other.
    ///
    /// An embedded database returns a random number other than 0, which it generated when its file
    /// was created. A database server returns 0, because any node can reach it.
    fn file_id(&self) -> u64;

    /// Sets the ID of this node's cluster, without any I/O.
    ///
    /// Every transaction except those of [`Self::owner`] and [`Self::claim`] fails with
    /// [`ArchiveError::Unavailable`] unless the database's owner has this ID. Until the first call,
    /// it fails if the database has any owner.
    fn set_cluster(&self, id: u64);

    /// Returns the last claim, and its age by the database's clock.
    async fn owner(&self) -> ArchiveResult<Option<Owner>>;

    /// Stores a claim and resets its age, provided that the current owner's ID is `previous` or the
    /// claim's own. Returns whether it did. `None` matches a database that has no owner.
    async fn claim(&self, previous: Option<u64>, claim: &Claim) -> ArchiveResult<bool>;

    /// Creates the tables that are missing, even if the cluster has used the archive before, and
    /// returns their number. If there are any, it accepts a loss in every partition. An embedded
    /// database has created its tables when it was opened.
    async fn create_tables(&self) -> ArchiveResult<u64> {
        Ok(0)
    }

    /// Applies a batch. Writing it again, even after later ones, changes no data. A batch without
    /// partitions may also arrive before earlier ones. See [`Batch`] for what each field does.
    async fn write(&self, batch: &Batch) -> ArchiveResult<Written>;

    /// Starts a new generation of each partition: increments `generation`, and resets `writes`.
    /// Marks all of its conversations that have no checkpoint as stale, and clears its behind flag.
    ///
    /// Returns `None` for a partition that is not exactly at the given sequence, and leaves it
    /// alone. A call that arrives after its own retry therefore has no effect.
    async fn fence(&self, partitions: Expected<'_>) -> ArchiveResult<Vec<Option<Fence>>>;

    /// Returns the state of all partitions. Each node calls this once per second.
    async fn survey(&self) -> ArchiveResult<Survey>;

    /// Flags each partition as behind the given sequence, unless it has reached that by now.
    /// `None` clears the flag.
    async fn set_behind(&self, partitions: &[(PartitionId, Option<Sequence>)])
    -> ArchiveResult<()>;

    /// Moves each flagged partition to the generation after the one that it is behind, clears the
    /// flag, and sets [`Fence::is_loss_accepted`] until its next write. Returns their number.
    async fn accept_loss(&self) -> ArchiveResult<u64>;

    /// Reads rooms for their activation, and returns one result for each query.
    ///
    /// The rows include the room's removals, as tombstones with the key `Messages` or
    /// `MessagesFrom`. The messages are those with the highest offsets, starting no lower than the
    /// checkpoint's `window_start`, plus the last one in that range that has a number.
    async fn load(
        &self,
        expected: Expected<'_>,
        queries: &[LoadQuery],
    ) -> ArchiveResult<Vec<ArchiveResult<ArchivedRoom>>>;

    /// Lists a user's memberships, except for those that an erasure of the user covers. The cost
    /// must not grow with the number of passive rooms that are neither on the page nor unread.
    async fn list(&self, expected: Expected<'_>, query: &ListQuery) -> ArchiveResult<ArchivedList>;

    /// Returns the names of the first `limit` conversations after `after`, in byte order.
    async fn rooms(&self, after: Option<&RoomName>, limit: usize) -> ArchiveResult<Vec<RoomName>>;

    /// Returns the messages on one side of a key, nearest first, and whether there may be more.
    /// There is one more than the query's `count`, or than its `later_count` for [`Side::After`],
    /// unless `bytes_max` ends them earlier.
    async fn page(
        &self,
        expected: Expected<'_>,
        query: &PageQuery,
        side: Side,
    ) -> ArchiveResult<(Vec<MessageRecord>, bool)>;

    /// Returns up to 100 messages each whose first or last offset is the lowest in `first..=last`,
    /// with that position. Their content is omitted, and removed messages may be included.
    async fn near(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
        first: Offset,
        last: Offset,
    ) -> ArchiveResult<Vec<(Position, MessageRecord)>>;

    /// Returns the numbers of a stream's last [`NUMBERS_MAX`] messages by offset and, in addition,
    /// that of its first one. It skips silent and deleted messages, but may include removed ones.
    async fn numbers(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
    ) -> ArchiveResult<Vec<Number>>;

    /// Returns the last message with this name.
    async fn find(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
        name: &MessageName,
    ) -> ArchiveResult<Option<MessageRecord>>;

    /// Returns the first `limit` streams after `after` that the database has anything about, sorted
    /// by full name. A tombstone that applies to a user everywhere belongs to that user's inbox.
    async fn streams(
        &self,
        expected: Expected<'_>,
        after: Option<&StreamKey>,
        limit: usize,
    ) -> ArchiveResult<Vec<StreamKey>>;

    /// Returns roughly how many messages the database has, without reading them all.
    async fn estimate_messages(&self) -> ArchiveResult<u64>;

    /// Returns how many of these streams it takes for their messages and rows to reach about
    /// `bytes_max`, or else their number. The cost must not grow with the data beyond that.
    async fn fitting(&self, streams: &[StreamKey], bytes_max: usize) -> ArchiveResult<usize>;

    /// Returns the [page](Self::page) after a key in each of several streams.
    async fn pages_after(
        &self,
        expected: Expected<'_>,
        starts: &[(StreamKey, SortKey)],
        count: usize,
        bytes_max: usize,
    ) -> ArchiveResult<Vec<(Vec<MessageRecord>, bool)>>;

    /// Returns, for each stream and offset, the last [`RECEIPT_CANDIDATES`] messages that sort
    /// before the next [`NEAR_ROWS`] by offset, newest first. Their content is omitted.
    async fn last_through(
        &self,
        expected: Expected<'_>,
        ends: &[(StreamKey, Offset)],
    ) -> ArchiveResult<Vec<Vec<MessageRecord>>>;

    /// Returns, for each stream, the first `limit` of its member tombstones after the given user,
    /// sorted by user. Without a user, all of its other tombstones precede them. For an inbox, those
    /// include [`Key::Sent`] and [`Key::Rooms`].
    async fn tombstones(
        &self,
        expected: Expected<'_>,
        starts: &[(StreamKey, Option<UserId>)],
        limit: usize,
    ) -> ArchiveResult<Vec<Vec<(Key, Version)>>>;

    /// Returns, for each query, what a restore or an import must know about a stream's messages and users.
    /// Unlike a load, it finds tombstones and messages of any age. An inbox's tombstones include
    /// [`Key::Rooms`].
    async fn recall(
        &self,
        expected: Expected<'_>,
        queries: &[RecallQuery],
    ) -> ArchiveResult<Vec<Recalled>>;

    /// Returns up to `limit` *stale* conversations in these partitions: those whose list rows or
    /// unread counts may be outdated, and that must be activated once in order to correct them.
    async fn stale_rooms(
        &self,
        partitions: &[PartitionId],
        limit: usize,
    ) -> ArchiveResult<Vec<RoomName>>;

    /// Sets whether conversations are stale. Unknown rooms are ignored.
    async fn set_stale(&self, rooms: &[RoomName], is_stale: bool) -> ArchiveResult<()>;

    /// Does a bounded amount of cleanup, in any number of transactions. Returns `false` if there
    /// was none to do.
    ///
    /// It deletes the messages and reactions that removals cover, and the messages below the
    /// version `oldest`. A conversation that loses a message or reaction, or has a member whose
    /// user was erased, becomes stale and loses its list rows. It keeps its checkpoint. Removals
    /// themselves are never deleted.
    async fn purge(&self, oldest: Option<Version>) -> ArchiveResult<bool>;
}
