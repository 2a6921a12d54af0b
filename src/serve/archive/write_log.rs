//! The transactions that this process has recently committed, kept in case the database loses them
//! in a failover or a restore. This module performs no I/O and reads no clock.
//!
//! Each transaction takes a partition from one sequence to the next, so a partition's transactions
//! form a chain. Its links may be spread over several nodes, if it has changed owners. Each node
//! rewrites a link once the database has reached the sequence at which the link starts.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use ringpost_chat::{Millis, Sequence};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::id::{RoomName, StreamKey};

use super::batch::{Advance, Logged};

const MINUTE_MS: Millis = 60_000;
const MIB: usize = 1024 * 1024;

/// How long links are kept. They contain message text, which should not stay in memory for long
/// after it has been deleted.
const LINK_AGE_MAX_MS: Millis = 15 * MINUTE_MS;
const LINK_BYTES_MAX: usize = 32 * MIB;
/// Removals are also kept on their own and for longer, because they must be rewritten even if the
/// chain is broken.
const REMOVAL_AGE_MAX_MS: Millis = 24 * 60 * MINUTE_MS;
/// The limit for removals by backends, and again for deletes, which any client can cause.
const REMOVAL_BYTES_MAX: usize = 4 * MIB;

/// One partition's part of a transaction.
#[derive(Debug, Clone)]
pub struct Link {
    pub partition: PartitionId,
    /// The sequence that the partition had recorded before the transaction.
    pub from: Sequence,
    pub to: Sequence,
    /// See [`Advance::fencing_token`].
    pub fencing_token: u64,
    /// See [`Batch::discarded`](super::batch::Batch::discarded).
    pub discarded: Vec<RoomName>,
    /// Empty for the start of a generation.
    pub events: Vec<Logged>,
}

impl Link {
    fn size(&self) -> usize {
        size_of::<Self>()
            + self
                .events
                .iter()
                .map(|logged| logged.event.size())
                .sum::<usize>()
    }
}

/// Links with their times, oldest first.
#[derive(Debug, Default)]
struct Recent {
    links: VecDeque<(Millis, Link)>,
    bytes: usize,
}

impl Recent {
    fn push(&mut self, now: Millis, link: Link, bytes_max: usize) {
        self.bytes += link.size();
        self.links.push_back((now, link));
        self.evict(|recent| recent.bytes > bytes_max);
    }

    fn expire(&mut self, now: Millis, age_max_ms: Millis) {
        self.evict(|recent| {
            recent
                .links
                .front()
                .is_some_and(|(at, _)| at + age_max_ms < now)
        });
        if self.links.is_empty() {
            self.links.shrink_to_fit();
        }
    }

    fn evict(&mut self, should_evict: impl Fn(&Self) -> bool) {
        while should_evict(self)
            && let Some((_, oldest)) = self.links.pop_front()
        {
            self.bytes -= oldest.size();
        }
    }

    /// Removes a room's events, other than its removals.
    fn discard(&mut self, partition: PartitionId, room: &RoomName) {
        let room = StreamKey::Room(room.clone());
        let links = self.links.iter_mut().map(|(_, link)| link);
        for link in links.filter(|link| link.partition == partition) {
            self.bytes -= link.size();
            link.events
                .retain(|Logged { event, .. }| event.stream != room || event.is_removal());
            self.bytes += link.size();
        }
    }

    fn iter(&self) -> impl Iterator<Item = &Link> {
        self.links.iter().map(|(_, link)| link)
    }
}

/// A transaction that repairs the database.
#[derive(Debug, Default)]
pub struct Rewrite {
    pub partitions: Vec<Advance>,
    pub discarded: Vec<RoomName>,
    pub events: Vec<Logged>,
}

/// One process's recent transactions.
#[derive(Debug, Default)]
pub struct WriteLog {
    all: Recent,
    removals: Recent,
    deletes: Recent,
    /// The last sequence that this process has written, for each partition.
    written: BTreeMap<PartitionId, Sequence>,
}

impl WriteLog {
    /// Records a committed link.
    pub fn add(&mut self, now: Millis, link: Link) {
        for logged in link
            .events
            .iter()
            .filter(|logged| logged.event.is_removal())
        {
            let recent = if logged.event.record().is_some() {
                &mut self.deletes
            } else {
                &mut self.removals
            };
            recent.push(
                now,
                Link {
                    discarded: Vec::new(),
                    events: vec![logged.clone()],
                    ..link
                },
                REMOVAL_BYTES_MAX,
            );
        }
        // A rewrite merges links, and applies their discards first.
        for room in &link.discarded {
            self.all.discard(link.partition, room);
        }
        self.written.insert(link.partition, link.to);
        self.all.push(now, link, LINK_BYTES_MAX);
    }

    /// Drops old links. Call this only after a successful survey, because a failover can take
    /// longer than links are kept.
    pub fn expire(&mut self, now: Millis) {
        self.all.expire(now, LINK_AGE_MAX_MS);
        self.removals.expire(now, REMOVAL_AGE_MAX_MS);
        self.deletes.expire(now, REMOVAL_AGE_MAX_MS);
    }

    /// Returns the last sequence that this process has written to each partition.
    pub fn written(&self) -> impl Iterator<Item = (PartitionId, Sequence)> {
        self.written
            .iter()
            .map(|(partition, sequence)| (*partition, *sequence))
    }

