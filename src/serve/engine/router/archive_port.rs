//! [`ArchivePort`], through which the archive's task reads and writes partitions.

use super::continuation::Continuation;
use super::dispatch::Router;
use super::replies::ReplyTo;
use std::time::Instant;

use ringpost_base::config::millis;
use ringpost_chat::features::activation::{self, Load, LoadTicket};
use ringpost_chat::features::backup::recall::Recollection;
use ringpost_chat::{ArchivedRoom, Budget, Mode, RestorePart, Transaction, View};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey};
use ringpost_messaging::subsystem::{Caller, Response};
use std::sync::Arc;
use tokio::sync::oneshot;

/// The archive's access to the partitions that this node serves.
#[derive(Debug, Clone)]
pub struct ArchivePort(pub Arc<Router>);

impl ArchivePort {
    /// Waits until this node may have started serving a partition that needs a sync.
    pub async fn opened(&self) {
        self.0.partitions_opened.notified().await;
    }

    /// Returns at once after `deadline`. Before, it waits for a tick at which events are due: it
    /// has passed, something is waiting for them, or they take up an eighth of the feed.
    pub async fn linger(&self, deadline: Instant) {
        let router = &self.0;
        let is_urgent = || {
            let now = millis(router.since_start());
            let mut shards = router.shards.each();
            router.stats().feed_bytes() > router.config.streams.feed.bytes_max / 8
                || shards.any(|shard| shard.streams.awaits_archive(now))
        };
        while router.now() < deadline {
            router.feed_has_events.notified().await;
            if is_urgent() {
                break;
            }
        }
    }

    /// Returns the partitions that need a sync.
    pub fn unsynced(&self) -> Vec<PartitionId> {
        self.0
            .shards
            .each()
            .flat_map(|shard| shard.streams.unsynced().collect::<Vec<_>>())
            .collect()
    }

    /// Calls `read` with a partition, or returns `None` if this node does not serve it.
    pub fn read<R>(
        &self,
        partition: PartitionId,
        read: impl FnOnce(View<'_>) -> Option<R>,
    ) -> Option<R> {
        let shard = self.0.shards.lock_partition(partition);
        self.0
            .with_context(|ctx, _| read(shard.streams.view(ctx, partition).ok()?))
    }

    /// Calls `read` with each partition that this node serves.
    pub fn read_all(&self, mut read: impl FnMut(PartitionId, View<'_>)) {
        for shard in self.0.shards.each() {
            self.0.with_context(|ctx, _| {
                for partition in shard.streams.served_partitions() {
                    if let Ok(view) = shard.streams.view(ctx, partition) {
                        read(partition, view);
                    }
                }
            });
        }
    }

    /// Calls `write` with a partition, or returns `None` if this node does not serve it.
    pub fn write<R>(
        &self,
        partition: PartitionId,
        write: impl FnOnce(&mut Transaction<'_>) -> R,
    ) -> Option<R> {
        self.0.with_partition(partition, |shard, ctx| {
            shard.streams.write(ctx, partition, write).ok()
        })
    }

    /// Calls `write` with a partition at once. The result is ready once everything that it has seen
    /// or written has committed.
    pub fn transact<R, F>(
        &self,
        partition: PartitionId,
        write: F,
    ) -> impl Future<Output = Result<R, Outcome>> + use<R, F>
    where
        F: FnOnce(&mut Transaction<'_>) -> Result<R, Outcome>,
    {
        let (sender, outcome) = oneshot::channel();
        let caller = Caller::new(|response: Response| _ = sender.send(response.outcome));
        let mut result = Err(Outcome::Unknown);
        let waiter = |tentative| {
            result = tentative;
            ReplyTo::Caller(caller).into()
        };
        self.0.with_partition(partition, |shard, ctx| {
            shard
                .streams
                .transact(ctx, partition, Mode::Merge, write, waiter);
        });
        async move {
            match outcome.await.unwrap_or(Outcome::Unknown) {
                Outcome::Done => result,
                failure => Err(failure),
            }
        }
    }

    /// Calls `work` with the node's state, without locking anything.
    pub fn with_context<R>(&self, work: impl FnOnce(&ringpost_chat::Context<'_>) -> R) -> R {
        self.0.with_context(|ctx, _| work(ctx))
    }

    /// See [`activation::begin`].
    ///
    /// # Errors
    ///
    /// Fails if this node does not serve the room.
    pub fn begin_load(&self, room: &RoomName) -> Result<Load, Outcome> {
        let stream = StreamKey::Room(room.clone());
        let shard = self.0.lock(&stream);
        self.0.with_context(|ctx, _| {
            Ok(activation::begin(
                ctx,
                shard.streams.view_of(ctx, &stream)?,
                &stream,
            ))
        })
    }

    /// Activates a loaded room. The outcome arrives once it is in its members' indexes.
    pub fn finish_load(
        &self,
        room: &RoomName,
        ticket: LoadTicket,
        archived: ArchivedRoom,
    ) -> oneshot::Receiver<Outcome> {
        let (sender, outcome) = oneshot::channel();
        // The archive may have stopped waiting.
        let caller = Caller::new(|response: Response| _ = sender.send(response.outcome));
        self.0.with_room(room, |shard, ctx| {
            shard.activate(ctx, room, ticket, archived, ReplyTo::Caller(caller).into());
        });
        outcome
    }

    /// Releases the requests that were waiting for a room, or fails them.
    pub fn end_activation(&self, room: &RoomName, result: Result<(), Outcome>) {
        self.0
            .with_room(room, |shard, ctx| shard.end_activation(ctx, room, result));
    }

    /// Calls `read` with a stream's partition and the node's state.
    ///
    /// # Errors
    ///
    /// Fails if this node does not serve the stream, or `read` fails.
    pub fn read_stream<R>(
        &self,
        stream: &StreamKey,
        read: impl FnOnce(&ringpost_chat::Context<'_>, View<'_>) -> Result<R, Outcome>,
    ) -> Result<R, Outcome> {
        let shard = self.0.lock(stream);
        self.0
            .with_context(|ctx, _| read(ctx, shard.streams.view_of(ctx, stream)?))
    }

    /// Completes an [`ArchiveRequest::Restore`](super::ArchiveRequest::Restore).
    pub fn restore(&self, part: RestorePart, recollection: &Recollection, reply_to: Continuation) {
        self.0.with_partition(part.partition, |shard, ctx| {
            shard.restore(ctx, part, recollection, reply_to);
        });
    }

    /// Returns the memory budget of this node's replicas.
    pub fn budget(&self) -> &Budget {
        &self.0.memory.budget
    }
}
