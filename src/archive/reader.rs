//! Serves the owners' requests: history pages, lookups of old messages, room lists, activations,
//! and the reads of backups and restores.

use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ringpost_base::error::Outcome;
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_base::util::lock::locked;
use ringpost_chat::SavedStream;
use ringpost_chat::features::activation::{self, Load};
use ringpost_chat::features::backup::archived::{self, ArchivedPart};
use ringpost_chat::features::backup::recall::Recalled;
use ringpost_chat::features::backup::recall::{RecallQuery, Recollection};
use ringpost_chat::features::passive_list::{ListUserRooms, UserRooms};
use ringpost_chat::features::{archive_sync, events};
use ringpost_chat::{
    ArchivePage, ArchivedRoom, Bookmark, Coverage, Cursor, Key, ListQuery, MessageName,
    MessageRecord, Offset, PageQuery, Part, Replica, RestorePart, SAVED_BYTES, Section, Sequence,
    Version,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_engine::router::ArchiveRequest;
use ringpost_engine::router::Continuation;
use ringpost_messaging::delivery::pages::{ReadHistory, archive_answer};
use ringpost_messaging::limits::work;
use ringpost_messaging::subsystem::Response;
use ringpost_protocol::link::ReplyBody;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, timeout};

use super::batch::Batch;
use super::permits::{PermitError, Permits};
use super::shared::Shared;
use super::store::Expected;
use super::store::UNLISTED_MAX;
use super::store::{ArchiveError, Side};

/// Maximum number of concurrent reads.
pub const READ_CONNECTIONS: usize = 4;
/// Timeout for a read, once it has a permit.
pub const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of requests that are running or waiting for a permit.
const REQUESTS_MAX: usize = 1024;
/// Maximum time that a read waits for a permit.
const PERMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time that requests wait for a room to become active, excluding the last load.
const ACTIVATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum time that writes wait for an activated room to reach its members' indexes. After that,
/// the background repair continues, and late listeners catch up.
const INDEX_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which an activation checks whether it can proceed.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Number of feed events that a lookup searches while the database is down. The feed can be very
/// long then.
const RECENT_EVENTS: usize = 10_000;

/// Maximum number of messages, or of member tombstones, per part of a backup.
const SAVED_ITEMS: usize = 512;
/// The size, in bytes, at which no further part of a restore shares a query.
const RECALLED_BYTES: usize = 2 * SAVED_BYTES;

/// Why a read has no result. A retry may succeed.
#[derive(Debug, thiserror::Error)]
enum ReadError {
    #[error(transparent)]
    Database(#[from] ArchiveError),
    #[error("this node no longer serves the stream")]
    NotServed(Outcome),
    #[error("the user has too many requests in flight")]
    TooMany,
    #[error("the user's earlier requests took too long")]
    UserBacklog,
}

impl From<Outcome> for ReadError {
    fn from(outcome: Outcome) -> Self {
        Self::NotServed(outcome)
    }
}

pub(super) struct Reader<'a> {
    shared: &'a Shared,
    /// Requests wait here rather than for a connection. Otherwise one could get a connection just
    /// before its timeout, and would then have to close it.
    permits: Permits,
    /// Limits backups and restores to half of the permits.
    bulk: Semaphore,
    /// The parts that are waiting for a permit from `bulk`. Each has a request in flight, so there
    /// are at most [`REQUESTS_MAX`].
    restores: Mutex<VecDeque<(RestorePart, Continuation)>>,
}

impl<'a> Reader<'a> {
    pub fn new(shared: &'a Shared) -> Self {
        Self {
            shared,
            permits: Permits::new(READ_CONNECTIONS),
            bulk: Semaphore::new(READ_CONNECTIONS / 2),
            restores: Mutex::default(),
        }
    }

