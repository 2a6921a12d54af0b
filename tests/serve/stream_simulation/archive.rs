//! Checks what the archive holds at the end of a run, and gives other checks access to passive
//! rooms.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::sync::Arc;

use ringpost::id::{RoomName, StreamKey};
use ringpost_archive::store::Side;
use ringpost_chat::features::activation;
use ringpost_chat::{
    ArchivePage, Budget, Consumer, Coverage, Key, MessageName, MessageRecord, Operation, PageQuery,
    Replica, SenderTombstones, Served, Version,
};
use ringpost_net::runtime::clock::Clock as _;

use super::exemptions::Exemption;
use super::feed::CONSUMERS;
use super::ledger::{Sent, Target};
use super::scenario::{MEMORY_AMPLE, MS, SECOND};
use super::world::World;

/// Maximum time that the passivations in progress may take in the absence of faults.
const PASSIVATION_MAX: u64 = 2 * SECOND;

fn latest(stream: &StreamKey, count: usize) -> PageQuery {
    PageQuery {
        stream: stream.clone(),
        around: None,
        at: None,
        is_forward: false,
        user: None,
        count,
        bytes_max: usize::MAX,
        visible_from: Version::default(),
        dedupe_ms: 600_000,
    }
}

/// Reads the five-message page around `target` the way a node would. Returns the message IDs newest
/// first, in the same order as `rows`.
fn read_around(
    stream: &StreamKey,
    served: &Served<'_>,
    sent: &SenderTombstones,
    rows: &[MessageRecord],
    target: &MessageRecord,
) -> Vec<String> {
    let query = PageQuery {
        around: Some(MessageName::new(target.message.from(), target.message.id())),
        ..latest(stream, 5)
    };
    let mut page = ArchivePage::new(query, served);
    if page.read_stream(served) != Coverage::Complete {
        if page.unresolved_target().is_some() {
            page.set_target(target);
        }
        page.read_stream(served);
        let (mut later, earlier): (Vec<_>, Vec<_>) = rows
            .iter()
            .cloned()
            .partition(|row| Some(row.sort_key()) > page.rows_after());
        later.reverse();
        page.read_later_rows(served, sent, &later, false);
        page.read_rows(served, sent, &earlier, false);
    }
    let records = page.messages().0.into_iter().rev();
    records
        .map(|record| record.message.id().to_owned())
        .collect()
}

/// Compares the pages around a sample of messages with the full history, and describes the first
/// mismatch.
fn page_around_mismatch(
    stream: &StreamKey,
    served: &Served<'_>,
    sent: &SenderTombstones,
    rows: &[MessageRecord],
) -> Option<String> {
    let all = read_pages(stream, served, sent, rows, 100_000);
    rows.iter().step_by(rows.len() / 8 + 1).find_map(|target| {
        let id = target.message.id();
        let first = all.iter().position(|other| other == id)?.saturating_sub(2);
        let expected = &all[first..all.len().min(first + 5)];
        let found = read_around(stream, served, sent, rows, target);
        (found != expected)
            .then(|| format!("the page of {stream:?} around {id} is {found:?}, not {expected:?}"))
    })
}

/// Pages through a stream, `count` messages at a time. Returns the message IDs newest first, in the
/// same order as `rows`.
fn read_pages(
    stream: &StreamKey,
    served: &Served<'_>,
    sent: &SenderTombstones,
    rows: &[MessageRecord],
    count: usize,
) -> Vec<String> {
    let mut query = latest(stream, count);
    let mut ids = Vec::new();
    loop {
        let mut page = ArchivePage::new(query.clone(), served);
        if page.read_stream(served) != Coverage::Complete {
            for row in rows {
                page.offer(row.position, row);
            }
            page.read_stream(served);
            page.read_rows(served, sent, rows, false);
        }
        let (records, more) = page.messages();
        ids.extend(
            records
                .iter()
                .rev()
                .map(|record| record.message.id().to_owned()),
        );
        if !more || ids.len() > 2 * rows.len() + 10_000 {
            return ids;
        }
        query.at = Some(records[0].position);
    }
}

impl World {
    /// Calls `inspect` with the owner's replica or, if the stream is a passive room, with the one
    /// that an activation would produce. Returns `None` if the stream has no owner.
    pub fn inspect_stream<R>(
        &self,
        stream: &StreamKey,
        inspect: impl FnOnce(&Replica) -> R,
    ) -> Option<R> {
        self.served(stream, |_, replica, _| match stream {
            StreamKey::Room(room) if replica.stubs().top(stream).is_some() => {
                inspect(&self.load_room(room, replica))
            }
            _ => inspect(replica),
        })
    }

    /// Returns a replica that has the same history as `owner`, but contains only what an activation
    /// would load of a room.
    pub fn load_room(&self, room: &RoomName, owner: &Replica) -> Replica {
        let archived = self.database.sqlite().load(&[], &[room.into()]);
        let archived = archived.and_then(|mut rooms| rooms.remove(0));
        let now = self.clock.unix_ms();
        let activation = activation::rebuild(
            &SenderTombstones::default(),
            now,
            &StreamKey::Room(room.clone()),
            archived.expect("SQLite works"),
            owner.end() + 1,
        );
        let mut replica = Replica::new(&Arc::new(Budget::new(MEMORY_AMPLE, 100)));
        replica.set_extent(owner.extent().clone());
        replica.apply(now, &Operation::Activate(Arc::new(activation)));
        replica
    }

