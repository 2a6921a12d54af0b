//! [`Store`], a node's connection to the simulated database.
//!
//! It turns each method of [`ArchiveStore`] into a [`Query`] for the real SQLite implementation.
//! `database` decides when that runs, and whether its result reaches the node.

use std::any::Any;
use std::fmt::Debug;
use std::sync::Arc;

use async_trait::async_trait;
use ringpost::id::{RoomName, StreamKey, UserId};
use ringpost_archive::batch::Batch;
use ringpost_archive::ownership::{Claim, Owner};
use ringpost_archive::sqlite::Database;
use ringpost_archive::store::{Expected, LoadQuery, Side, Survey, Written};
use ringpost_archive::{ArchiveResult, ArchiveStore};
use ringpost_chat::features::archive_sync::Fence;
use ringpost_chat::features::backup::recall::{RecallQuery, Recalled};
use ringpost_chat::{
    ArchivedList, ArchivedRoom, Key, ListQuery, MessageName, MessageRecord, Number, Offset,
    PageQuery, Position, Sequence, SortKey, Version,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_net::runtime::clock::Clock as _;
use tokio::sync::{mpsc, oneshot};

use super::clock::VirtualClock;

/// The result of any query.
pub trait Output: Any + Debug + Send {}

impl<T: Any + Debug + Send> Output for T {}

pub type QueryResult = ArchiveResult<Box<dyn Output>>;

/// How a query affects the database.
#[derive(Debug)]
pub enum Effect {
    None,
    Write(Box<Batch>),
    /// It starts a new generation of some partitions.
    Fence,
    Other,
}

/// One call to the database. It can be run again in order to restore an earlier state.
pub struct Query {
    /// Empty unless the trace is verbose.
    pub description: String,
    pub effect: Effect,
    pub run: Box<dyn Fn(&mut Database) -> QueryResult + Send>,
}

impl Query {
    pub fn new<T: Output>(
        description: String,
        effect: Effect,
        run: impl Fn(&mut Database) -> ArchiveResult<T> + Send + 'static,
    ) -> Self {
        Self {
            description,
            effect,
            run: Box::new(move |database| Ok(Box::new(run(database)?))),
        }
    }
}

/// A query, and where to send its result.
pub type Call = (Query, oneshot::Sender<QueryResult>);

pub struct Store {
    /// The simulation empties this whenever the node's tasks have run.
    pub calls: mpsc::UnboundedSender<Call>,
    pub clock: Arc<VirtualClock>,
    pub is_verbose: bool,
}

impl Store {
    async fn call<A: Debug + Send + 'static, T: Output>(
        &self,
        name: &str,
        effect: Effect,
        arguments: A,
        run: fn(&mut Database, &A) -> ArchiveResult<T>,
    ) -> ArchiveResult<T> {
        let description = self.is_verbose.then(|| format!("{name} {arguments:?}"));
        let run = move |database: &mut Database| run(database, &arguments);
        let query = Query::new(description.unwrap_or_default(), effect, run);
        let (sender, result) = oneshot::channel();
        let is_sent = self.calls.send((query, sender)).is_ok();
        assert!(is_sent, "a node's tasks stop with the node");
        let output: Box<dyn Any> = result.await.expect("every call has a result")?;
        Ok(*output.downcast().expect("the query returns this type"))
    }
}

#[async_trait]
impl ArchiveStore for Store {
    fn file_id(&self) -> u64 {
        0
    }

    // A run has only one cluster, so the shared connection takes its ID from the claim.
    fn set_cluster(&self, _: u64) {}

    async fn owner(&self) -> ArchiveResult<Option<Owner>> {
        let now_ms = self.clock.unix_ms();
        self.call("owner", Effect::None, now_ms, |db, now_ms| {
            db.owner(*now_ms)
        })
        .await
    }

    async fn claim(&self, previous: Option<u64>, claim: &Claim) -> ArchiveResult<bool> {
        let arguments = (previous, claim.clone(), self.clock.unix_ms());
        self.call(
            "claim",
            Effect::Other,
            arguments,
            |db, (previous, claim, now_ms)| {
                db.set_cluster(Some(claim.id));
                db.claim(*previous, claim, *now_ms)
            },
        )
        .await
    }

    async fn write(&self, batch: &Batch) -> ArchiveResult<Written> {
        let effect = Effect::Write(Box::new(batch.clone()));
        self.call("write", effect, batch.clone(), Database::write)
            .await
    }

    async fn fence(&self, partitions: Expected<'_>) -> ArchiveResult<Vec<Option<Fence>>> {
        self.call(
            "fence",
            Effect::Fence,
            partitions.to_vec(),
            |db, partitions| db.fence(partitions),
        )
        .await
    }

    async fn survey(&self) -> ArchiveResult<Survey> {
        self.call("survey", Effect::None, (), |db, ()| db.survey())
            .await
    }

    async fn set_behind(
        &self,
        partitions: &[(PartitionId, Option<Sequence>)],
    ) -> ArchiveResult<()> {
        self.call(
            "set_behind",
            Effect::Other,
            partitions.to_vec(),
            |db, partitions| db.set_behind(partitions),
        )
        .await
    }

