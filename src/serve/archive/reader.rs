//! Serves the owners' requests: history pages, lookups of old messages, room lists, activations,
//! and the reads of backups and restores.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use ringpost_base::config::millis;
use ringpost_base::util::lock::locked;
use ringpost_chat::SavedStream;
use ringpost_chat::features::activation::Load;
use ringpost_chat::features::backup::recall::Recalled;
use ringpost_chat::features::backup::recall::{RecallQuery, Recollection};
use ringpost_chat::features::import::ImportRooms;
use ringpost_chat::features::passive_list::{ListUserRooms, UserRooms};
use ringpost_chat::features::{archive_sync, events, purged, read_positions};
use ringpost_chat::{
    ArchivePage, ArchivedRoom, Coverage, Cursor, Key, ListQuery, MessageName, MessageRecord,
    Offset, Part, ReadMark, RestorePart, RoomHash, SAVED_BYTES, Sequence,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_engine::router::ArchiveRequest;
use ringpost_engine::router::Continuation;
use ringpost_messaging::delivery::pages::{ReadHistory, archive_answer};
use ringpost_messaging::limits::cpu::CpuCounter;
use ringpost_messaging::limits::work;
use ringpost_messaging::subsystem::Response;
use ringpost_protocol::link::{Encoded, GiveUpRooms, LostRooms, ReplyBody, SaveStreams};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout};

use super::batch::Batch;
use super::permits::{PermitError, Permits};
use super::shared::Shared;
use super::store::{
    ACCOUNT, ArchiveError, Expected, LoadQuery, Side, UNLISTED_MAX, check_complete,
};
use super::{importer, saver};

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
/// Maximum number of rooms that one query loads.
pub(super) const LOADED_ROOMS: usize = 16;
/// Maximum number of names in [`Reader::failed`].
const FAILED_MAX: usize = 1000;
/// Number of room names per query, when looking for missing rooms.
const NAMES: usize = 10_000;
/// Maximum time that writes wait for an activated room to reach its members' indexes. After that,
/// the background repair continues, and late listeners catch up.
const INDEX_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after a passivation a room list checks that the database still has it. This covers the
/// usual lag of a standby. It must end, because a sequence that the ring has lost too never returns.
const UNINDEXED_CHECK: Duration = Duration::from_secs(30);
/// Interval at which an activation checks whether it can proceed.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Number of feed events that a lookup searches while the database is down. The feed can be very
/// long then.
const RECENT_EVENTS: usize = 10_000;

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

/// A room to activate.
pub(super) struct Wanted {
    query: LoadQuery,
    /// Who pays for the load.
    account: CpuCounter,
    /// Whether to make do with what the archive has of the room.
    is_loss_accepted: bool,
}

impl From<&RoomName> for Wanted {
    fn from(room: &RoomName) -> Self {
        Self {
            query: room.into(),
            account: CpuCounter::default(),
            is_loss_accepted: false,
        }
    }
}

/// A load that waits to share a query, and where to send its result. `None` is a failure.
type WaitingLoad = (LoadQuery, CpuCounter, oneshot::Sender<Option<ArchivedRoom>>);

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
    /// Limits activations to half of the permits.
    loading: Semaphore,
    /// The loads that are waiting for a permit from `loading`. Also at most [`REQUESTS_MAX`].
    loads: Mutex<VecDeque<WaitingLoad>>,
    /// How many of them the next query takes.
    batch_size: AtomicUsize,
    /// The passive rooms that could not be activated. They may be missing, and a stub has no name.
    failed: Mutex<BTreeSet<RoomName>>,
}