    /// Returns all messages that the database serves for a stream.
    pub fn archived_messages(&self, stream: Target) -> Vec<MessageRecord> {
        let query = latest(&stream.key(), 100_000);
        let page = self.database.sqlite().page(&[], &query, Side::Before(None));
        page.expect("SQLite works").0
    }

    /// Runs until no event or operation is in flight. Rooms are passivated even in a quiet cluster.
    pub fn await_passivations(&mut self) {
        let deadline = self.now + PASSIVATION_MAX;
        let is_busy = |world: &Self| {
            let has_events = world.processes().any(|process| {
                let mut consumers = CONSUMERS.into_iter();
                consumers.any(|consumer| process.router.feed_lag(consumer).is_some())
            });
            has_events || world.replica_difference().is_some()
        };
        while self.scenario.passivate_after.is_some()
            && self.ledger.violation.is_none()
            && self.now < deadline
            && is_busy(self)
        {
            self.run_until(self.now + 20 * MS);
        }
    }

    /// Derives the archive's state as a feed consumer from the batches that it has committed.
    pub fn collect_archived_events(&mut self) {
        let streams = &mut self.backends[Consumer::Archive as usize].streams;
        for batch in self.database.batches() {
            for write in &batch.messages {
                let stream = streams.entry(write.stream.clone()).or_default();
                stream.store(&write.record);
            }
            for removal in &batch.removals {
                let (stream, key) = match (removal.stream.clone(), removal.sender.clone()) {
                    (Some(stream), None) => (stream, Key::Messages),
                    (Some(stream), Some(sender)) => (stream, Key::MessagesFrom(sender)),
                    (None, Some(sender)) => (StreamKey::Inbox(sender), Key::Sent),
                    (None, None) => panic!("a removal of everything"),
                };
                let removals = &mut streams.entry(stream).or_default().removals;
                let version = removals.entry(key).or_default();
                *version = removal.version.max(*version);
            }
        }
    }

    /// Checks that the database serves every accepted message, and none that has been removed.
    pub fn check_archive(&mut self) {
        if !self.scenario.has_feed {
            return;
        }
        let checked = if self.scenario.conversations > 0 {
            (0..self.scenario.conversations).try_for_each(|room| self.check_archived_room(room))
        } else {
            let mut streams = self.scenario.streams();
            streams.try_for_each(|stream| self.check_archived_stream(stream))
        };
        if let Err(violation) = checked {
            self.ledger.fail(format!("in the database, {violation}"));
        }
    }

    fn check_archived_stream(&mut self, stream: Target) -> Result<(), String> {
        let records = self.archived_messages(stream);
        let archived: BTreeSet<_> = records.iter().map(|record| record.message.id()).collect();
        for number in 0..self.ledger.messages.len() {
            let message = &self.ledger.messages[number];
            let Sent { created_at, .. } = *message;
            if message.to != stream || !message.accepted {
                continue;
            }
            let id = message.id.clone();
            if !archived.contains(id.as_str()) {
                if !message.removable && !self.is_event_lost(Consumer::Archive, stream, created_at)
                {
                    return Err(format!("{id} is missing"));
                }
            } else if let Some((tombstone, removed_at)) = self.confirmed_removal_of(number)
                && !self.is_event_lost(Consumer::Archive, tombstone, removed_at)
                && !self.exempt_if_lost(Exemption::StoredAgainAfterLoss, stream, created_at)
            {
                return Err(format!("{id} is served after its removal at {removed_at}"));
            }
        }
        Ok(())
    }

    /// Checks that small pages and pages around a message agree with a single large page, and that
    /// no message appears twice.
    pub fn check_archive_pages(&mut self) {
        for (stream, consumed) in &self.backends[Consumer::Archive as usize].streams {
            let mut rows: Vec<_> = consumed.messages.values().cloned().collect();
            rows.sort_unstable_by_key(|row| Reverse(row.sort_key()));
            for process in self
                .machines
                .iter()
                .filter_map(|machine| machine.process.as_ref())
            {
                let around = process.router.read_served(stream, |served, sent| {
                    page_around_mismatch(stream, served, sent, &rows)
                });
                if let Ok(Some(violation)) = around {
                    return self.ledger.fail(violation);
                }
                let read = process.router.read_served(stream, |served, sent| {
                    [3, 100_000].map(|count| read_pages(stream, served, sent, &rows, count))
                });
                if let Ok([small, large]) = read
                    && (small != large || BTreeSet::from_iter(&large).len() < large.len())
                {
                    let same = small
                        .iter()
                        .zip(&large)
                        .take_while(|(one, other)| one == other)
                        .count();
                    let [last, found, expected] = [
                        large.get(same.wrapping_sub(1)),
                        small.get(same),
                        large.get(same),
                    ]
                    .map(|id| {
                        consumed
                            .messages
                            .get(id?)
                            .map(|record| (id, record.position, record.version))
                    });
                    return self.ledger.fail(format!(
                        "pages of {stream:?} contain {found:?} instead of {expected:?} after {last:?}"
                    ));
                }
            }
        }
    }
}
