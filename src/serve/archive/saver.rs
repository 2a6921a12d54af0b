//! Reads the parts of a backup that are in the archive's streams. [`archived`] assembles them.
//!
//! All streams of a request pass through their sections together, so the number of queries does not
//! depend on how many there are. The coordinator limits their total size.

use ringpost_chat::features::activation::{self, Load};
use ringpost_chat::features::backup::archived::{self, ArchivedPart};
use ringpost_chat::{
    ArchivedRoom, Bookmark, Cursor, Offset, Part, Replica, SAVED_BYTES, SavedStream, Section,
};
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey};

use super::shared::Shared;
use super::store::{ArchiveResult, Expected, LoadQuery, check_complete};

/// Maximum number of messages, or of member tombstones, per part.
const SAVED_ITEMS: usize = 512;
/// The size at which the remaining streams fail, and are requested again. The coordinator cannot
/// foresee text that is only in memory, such as that of open messages.
const REPLY_BYTES_MAX: usize = 2 * 1024 * 1024;

/// Where a stream's rows and recent messages are.
enum Source {
    /// In its partition.
    Active,
    /// In the database, until they are unpacked.
    Passive(RoomName),
    Unpacked(Box<Replica>),
    /// The stream cannot be saved now. That does not affect the others.
    Failed(Outcome),
}

/// One stream that is being read.
struct Saving {
    stream: StreamKey,
    source: Source,
    part: ArchivedPart,
}

/// Returns the part at each cursor.
pub(super) async fn save(
    shared: &Shared,
    cursors: &[Cursor],
) -> ArchiveResult<Vec<Result<Part, Outcome>>> {
    let mut all: Vec<_> = cursors.iter().map(|it| Saving::new(shared, it)).collect();
    unpack(shared, &mut all).await?;
    let expected = shared.expected(all.iter().map(|saving| &saving.stream));
    while all.iter().any(|saving| saving.wanted().is_some()) {
        add_messages(shared, &expected, &mut all).await?;
        for saving in &mut all {
            if let Some(Section::Rows(after)) = saving.wanted() {
                saving.add(shared, |part, replica, committed| {
                    part.add_rows(replica, committed, after);
                });
            }
        }
        add_tombstones(shared, &expected, &mut all).await?;
    }
    add_receipts(shared, &expected, &mut all).await?;
    let mut bytes = 0;
    let finish = |(saving, cursor): (Saving, _)| {
        if bytes >= REPLY_BYTES_MAX {
            return Err(Outcome::Busy);
        }
        let part = saving.finish(cursor)?;
        bytes += part.streams.iter().map(SavedStream::size).sum::<usize>();
        Ok(part)
    };
    Ok(all.into_iter().zip(cursors).map(finish).collect())
}

impl Saving {
    fn new(shared: &Shared, cursor: &Cursor) -> Self {
        let Bookmark::Archived(stream, section) = &cursor.place else {
            unreachable!("the shard reads all other parts");
        };
        let source = shared.port.read_stream(stream, |ctx, view| {
            match (activation::begin(ctx, view, stream), stream) {
                // The shard responds with a part that is marked as incomplete.
                _ if ctx.is_waiting(ctx.partition(stream)) => Err(Outcome::Busy),
                (Load::Done, _) => Ok(Source::Active),
                (Load::Read(_), StreamKey::Room(room)) => Ok(Source::Passive(room.clone())),
                _ => Err(Outcome::Busy),
            }
        });
        Self {
            stream: stream.clone(),
            source: source.unwrap_or_else(Source::Failed),
            part: ArchivedPart::new(stream.clone(), cursor.content, section.clone()),
        }
    }

    fn wanted(&self) -> Option<Section> {
        self.part
            .wanted()
            .filter(|_| !matches!(self.source, Source::Failed(_)))
    }

    fn unpack(&mut self, shared: &Shared, loaded: ArchiveResult<ArchivedRoom>) {
        let unpacked = match loaded {
            Ok(room) => shared.port.read_stream(&self.stream, |ctx, view| {
                let replica = archived::unpack(ctx, &self.stream, room, view.replica.end());
                Ok(Source::Unpacked(Box::new(replica)))
            }),
            Err(error) => {
                shared.router().counters().archive_reads_failed.inc();
                shared.report(&error);
                Err(Outcome::Unreachable)
            }
        };
        self.source = unpacked.unwrap_or_else(Source::Failed);
    }

