//! Stored messages (qos 1) of clients: sending, receiving, acks and resuming.

use std::time::Duration;

use serde_json::{Value, json};

use super::client::{Client, outcome};

/// Deadline for the outcome of a message, even while nodes fail.
pub const RECEIPT: Duration = Duration::from_secs(20);

/// Returns a `send` request with the default qos. The body is sent unchanged.
pub fn stored_text(user: &str, id: &str, body: &str) -> String {
    let (user, id) = (json!(user), json!(id));
    format!(r#"{{"type":"send","id":{id},"to":{{"user":{user}}},"body":{body}}}"#)
}

/// A position in a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Position {
    pub epoch: String,
    pub offset: u64,
}

impl Position {
    /// Returns the position in a `welcome`, a `receipt` or a stored `message`.
    ///
    /// # Panics
    /// If there is no position.
    #[track_caller]
    pub fn of(message: &Value) -> Self {
        let epoch = message["epoch"].as_str();
        let epoch = epoch.unwrap_or_else(|| panic!("no epoch: {message}"));
        let offset = message["offset"].as_u64();
        Self {
            epoch: epoch.to_owned(),
            offset: offset.unwrap_or_else(|| panic!("no offset: {message}")),
        }
    }

    /// Returns whether both positions are in the same epoch, and this one is not before the other.
    pub fn covers(&self, other: &Self) -> bool {
        self.epoch == other.epoch && self.offset >= other.offset
    }

    /// Returns the query parameters that resume at this position.
    pub fn query(&self) -> String {
        format!("&epoch={}&offset={}", self.epoch, self.offset)
    }

    /// Returns an `ack` of all messages up to this position.
    pub fn ack(&self) -> Value {
        json!({"type":"ack","stream":"inbox","epoch":self.epoch,"offset":self.offset})
    }
}

impl Client {
    /// Sends a message with the default qos. The body is sent unchanged.
    #[track_caller]
    pub fn send_stored(&mut self, user: &str, id: &str, body: &str) {
        self.send_text(&stored_text(user, id, body));
    }

    /// Sends a message with the default qos and returns its receipt.
    #[track_caller]
    pub fn store(&mut self, user: &str, id: &str, body: &str) -> Value {
        self.send_stored(user, id, body);
        self.reply_to(id, RECEIPT)
    }

    /// Sends a message, checks that it is accepted, and returns the number of its copies.
    #[track_caller]
    pub fn store_accepted(&mut self, user: &str, id: &str, body: &str) -> u64 {
        let receipt = self.store(user, id, body);
        assert_eq!(outcome(&receipt), "accepted", "{receipt}");
        let copies = receipt["copies"].as_u64();
        copies.unwrap_or_else(|| panic!("no copies: {receipt}"))
    }

    /// Acks all messages up to the position of this message or `welcome`.
    #[track_caller]
    pub fn ack(&mut self, message: &Value) {
        self.send_json(&Position::of(message).ack());
    }

    /// Returns the next messages and checks their ids. Any other frame is a failure.
    #[track_caller]
    pub fn expect_messages(&mut self, ids: &[&str]) -> Vec<Value> {
        let messages = ids.iter().map(|id| {
            let message = self.expect("message");
            assert_eq!(message["id"], *id, "{message}");
            message
        });
        messages.collect()
    }
}
