//! The one way in which work goes on after a response.
//!
//! Whoever makes a request, or waits for the commit of an operation, leaves a [`Continuation`] with it. That is plain data. It waits
//! in a link, in a partition or in a subject, and comes back to [`Router::resume`](super::Router::resume) with the response.

use ringpost_base::id::StreamKey;
use ringpost_chat::Skipped;
use ringpost_messaging::delivery::{inboxes, member_sessions, rooms, subscribers, transients};
use ringpost_messaging::feed::InboxWatch;
use ringpost_messaging::limits::cpu::CpuCounter;
use ringpost_messaging::{conversations, presence, sending};
use ringpost_protocol::link::{PeerId, Question};

use super::replies::ReplyTo;
use super::senders::{Path, TransientSender};
use super::session::Session;

/// Who waits for a response.
#[derive(Debug)]
pub struct Continuation {
    pub(super) waiter: Waiter,
    /// Pays for the CPU time of handling the request, on any node, and of resuming the waiter.
    /// `None` for work that no single user has requested.
    pub(super) account: Option<CpuCounter>,
}

#[derive(Debug)]
pub(super) enum Waiter {
    // These take no lock, so they are resumed at once, and keep the order of their responses.
    Outside(ReplyTo),
    Receipt(TransientSender),
    // These are resumed under the lock of their state. If another one is held, that happens when it is released.
    /// A subject of the shard with this index.
    Shard(usize, InShard),
    Conversations(conversations::Awaited),
    Query(presence::QueryAwaited),
    /// The orders that were repeated to a returning member.
    MissedOrders(PeerId),
}

/// Who waits in a shard.
#[derive(Debug)]
pub(super) enum InShard {
    Sending(Box<sending::Awaited>),
    Subscribers(subscribers::Awaited),
    Inboxes(inboxes::Awaited),
    Rooms(rooms::Awaited<Session>),
    MemberSessions(member_sessions::Awaited<Session>),
    Transients(transients::Awaited),
    /// The transient messages of a room, until the replicas have confirmed its owner.
    Unconfirmed(StreamKey),
    Presence(presence::Awaited),
    Steps(Box<conversations::owner::Awaited<Continuation>>),
    /// A question about stored data, until the replicas have confirmed that this node is still the owner.
    Question(Box<(Question, Continuation)>),
    /// Messages whose refusal causes an event, and their sender.
    Append(Box<(InboxWatch, Continuation)>),
    /// A restore, and the numbers of messages that it has left out.
    Restore(Box<(Skipped, Continuation)>),
}

impl Continuation {
    /// Ignores the response.
    pub(super) const NOBODY: Self = Self::new(Waiter::Outside(ReplyTo::Nobody));

    /// Creates a continuation that nobody pays for.
    pub(super) const fn new(waiter: Waiter) -> Self {
        Self {
            waiter,
            account: None,
        }
    }

    /// Returns who pays.
    pub fn account(&self) -> Option<&CpuCounter> {
        self.account.as_ref()
    }

    /// Sets who pays.
    pub(super) fn paid_by(self, account: Option<CpuCounter>) -> Self {
        Self { account, ..self }
    }

    /// Returns `None` if nobody waits.
    pub(super) fn if_awaited(self) -> Option<Self> {
        (!matches!(self.waiter, Waiter::Outside(ReplyTo::Nobody))).then_some(self)
    }

    /// Notes for the metrics which node has decided the outcome of transient messages.
    pub(super) fn via(mut self, path: Path) -> Self {
        if let Waiter::Receipt(sender) = &mut self.waiter {
            sender.path = path;
        }
        self
    }
}

impl From<ReplyTo> for Continuation {
    fn from(reply_to: ReplyTo) -> Self {
        let account = match &reply_to {
            ReplyTo::Peer { cpu, .. } => cpu.clone(),
            ReplyTo::Nobody | ReplyTo::Caller(_) => None,
        };
        Self::new(Waiter::Outside(reply_to)).paid_by(account)
    }
}
