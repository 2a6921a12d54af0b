//! The events that this process has lately written to the archive, kept in case the database *goes back*: it loses its last
//! commits, in a failover or a restore. No database and no clock.
//!
//! The database counts the events of each writer in the transaction that writes them. Each event in the log has the count
//! after its batch. So a count that has fallen says exactly which events are gone. These are written again like new ones, and
//! a second failover in that time needs no rule of its own.

use std::collections::VecDeque;
use std::sync::Arc;

use ringpost_chat::{EventKind, FeedEvent, Millis, Version};

use super::rows::GapRow;

const MINUTE_MS: Millis = 60_000;
const MIB: usize = 1024 * 1024;

/// The kinds of events, in the order in which they are written again. Each has bounds of its own, so that a flood of
/// messages does not push out a delete, and no client can push out an erasure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// Removals by a backend, and gaps.
    Removal,
    Delete,
    Message,
}

impl Class {
    const ALL: [Self; 3] = [Self::Removal, Self::Delete, Self::Message];

    fn of(event: &FeedEvent) -> Self {
        match event.kind {
            _ if event.is_expendable() => Self::Message,
            EventKind::Changed(_) => Self::Delete,
            _ => Self::Removal,
        }
    }

    /// Beyond this size the oldest events are forgotten.
    fn bytes_max(self) -> usize {
        match self {
            Self::Removal | Self::Delete => 4 * MIB,
            Self::Message => 32 * MIB,
        }
    }

    /// Only messages have a text, which should not stay in memory for long after it was deleted.
    fn age_max_ms(self) -> Millis {
        match self {
            Self::Removal | Self::Delete => 24 * 60 * MINUTE_MS,
            Self::Message => 15 * MINUTE_MS,
        }
    }
}

#[derive(Debug)]
struct Written {
    event: Arc<FeedEvent>,
    /// The database's count after the batch of the event.
    count: u64,
    at_ms: Millis,
}

/// The events of one [`Class`], the oldest first.
#[derive(Debug, Default)]
struct Recent {
    events: VecDeque<Written>,
    bytes: usize,
}

/// What a database that has gone back lacks of one writer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Missing {
    /// Number of events that will be written again.
    pub requeued: usize,
    /// Number of events that the log no longer has.
    pub evicted: u64,
}

/// The log of one writer, and what it has to write again.
#[derive(Debug, Default)]
pub(super) struct WriteLog {
    /// The count that the database has confirmed last.
    count: u64,
    /// The highest count before the database went back. Other nodes take its return as the sign that the repair is complete.
    highest_count: u64,
    /// The lowest count to which the database has gone back. A count above it is ambiguous: it stood for other events before.
    fork_count: Option<u64>,
    recent: [Recent; Class::ALL.len()],
    /// No event that the log has forgotten has a higher count.
    evicted_count: u64,
    /// When the newest forgotten event happened.
    evicted_ms: Millis,
    /// When the newest forgotten delete or removal happened. No message up to then is written again when the database goes back.
    evicted_removal_at: Version,
    /// Events that have to be written again. They come from `recent`, and the feed waits until they are back there.
    to_rewrite: VecDeque<Arc<FeedEvent>>,
    /// Gaps that have to be written after them.
    gaps: Vec<GapRow>,
}

/// A transaction that repairs the archive.
#[derive(Debug)]
pub(super) struct Repair {
    pub events: Vec<Arc<FeedEvent>>,
    pub gaps: Vec<GapRow>,
    /// What it adds to the writer's count.
    pub count: u64,
}

impl WriteLog {
    /// Returns the count that the database has, unless it has gone back.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Returns when the newest event happened that the log no longer has, or 0.
    pub fn evicted_ms(&self) -> Millis {
        self.evicted_ms
    }

    /// Returns true while events wait to be written again.
    pub fn is_repairing(&self) -> bool {
        !self.to_rewrite.is_empty()
    }

    /// Notes a batch that the database has committed, and its count after that.
    pub fn add(&mut self, now_ms: Millis, events: &[Arc<FeedEvent>], count: u64) {
        self.count = count;
        for event in events {
            let recent = &mut self.recent[Class::of(event) as usize];
            recent.bytes += event.size();
            recent.events.push_back(Written {
                event: Arc::clone(event),
                count,
                at_ms: now_ms,
            });
        }
        self.evict_old(now_ms);
    }

    /// Forgets what is beyond the bounds. Call it only when the database has just shown that it has everything: a failover may
    /// take longer than the log lasts.
    pub fn evict_old(&mut self, now_ms: Millis) {
        for (class, recent) in Class::ALL.into_iter().zip(&mut self.recent) {
            while let Some(oldest) = recent.events.front()
                && (recent.bytes > class.bytes_max() || oldest.at_ms + class.age_max_ms() < now_ms)
            {
                if class != Class::Message {
                    self.evicted_removal_at = self.evicted_removal_at.max(oldest.event.at);
                }
                recent.bytes -= oldest.event.size();
                self.evicted_count = self.evicted_count.max(oldest.count);
                self.evicted_ms = self.evicted_ms.max(oldest.event.at.unix_ms());
                recent.events.pop_front();
            }
            // A burst leaves a large buffer behind.
            if recent.events.is_empty() {
                recent.events.shrink_to_fit();
            }
        }
    }