    /// Serves requests until the router is dropped.
    pub async fn serve(&self, mut requests: mpsc::Receiver<ArchiveRequest>) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = in_flight.next() => {}
                Some(request) = requests.recv(), if in_flight.len() < REQUESTS_MAX => {
                    in_flight.push(self.handle(request));
                }
                else => return,
            }
        }
    }

    async fn handle(&self, request: ArchiveRequest) {
        let router = self.shared.router();
        match request {
            ArchiveRequest::Page {
                mut page,
                coverage,
                user,
                reply_to,
            } => {
                let without_archive = archive_answer(&page, coverage);
                let account = reply_to.account().cloned().unwrap_or_default();
                account.add(Duration::from_micros(work::ARCHIVE_US.into()));
                let read = {
                    let read =
                        std::pin::pin!(self.with_limits(user.as_ref(), self.complete(&mut page)));
                    router.clock().charge_polls(&account, read).await
                };
                let response = match read {
                    Ok(()) => archive_answer(&page, Coverage::Complete),
                    Err(ReadError::Database(_) | ReadError::TooMany | ReadError::UserBacklog) => {
                        without_archive
                    }
                    Err(ReadError::NotServed(outcome)) => Err(outcome),
                };
                router.resume(reply_to, Response::of::<ReadHistory>(response));
            }
            ArchiveRequest::Lookup(lookup) => {
                let found = self.find(&lookup.stream, &lookup.target);
                let target = match self.with_limits(lookup.user.as_ref(), found).await {
                    Ok(found) => found.ok_or(Outcome::NotFound),
                    Err(ReadError::Database(_) | ReadError::UserBacklog) => {
                        Err(Outcome::Unreachable)
                    }
                    Err(ReadError::NotServed(_) | ReadError::TooMany) => Err(Outcome::Busy),
                };
                router.complete_lookup(&lookup.stream, lookup.change, target);
            }
            ArchiveRequest::List { query, reply_to } => {
                if let Some(account) = reply_to.account() {
                    account.add(Duration::from_micros(work::ARCHIVE_US.into()));
                }
                let rooms = self.list(*query).await;
                router.resume(reply_to, Response::of::<ListUserRooms>(Ok(rooms)));
            }
            ArchiveRequest::Save { cursor, reply_to } => {
                let turn = self.bulk.acquire().await;
                let part = self.in_bulk(self.save(&cursor)).await;
                drop(turn);
                let reply = part.map(|part| ReplyBody::Saved(Box::new(part)));
                router.resume(reply_to, reply.into());
            }
            ArchiveRequest::Restore { part, reply_to } => {
                locked(&self.restores).push_back((part, reply_to));
                self.restore_some().await;
            }
            ArchiveRequest::Activate(room) => {
                let result = self.activate(&room).await;
                self.shared.port.end_activation(&room, result);
            }
        }
    }

    /// Runs a read with a permit and a timeout, and reports a failure of the database.
    async fn with_limits<T>(
        &self,
        user: Option<&UserId>,
        read: impl Future<Output = Result<T, ReadError>>,
    ) -> Result<T, ReadError> {
        let timed_out = || Err(ArchiveError::timeout().into());
        let result = match self.permits.acquire(user, PERMIT_TIMEOUT).await {
            Ok(_permit) => timeout(READ_TIMEOUT, read)
                .await
                .unwrap_or_else(|_| timed_out()),
            Err(PermitError::TimedOut) => timed_out(),
            Err(PermitError::TooMany) => Err(ReadError::TooMany),
            Err(PermitError::UserBacklog) => Err(ReadError::UserBacklog),
        };
        let counters = self.shared.router().counters();
        match &result {
            // A user who sends too many requests must not be able to raise the database's alert.
            Err(ReadError::TooMany | ReadError::UserBacklog) => counters.archive_over_share.inc(),
            Err(ReadError::Database(error)) => {
                counters.archive_unanswered.inc();
                self.shared.report(error);
            }
            Ok(_) | Err(ReadError::NotServed(_)) => {}
        }
        result
    }

    fn partition_of(&self, name: &str) -> PartitionId {
        self.shared.router().topology().view.partition(name)
    }

    /// Returns the sequences that a read on behalf of a stream requires.
    fn expected(&self, stream: &StreamKey) -> Vec<(PartitionId, Sequence)> {
        let partition = self.partition_of(stream.as_str());
        let own = self.shared.port.read(partition, |view| {
            Some((partition, view.replica.sync_state().sequence))
        });
        own.into_iter()
            .chain(*locked(&self.shared.last_write))
            .collect()
    }

    // ---- Activation -----------------------------------------------------------------------------

    /// Makes a room active.
    ///
    /// # Errors
    ///
    /// Returns the outcome for the requests that need the room.
    pub async fn activate(&self, room: &RoomName) -> Result<(), Outcome> {
        let Shared { port, .. } = self.shared;
        let deadline = Instant::now() + ACTIVATION_TIMEOUT;
        let mut pause = POLL_INTERVAL;
        loop {
            match port.begin_load(room)? {
                Load::Done => return Ok(()),
                Load::Wait if !self.shared.is_available() => break,
                Load::Wait => {
                    let partition = self.partition_of(room.as_str());
                    if locked(&self.shared.behind).contains(&partition) {
                        break;
                    }
                    if port.read(partition, archive_sync::begin).is_some() {
                        locked(&self.shared.wanted_partitions).insert(partition);
                        self.shared.sync_wanted.notify_one();
                    }
                }
                Load::Read(ticket) => {
                    let Ok(archived) = self.with_limits(None, self.load(room)).await else {
                        break;
                    };
                    let partition = self.partition_of(room.as_str());
                    let passive_at = port.read(partition, |view| Some(view.committed));
                    let outcome =
                        timeout(INDEX_TIMEOUT, port.finish_load(room, ticket, archived)).await;
                    if port.begin_load(room) == Ok(Load::Done) {
                        if let Some(offset) =
                            passive_at.filter(|_| outcome != Ok(Ok(Outcome::Done)))
                        {
                            self.unlist(room, offset).await;
                        }
                        return Ok(());
                    }
                    // On a full node, other rooms are being passivated to make space.
                    if outcome == Ok(Ok(Outcome::NodeFull)) {
                        pause = pause.max(ACTIVATION_TIMEOUT / 10);
                    }
                }
            }
            if Instant::now() >= deadline {
                break;
            }
            _ = timeout(pause, self.shared.progress.notified()).await;
            pause = (2 * pause).min(ACTIVATION_TIMEOUT / 10);
        }
        self.shared.router().counters().activations_failed.inc();
        Err(Outcome::Unreachable)
    }

    /// Deletes the list rows of a room that is active, but missing from some members' indexes.
    /// Otherwise, their lists would lag behind the held writes until those have been archived.
    /// `offset` must be between the room's last image and its next one.
    async fn unlist(&self, room: &RoomName, offset: Offset) {
        let batch = Batch {
            touched: vec![(room.clone(), offset)],
            ..Batch::default()
        };
        // If the database is unavailable, lists cannot read the rows either.
        let write = async { Ok(self.shared.store.write(&batch).await?) };
        _ = self.with_limits(None, write).await;
    }

    async fn load(&self, room: &RoomName) -> Result<ArchivedRoom, ReadError> {
        let expected = self.expected(&StreamKey::Room(room.clone()));
        let archived = self.shared.store.load(&expected, room).await?;
        // The erasure of a member is archived by that user's partition, not by the room's.
        let behind = locked(&self.shared.behind);
        let may_be_erased = |key: &Key| match key {
            Key::Member(user) => behind.contains(&self.partition_of(user.as_str())),
            _ => false,
        };
        if !behind.is_empty() && archived.rows.iter().any(|row| may_be_erased(&row.key)) {
            return Err(ArchiveError::Mismatch.into());
        }
        Ok(archived)
    }

    // ---- Backups --------------------------------------------------------------------------------

    /// Runs a read for a backup or a restore, whose coordinator retries after any error. The caller
    /// must hold a permit from `bulk`.
    async fn in_bulk<T>(
        &self,
        read: impl Future<Output = Result<T, ReadError>>,
    ) -> Result<T, Outcome> {
        // A long queue must not wait for one timeout after another.
        if !self.shared.is_available() {
            return Err(Outcome::Unreachable);
        }
        match self.with_limits(None, read).await {
            Ok(result) => Ok(result),
            Err(ReadError::NotServed(outcome)) => Err(outcome),
            Err(_) => Err(Outcome::Unreachable),
        }
    }

    /// Reads the part of a backup that a cursor in one of the archive's streams points to.
    async fn save(&self, cursor: &Cursor) -> Result<Part, ReadError> {
        let Shared { port, store, .. } = self.shared;
        let Bookmark::Archived(stream, section) = &cursor.place else {
            unreachable!("the shard reads all other parts");
        };
        let load =
            port.read_stream(stream, |ctx, view| Ok(activation::begin(ctx, view, stream)))?;
        let unpacked = match (load, stream) {
            (Load::Done, _) => None,
            (Load::Read(_), StreamKey::Room(room)) => {
                let loaded = self.load(room).await?;
                Some(port.read_stream(stream, |ctx, view| {
                    Ok(archived::unpack(ctx, stream, loaded, view.replica.end()))
                })?)
            }
            _ => return Err(Outcome::Busy.into()),
        };
        // A replica is not `Sync`, so this closure must not borrow one across the queries.
        let with_replica = |unpacked: Option<&Replica>, read: &mut dyn FnMut(&Replica, Offset)| {
            if let Some(replica) = unpacked {
                read(replica, replica.end());
                return Ok(());
            }
            port.read_stream(stream, |ctx, view| {
                let is_active = activation::begin(ctx, view, stream) == Load::Done;
                let read = is_active.then(|| read(view.replica, view.committed));
                read.ok_or(Outcome::Busy)
            })
        };

        let expected = self.expected(stream);
        let mut part = ArchivedPart::new(stream.clone(), cursor.content, section.clone());
        while let Some(section) = part.wanted() {
            match section {
                Section::Messages(after) => {
                    let query = PageQuery {
                        stream: stream.clone(),
                        before: None,
                        around: None,
                        count: 2 * SAVED_ITEMS,
                        bytes_max: SAVED_BYTES,
                        visible_from: Version::default(),
                        user: None,
                        dedupe_ms: self.shared.router().config.streams.ids_ms,
                    };
                    let (records, more) = store.page(&expected, &query, Side::After(after)).await?;
                    with_replica(unpacked.as_ref(), &mut |replica, committed| {
                        part.add_messages(replica, committed, &records, more);
                    })?;
                }
                Section::Rows(after) => {
                    with_replica(unpacked.as_ref(), &mut |replica, committed| {
                        part.add_rows(replica, committed, after.clone());
                    })?;
                }
                Section::Tombstones(after) => {
                    let page = store.tombstones(&expected, stream, after.as_ref(), SAVED_ITEMS);
                    part.add_tombstones(&page.await?, SAVED_ITEMS);
                }
            }
        }
        let part = part.finish(cursor);
        // The next row has yet to commit.
        if part.next.as_ref() == Some(cursor) {
            return Err(Outcome::Busy.into());
        }
        Ok(part)
    }

    /// Restores some of the waiting parts, and at least one if there are any. They share a query,
    /// because an import sends a part per room, and planning a query costs more than running it.
    async fn restore_some(&self) {
        let Shared { port, .. } = self.shared;
        let router = self.shared.router();
        let _turn = self.bulk.acquire().await;
        let mut parts = Vec::new();
        let mut bytes = 0;
        while bytes < RECALLED_BYTES {
            let Some((part, reply_to)) = locked(&self.restores).pop_front() else {
                break;
            };
            bytes += part.streams.iter().map(SavedStream::size).sum::<usize>();
            match port.read(part.partition, archive_sync::expected) {
                Some(sequence) => parts.push((part, sequence, reply_to)),
                None => router.resume(reply_to, Outcome::Busy.into()),
            }
        }
        if parts.is_empty() {
            return;
        }

        let sequences = parts
            .iter()
            .map(|(part, sequence, _)| (part.partition, *sequence));
        let expected: Vec<_> = sequences.chain(*locked(&self.shared.last_write)).collect();
        let queries: Vec<_> = parts
            .iter()
            .map(|(part, ..)| RecallQuery::all(&part.streams))
            .collect();
        let all = queries.concat();
        let mut results = self
            .in_bulk(self.recall(&expected, &all))
            .await
            .map(Vec::into_iter);
        for ((part, sequence, reply_to), queries) in parts.into_iter().zip(queries) {
            match &mut results {
                Ok(results) => {
                    let streams = queries
                        .into_iter()
                        .map(|query| query.stream)
                        .zip(results)
                        .collect();
                    port.restore(part, &Recollection { sequence, streams }, reply_to);
                }
                Err(outcome) => router.resume(reply_to, (*outcome).into()),
            }
        }
    }

    async fn recall(
        &self,
        expected: Expected<'_>,
        queries: &[RecallQuery],
    ) -> Result<Vec<Recalled>, ReadError> {
        // The tombstones of an erased user are archived by another partition.
        if !locked(&self.shared.behind).is_empty() {
            return Err(ArchiveError::Mismatch.into());
        }
        Ok(self.shared.store.recall(expected, queries).await?)
    }

    // ---- Room lists -----------------------------------------------------------------------------

    async fn list(&self, query: ListQuery) -> UserRooms {
        let inbox = StreamKey::from(&query.user);
        let expected = self.expected(&inbox);
        let mut behind = locked(&self.shared.behind).clone();
        let list = async { Ok(self.shared.store.list(&expected, &query).await?) };
        let Ok(list) = self.with_limits(Some(&query.user), list).await else {
            return UserRooms::without_archive(query);
        };
        // The query may have run either before a repair or after a rollback.
        behind.extend(locked(&self.shared.behind).iter());
        let is_partial = !behind.is_empty() || list.unlisted.len() >= UNLISTED_MAX;
        // An index entry or its tombstone means that the room has been activated. Its list row is
        // deleted only once the change has been archived.
        let indexed = self.shared.port.read_stream(&inbox, |_, view| {
            let has_entry = |room: &&RoomName| {
                view.replica
                    .rows()
                    .get(&inbox, &Key::Room((*room).clone()))
                    .is_some()
            };
            let listed = list.rooms.iter().map(|listed| &listed.key.room);
            Ok(listed.filter(has_entry).cloned().collect::<BTreeSet<_>>())
        });
        let Ok(indexed) = indexed else {
            return UserRooms::without_archive(query);
        };
        let is_suspect = |room: &RoomName| {
            indexed.contains(room) || behind.contains(&self.partition_of(room.as_str()))
        };
        let rooms = UserRooms::new(query, list, &self.shared.router().removals.sent, is_suspect);
        UserRooms {
            is_partial,
            ..rooms
        }
    }

    // ---- History --------------------------------------------------------------------------------

    async fn complete(&self, page: &mut ArchivePage) -> Result<(), ReadError> {
        if let Some(name) = page.unresolved_target() {
            let Some(target) = self.find(&page.query.stream, name).await? else {
                return Ok(());
            };
            page.set_target(&target);
        }
        self.check_available()?;
        let router = self.shared.router();
        let store = &self.shared.store;
        let stream = page.query.stream.clone();

        if page.search_offset().is_some() {
            router.read_served(&stream, |served, _| page.search_feed(served))?;
        }
        // The position is nearly always that of a message, so try the exact offset first.
        for reach in [0, Offset::MAX] {
            if let Some(first) = page.search_offset() {
                for (at, record) in store
                    .near(
                        &self.expected(&stream),
                        &stream,
                        first,
                        first.saturating_add(reach),
                    )
                    .await?
                {
                    page.offer(at, &record);
                }
            }
        }

        router.read_served(&stream, |served, sent| {
            page.read_stream(served);
            page.read_feed(served, sent);
        })?;
        // Whatever had left the feed by now must be in the database.
        let expected = self.expected(&stream);
        while let Some(key) = page.rows_after() {
            let (rows, more) = store.page(&expected, &page.query, Side::After(key)).await?;
            if router.read_served(&stream, |served, sent| {
                page.read_later_rows(served, sent, &rows, more)
            })? {
                break;
            }
        }
        loop {
            let (rows, more) = store
                .page(&expected, &page.query, Side::Before(page.rows_before()))
                .await?;
            if router.read_served(&stream, |served, sent| {
                page.read_rows(served, sent, &rows, more)
            })? {
                return Ok(());
            }
        }
    }

    /// Fails during an outage, so that a read does not search a long feed in vain.
    fn check_available(&self) -> Result<(), ReadError> {
        if self.shared.is_available() {
            return Ok(());
        }
        // Reads may work although writes do not, as in a read-only database.
        let is_short = self.shared.port.budget().feed_usage().bytes < RECENT_EVENTS * 1024;
        is_short
            .then_some(())
            .ok_or_else(|| ArchiveError::timeout().into())
    }

    /// Returns the last message with this name in the feed or the archive.
    async fn find(
        &self,
        stream: &StreamKey,
        target: &MessageName,
    ) -> Result<Option<MessageRecord>, ReadError> {
        let in_feed = |events_max| {
            self.shared.router().read_served(stream, |served, _| {
                // An amendment follows all earlier operations, including the uncommitted ones.
                let mut records =
                    events::unarchived(served.replica, stream, Offset::MAX).take(events_max);
                records
                    .find(|record| target.matches(&record.message))
                    .cloned()
            })
        };
        if let Some(recent) = in_feed(RECENT_EVENTS)? {
            return Ok(Some(recent));
        }
        self.check_available()?;
        match in_feed(usize::MAX)? {
            None => Ok(self
                .shared
                .store
                .find(&self.expected(stream), stream, target)
                .await?),
            found => Ok(found),
        }
    }
}