impl<'a> Reader<'a> {
    pub fn new(shared: &'a Shared) -> Self {
        Self {
            shared,
            permits: Permits::new(READ_CONNECTIONS),
            bulk: Semaphore::new(READ_CONNECTIONS / 2),
            restores: Mutex::default(),
            loading: Semaphore::new(READ_CONNECTIONS / 2),
            loads: Mutex::default(),
            batch_size: LOADED_ROOMS.into(),
            failed: Mutex::default(),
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
                    let read = self.with_limits(user.as_ref(), self.complete(&mut page));
                    let read = std::pin::pin!(ACCOUNT.scope(account.clone(), read));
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
                let account = reply_to.account().cloned().unwrap_or_default();
                account.add(Duration::from_micros(work::ARCHIVE_US.into()));
                let rooms = ACCOUNT.scope(account, self.list(*query)).await;
                router.resume(reply_to, Response::of::<ListUserRooms>(Ok(rooms)));
            }
            ArchiveRequest::CountRead {
                read,
                response,
                reply_to,
            } => {
                let account = reply_to.account().cloned().unwrap_or_default();
                account.add(Duration::from_micros(work::ARCHIVE_US.into()));
                // The position has committed. Without the database, its count stays rounded down.
                if self.shared.is_available() {
                    let count = self.with_limits(Some(&read.user), self.count_read(&read));
                    _ = ACCOUNT.scope(account, count).await;
                }
                router.resume(reply_to, response);
            }
            ArchiveRequest::Save { cursor, reply_to } => self.save_one(*cursor, reply_to).await,
            ArchiveRequest::SaveStreams { cursors, reply_to } => {
                self.save_many(&cursors, reply_to).await;
            }
            ArchiveRequest::Restore { part, reply_to } => {
                locked(&self.restores).push_back((part, reply_to));
                self.restore_some().await;
            }
            ArchiveRequest::Activate {
                room,
                member,
                account,
            } => {
                let wanted = Wanted {
                    query: LoadQuery {
                        room: room.clone(),
                        member,
                    },
                    account: account.unwrap_or_default(),
                    is_loss_accepted: false,
                };
                let result = self.activate(wanted).await;
                self.shared.port.end_activation(&room, result);
            }
            ArchiveRequest::Import {
                portions,
                is_check,
                reply_to,
            } => {
                let results = importer::import(self.shared, portions, is_check).await;
                router.resume(reply_to, Response::of::<ImportRooms>(Ok(results)));
            }
            ArchiveRequest::GiveUp(reply_to) => {
                let lost = self.give_up().await.map_err(|_| Outcome::Unreachable);
                router.resume(reply_to, Response::of::<GiveUpRooms>(lost));
            }
        }
    }

    /// Runs a read with a permit and a timeout, and reports a failure of the database.
    async fn with_limits<T>(
        &self,
        user: Option<&UserId>,
        read: impl Future<Output = Result<T, ReadError>>,
    ) -> Result<T, ReadError> {
        self.with_permit(user, PERMIT_TIMEOUT, read).await
    }

    /// Like [`Self::with_limits`], but waits for the permit for up to `wait`.
    async fn with_permit<T>(
        &self,
        user: Option<&UserId>,
        wait: Duration,
        read: impl Future<Output = Result<T, ReadError>>,
    ) -> Result<T, ReadError> {
        let timed_out = || Err(ArchiveError::timeout().into());
        let result = match self.permits.acquire(user, wait).await {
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
            Err(ReadError::TooMany | ReadError::UserBacklog) => counters.archive_over_quota.inc(),
            Err(ReadError::Database(error)) => {
                counters.archive_reads_failed.inc();
                self.shared.report(error);
            }
            Ok(_) | Err(ReadError::NotServed(_)) => {}
        }
        result
    }

    fn partition_of(&self, name: &str) -> PartitionId {
        self.shared.partition_of(name)
    }

    /// Returns the sequences that a read on behalf of a stream requires.
    fn expected(&self, stream: &StreamKey) -> Vec<(PartitionId, Sequence)> {
        self.shared.expected([stream])
    }

    // ---- Activation -----------------------------------------------------------------------------

    /// Makes a room active.
    ///
    /// # Errors
    ///
    /// Returns the outcome for the requests that need the room.
    pub async fn activate(&self, wanted: Wanted) -> Result<(), Outcome> {
        let Shared { port, .. } = self.shared;
        let LoadQuery { room, member } = &wanted.query;
        let partition = self.partition_of(room.as_str());
        let deadline = Instant::now() + ACTIVATION_TIMEOUT;
        let mut pause = POLL_INTERVAL;
        loop {
            match port.begin_load(room)? {
                Load::Done => return Ok(()),
                _ if locked(&self.shared.behind).contains(&partition) => break,
                Load::Wait if !self.shared.is_available() => break,
                Load::Wait => {
                    if port.read(partition, archive_sync::begin).is_some() {
                        locked(&self.shared.wanted_partitions).insert(partition);
                        self.shared.sync_wanted.notify_one();
                    }
                }
                Load::Read(ticket) => {
                    let Some(archived) = self.load_in_batch(&wanted).await else {
                        break;
                    };
                    let complete = check_complete(room, &archived, wanted.is_loss_accepted);
                    let is_stranger = member.as_ref().is_some_and(|it| !archived.has_member(it));
                    if complete.is_err() || is_stranger {
                        let is_overtaken = port.begin_load(room)? != Load::Read(ticket);
                        if is_overtaken && Instant::now() < deadline {
                            continue;
                        } else if is_overtaken {
                            break;
                        } else if let Err(error) = complete {
                            self.shared.report(&error);
                            break;
                        }
                        return Err(Outcome::NoMember);
                    }
                    locked(&self.failed).remove(room);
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
        let mut failed = locked(&self.failed);
        if failed.len() == FAILED_MAX {
            failed.pop_first();
        }
        failed.insert(room.clone());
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

    /// Loads a room together with the others that are waiting, so that a burst of activations takes
    /// few round trips. Returns `None` if the database fails.
    async fn load_in_batch(&self, wanted: &Wanted) -> Option<ArchivedRoom> {
        let (sender, mut result) = oneshot::channel();
        locked(&self.loads).push_back((wanted.query.clone(), wanted.account.clone(), sender));
        loop {
            let _turn = tokio::select! {
                biased;
                room = &mut result => return room.ok()?,
                turn = self.loading.acquire() => turn,
            };
            let waiting = std::iter::from_fn(|| locked(&self.loads).pop_front());
            let size = self.batch_size.load(Ordering::Relaxed);
            let batch: Vec<_> = waiting.take(size).collect();
            if batch.is_empty() {
                break;
            }
            let queries: Vec<_> = batch.iter().map(|(query, ..)| query.clone()).collect();
            let total = CpuCounter::default();
            let load = async { Ok(self.shared.load(&queries).await?) };
            // This outlasts every read that is ahead in the queue.
            let loaded = self.with_permit(None, PERMIT_TIMEOUT + READ_TIMEOUT, load);
            let rooms = match ACCOUNT.scope(total.clone(), loaded).await {
                Ok(rooms) => rooms,
                Err(ReadError::Database(error)) if error == ArchiveError::timeout() => {
                    // Large rooms may fit one at a time. If even that fails, the others must not
                    // wait for one timeout after another.
                    self.batch_size.store(1, Ordering::Relaxed);
                    match batch.len() {
                        1 => locked(&self.loads).clear(),
                        _ => locked(&self.loads).extend(batch),
                    }
                    continue;
                }
                Err(_) => continue,
            };
            self.batch_size
                .store((size + 1).min(LOADED_ROOMS), Ordering::Relaxed);
            let share = Duration::from_micros(u64::from(total.take_us()) / batch.len() as u64);
            for ((_, account, sender), room) in batch.into_iter().zip(rooms) {
                account.add(share);
                _ = sender.send(room.inspect_err(|error| self.shared.report(error)).ok());
            }
        }
        result.await.ok()?
    }

    /// Serves [`GiveUpRooms`].
    async fn give_up(&self) -> Result<LostRooms, ReadError> {
        let Shared { port, store, .. } = self.shared;
        // A whole survey must rewrite what it can, and flag the partitions that stay behind.
        for _ in 0..2 {
            let surveyed = timeout(ACTIVATION_TIMEOUT, self.shared.surveyed.notified());
            surveyed.await.map_err(|_| ArchiveError::timeout())?;
        }
        // A room that is only partly there continues with that part.
        let requested = std::mem::take(&mut *locked(&self.failed));
        let salvage = async |room: RoomName| {
            self.activate(Wanted::from(&room)).await.err()?;
            let forced = Wanted {
                is_loss_accepted: true,
                ..Wanted::from(&room)
            };
            self.activate(forced).await.ok().map(|()| room)
        };
        let salvaged = join_all(requested.iter().cloned().map(salvage)).await;
        let mut names: Vec<_> = salvaged.into_iter().flatten().collect();

        // Take the stubs first, so that a room that is passivated meanwhile does not seem absent.
        let mut absent = BTreeMap::new();
        port.read_all(|partition, view| {
            let stubs = archive_sync::archived_stubs(view).into_iter();
            absent.extend(stubs.map(|stub| (stub.room, (partition, stub))));
        });
        let hash = |room: &RoomName| RoomHash::of(&StreamKey::Room(room.clone()));
        let mut after = None;
        loop {
            let mut page = store.rooms(after.as_ref(), NAMES).await?;
            for room in &page {
                absent.remove(&hash(room));
            }
            after = page.pop();
            if after.is_none() {
                break;
            }
        }

        let count = (names.len() + absent.len()).try_into().unwrap_or(u32::MAX);
        names.extend(
            requested
                .into_iter()
                .filter(|room| absent.contains_key(&hash(room))),
        );
        let mut by_partition = BTreeMap::<_, BTreeSet<_>>::new();
        for (partition, stub) in absent.into_values() {
            by_partition.entry(partition).or_default().insert(stub);
        }
        for (partition, lost) in by_partition {
            port.write(partition, |tx| archive_sync::give_up(tx, &lost));
        }
        if count > 0 {
            let rooms: Vec<_> = names.iter().map(RoomName::as_str).collect();
            tracing::warn!(node = %self.shared.router().me(), count, ?rooms,
                "an operator gave up conversations that the archive lacks");
        }
        Ok(LostRooms { count, names })
    }

    // ---- Unread counts --------------------------------------------------------------------------

    /// Activates a stale room, and uncounts its purged messages. Returns whether it has succeeded.
    pub async fn refresh(&self, name: &RoomName) -> bool {
        let Shared { port, store, .. } = self.shared;
        let room = &StreamKey::Room(name.clone());
        let partition = self.partition_of(name.as_str());
        if self.activate(name.into()).await.is_err() {
            return false;
        }
        let suspects = match port.write(partition, |tx| purged::begin(tx, room)) {
            Some(Ok(Some(suspects))) => suspects,
            begun => return matches!(begun, Some(Ok(None))),
        };
        // Whatever had left the feed by now must be in the database.
        let numbers = async { Ok(store.numbers(&self.expected(room), room).await?) };
        let Ok(numbers) = self.with_limits(None, numbers).await else {
            return false;
        };
        port.write(partition, |tx| purged::finish(tx, room, &suspects, numbers)) == Some(true)
    }

    /// Counts the messages before a read position as read.
    async fn count_read(&self, read: &ReadMark) -> Result<(), ReadError> {
        let Shared { port, store, .. } = self.shared;
        let ReadMark { room, through, .. } = read;
        let expected = self.expected(room);
        let later = store
            .near(&expected, room, through + 1, Offset::MAX)
            .await?;
        let numbers = later.iter().filter(|(at, record)| *at == record.position);
        let numbers = numbers.map(|(_, record)| record.count.number);
        if let Some(next) = numbers.filter(|number| *number > 0).min() {
            port.write(self.partition_of(room.as_str()), |tx| {
                tx.append_all(read_positions::count_operation(tx.replica(), read, next));
            });
        }
        Ok(())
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

    /// Reads the parts of a backup that cursors in the archive's streams point to.
    async fn save(&self, cursors: &[Cursor]) -> Result<Vec<Result<Part, Outcome>>, Outcome> {
        let _turn = self.bulk.acquire().await;
        self.in_bulk(async { Ok(saver::save(self.shared, cursors).await?) })
            .await
    }

    async fn save_one(&self, cursor: Cursor, reply_to: Continuation) {
        let part = self.save(&[cursor]).await.and_then(|mut all| all.remove(0));
        let reply = part.map(|part| ReplyBody::Saved(Box::new(part)));
        self.shared.router().resume(reply_to, reply.into());
    }

    async fn save_many(&self, cursors: &[Cursor], reply_to: Continuation) {
        let encoded = |part: Result<Part, _>| part.ok().map(Encoded);
        let parts = self.save(cursors).await;
        let reply = parts.map(|all| all.into_iter().map(encoded).collect());
        let response = Response::of::<SaveStreams>(reply);
        self.shared.router().resume(reply_to, response);
    }

    /// Restores some of the waiting parts, and at least one if there are any. They share a query,
    /// because planning a query costs more than running it.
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
        let uptime = self.shared.router().clock().since_start();
        let since = millis(uptime.saturating_sub(UNINDEXED_CHECK));
        let unindexed = self.shared.port.read_stream(&inbox, |_, view| {
            Ok(view.replica.unindexed_sequences(since))
        });
        let Ok(mut expected) = unindexed else {
            return UserRooms::without_archive(query);
        };
        expected.extend(self.expected(&inbox));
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
        while !page.query.is_forward {
            let (rows, more) = store
                .page(&expected, &page.query, Side::Before(page.rows_before()))
                .await?;
            if router.read_served(&stream, |served, sent| {
                page.read_rows(served, sent, &rows, more)
            })? {
                break;
            }
        }
        let partition = self.partition_of(stream.as_str());
        self.shared.port.write(partition, |tx| page.remember(tx));
        Ok(())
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
                // The load follows all earlier operations, including the uncommitted ones.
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
