//! Produces `inbox_full` events for messages that were rejected by a full inbox.

use ringpost_chat::Message;
use ringpost_common::error::Outcome;
use ringpost_common::id::{StreamKey, UserId};
use ringpost_protocol::link::{Append, ReplyBody};

use super::event::Payload;

/// Messages sent to an inbox that are awaiting their outcome.
#[derive(Debug)]
pub struct InboxWatch {
    pub user: UserId,
    messages: Vec<Message>,
}

impl InboxWatch {
    /// Starts watching an append. Returns `None` if it is addressed to a room.
    pub fn of(append: &Append) -> Option<Self> {
        let StreamKey::Inbox(user) = &append.to else {
            return None;
        };
        Some(Self {
            user: user.clone(),
            messages: append.messages.clone(),
        })
    }

    /// Returns an event for each new message that the owner rejected for lack of space.
    pub fn events(&self, body: &ReplyBody) -> impl Iterator<Item = Payload> {
        let outcomes = match body {
            ReplyBody::Appended { outcomes, .. } => &outcomes[..],
            _ => &[],
        };
        self.messages
            .iter()
            .zip(outcomes)
            .filter(|(message, outcome)| {
                matches!(outcome, Outcome::InboxFull | Outcome::NodeFull) && !message.is_change()
            })
            .map(|(message, _)| Payload::InboxFull(Box::new(message.without_body())))
    }
}
