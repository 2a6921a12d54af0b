//! The record of every stored message in a run: the outcomes that its sender saw, and the clients
//! that received it.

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
    /// Returns the key of the recipient's stream.
    pub fn key(self) -> StreamKey {
        match self {
            Self::User(user) => StreamKey::Inbox(user_id(user)),
            Self::Room(room) => StreamKey::Room(room_name(room)),
        }
    }

    /// Returns the value for a request's `to` field.
    pub fn json(self) -> Value {
        match self {
            Self::User(user) => json!({"user": user_id(user).as_str()}),
            Self::Room(room) => json!({"room": room_name(room).as_str()}),
        }
    }
}

/// A message and the history of all attempts to send it.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Sent {
    pub id: String,
    /// The sending client. Ordering is guaranteed per client.
    pub client: usize,
    pub from: usize,
    pub to: Target,
    pub notify: bool,
    /// Whether the sending session wants its own room message delivered back to it.
    pub echo: bool,
    /// Time of the first attempt.
    pub created_at: u64,
    /// Whether a backend has requested a removal that may cover the message.
    pub removable: bool,
    /// Number of times that the app sent it, not counting the library's own retries.
    pub attempts: u32,
    /// Number of times that it was written to a connection.
    pub writes: u32,
    pub accepted: bool,
    /// Number of attempts that were definitively rejected.
    pub rejections: u32,
    /// Whether a node failed an attempt, in which case a retry may be stored after later messages.
    pub has_failed: bool,
    /// Whether a node shed an attempt under overload, even if the library hid that from the app.
    pub was_shed: bool,
    /// Whether any node wrote it to a client.
    pub was_delivered: bool,
    /// The clients whose app received the message, and when each last did.
    pub received: BTreeMap<usize, u64>,
    /// When a client first acked it.
    pub acked_at: Option<u64>,
    pub delivered: u32,
}

impl Sent {
    /// Returns whether every attempt was rejected.
    pub fn is_rejected(&self) -> bool {
        self.rejections == self.attempts
    }
}

#[derive(Default)]
pub struct Ledger {
    pub messages: Vec<Sent>,
    by_id: BTreeMap<String, usize>,
    /// Number of receipts with the error code `unknown`.
    pub unknown_outcomes: usize,
    /// The first failed check, which ends the run.
    pub violation: Option<String>,
}

impl Ledger {
    pub fn fail(&mut self, text: String) {
        self.violation.get_or_insert(text);
    }

    pub fn find(&self, id: &str) -> Option<usize> {
        self.by_id.get(id).copied()
    }

    /// Records a new message and returns its index.
    pub fn create(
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
            created_at: now,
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

    pub fn record_acceptance(&mut self, number: usize, copies: u64, replicas: usize) {
        self.messages[number].accepted = true;
        if !(1..=replicas as u64).contains(&copies) {
            self.fail(format!("{} copies of {}", copies, self.messages[number].id));
        }
    }

    /// Records that the sender was notified that an attempt did not store the message.
    pub fn record_rejection(&mut self, number: usize, code: &str) {
        let message = &mut self.messages[number];
        message.rejections += 1;
        if message.is_rejected() && message.was_delivered {
            let text = format!("{} was rejected after it was received: {code}", message.id);
            self.fail(text);
        }
    }

    /// Records a failed attempt if `text` is a failure receipt, which the sender may never receive.
    pub fn record_failure(&mut self, text: &str) {
        if text.starts_with(r#"{"type":"receipt""#) && text.contains(r#""failed""#) {
            let receipt: Value = serde_json::from_str(text).expect("a node sends JSON");
            if let Some(number) = receipt["id"].as_str().and_then(|id| self.find(id)) {
                if receipt["error"]["code"] == "unknown" {
                    self.unknown_outcomes += 1;
                }
                self.messages[number].has_failed = true;
                self.messages[number].was_shed |= receipt["error"]["retry_after_ms"].is_u64();
            }
        }
    }

    pub fn record_delivery_notice(&mut self, id: &str, by: &str) {
        let Some(number) = self.find(id) else {
            return self.fail(format!("delivery notice for {id}, which no client sent"));
        };
        let message = &mut self.messages[number];
        message.delivered += 1;
        if !message.notify
            || message.acked_at.is_none()
            || !matches!(message.to, Target::User(to) if by == format!("u{to}"))
        {
            let text = format!("unexpected delivery notice from {by}: {message:?}");
            self.fail(text);
        }
    }
}
