//! What goes on when an outcome is known: the origin of a request to another node, and the waiter of a stream's operation.

use std::sync::Arc;
use std::time::Instant;

use super::member_work::IndexRead;
use super::removal::RemovalPart;
use super::replies::{Callback, ReplyTo};
use super::senders::TransientSender;
use crate::error::Outcome;
use crate::id::{NodeId, RoomName, SessionId, StreamKey};
use crate::link::{Answer, PeerId, Ticket};
use crate::router::memberships::Gate;
use crate::router::session::Session;
use crate::store::{Message, Position, Skipped};
use crate::subscriptions::rooms::{Fetch, Sequel};

/// The origin of a request to another node. It waits in the link, and gets exactly one outcome.
#[derive(Debug)]
pub enum Origin {
    /// Transient messages whose sender wants a receipt.
    Transient(TransientSender),
    /// Stored messages from a sender on this node.
    Append(Ticket),
    /// Stored messages for a subscriber.
    Delivery {
        key: StreamKey,
        session: SessionId,
        nonce: u64,
        /// Position of the reader after this delivery.
        position: Position,
        sent: Instant,
    },
    /// A reader that registers at the owner of its stream.
    Registration {
        key: StreamKey,
        id: SessionId,
        nonce: u64,
    },
    Roster(Box<SentReport>),
    Fetch(Box<SentFetch>),
    /// A session that reads the index of its user.
    Index(Box<IndexRead>),
    /// A changed membership on its way to the sessions of this user on another node.
    Announcement(StreamKey, Arc<Gate>),
    /// This node's subscription to the presence of a user or room.
    Watch(StreamKey),
    /// Requests that are repeated to a returning member.
    Missed(PeerId),
    /// A task of this node.
    ReplyTo(ReplyTo),
    /// A request whose answer changes no shard.
    Callback(Callback),
}

impl Origin {
    /// Handles the answer with a function.
    pub fn callback(handle: impl FnOnce(Outcome, Answer) + Send + 'static) -> Self {
        Self::Callback(Callback::new(handle))
    }

    /// Returns the sender of an envelope that a link has not sent. Envelopes have no other origins.
    pub fn into_transient(self) -> Option<TransientSender> {
        let Self::Transient(sender) = self else {
            debug_assert!(false, "this origin of an envelope would get no outcome");
            return None;
        };
        Some(sender)
    }
}

/// A report about the sessions in a room, on its way to one of the room's holders.
#[derive(Debug)]
pub struct SentReport {
    pub holder: NodeId,
    pub room: RoomName,
    pub sequel: Sequel,
}

/// A request for messages that a listener of a room has missed.
#[derive(Debug)]
pub struct SentFetch {
    pub room: RoomName,
    pub session: Arc<Session>,
    pub fetch: Fetch,
    /// The work that is charged until the page has arrived.
    pub estimate: u32,
}

/// The receiver of a stored message's outcome.
#[derive(Debug)]
pub enum Waiter {
    SendQueue(Ticket),
    /// A task of this node, or another node.
    ReplyTo(ReplyTo),
    /// A backend that removes messages.
    Removal(RemovalPart),
    /// A restore, and the numbers of messages that it has left out.
    Restore(Box<(ReplyTo, Skipped)>),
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