    /// Returns the removals that the database may lack, given the sequences `found` in it. They are
    /// safe to write at any time, and advance no sequence.
    pub fn lost_removals(&self, found: impl Fn(PartitionId) -> Sequence) -> Vec<Logged> {
        let links = self.removals.iter().chain(self.deletes.iter());
        links
            .filter(|link| found(link.partition) < link.to)
            .flat_map(|link| link.events.iter().cloned())
            .collect()
    }

    /// Returns the events of all links, for a table that may lack any of them.
    pub fn all_events(&self) -> Vec<Logged> {
        let links = self
            .removals
            .iter()
            .chain(self.deletes.iter())
            .chain(self.all.iter());
        links.flat_map(|link| link.events.iter().cloned()).collect()
    }

    /// Returns the next links that continue the database's chains, with about `events_max` events.
    pub fn next_rewrite(
        &self,
        found: impl Fn(PartitionId) -> Sequence,
        events_max: usize,
    ) -> Option<Rewrite> {
        let mut advances = BTreeMap::<PartitionId, Advance>::new();
        let (mut discarded, mut events) = (BTreeSet::new(), Vec::new());
        for link in self.all.iter() {
            let partition = link.partition;
            let from = found(partition);
            let reached = advances
                .get(&partition)
                .and_then(|advance| advance.to)
                .unwrap_or(from);
            if (link.from..link.to).contains(&reached) {
                let advance = advances.entry(partition).or_insert(Advance {
                    partition,
                    from,
                    to: None,
                    fencing_token: 0,
                    last_offset: 0,
                });
                advance.to = Some(link.to);
                advance.fencing_token = link.fencing_token;
                advance.last_offset = link
                    .events
                    .iter()
                    .map(|logged| logged.offset)
                    .fold(advance.last_offset, u64::max);
                discarded.extend(link.discarded.iter().cloned());
                events.extend(link.events.iter().cloned());
                if events.len() >= events_max {
                    break;
                }
            }
        }
        (!advances.is_empty()).then(|| Rewrite {
            partitions: advances.into_values().collect(),
            discarded: Vec::from_iter(discarded),
            events,
        })
    }
}

#[cfg(test)]
mod tests {
    use ringpost_chat::{EventKind, Key, Offset, Version};

    use super::*;
    use crate::batch::tests::{logged, record};

    fn sequence(writes: u64) -> Sequence {
        Sequence {
            generation: 1,
            writes,
        }
    }

    /// Returns a link with one event, whose offset is `to`.
    fn link(from: u64, to: u64, kind: EventKind) -> Link {
        Link {
            partition: PartitionId(0),
            from: sequence(from),
            to: sequence(to),
            fencing_token: 1,
            discarded: Vec::new(),
            events: vec![logged(to, kind)],
        }
    }

    fn message(bytes: usize) -> EventKind {
        EventKind::Message(record(&"1".repeat(bytes), 0))
    }

    fn removal() -> EventKind {
        EventKind::Removed {
            key: Key::Messages,
            version: Version(1),
        }
    }

    fn log_of(links: &[(u64, u64)]) -> WriteLog {
        let mut log = WriteLog::default();
        for &(from, to) in links {
            log.add(0, link(from, to, message(1)));
        }
        log
    }

    fn offsets(events: &[Logged]) -> Vec<Offset> {
        events.iter().map(|logged| logged.offset).collect()
    }

    /// Returns the events to rewrite in a database that has `writes` transactions.
    fn rewritten(log: &WriteLog, writes: u64, events_max: usize) -> Option<Vec<Offset>> {
        let rewrite = log.next_rewrite(|_| sequence(writes), events_max)?;
        let offsets = offsets(&rewrite.events);
        let advance = rewrite.partitions[0];
        assert_eq!(advance.from, sequence(writes));
        assert_eq!(advance.to, offsets.last().copied().map(sequence));
        Some(offsets)
    }

    #[test]
    fn a_rewrite_stops_at_the_link_of_another_node() {
        let log = log_of(&[(0, 1), (1, 2), (3, 4)]);
        let all = [0, 1, 2, 3, 4].map(|writes| rewritten(&log, writes, 100));
        let expected = [Some(vec![1, 2]), Some(vec![2]), None, Some(vec![4]), None];
        assert_eq!(all, expected);
        assert_eq!(rewritten(&log, 0, 1), Some(vec![1]));
    }

    #[test]
    fn a_retry_stands_in_for_the_transaction_whose_outcome_was_unknown() {
        let log = log_of(&[(1, 3)]);
        let all = [0, 1, 2].map(|writes| rewritten(&log, writes, 100));
        assert_eq!(all, [None, Some(vec![3]), Some(vec![3])]);
    }

    #[test]
    fn removals_outlast_a_broken_chain() {
        let evictions: [fn(&mut WriteLog); 2] = [
            |log| log.expire(LINK_AGE_MAX_MS + 1),
            |log| (1..40).for_each(|from| log.add(0, link(from, from + 1, message(MIB)))),
        ];
        for evict in evictions {
            let mut log = WriteLog::default();
            log.add(0, link(0, 1, removal()));
            evict(&mut log);
            assert!(log.all.bytes <= LINK_BYTES_MAX);
            assert_eq!(rewritten(&log, 0, 100), None);
            assert_eq!(offsets(&log.lost_removals(|_| sequence(0))), [1]);
            assert!(log.lost_removals(|_| sequence(1)).is_empty());

            log.expire(REMOVAL_AGE_MAX_MS + 1);
            assert!(log.all_events().is_empty());
            assert_eq!(log.written().count(), 1);
        }
    }
}
