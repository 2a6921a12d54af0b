//! Records of all messages: what their senders were told, and which clients have received them.

use std::collections::BTreeMap;

use ringpost::id::{RoomName, StreamKey, UserId};
use serde_json::{Value, json};

pub fn user_id(user: usize) -> UserId {
    UserId::new(&format!("u{user}")).expect("a valid name")
}

pub fn room_name(room: usize) -> RoomName {
    RoomName::new(&format!("r{room}")).expect("a valid name")
}

/// Returns the number in a name such as `r2` or `u17`.
pub fn number_in(name: &str, prefix: &str) -> Option<usize> {
    name.strip_prefix(prefix)?.parse().ok()
}

/// The recipient of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    User(usize),
    Room(usize),
}

impl Target {
    /// Returns the recipient's stream.
    pub fn key(self) -> StreamKey {
        match self {
            Self::User(user) => StreamKey::Inbox(user_id(user)),
            Self::Room(room) => StreamKey::Room(room_name(room)),
        }
    }

    /// Returns the `to` of a request.
    pub fn json(self) -> Value {
        match self {
            Self::User(user) => json!({"user": user_id(user).as_str()}),
            Self::Room(room) => json!({"room": room_name(room).as_str()}),
        }
    }
}

/// One message with all its attempts.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Sent {
    pub id: String,
    /// The client that sends the message. The order is kept for each client.
    pub client: usize,
    pub from: usize,
    pub to: Target,
    pub notify: bool,
    /// The sending session wants to get its own message to a room.
    pub echo: bool,
    /// Time of the first attempt.
    pub made_at: u64,
    /// A backend has asked for a removal that may cover the message.
    pub removable: bool,
    /// How often the program has sent it. The repeats that a library makes by itself do not count.
    pub attempts: u32,
    /// How often it was written to a connection.
    pub writes: u32,
    pub accepted: bool,
    /// Number of attempts of which the sender was told that they have not stored the message.
    pub rejections: u32,
    /// A node has given up an attempt. So a repeat may be stored after later messages.
    pub has_failed: bool,
    /// A node has refused an attempt because of overload, even if the library has hidden that from the program.
    pub was_shed: bool,
    /// A node has written it to some client.
    pub was_delivered: bool,
    /// Clients whose program has received the message, each with the last time.
    pub received: BTreeMap<usize, u64>,
    /// Time of the first ack from a client.
    pub acked_at: Option<u64>,
    pub delivered: u32,
}

impl Sent {
    /// Returns true if all attempts were refused.
    pub fn is_rejected(&self) -> bool {
        self.rejections == self.attempts
    }
}

#[derive(Default)]
pub struct Ledger {
    pub messages: Vec<Sent>,
    by_id: BTreeMap<String, usize>,
    /// Number of receipts with the code `unknown`.
    pub unknown_outcomes: usize,
    /// The first violation.
    pub wrong: Option<String>,
}

impl Ledger {
    pub fn fail(&mut self, text: String) {
        self.wrong.get_or_insert(text);
    }

    pub fn find(&self, id: &str) -> Option<usize> {
        self.by_id.get(id).copied()
    }

    /// Creates a message of a client and returns its number.
    pub fn make(
        &mut self,
        client: usize,
        from: usize,
        to: Target,
        notify: bool,
        now: u64,
    ) -> usize {
        let number = self.messages.len();
        let id = format!("c{client}-{number}");
        self.by_id.insert(id.clone(), number);
        self.messages.push(Sent {
            id,
            client,
            from,
            to,
            notify,
            echo: true,
            made_at: now,
            removable: false,
            attempts: 0,
            writes: 0,
            was_shed: false,
            was_delivered: false,
            accepted: false,
            rejections: 0,
            has_failed: false,
            received: BTreeMap::new(),
            acked_at: None,
            delivered: 0,
        });
        number
    }

    pub fn is_accepted(&mut self, number: usize, copies: u64, replicas: usize) {
        self.messages[number].accepted = true;
        if !(1..=replicas as u64).contains(&copies) {
            self.fail(format!("{} copies of {}", copies, self.messages[number].id));
        }
    }

    /// Records that the sender was told that the message was not stored.
    pub fn is_rejected(&mut self, number: usize, code: &str) {
        let message = &mut self.messages[number];
        message.rejections += 1;
        if message.is_rejected() && message.was_delivered {
            let text = format!("{} was refused after it was received: {code}", message.id);
            self.fail(text);
        }
    }

    /// Notes a message that a node has given up, if this text is its receipt. The sender may never hear of that.
    pub fn note_failure(&mut self, text: &str) {
        if text.starts_with(r#"{"type":"receipt""#) && text.contains(r#""failed""#) {
            let receipt: Value = serde_json::from_str(text).expect("a node sends JSON");
            if let Some(number) = receipt["id"].as_str().and_then(|id| self.find(id)) {
                self.unknown_outcomes += usize::from(receipt["error"]["code"] == "unknown");
                self.messages[number].has_failed = true;
                self.messages[number].was_shed |= receipt["error"]["retry_after_ms"].is_u64();
            }
        }
    }

    pub fn is_delivered(&mut self, id: &str, by: &str) {
        let Some(number) = self.find(id) else {
            return self.fail(format!("a notice of {id}, which no client has sent"));
        };
        let message = &mut self.messages[number];
        message.delivered += 1;
        if !message.notify
            || message.acked_at.is_none()
            || !matches!(message.to, Target::User(to) if by == format!("u{to}"))
        {
            let text = format!("an unexpected notice by {by}: {message:?}");
            self.fail(text);
        }
    }
}
