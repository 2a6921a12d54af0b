//! Who has sent a message, and gets its receipt.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::replies::ReplyTo;
use crate::error::{ErrorCode, Outcome};
use crate::id::StreamKey;
use crate::limits::overload::InBacklog;
use crate::link::SenderHandle;
use crate::protocol::{Receipt, RequestIds, Shared, TransientMessages};
use crate::router::session::Session;
use crate::store::Position;
use crate::util::lock::locked;

/// The sender of a stored message.
#[derive(Debug)]
pub enum Sender {
    Session(Arc<Session>),
    Backend(Box<PendingReceipt>),
}

/// What a send queue keeps with each message.
#[derive(Debug)]
pub struct QueuedSender {
    pub who: Sender,
    /// Counts the message until it has left the queue. `None` for a message that has failed, and is only remembered.
    pub in_backlog: Option<InBacklog>,
}

impl QueuedSender {
    /// Returns the sender of a message that is in no backlog.
    pub fn of_failed(session: &Arc<Session>) -> Self {
        Self {
            who: Sender::Session(Arc::clone(session)),
            in_backlog: None,
        }
    }
}

impl SenderHandle for QueuedSender {
    fn session(&self) -> Option<Self> {
        match &self.who {
            Sender::Session(session) => Some(Self::of_failed(session)),
            Sender::Backend(_) => None,
        }
    }

    fn count_failed_parts(&self, before: usize, after: usize) {
        if let Sender::Session(session) = &self.who {
            session.count_failed_parts(before, after);
        }
    }
}

/// The sender of transient messages. Its receipt needs no shard's lock, so it may be given under any.
#[derive(Debug)]
pub enum TransientSender {
    /// A client. `taken` is the time at which its first message was read.
    Session {
        session: Arc<Session>,
        to: StreamKey,
        /// The client's ids of the messages.
        ids: RequestIds,
        taken: Instant,
    },
    Backend {
        pending: Box<PendingReceipt>,
        /// `pending` has reserved its memory.
        message: Shared<TransientMessages>,
        taken: Instant,
    },
    /// Another node, which has forwarded the messages.
    Peer(ReplyTo),
    /// This node, which has copied the messages to the nodes where their recipient is a guest.
    Guests(Arc<GuestCopies>),
}

/// What has become of a backend's message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendReceipt {
    pub receipt: Receipt,
    /// Where an accepted message is in its stream; for a repeat, where the first one is.
    pub position: Option<Position>,
}

impl From<ErrorCode> for BackendReceipt {
    fn from(code: ErrorCode) -> Self {
        let (receipt, position) = (code.into(), None);
        Self { receipt, position }
    }
}

/// The receipt that a backend or the program waits for.
#[derive(Debug)]
pub struct PendingReceipt {
    receipt: oneshot::Sender<BackendReceipt>,
    /// The position that the owner has given the message.
    pub(in crate::router) position: Option<Position>,
    /// When the node got the message from a backend. `None` for one of the program, which stands still with the node.
    pub(in crate::router) read_at: Option<Duration>,
    /// The message's part of the memory for such messages, released on drop.
    _memory: OwnedSemaphorePermit,
}

impl PendingReceipt {
    /// Holds `memory` until the receipt is sent.
    pub fn new(
        receipt: oneshot::Sender<BackendReceipt>,
        memory: OwnedSemaphorePermit,
        read_at: Option<Duration>,
    ) -> Self {
        Self {
            receipt,
            position: None,
            read_at,
            _memory: memory,
        }
    }

    /// Sends the receipt.
    pub fn settle(self, receipt: Receipt) {
        let position = (self.position).filter(|_| matches!(receipt, Receipt::Accepted { .. }));
        // The backend may have closed its connection.
        let _ = self.receipt.send(BackendReceipt { receipt, position });
    }
}

/// A message to several nodes where the user is a guest. The outcome is `Done` as soon as one node has delivered the
/// message, and otherwise the least certain of all answers.
#[derive(Debug)]
pub struct GuestCopies {
    answers: Mutex<Answers>,
    pub sent: Instant,
}

#[derive(Debug)]
struct Answers {
    missing: usize,
    so_far: Outcome,
    /// `None` once it has the outcome.
    sender: Option<TransientSender>,
}

impl GuestCopies {
    /// Creates the state for `count` copies of a message. `here` is the outcome for the sessions of this node.
    pub fn new(count: usize, here: Outcome, sender: TransientSender, sent: Instant) -> Self {
        let answers = Mutex::new(Answers {
            missing: count,
            so_far: here,
            sender: Some(sender),
        });
        Self { answers, sent }
    }

    /// Adds an answer. Returns the sender and the outcome once the outcome is certain.
    pub fn answered(&self, outcome: Outcome) -> Option<(TransientSender, Outcome)> {
        let answers = &mut *locked(&self.answers);
        answers.missing -= 1;
        answers.so_far = match (outcome, answers.so_far) {
            (Outcome::Done, _) | (_, Outcome::Done) => Outcome::Done,
            (Outcome::Unknown, _) | (_, Outcome::Unknown) => Outcome::Unknown,
            (Outcome::Unreachable | Outcome::Busy, _) => Outcome::Unreachable,
            (_, so_far) => so_far,
        };
        let is_certain = answers.so_far == Outcome::Done || answers.missing == 0;
        Some((answers.sender.take_if(|_| is_certain)?, answers.so_far))
    }
}