    /// Forgets the messages that a forgotten delete or removal may be about, or a repair would bring back their text. Returns
    /// how many of them were waiting to be written again.
    fn evict_removed_messages(&mut self) -> u64 {
        // This compares times and not counts, because a repair writes a delete before its message, and so gives it the lower count.
        let removal_at = self.evicted_removal_at;
        let is_kept =
            |event: &FeedEvent| Class::of(event) != Class::Message || event.at > removal_at;
        let Recent { events, bytes } = &mut self.recent[Class::Message as usize];
        for written in events.iter().filter(|written| !is_kept(&written.event)) {
            *bytes -= written.event.size();
            self.evicted_count = self.evicted_count.max(written.count);
        }
        events.retain(|written| is_kept(&written.event));
        let waiting = self.to_rewrite.len();
        self.to_rewrite.retain(|event| is_kept(event));
        (waiting - self.to_rewrite.len()) as u64
    }

    /// Takes a count of the database that is lower than [`Self::count`], and queues the events after it.
    pub fn roll_back(&mut self, count: u64) -> Missing {
        let mut evicted = self.evict_removed_messages();
        let all = self.recent.iter().flat_map(|recent| &recent.events);
        let known = all.filter(|written| written.count > count).count();
        // A restore may lead into the history before an earlier failover. Writing too much does no harm.
        let fork_count = self.fork_count.map_or(count, |fork| fork.min(count));
        self.fork_count = Some(fork_count);
        let requeued = self.requeue_after(fork_count);
        if self.evicted_count > count {
            evicted += (self.count - count).saturating_sub(known as u64).max(1);
            self.evicted_count = count;
        }
        self.highest_count = self.highest_count.max(self.count);
        self.count = count;
        Missing { requeued, evicted }
    }

    /// Queues all events, for a copy of the table that may lack the last rows.
    pub fn requeue_all(&mut self) -> Missing {
        let evicted = self.evict_removed_messages();
        Missing {
            requeued: self.requeue_after(0),
            evicted,
        }
    }

    /// Queues the events that were written after this count. Returns their number.
    fn requeue_after(&mut self, count: u64) -> usize {
        let mut events = Vec::new();
        for recent in &mut self.recent {
            let kept = recent
                .events
                .partition_point(|written| written.count <= count);
            for written in recent.events.drain(kept..) {
                recent.bytes -= written.event.size();
                events.push(written.event);
            }
        }
        let number = events.len();
        self.requeue(events);
        number
    }

    /// Queues events, before those of their class that wait already.
    pub fn requeue(&mut self, mut events: Vec<Arc<FeedEvent>>) {
        events.extend(self.to_rewrite.drain(..));
        events.sort_by_key(|event| Class::of(event));
        self.to_rewrite = events.into();
    }

    /// Queues a gap.
    pub fn add_gap(&mut self, gap: GapRow) {
        self.gaps.push(gap);
    }

    /// Returns the next transaction that the archive needs, within these limits. A single event may exceed `bytes_max`.
    pub fn next_repair(&self, events_max: usize, bytes_max: usize) -> Option<Repair> {
        let mut events = Vec::new();
        let mut bytes = 0;
        for event in self.to_rewrite.iter().take(events_max) {
            if bytes < bytes_max {
                bytes += event.size();
                events.push(Arc::clone(event));
            }
        }
        if !events.is_empty() {
            return Some(Repair {
                count: events.len() as u64,
                events,
                gaps: Vec::new(),
            });
        }
        let lost: u64 = self.gaps.iter().map(|gap| gap.count).sum();
        let count = self.highest_count.saturating_sub(self.count).max(lost);
        (count > 0).then(|| Repair {
            events,
            gaps: self.gaps.clone(),
            count,
        })
    }

    /// Notes that the database has committed the last result of [`Self::next_repair`], and its count after that.
    pub fn repaired(&mut self, now_ms: Millis, repair: &Repair, count: u64) {
        self.to_rewrite.drain(..repair.events.len());
        // Gaps count like forgotten events. So if the database loses their rows, too, there is a new one.
        for gap in self.gaps.drain(..repair.gaps.len()) {
            self.evicted_count = count;
            self.evicted_ms = self.evicted_ms.max(gap.last_ts);
        }
        self.add(now_ms, &repair.events, count);
    }

    /// Gives up the first event that waits to be written again, and queues this gap in its place.
    pub fn drop_first(&mut self, gap: GapRow) {
        self.to_rewrite.pop_front();
        self.add_gap(gap);
    }
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::{StreamKey, UserId};
    use ringpost_chat::{Key, Message, MessageRecord, Position};

    use super::*;

