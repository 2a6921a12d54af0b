//! Per-stream positions, deduplication and acks.
//!
//! An entry is *received* when it arrives from a node, and *consumed* when the application takes it
//! from the event queue. Reconnects resume from the received position, but only consumed entries
//! are acknowledged.

use std::time::{Duration, Instant};

use indexmap::IndexSet;

use crate::messages::{Message, Position};

/// How long an ack is delayed, so that it can cover more messages.
const ACK_DELAY: Duration = Duration::from_millis(100);
/// The number of unacknowledged messages that triggers an immediate ack.
const ACK_BATCH_SIZE: u32 = 64;

/// The client's progress through the inbox or a room.
#[derive(Debug, Default)]
pub(crate) struct Stream {
    seen: Seen,
    /// Every entry up to this position has been received. New connections resume from here, because
    /// queued events do not need to be fetched again.
    pub received: Option<Position>,
    /// The application has consumed every entry up to this position.
    pub consumed: Option<Position>,
    /// Set when an entry advances `consumed`, which calls for an ack.
    pub needs_ack: bool,
    /// The number of this stream's stored messages and changes in the event queue.
    queued: usize,
}

impl Stream {
    /// Creates a stream that starts after `resume`, and deduplicates at least the last `seen_max`
    /// messages.
    pub fn new(seen_max: usize, resume: Option<Position>) -> Self {
        Self {
            seen: Seen::new(seen_max),
            received: resume.clone(),
            consumed: resume,
            ..Self::default()
        }
    }

    /// Records that every entry up to `position` has been received.
    pub fn advance_to(&mut self, position: Position) {
        position.advance(&mut self.received);
        // With nothing queued, the application has nothing left to consume up to this position.
        if self.queued == 0 {
            self.consumed.clone_from(&self.received);
        }
    }

    /// Records a message, and returns `true` if it is `wanted` and not a duplicate. The position
    /// advances either way.
    pub fn record_message(&mut self, message: &Message, wanted: bool) -> bool {
        let stream = &message.stream;
        let from = &message.from;
        let id = &message.id;
        // The length prefixes distinguish ("a", "bc") from ("ab", "c").
        let key = format!("{}:{}:{stream}{from}{id}", stream.len(), from.len());
        let is_new = wanted && self.seen.insert(key);
        if let Some(position) = &message.position {
            self.record_position(position, is_new);
        }
        is_new
    }

    /// Records a change, and returns `true` if it is not a duplicate. Changes arrive without their
    /// IDs, so they are deduplicated by position.
    pub fn record_change(&mut self, position: &Position) -> bool {
        let is_new = !self.received.as_ref().is_some_and(|at| at.covers(position));
        self.record_position(position, is_new);
        is_new
    }

    fn record_position(&mut self, position: &Position, is_queued: bool) {
        if is_queued {
            self.queued += 1;
        }
        self.advance_to(position.clone());
        // The application never consumes a discarded entry, so acknowledge it now unless earlier
        // entries are still queued.
        self.needs_ack |= self.queued == 0;
    }

    /// Resizes the deduplication window.
    pub fn set_seen_max(&mut self, seen_max: usize) {
        let Seen { keys, keys_max } = &mut self.seen;
        *keys_max = seen_max;
        keys.drain(..keys.len().saturating_sub(seen_max.saturating_mul(2)));
        keys.shrink_to_fit();
    }

    /// Records that the application has consumed the entry at `position`.
    pub fn consume(&mut self, position: &Position) {
        self.queued = self.queued.saturating_sub(1);
        position.clone().advance(&mut self.consumed);
        if self.queued == 0 {
            self.consumed.clone_from(&self.received);
        }
        self.needs_ack = true;
    }
}

/// A bounded set that retains between `keys_max` and `2 * keys_max` of the most recent keys.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    keys: IndexSet<String>,
    keys_max: usize,
}

impl Seen {
    /// Creates an empty set.
    pub fn new(keys_max: usize) -> Self {
        Self {
            keys_max,
            ..Self::default()
        }
    }

    pub fn contains(&self, key: &str) -> bool {
        self.keys.contains(key)
    }

    /// Inserts a key, and returns `true` if it was not already present.
    pub fn insert(&mut self, key: String) -> bool {
        let is_new = self.keys.insert(key);
        if self.keys.len() > self.keys_max.saturating_mul(2) {
            // Evict in bulk, because each removal shifts all later keys.
            self.keys.drain(..self.keys_max.max(1));
        }
        is_new
    }
}

/// Batches inbox acks. Acks are cumulative, so one can cover many messages.
#[derive(Debug, Default)]
pub(crate) struct Acks {
    /// The latest position that has been acknowledged or scheduled for an ack.
    position: Option<Position>,
    pub due: Option<Instant>,
    messages: u32,
}

