//! Performs the I/O for [`ringpost_chat::features::import`].

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use futures_util::future::join_all;
use ringpost_base::config::millis;
use ringpost_base::util::lock::locked;
use ringpost_chat::Sequence;
use ringpost_chat::features::archive_sync;
use ringpost_chat::features::import::{
    Comparison, Imported, Plan, Portion, Reservation, Term, Ticket, build,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey};
use tokio::sync::oneshot;

use super::batch::Logged;
use super::reader::LOADED_ROOMS;
use super::shared::{ImportWrite, Shared};
use super::store::{ArchiveError, ArchiveResult, LoadQuery};

/// Imports portions in one transaction, and returns the result of each. A check only predicts them.
pub(super) async fn import(
    shared: &Shared,
    mut portions: Vec<Portion>,
    is_check: bool,
) -> Vec<Result<Imported, Outcome>> {
    if !is_check {
        for portion in &mut portions {
            portion.pending = None;
        }
    }
    // With one import at a time, any reservation that it finds has been abandoned.
    let _turn = shared.importing.lock().await;
    let mut importer = Importer {
        shared,
        results: vec![Err(Outcome::Busy); portions.len()],
    };
    if shared.is_available()
        && let Err(error) = importer.run(portions, is_check).await
        && error != ArchiveError::Mismatch
    {
        shared.report(&error);
    }
    importer.results
}

/// Something about the portion with this index.
type Indexed<T> = Vec<(usize, T)>;

struct Importer<'a> {
    shared: &'a Shared,
    results: Vec<Result<Imported, Outcome>>,
}

