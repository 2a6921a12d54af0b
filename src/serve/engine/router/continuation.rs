//! Continuations, the single mechanism for resuming work after a response.
//!
//! Code that sends a request or waits for a commit attaches a [`Continuation`] to it. A
//! continuation is plain data. It is stored in a link, partition or subsystem until the response
//! arrives, and is then passed to [`Router::resume`](super::Router::resume).

use ringpost_chat::Skipped;
use ringpost_common::id::StreamKey;
use ringpost_messaging::delivery::{inboxes, member_sessions, rooms, subscribers, transients};
use ringpost_messaging::feed::InboxWatch;
use ringpost_messaging::limits::cpu::CpuCounter;
use ringpost_messaging::{conversations, presence, sending};
use ringpost_protocol::link::PeerId;

use super::replies::ReplyTo;
use super::senders::{Path, TransientSender};
use super::session::Session;

/// Identifies the work to resume when a response arrives.
#[derive(Debug)]
pub struct Continuation {
    pub(super) waiter: Waiter,
    /// The account charged for the CPU time of handling the request (on any node) and of resuming
    /// the waiter. `None` if the work is not attributable to a single user.
    pub(super) account: Option<CpuCounter>,
}

#[derive(Debug)]
pub(super) enum Waiter {
    // These waiters need no lock, so they are resumed immediately, which preserves response order.
    Outside(ReplyTo),
    Receipt(TransientSender),
    // The remaining waiters are resumed under the lock that protects their state. If another lock
    // is held, they are deferred until it is released.
    /// A subsystem in the shard with this index.
    Shard(usize, ShardWaiter),
    Conversations(conversations::Pending),
    Query(presence::PendingQuery),
    /// The replay of missed session commands to a returning member.
    MissedCommands(PeerId),
}

/// A waiter whose state lives in a shard.
#[derive(Debug)]
pub(super) enum ShardWaiter {
    Sending(Box<sending::Pending>),
    Subscribers(subscribers::Pending),
    Inboxes(inboxes::Pending),
    Rooms(rooms::Pending<Session>),
    MemberSessions(member_sessions::Pending<Session>),
    Transients(transients::Pending),
    /// A room's transient messages, held until the replicas confirm its owner.
    Unconfirmed(StreamKey),
    Presence(presence::Pending),
    /// A command that is waiting for its partition's replicas.
    Command(Box<conversations::owner::Pending<Continuation>>),
    /// An append that emits an `inbox_full` event if it is rejected, and its sender.
    Append(Box<(InboxWatch, Continuation)>),
    /// A restore, with counts of the messages it skipped.
    Restore(Box<(Skipped, Continuation)>),
}

impl Continuation {
    /// A continuation that discards the response.
    pub(super) const DISCARD: Self = Self::new(Waiter::Outside(ReplyTo::Nobody));

    /// Creates a continuation that is not charged to any account.
    pub(super) const fn new(waiter: Waiter) -> Self {
        Self {
            waiter,
            account: None,
        }
    }

    /// Returns the account charged for this work.
    pub fn account(&self) -> Option<&CpuCounter> {
        self.account.as_ref()
    }

    /// Sets the account to charge.
    pub(super) fn charged_to(self, account: Option<CpuCounter>) -> Self {
        Self { account, ..self }
    }

    /// Returns `None` if the response would be discarded.
    pub(super) fn if_awaited(self) -> Option<Self> {
        (!matches!(self.waiter, Waiter::Outside(ReplyTo::Nobody))).then_some(self)
    }

    /// Returns the recipient of a call that only peers and tasks make.
    pub(super) fn into_reply_to(self) -> ReplyTo {
        match self.waiter {
            Waiter::Outside(reply_to) => reply_to,
            waiter => unreachable!("subsystems do not make this call: {waiter:?}"),
        }
    }

    /// Records which node decided the outcome of transient messages, for the latency metrics.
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
        Self::new(Waiter::Outside(reply_to)).charged_to(account)
    }
}