impl Acks {
    /// Schedules an ack for every message up to `position`.
    pub fn schedule(&mut self, now: Instant, position: Position) {
        position.advance(&mut self.position);
        self.messages += 1;
        if self.messages >= ACK_BATCH_SIZE {
            self.due = Some(now);
        } else {
            self.due.get_or_insert(now + ACK_DELAY);
        }
    }

    /// Returns the position to acknowledge, and clears the schedule. If no ack was due, this is the
    /// position of the previous ack.
    pub fn take(&mut self) -> Option<Position> {
        self.due = None;
        self.messages = 0;
        self.position.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::Recipient;

    fn message(id: &str, offset: Option<u64>) -> Message {
        Message {
            stream: "inbox".to_owned(),
            from: "a".to_owned(),
            id: id.to_owned(),
            to: Recipient::user("b"),
            body: "1".to_owned(),
            ts: 0,
            state: None,
            truncated: false,
            mentions: Vec::new(),
            silent: false,
            reactions: std::collections::BTreeMap::new(),
            position: offset.map(at),
        }
    }

    fn at(offset: u64) -> Position {
        Position::new("e", offset)
    }

    #[test]
    fn consumed_position_lags_behind_received_position() {
        let mut stream = Stream::new(8, None);
        assert!(stream.record_message(&message("1", Some(1)), true));
        assert!(stream.record_message(&message("2", None), true));
        assert!(stream.record_message(&message("3", Some(2)), true));
        assert_eq!((&stream.received, &stream.consumed), (&Some(at(2)), &None));
        stream.consume(&at(1));
        assert_eq!(stream.consumed, Some(at(1)));
        stream.consume(&at(2));
        assert_eq!(stream.consumed, Some(at(2)));
    }

    #[test]
    fn duplicate_advances_the_position_once_earlier_messages_are_consumed() {
        let mut stream = Stream::new(8, None);
        stream.record_message(&message("1", Some(1)), true);
        assert!(!stream.record_message(&message("1", Some(7)), true));
        assert_eq!((&stream.received, &stream.consumed), (&Some(at(7)), &None));
        assert!(!stream.needs_ack);
        stream.consume(&at(1));
        assert_eq!((&stream.consumed, stream.needs_ack), (&Some(at(7)), true));
        stream.needs_ack = false;
        assert!(!stream.record_message(&message("1", Some(8)), true));
        assert_eq!((&stream.consumed, stream.needs_ack), (&Some(at(8)), true));
    }

    #[test]
    fn position_is_monotonic_within_an_epoch() {
        let mut stream = Stream::new(8, Some(at(5)));
        stream.advance_to(at(3));
        assert_eq!(stream.received, Some(at(5)));
        stream.advance_to(Position::new("f", 2));
        assert_eq!(stream.received, Some(Position::new("f", 2)));
    }

    #[test]
    fn dedupe_keys_keep_sender_and_id_distinct() {
        let mut stream = Stream::new(8, None);
        for (from, id) in [("a", "bc"), ("ab", "c")] {
            let mut message = message(id, None);
            message.from = from.to_owned();
            assert!(stream.record_message(&message, true));
            assert!(!stream.record_message(&message, true));
        }
    }

    #[test]
    fn seen_evicts_the_oldest_keys() {
        let mut seen = Seen::new(2);
        let mut insert = |key: &str| seen.insert(key.to_owned());
        assert!(insert("1") && insert("2") && !insert("1"));
        assert!(insert("3") && !insert("2") && !insert("1"));
        assert!(insert("4") && insert("5"));
        assert!(!insert("4") && !insert("3") && insert("1"));
    }

    #[test]
    fn zero_capacity_disables_deduplication() {
        let mut seen = Seen::new(0);
        assert!(seen.insert("a".to_owned()) && seen.insert("a".to_owned()));
    }

    #[test]
    fn one_delayed_ack_covers_all_earlier_messages() {
        let now = Instant::now();
        let mut acks = Acks::default();
        acks.schedule(now, at(1));
        acks.schedule(now + ACK_DELAY / 2, at(3));
        acks.schedule(now + ACK_DELAY / 2, at(2));
        assert_eq!(acks.due, Some(now + ACK_DELAY));
        assert_eq!((acks.take(), acks.due), (Some(at(3)), None));
    }

    #[test]
    fn full_batch_is_acked_immediately() {
        let now = Instant::now();
        let mut acks = Acks::default();
        for offset in 1..u64::from(ACK_BATCH_SIZE) {
            acks.schedule(now, at(offset));
        }
        assert_eq!(acks.due, Some(now + ACK_DELAY));
        acks.schedule(now, at(64));
        assert_eq!(acks.due, Some(now));
    }

    #[test]
    fn last_ack_can_be_resent() {
        let mut acks = Acks::default();
        assert_eq!(acks.take(), None);
        acks.schedule(Instant::now(), at(4));
        assert_eq!(acks.take(), Some(at(4)));
        assert_eq!(acks.take(), Some(at(4)));
    }
}