    async fn accept_loss(&self) -> ArchiveResult<u64> {
        unreachable!("only the operator accepts a loss")
    }

    async fn load(
        &self,
        expected: Expected<'_>,
        queries: &[LoadQuery],
    ) -> ArchiveResult<Vec<ArchiveResult<ArchivedRoom>>> {
        let arguments = (expected.to_vec(), queries.to_vec());
        self.call(
            "load",
            Effect::None,
            arguments,
            |db, (expected, queries)| db.load(expected, queries),
        )
        .await
    }

    async fn list(&self, expected: Expected<'_>, query: &ListQuery) -> ArchiveResult<ArchivedList> {
        let arguments = (expected.to_vec(), query.clone());
        self.call("list", Effect::None, arguments, |db, (expected, query)| {
            db.list(expected, query)
        })
        .await
    }

    async fn rooms(&self, _: Option<&RoomName>, _: usize) -> ArchiveResult<Vec<RoomName>> {
        unreachable!("no simulated backend lists all rooms")
    }

    async fn page(
        &self,
        expected: Expected<'_>,
        query: &PageQuery,
        side: Side,
    ) -> ArchiveResult<(Vec<MessageRecord>, bool)> {
        let arguments = (expected.to_vec(), query.clone(), side);
        self.call(
            "page",
            Effect::None,
            arguments,
            |db, (expected, query, side)| db.page(expected, query, *side),
        )
        .await
    }

    async fn near(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
        first: Offset,
        last: Offset,
    ) -> ArchiveResult<Vec<(Position, MessageRecord)>> {
        let arguments = (expected.to_vec(), stream.clone(), first, last);
        self.call(
            "near",
            Effect::None,
            arguments,
            |db, (expected, stream, first, last)| db.near(expected, stream, *first, *last),
        )
        .await
    }

    async fn numbers(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
    ) -> ArchiveResult<Vec<Number>> {
        let arguments = (expected.to_vec(), stream.clone());
        self.call(
            "numbers",
            Effect::None,
            arguments,
            |db, (expected, stream)| db.numbers(expected, stream),
        )
        .await
    }

    async fn find(
        &self,
        expected: Expected<'_>,
        stream: &StreamKey,
        name: &MessageName,
    ) -> ArchiveResult<Option<MessageRecord>> {
        let arguments = (expected.to_vec(), stream.clone(), name.clone());
        self.call(
            "find",
            Effect::None,
            arguments,
            |db, (expected, stream, name)| db.find(expected, stream, name),
        )
        .await
    }

    async fn streams(
        &self,
        _: Expected<'_>,
        _: Option<&StreamKey>,
        _: usize,
    ) -> ArchiveResult<Vec<StreamKey>> {
        unreachable!("no simulated operator takes a backup")
    }

    async fn estimate_messages(&self) -> ArchiveResult<u64> {
        unreachable!("no simulated operator takes a backup")
    }

    async fn fitting(&self, _: &[StreamKey], _: usize) -> ArchiveResult<usize> {
        unreachable!("no simulated operator takes a backup")
    }

    async fn pages_after(
        &self,
        _: Expected<'_>,
        _: &[(StreamKey, SortKey)],
        _: usize,
        _: usize,
    ) -> ArchiveResult<Vec<(Vec<MessageRecord>, bool)>> {
        unreachable!("no simulated operator takes a backup")
    }

    async fn last_through(
        &self,
        _: Expected<'_>,
        _: &[(StreamKey, Offset)],
    ) -> ArchiveResult<Vec<Vec<MessageRecord>>> {
        unreachable!("no simulated operator takes a backup")
    }

    async fn tombstones(
        &self,
        _: Expected<'_>,
        _: &[(StreamKey, Option<UserId>)],
        _: usize,
    ) -> ArchiveResult<Vec<Vec<(Key, Version)>>> {
        unreachable!("no simulated operator takes a backup")
    }

    async fn recall(&self, _: Expected<'_>, _: &[RecallQuery]) -> ArchiveResult<Vec<Recalled>> {
        unreachable!("no simulated operator restores a backup")
    }

    async fn stale_rooms(
        &self,
        partitions: &[PartitionId],
        limit: usize,
    ) -> ArchiveResult<Vec<RoomName>> {
        let arguments = (partitions.to_vec(), limit);
        self.call(
            "stale_rooms",
            Effect::None,
            arguments,
            |db, (partitions, limit)| db.stale_rooms(partitions, *limit),
        )
        .await
    }

    async fn set_stale(&self, rooms: &[RoomName], is_stale: bool) -> ArchiveResult<()> {
        let arguments = (rooms.to_vec(), is_stale);
        self.call(
            "set_stale",
            Effect::Other,
            arguments,
            |db, (rooms, is_stale)| db.set_stale(rooms, *is_stale),
        )
        .await
    }

    async fn purge(&self, oldest: Option<Version>) -> ArchiveResult<bool> {
        self.call("purge", Effect::Other, oldest, |db, oldest| {
            db.purge(*oldest)
        })
        .await
    }
}
