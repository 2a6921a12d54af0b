//! Client helpers for stored messages: sending, receiving, acknowledging and resuming.

use std::time::Duration;

use serde_json::{Value, json};

use super::client::{Client, outcome};

/// Deadline for a receipt, long enough to cover a failover.
pub const RECEIPT_TIMEOUT: Duration = Duration::from_secs(20);

/// Builds a `send` request for a stored message. `body` is inserted verbatim.
pub fn stored_text(user: &str, id: &str, body: &str) -> String {
    let user = json!(user);
    let id = json!(id);
    format!(r#"{{"type":"send","id":{id},"to":{{"user":{user}}},"body":{body}}}"#)
}

/// A position in a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Position {
    pub epoch: String,
    pub offset: u64,
}

impl Position {
    /// Extracts the position from a `welcome`, a `receipt` or a stored `message`.
    ///
    /// # Panics
    /// If it has none.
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

    /// Returns whether this position is at or after `other` in the same epoch.
    pub fn covers(&self, other: &Self) -> bool {
        self.epoch == other.epoch && self.offset >= other.offset
    }

    /// Returns the query parameters for resuming from this position.
    pub fn query(&self) -> String {
        format!("&epoch={}&offset={}", self.epoch, self.offset)
    }

    /// Builds an `ack` for the inbox up to this position.
    pub fn ack(&self) -> Value {
        json!({"type":"ack","stream":"inbox","epoch":self.epoch,"offset":self.offset})
    }
}

impl Client {
    /// Sends a stored message to a user. `body` is inserted verbatim.
    #[track_caller]
    pub fn send_stored(&mut self, user: &str, id: &str, body: &str) {
        self.send_text(&stored_text(user, id, body));
    }

    /// Sends a stored message and returns its receipt.
    #[track_caller]
    pub fn store(&mut self, user: &str, id: &str, body: &str) -> Value {
        self.send_stored(user, id, body);
        self.reply_to(id, RECEIPT_TIMEOUT)
    }

    /// Sends a stored message, asserts that it is accepted, and returns the receipt's `replicas`.
    #[track_caller]
    pub fn store_accepted(&mut self, user: &str, id: &str, body: &str) -> u64 {
        let receipt = self.store(user, id, body);
        assert_eq!(outcome(&receipt), "accepted", "{receipt}");
        let replicas = receipt["replicas"].as_u64();
        replicas.unwrap_or_else(|| panic!("no replicas: {receipt}"))
    }

    /// Acknowledges everything up to the position of a `message` or `welcome`.
    #[track_caller]
    pub fn ack(&mut self, message: &Value) {
        self.send_json(&Position::of(message).ack());
    }

    /// Reads the next messages, asserting that they have exactly these IDs.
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
