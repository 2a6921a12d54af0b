//! A model of a conversation with open messages, used by [`super::random`].
//!
//! `Conversation` holds both the cluster's log and the texts that the application builds from its
//! events. A message's text lists the offsets of its appends, so a lost, duplicated or reordered
//! append is visible in the text. `Listener` tracks what the server has sent to one session.
//!
//! The random test writes messages and appends, delivers them live, joins and leaves the room, and
//! responds to `rooms` and `history` requests. The model checks that events reach the application
//! in offset order, and that each text is always a prefix of the text in the log. By the end, the
//! application must have the full text of every message written since it first connected. If it was
//! notified of a gap, it only needs to have the messages that were delivered live.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::*;

pub(super) const ROOM: &str = "chat";

/// A session's delivery state in the room.
#[derive(Debug, Default)]
pub(super) struct Listener {
    /// The room's last offset when the session was welcomed.
    start: u64,
    /// The last offset sent to the session.
    cursor: u64,
    /// The furthest offset that the session had reached before a replay started.
    cursor_before_replay: u64,
    /// Entries up to this offset are replayed, and show messages as of this offset.
    replay_until: u64,
    /// Messages whose current text the session is known to have, and for which it can therefore
    /// receive `appended` events.
    up_to_date: BTreeSet<u64>,
}

impl Listener {
    /// Handles a `join`, and returns the offset for its receipt.
    pub fn join(&mut self, since: Option<u64>, top: u64) -> u64 {
        if let Some(since) = since {
            self.cursor_before_replay = self.cursor_before_replay.max(self.cursor);
            (self.cursor, self.replay_until) = (since, top);
            self.up_to_date.clear();
        }
        self.cursor
    }

    /// Handles a `leave`, which stops replaying entries that the session has already received.
    pub fn leave(&mut self) {
        self.cursor = self.cursor.max(self.cursor_before_replay);
    }
}

/// The room. A message's ID is its offset, and its text lists the offsets of its appends.
#[derive(Debug, Default)]
pub(super) struct Conversation {
    /// For each offset, starting at 1, the ID of the message created or appended to there.
    log: Vec<u64>,
    /// The room's last offset at the first welcome. The application must receive everything after
    /// it.
    first: Option<u64>,
    /// Whether the user immediately reads everything on another device. If not, the read position
    /// stays at `first`.
    pub reads_elsewhere: bool,
    /// Messages that were delivered live on the client's current connection.
    pub received: BTreeSet<u64>,
    /// The message texts as the application sees them.
    texts: BTreeMap<u64, String>,
    /// The offset of the last event that the application applied.
    last: u64,
    pub gaps: u32,
}

fn at(offset: u64) -> Value {
    json!({"epoch": "e", "offset": offset})
}

impl Conversation {
    pub fn top(&self) -> u64 {
        self.log.len() as u64
    }

    /// Returns the log as `(offset, message ID)` pairs.
    fn entries(&self) -> impl Iterator<Item = (u64, u64)> {
        (1..).zip(self.log.iter().copied())
    }

    /// Stores either a new message or an append to a recent one.
    pub fn write(&mut self, random: &mut StdRng) {
        let recent = self.log.iter().rev().nth(random.random_range(0..6));
        let target = recent.copied().filter(|_| random.random_bool(0.6));
        self.log.push(target.unwrap_or(self.top() + 1));
    }

    /// Creates the listener for a new session.
    pub fn welcome(&mut self) -> Listener {
        let cursor = self.top();
        self.first.get_or_insert(cursor);
        Listener {
            start: cursor,
            cursor,
            ..Listener::default()
        }
    }

    fn changes(&self, id: u64, through: u64) -> impl Iterator<Item = u64> {
        let is_change =
            move |&(offset, target): &_| target == id && id < offset && offset <= through;
        self.entries().filter(is_change).map(|(offset, _)| offset)
    }

    fn text(&self, id: u64, through: u64) -> String {
        let words = self
            .changes(id, through)
            .map(|offset| offset.to_string() + " ");
        words.collect()
    }

