//! Progress in streams: the messages that have arrived, those that the program has taken, and acks.

use std::time::{Duration, Instant};

use indexmap::IndexSet;

use crate::messages::{Message, Position};

/// Delay before an ack, so that it covers more messages.
const ACK_DELAY: Duration = Duration::from_millis(100);
/// Number of messages after which an ack is sent at once.
const ACK_MESSAGES: u32 = 64;

/// Progress in the inbox, or in a room.
#[derive(Debug, Default)]
pub(crate) struct Stream {
    seen: Seen,
    /// Everything up to here has arrived. A new connection resumes here, because
    /// messages in the queue of events need not be fetched again.
    pub arrived: Option<Position>,
    /// The program has taken everything up to here.
    pub taken: Option<Position>,
    /// Set when a message has advanced `taken`, so that an ack is needed.
    pub to_ack: bool,
    /// Number of stored messages and changes of this stream in the queue of events.
    waiting: usize,
}

impl Stream {
    /// Begins after `resume`, and recognises repeats of at least the last `seen_max` messages.
    pub fn new(seen_max: usize, resume: Option<Position>) -> Self {
        Self {
            seen: Seen::new(seen_max),
            arrived: resume.clone(),
            taken: resume,
            ..Self::default()
        }
    }

    /// Records that everything up to this position has arrived.
    pub fn reach(&mut self, position: Position) {
        position.advance(&mut self.arrived);
        if self.waiting == 0 {
            self.taken.clone_from(&self.arrived);
        }
    }

    /// Records a message. Returns true if it is `wanted` and not a repeat. Its position is recorded in both cases.
    pub fn arrive(&mut self, message: &Message, wanted: bool) -> bool {
        let (stream, from, id) = (&message.stream, &message.from, &message.id);
        // The lengths distinguish ("a", "bc") from ("ab", "c").
        let name = format!("{}:{}:{stream}{from}{id}", stream.len(), from.len());
        let new = wanted && self.seen.insert(name);
        if let Some(position) = &message.position {
            self.count(position, new);
        }
        new
    }

    /// Records a change. Returns true if it is not a repeat. Changes come without their
    /// ids, so repeats are recognised by position.
    pub fn arrive_change(&mut self, position: &Position) -> bool {
        let new = !self.arrived.as_ref().is_some_and(|at| at.covers(position));
        self.count(position, new);
        new
    }

    fn count(&mut self, position: &Position, is_queued: bool) {
        self.waiting += usize::from(is_queued);
        self.reach(position.clone());
        // A dropped entry is never taken by the program. If nothing waits before it, it can be acknowledged now.
        self.to_ack |= self.waiting == 0;
    }

    /// Changes the number of messages whose repeats are recognised.
    pub fn remember(&mut self, seen_max: usize) {
        let Seen { names, names_max } = &mut self.seen;
        *names_max = seen_max;
        names.drain(..names.len().saturating_sub(seen_max.saturating_mul(2)));
        names.shrink_to_fit();
    }

    /// Records that the program has taken a message with this position.
    pub fn take(&mut self, position: &Position) {
        self.waiting = self.waiting.saturating_sub(1);
        position.clone().advance(&mut self.taken);
        if self.waiting == 0 {
            self.taken.clone_from(&self.arrived);
        }
        self.to_ack = true;
    }
}

/// Remembers at least the last `names_max` names, and at most twice as many.
#[derive(Debug, Default)]
pub(crate) struct Seen {
    names: IndexSet<String>,
    names_max: usize,
}

impl Seen {
    /// Remembers between `names_max` and twice as many names.
    pub fn new(names_max: usize) -> Self {
        Self {
            names_max,
            ..Self::default()
        }
    }

    pub fn contains(&self, name: &str) -> bool {
        self.names.contains(name)
    }

    /// Remembers a name. Returns whether it is new.
    pub fn insert(&mut self, name: String) -> bool {
        let new = self.names.insert(name);
        if self.names.len() > self.names_max.saturating_mul(2) {
            // Removes many at once, because each removal moves all later names.
            self.names.drain(..self.names_max.max(1));
        }
        new
    }
}

/// Decides when to acknowledge messages. Acks are cumulative, and one covers many messages.
#[derive(Debug, Default)]
pub(crate) struct Acks {
    /// The last position that was acknowledged or is to be.
    position: Option<Position>,
    pub due: Option<Instant>,
    messages: u32,
}