impl Importer<'_> {
    async fn run(&mut self, portions: Vec<Portion>, is_check: bool) -> ArchiveResult<()> {
        let begun = self.begin(portions).await;
        let mut abandoned = ImportWrite::default();
        for (_, (portion, ticket)) in begun.iter().filter(|(_, (_, it))| it.is_reserved()) {
            self.include(&mut abandoned, &portion.room, ticket.term);
        }
        // After this empty transaction, no earlier attempt can change what we are about to read.
        self.write(abandoned).await?;

        let mut plans = self.plan(begun).await?;
        if is_check {
            let dedupe_ms = self.shared.router().config.streams.ids_ms;
            for (index, plan) in plans {
                self.results[index] = Ok(plan.into_checked(dedupe_ms));
            }
            return Ok(());
        }
        for (index, plan) in plans.extract_if(.., |(_, plan)| !plan.writes()) {
            self.results[index] = Ok(plan.reply);
        }
        let mut reserved = self.reserve(plans).await;

        let mut write = ImportWrite {
            is_exact: true,
            ..ImportWrite::default()
        };
        for (_, (plan, reservation)) in &mut reserved {
            let partition = self.include(&mut write, &plan.room, reservation.term);
            let events = self
                .shared
                .port
                .with_context(|ctx| build(ctx, plan, reservation));
            write
                .events
                .extend(events.into_iter().map(|(offset, event)| Logged {
                    partition,
                    offset,
                    event: Arc::new(event),
                }));
            write
                .discarded
                .extend(plan.discards.then(|| plan.room.clone()));
        }
        self.write(write).await?;
        self.release(reserved).await;
        Ok(())
    }

    fn partition_of(&self, room: &RoomName) -> PartitionId {
        self.shared
            .router()
            .topology()
            .view
            .partition(room.as_str())
    }

    /// Adds a room's partition to a write, and returns it.
    fn include(&self, write: &mut ImportWrite, room: &RoomName, term: Term) -> PartitionId {
        let partition = self.partition_of(room);
        write.terms.push((room.clone(), partition, term));
        partition
    }

    /// Waits for the transactions of several portions to commit, and records those that fail.
    async fn committed<T>(
        &mut self,
        all: impl IntoIterator<Item = (usize, impl Future<Output = Result<T, Outcome>>)>,
    ) -> Indexed<T> {
        let (indexes, commits): (Vec<_>, Vec<_>) = all.into_iter().unzip();
        let mut done = Vec::new();
        for (index, result) in indexes.into_iter().zip(join_all(commits).await) {
            match result {
                Ok(value) => done.push((index, value)),
                Err(outcome) => self.results[index] = Err(outcome),
            }
        }
        done
    }

    /// Takes the tickets. A room's second portion has to wait for the next request.
    async fn begin(&mut self, portions: Vec<Portion>) -> Indexed<(Portion, Ticket)> {
        let mut seen = BTreeSet::new();
        let mut commits = Vec::new();
        for (index, portion) in portions.into_iter().enumerate() {
            if seen.insert(portion.room.clone()) {
                let partition = self.partition_of(&portion.room);
                commits.push((
                    index,
                    self.shared.port.transact(partition, |tx| {
                        let room = StreamKey::Room(portion.room.clone());
                        Ok((portion, Ticket::new(tx.view(), &room).ok_or(Outcome::Busy)?))
                    }),
                ));
            }
        }
        self.committed(commits).await
    }

    /// Returns the sequence that the database must have reached for a room.
    fn expected(&self, room: &RoomName) -> ArchiveResult<(PartitionId, Sequence)> {
        let partition = self.partition_of(room);
        let sequence = self.shared.port.read(partition, archive_sync::expected);
        Ok((partition, sequence.ok_or(ArchiveError::Mismatch)?))
    }

    /// Compares the portions with the database.
    async fn plan(&self, begun: Indexed<(Portion, Ticket)>) -> ArchiveResult<Indexed<Plan>> {
        let Shared { port, store, .. } = self.shared;
        let router = self.shared.router();
        if begun.is_empty() {
            return Ok(Vec::new());
        }
        // The tombstones of an erased user are archived by another partition.
        if !locked(&self.shared.behind).is_empty() {
            return Err(ArchiveError::Mismatch);
        }
        let mut expected = BTreeMap::new();
        let mut existing = Vec::new();
        for (_, (portion, ticket)) in &begun {
            expected.extend([self.expected(&portion.room)?]);
            existing.extend(ticket.exists().then(|| LoadQuery::from(&portion.room)));
        }
        let expected = Vec::from_iter(expected);
        let mut loaded = VecDeque::new();
        for queries in existing.chunks(LOADED_ROOMS) {
            loaded.extend(store.load(&expected, queries).await?);
        }
        let mut comparisons = Vec::new();
        for (index, (portion, ticket)) in begun {
            let archived = ticket
                .exists()
                .then(|| loaded.pop_front())
                .flatten()
                .transpose()?;
            let archived = archived.unwrap_or_default();
            let comparison = Comparison::new(portion, ticket, archived, router.unix_ms());
            comparisons.push((index, comparison));
        }

        let queries: Vec<_> = comparisons.iter().map(|(_, it)| it.query()).collect();
        let recalled = store.recall(&expected, &queries).await?;
        let age_max = router.config.node.archive.age_max;
        let oldest_ms = age_max.map_or(0, |age| router.unix_ms().saturating_sub(millis(age)));
        let mut plans: Indexed<Plan> = port.with_context(|ctx| {
            let all = comparisons.into_iter().zip(recalled);
            all.map(|((index, it), recalled)| (index, it.plan(ctx, recalled, oldest_ms)))
                .collect()
        });

        let checked = plans
            .iter_mut()
            .filter_map(|(_, plan)| Some((plan.check()?, plan)));
        let (queries, checked): (Vec<_>, Vec<_>) = checked.unzip();
        if !queries.is_empty() {
            for (plan, found) in checked
                .into_iter()
                .zip(store.recall(&expected, &queries).await?)
            {
                if found.has_changes {
                    plan.refuse();
                }
            }
        }
        Ok(plans)
    }

    async fn reserve(&mut self, plans: Indexed<Plan>) -> Indexed<(Plan, Reservation)> {
        let reserve = |(index, plan): (_, Plan)| {
            let partition = self.partition_of(&plan.room);
            (
                index,
                self.shared.port.transact(partition, |tx| {
                    let reservation =
                        Reservation::new(tx, &plan.room, &plan.ticket, plan.offsets())?;
                    Ok((plan, reservation))
                }),
            )
        };
        let commits: Vec<_> = plans.into_iter().map(reserve).collect();
        self.committed(commits).await
    }

    /// Has the writer commit a transaction, unless it concerns no room.
    async fn write(&self, write: ImportWrite) -> ArchiveResult<()> {
        if write.terms.is_empty() {
            return Ok(());
        }
        let (sender, result) = oneshot::channel();
        *locked(&self.shared.import_write) = Some((write, sender));
        self.shared.sync_wanted.notify_one();
        result
            .await
            .expect("the writer runs for as long as the importer")
    }

    async fn release(&mut self, reserved: Indexed<(Plan, Reservation)>) {
        let release = |(index, (plan, reservation)): (_, (Plan, Reservation))| {
            let partition = self.partition_of(&plan.room);
            (
                index,
                self.shared
                    .port
                    .transact(partition, |tx| reservation.release(tx).map(|()| plan.reply)),
            )
        };
        let commits: Vec<_> = reserved.into_iter().map(release).collect();
        for (index, reply) in self.committed(commits).await {
            self.results[index] = Ok(reply);
        }
    }
}
