//! Finds the messages that a full inbox refuses, for the event `inbox_full`.

use ringpost_base::error::Outcome;
use ringpost_base::id::{StreamKey, UserId};
use ringpost_chat::Message;
use ringpost_protocol::link::{Answer, Append};

use super::event::Payload;

/// Messages for an inbox that have no outcome yet.
#[derive(Debug)]
pub struct InboxWatch {
    pub user: UserId,
    messages: Vec<Message>,
}

impl InboxWatch {
    /// Returns `None` for the messages to a room.
    pub fn of(append: &Append) -> Option<Self> {
        let StreamKey::Inbox(user) = &append.to else {
            return None;
        };
        Some(Self {
            user: user.clone(),
            messages: append.messages.clone(),
        })
    }

    /// Returns the events that the owner's answer causes.
    pub fn events(&self, answer: &Answer) -> impl Iterator<Item = Payload> {
        let outcomes = match answer {
            Answer::Appended { outcomes, .. } => &outcomes[..],
            _ => &[],
        };
        let rejected = self
            .messages
            .iter()
            .zip(outcomes)
            .filter(|(message, outcome)| {
                matches!(outcome, Outcome::InboxFull | Outcome::NodeFull) && !message.is_change()
            });
        rejected.map(|(message, _)| Payload::InboxFull(Box::new(message.without_body())))
    }
}