    /// Calls `add` with the stream's replica and its commit offset, unless the stream has left it.
    fn add(&mut self, shared: &Shared, add: impl FnOnce(&mut ArchivedPart, &Replica, Offset)) {
        if let Source::Unpacked(replica) = &self.source {
            return add(&mut self.part, replica, replica.end());
        }
        let added = shared.port.read_stream(&self.stream, |ctx, view| {
            let is_active = activation::begin(ctx, view, &self.stream) == Load::Done;
            let added = is_active.then(|| add(&mut self.part, view.replica, view.committed));
            added.ok_or(Outcome::Busy)
        });
        if let Err(outcome) = added {
            self.source = Source::Failed(outcome);
        }
    }

    fn finish(self, cursor: &Cursor) -> Result<Part, Outcome> {
        if let Source::Failed(outcome) = self.source {
            return Err(outcome);
        }
        let part = self.part.finish(cursor);
        // The next row has yet to commit.
        if part.next.as_ref() == Some(cursor) {
            return Err(Outcome::Busy);
        }
        Ok(part)
    }
}

/// Returns the streams for which `query` has a query, and those queries.
fn select<Q>(
    all: &mut [Saving],
    query: impl Fn(&Saving) -> Option<Q>,
) -> (Vec<&mut Saving>, Vec<Q>) {
    let queries = all
        .iter_mut()
        .filter_map(|it| query(it).map(|query| (it, query)));
    queries.unzip()
}

async fn unpack(shared: &Shared, all: &mut [Saving]) -> ArchiveResult<()> {
    let (passive, queries) = select(all, |saving| match &saving.source {
        Source::Passive(room) => Some(LoadQuery::from(room)),
        _ => None,
    });
    if queries.is_empty() {
        return Ok(());
    }
    let rooms = queries.iter().zip(shared.load(&queries).await?);
    for (saving, (query, room)) in passive.into_iter().zip(rooms) {
        let complete = room.and_then(|it| check_complete(&query.room, &it, false).map(|()| it));
        saving.unpack(shared, complete);
        // This runtime also runs the tick.
        tokio::task::consume_budget().await;
    }
    Ok(())
}

async fn add_messages(
    shared: &Shared,
    expected: Expected<'_>,
    all: &mut [Saving],
) -> ArchiveResult<()> {
    let (waiting, starts) = select(all, |saving| match saving.wanted()? {
        Section::Messages(after) => Some((saving.stream.clone(), after)),
        _ => None,
    });
    if starts.is_empty() {
        return Ok(());
    }
    let pages = shared
        .store
        .pages_after(expected, &starts, SAVED_ITEMS, SAVED_BYTES);
    for (saving, (records, more)) in waiting.into_iter().zip(pages.await?) {
        saving.add(shared, |part, replica, committed| {
            part.add_messages(replica, committed, &records, more);
        });
    }
    Ok(())
}

async fn add_tombstones(
    shared: &Shared,
    expected: Expected<'_>,
    all: &mut [Saving],
) -> ArchiveResult<()> {
    let (waiting, starts) = select(all, |saving| match saving.wanted()? {
        Section::Tombstones(after) => Some((saving.stream.clone(), after)),
        _ => None,
    });
    if starts.is_empty() {
        return Ok(());
    }
    let pages = shared.store.tombstones(expected, &starts, SAVED_ITEMS);
    for (saving, page) in waiting.into_iter().zip(pages.await?) {
        saving.part.add_tombstones(&page, SAVED_ITEMS);
    }
    Ok(())
}

async fn add_receipts(
    shared: &Shared,
    expected: Expected<'_>,
    all: &mut [Saving],
) -> ArchiveResult<()> {
    let (mut indexes, mut ends) = (Vec::new(), Vec::new());
    for (index, saving) in all.iter().enumerate() {
        for marked in saving.part.unresolved() {
            indexes.push(index);
            ends.push((saving.stream.clone(), marked));
        }
    }
    if ends.is_empty() {
        return Ok(());
    }
    let found = shared.store.last_through(expected, &ends).await?;
    for ((index, (_, marked)), earlier) in indexes.into_iter().zip(ends).zip(found) {
        all[index].part.resolve(marked, &earlier);
    }
    Ok(())
}