impl Acks {
    /// Records that the program has finished a message, and everything before it.
    pub fn want(&mut self, now: Instant, position: Position) {
        position.advance(&mut self.position);
        self.messages += 1;
        if self.messages >= ACK_MESSAGES {
            self.due = Some(now);
        } else {
            self.due.get_or_insert(now + ACK_DELAY);
        }
    }

    /// Returns the position to acknowledge now. If none is due, that is the last one again.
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
    fn taken_messages_may_lag_behind_arrived_ones() {
        let mut stream = Stream::new(8, None);
        assert!(stream.arrive(&message("1", Some(1)), true));
        assert!(stream.arrive(&message("2", None), true));
        assert!(stream.arrive(&message("3", Some(2)), true));
        assert_eq!((&stream.arrived, &stream.taken), (&Some(at(2)), &None));
        stream.take(&at(1));
        assert_eq!(stream.taken, Some(at(1)));
        stream.take(&at(2));
        assert_eq!(stream.taken, Some(at(2)));
    }

    #[test]
    fn the_position_of_a_repeat_counts_once_all_earlier_messages_are_taken() {
        let mut stream = Stream::new(8, None);
        stream.arrive(&message("1", Some(1)), true);
        assert!(!stream.arrive(&message("1", Some(7)), true));
        assert_eq!((&stream.arrived, &stream.taken), (&Some(at(7)), &None));
        assert!(!stream.to_ack);
        stream.take(&at(1));
        assert_eq!((&stream.taken, stream.to_ack), (&Some(at(7)), true));
        stream.to_ack = false;
        assert!(!stream.arrive(&message("1", Some(8)), true));
        assert_eq!((&stream.taken, stream.to_ack), (&Some(at(8)), true));
    }

    #[test]
    fn positions_never_go_back_within_an_epoch_but_may_change_the_epoch() {
        let mut stream = Stream::new(8, Some(at(5)));
        stream.reach(at(3));
        assert_eq!(stream.arrived, Some(at(5)));
        stream.reach(Position::new("f", 2));
        assert_eq!(stream.arrived, Some(Position::new("f", 2)));
    }

    #[test]
    fn sender_and_id_are_not_simply_concatenated() {
        let mut stream = Stream::new(8, None);
        for (from, id) in [("a", "bc"), ("ab", "c")] {
            let mut message = message(id, None);
            message.from = from.to_owned();
            assert!(stream.arrive(&message, true));
            assert!(!stream.arrive(&message, true));
        }
    }

    #[test]
    fn a_name_is_known_until_many_newer_ones_replace_it() {
        let mut seen = Seen::new(2);
        let mut insert = |name: &str| seen.insert(name.to_owned());
        assert!(insert("1") && insert("2") && !insert("1"));
        assert!(insert("3") && !insert("2") && !insert("1"));
        assert!(insert("4") && insert("5"));
        assert!(!insert("4") && !insert("3") && insert("1"));
    }

    #[test]
    fn without_capacity_every_name_is_new() {
        let mut seen = Seen::new(0);
        assert!(seen.insert("a".to_owned()) && seen.insert("a".to_owned()));
    }

    #[test]
    fn one_delayed_ack_covers_all_earlier_messages() {
        let now = Instant::now();
        let mut acks = Acks::default();
        acks.want(now, at(1));
        acks.want(now + ACK_DELAY / 2, at(3));
        acks.want(now + ACK_DELAY / 2, at(2));
        assert_eq!(acks.due, Some(now + ACK_DELAY));
        assert_eq!((acks.take(), acks.due), (Some(at(3)), None));
    }

    #[test]
    fn an_ack_for_many_messages_is_due_at_once() {
        let now = Instant::now();
        let mut acks = Acks::default();
        for offset in 1..u64::from(ACK_MESSAGES) {
            acks.want(now, at(offset));
        }
        assert_eq!(acks.due, Some(now + ACK_DELAY));
        acks.want(now, at(64));
        assert_eq!(acks.due, Some(now));
    }

    #[test]
    fn the_last_ack_is_repeated_on_a_new_connection() {
        let mut acks = Acks::default();
        assert_eq!(acks.take(), None);
        acks.want(Instant::now(), at(4));
        assert_eq!(acks.take(), Some(at(4)));
        assert_eq!(acks.take(), Some(at(4)));
    }
}
