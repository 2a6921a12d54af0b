//! Who waits for an outcome: the origins of requests to other nodes, and the senders of messages.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::Router;
use super::removal::RemovalPart;
use super::replies::ReplyTo;
use crate::id::{SessionId, StreamKey};
use crate::link::{Answer, Outcome, PeerId, Ticket};
use crate::protocol::Receipt;
use crate::router::session::Session;
use crate::store::{Message, Position};
use crate::util::lock::locked;

/// The origin of a request, which gets the outcome.
#[derive(Debug)]
pub enum Origin {
    /// A client, for its messages with `qos` 0. `taken` is the time at which the first one was read.
    Session {
        session: Arc<Session>,
        /// The client's ids of the messages.
        ids: Vec<Box<str>>,
        taken: Instant,
    },
    Backend {
        pending: Box<Pending>,
        taken: Instant,
    },
    ReplyTo(ReplyTo),
    /// A message that was copied to the nodes where the user is a guest.
    Guests(Arc<GuestCopies>),
    Registration {
        key: StreamKey,
        id: SessionId,
        nonce: u64,
    },
    /// Kept messages from a sender on this node.
    Append(Ticket),
    Delivery {
        key: StreamKey,
        session: SessionId,
        nonce: u64,
        /// Position of the reader after this delivery.
        position: Position,
        sent: Instant,
    },
    /// Requests that are repeated to a returning member.
    Missed(PeerId),
    /// Any other request. The function handles the answer.
    Then(OnAnswer),
}

impl Origin {
    /// Handles the answer with a function. It is allocated, so frequent requests have variants of their own.
    pub fn then(handle: impl FnOnce(&Router, Outcome, Answer) + Send + 'static) -> Self {
        Self::Then(OnAnswer(Box::new(handle)))
    }
}

type AnswerFn = dyn FnOnce(&Router, Outcome, Answer) + Send;

pub struct OnAnswer(pub Box<AnswerFn>);

impl fmt::Debug for OnAnswer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OnAnswer")
    }
}

/// A message to several nodes where the user is a guest. The outcome is `Done` as soon as one node has delivered the
/// message, and otherwise the least certain of all answers.
#[derive(Debug)]
pub struct GuestCopies {
    /// Number of missing answers, the outcome so far, and the origin until it has the outcome.
    state: Mutex<(usize, Outcome, Option<Origin>)>,
    pub sent: Instant,
}

impl GuestCopies {
    /// Creates the state for `count` copies of a message from `origin`.
    /// `here` is the outcome for the sessions of this node.
    pub fn new(count: usize, here: Outcome, origin: Origin, sent: Instant) -> Self {
        Self {
            state: Mutex::new((count, here, Some(origin))),
            sent,
        }
    }

    /// Adds an answer. Returns the origin and the outcome once the outcome is certain.
    pub fn answered(&self, outcome: Outcome) -> Option<(Origin, Outcome)> {
        let mut state = locked(&self.state);
        let (left, so_far, origin) = &mut *state;
        *left -= 1;
        *so_far = match (outcome, *so_far) {
            (Outcome::Done, _) | (_, Outcome::Done) => Outcome::Done,
            (Outcome::Unknown, _) | (_, Outcome::Unknown) => Outcome::Unknown,
            (Outcome::Unreachable | Outcome::Busy, _) => Outcome::Unreachable,
            (_, so_far) => so_far,
        };
        let is_certain = *so_far == Outcome::Done || *left == 0;
        Some((origin.take_if(|_| is_certain)?, *so_far))
    }
}

/// The sender of a stored message, who gets the receipt.
#[derive(Debug)]
pub enum Sender {
    Session(Arc<Session>),
    Backend(Box<Pending>),
}

/// The receiver of a stored message's outcome.
#[derive(Debug)]
pub enum Waiter {
    SendQueue(Ticket),
    /// A task of this node, or another node.
    ReplyTo(ReplyTo),
    /// A backend that removes messages.
    Removal(RemovalPart),
    /// Another waiter, and the webhooks.
    Watched(Box<Watched>),
}

/// Messages whose outcomes may cause events.
#[derive(Debug)]
pub struct Watched {
    pub waiter: Waiter,
    pub to: StreamKey,
    pub messages: Vec<Message>,
}

/// A message from a backend without a receipt.
#[derive(Debug)]
pub struct Pending {
    pub receipt: oneshot::Sender<Receipt>,
    /// Part of the memory for backends' messages, released on drop.
    pub _room: OwnedSemaphorePermit,
}

impl Pending {
    pub fn settle(self, receipt: Receipt) {
        // The backend may have closed its connection.
        let _ = self.receipt.send(receipt);
    }
}