    /// Returns the `message` or `changed` entry at `offset` as of `through`, or `None` if a later
    /// change supersedes it.
    fn entry(&self, offset: u64, through: u64) -> Option<Value> {
        let (_, id) = self.entries().find(|(at, _)| *at == offset)?;
        let stream = format!("room:{ROOM}");
        let message = json!({"type": "message", "stream": stream, "epoch": "e", "offset": id, "id": id.to_string(),
            "from": "bob", "to": {"room": ROOM}, "body": self.text(id, through), "state": "open"});
        if id == offset {
            return Some(message);
        }
        (self.changes(id, through).last() == Some(offset)).then(|| {
            json!({"type": "changed", "stream": stream, "epoch": "e", "offset": offset, "message": message})
        })
    }

    /// Returns a session's next entry and advances its cursor.
    pub fn next(&self, listener: &mut Listener) -> Option<Value> {
        for (offset, id) in self.entries() {
            if offset <= listener.cursor {
                continue;
            }
            listener.cursor = offset;
            if offset > listener.replay_until && !listener.up_to_date.insert(id) {
                return Some(
                    json!({"type": "appended", "stream": format!("room:{ROOM}"), "epoch": "e", "offset": offset,
                    "from": "bob", "target": id.to_string(), "text": format!("{offset} ")}),
                );
            }
            if let Some(entry) = self.entry(offset, offset.max(listener.replay_until)) {
                return Some(entry);
            }
        }
        None
    }

    /// Returns the reply to `rooms` as of the offset `top`.
    pub fn list(&self, id: &str, top: u64, listener: &Listener) -> Value {
        let read = if self.reads_elsewhere {
            top
        } else {
            self.first.unwrap()
        };
        let last = self
            .entries()
            .filter(|(at, id)| at == id && *at <= top)
            .last();
        let last = last.and_then(|(offset, _)| self.entry(offset, top));
        let room = json!({"room": ROOM, "permissions": "rw", "unread": 0, "read": at(read), "top": at(top),
            "start": at(listener.start), "last": last, "mentions": 0, "data": {},
            "prefs": {"alerts": "all", "data": {}}, "added_ts": 0});
        json!({"type": "rooms", "id": id, "unread": 0, "rooms": [room]})
    }

    /// Returns the reply to `history` as of the offset `top`, with at most `limit` entries.
    pub fn page(&self, id: &str, since: u64, top: u64, limit: usize) -> Value {
        let mut all = (since + 1..=top).filter_map(|offset| self.entry(offset, top));
        let entries: Vec<_> = all.by_ref().take(limit).collect();
        let more = all.next().is_some();
        let last = entries.last().filter(|_| more);
        let end = last.map_or(top.into(), |entry| entry["offset"].clone());
        json!({"type": "history", "id": id, "epoch": "e", "offset": end, "messages": entries, "more": more,
            "recovered": true, "top": at(top)})
    }

    /// Applies a room event the way an application would.
    pub fn apply(&mut self, event: Event) {
        let offset = event
            .stream_and_position()
            .and_then(|(_, at)| at)
            .unwrap()
            .offset;
        assert!(offset > self.last, "{event:?} after {}", self.last);
        self.last = offset;
        let id = match event {
            Event::Message(message) | Event::Changed(Changed { message, .. }) => {
                let id = message.id.parse().unwrap();
                self.texts.insert(id, message.text().unwrap());
                id
            }
            Event::Appended(appended) => {
                let id = appended.target.parse().unwrap();
                let text = self
                    .texts
                    .get_mut(&id)
                    .expect("append to an unknown message");
                text.push_str(&appended.text);
                id
            }
            other => panic!("{other:?}"),
        };
        let text = &self.texts[&id];
        let expected = self.text(id, self.top());
        assert!(expected.starts_with(text), "{id} is {text}, not {expected}");
    }

    /// Returns `true` if the application has everything since its first connection. After a gap, it
    /// needs only the messages that were delivered live.
    pub fn is_complete(&self) -> bool {
        let is_needed = |(offset, _): &(u64, u64)| self.first.is_some_and(|first| *offset > first);
        let is_up_to_date = |(_, id)| self.texts.get(&id) == Some(&self.text(id, self.top()));
        self.received.iter().all(|id| self.texts.contains_key(id))
            && (self.gaps > 0 || self.entries().filter(is_needed).all(is_up_to_date))
    }
}