    /// Returns the event with this number, which is also its time.
    fn event(class: Class, number: u64, text_bytes: usize) -> Arc<FeedEvent> {
        let user = UserId::new("ann").unwrap();
        let at = Version::at_ms(number);
        let record = |message| MessageRecord {
            cause: None,
            reactions: ringpost_chat::Reactions::default(),
            message,
            position: Position::default(),
            version: at,
            revision: Version(0),
        };
        let message = Message::new(&user, "m", &"1".repeat(text_bytes), number, false);
        let kind = match class {
            Class::Removal => EventKind::Removed {
                key: Key::Sent,
                version: at,
            },
            Class::Delete => EventKind::Changed(record(message.deleted())),
            Class::Message => EventKind::Message(record(message)),
        };
        let stream = StreamKey::Inbox(user);
        Arc::new(FeedEvent { stream, at, kind })
    }

    /// Writes one batch for each event, at the time 0.
    fn written(classes: &[Class], text_bytes: usize) -> WriteLog {
        let mut log = WriteLog::default();
        for (number, class) in (1..).zip(classes) {
            log.add(0, &[event(*class, number, text_bytes)], number);
        }
        log
    }

    /// Commits up to so many repairs of one event. Returns the numbers of the events.
    fn repair(log: &mut WriteLog, steps: usize) -> Vec<u64> {
        let mut numbers = Vec::new();
        for _ in 0..steps {
            if let Some(repair) = log.next_repair(1, MIB) {
                numbers.extend(repair.events.iter().map(|event| event.at.unix_ms()));
                log.repaired(0, &repair, log.count() + repair.count);
            }
        }
        numbers
    }

    #[test]
    fn rewrites_only_missing_events_starting_with_removals() {
        use Class::{Delete, Message, Removal};
        let mut log = written(&[Removal, Message, Message, Delete, Message, Removal], 1);
        let missing = log.roll_back(2);
        assert_eq!((missing.requeued, missing.evicted), (4, 0));
        assert_eq!(repair(&mut log, 10), [6, 4, 3, 5]);
        assert_eq!(log.count(), 6);
    }

    #[test]
    fn a_second_failover_during_the_repair_loses_nothing() {
        let mut log = written(&[Class::Message; 5], 1);
        log.roll_back(1);
        assert_eq!(repair(&mut log, 2), [2, 3]);
        assert_eq!(log.roll_back(2).evicted, 0);
        assert_eq!(repair(&mut log, 10), [2, 3, 4, 5]);
    }

    #[test]
    fn a_restore_to_before_a_failover_loses_no_delete() {
        use Class::{Delete, Message};
        let mut log = written(&[Message, Message, Message, Delete], 1);
        log.roll_back(1);
        assert_eq!(repair(&mut log, 10), [4, 2, 3]);
        log.roll_back(3);
        assert!(repair(&mut log, 10).contains(&4));
    }

    #[test]
    fn a_message_does_not_outlive_a_delete_that_may_target_it() {
        let classes = [[Class::Message].as_slice(), &vec![Class::Delete; 20_000]].concat();
        let mut log = written(&classes, 1);
        assert!(log.roll_back(0).evicted > 0);
        let all = log.next_repair(usize::MAX, usize::MAX).unwrap().events;
        assert!(all.iter().all(|event| Class::of(event) == Class::Delete));
    }

    #[test]
    fn evicts_a_message_with_its_delete_after_a_repair_reorders_them() {
        // After one step the message still waits to be written again.
        for steps in [1, 2] {
            let mut log = written(&[Class::Message, Class::Delete], 1);
            log.roll_back(0);
            assert_eq!(repair(&mut log, steps), [2, 1][..steps]);
            for number in 3..20_000 {
                log.add(0, &[event(Class::Delete, number, 1)], log.count() + 1);
            }
            let missing = log.roll_back(0);
            assert_eq!(missing.requeued as u64 + missing.evicted, 19_999);
            let all = log.next_repair(usize::MAX, usize::MAX).unwrap().events;
            assert!(all.iter().all(|event| Class::of(event) == Class::Delete));
        }
    }

    #[test]
    fn a_flood_of_messages_evicts_no_delete() {
        let classes = [[Class::Delete].as_slice(), &[Class::Message; 40]].concat();
        let mut log = written(&classes, MIB);
        let missing = log.roll_back(0);
        assert_eq!((missing.requeued, missing.evicted), (32, 9));
        assert_eq!(repair(&mut log, 2), [1, 11]);
    }

    #[test]
    fn evicted_messages_are_lost_only_if_the_rollback_reaches_them() {
        for (count, evicted) in [(2, 0), (1, 1), (0, 2)] {
            let mut log = written(&[Class::Message, Class::Message, Class::Removal], 1);
            log.evict_old(16 * MINUTE_MS);
            assert_eq!(log.roll_back(count).evicted, evicted);
            assert_eq!(repair(&mut log, 10), [3]);
            assert_eq!(log.count(), 3, "other nodes should see the count restored");
        }
    }

    #[test]
    fn records_a_gap_again_if_the_database_loses_it() {
        let mut log = WriteLog::default();
        log.add_gap(GapRow {
            id: "g".to_owned(),
            stream: None,
            count: 7,
            first_ts: 1,
            last_ts: 2,
        });
        repair(&mut log, 1);
        assert!(log.next_repair(1, MIB).is_none());
        assert_eq!(log.roll_back(0).evicted, 7);
    }
}
