//! Message senders, and the delivery of their receipts.
//!
//! A sender is either a client's session or a backend. It stays attached to its message until the
//! outcome is known, and `ReceiptSender` then delivers the receipt. A session receives it through
//! its outbox. A backend waits on a `PendingReceipt`, and *settling* that sends the receipt and
//! releases the memory reserved for the message.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringpost_base::id::{NodeId, Quoted};
use ringpost_base::util::lock::locked;
use ringpost_chat::Position;
use ringpost_common::error::{ErrorCode, Outcome, Rejection};
use ringpost_common::id::StreamKey;
use ringpost_common::metrics::counters::Counters;
use ringpost_common::metrics::timings::Timings;
use ringpost_messaging::limits::cpu::CpuCounter;
use ringpost_messaging::sending::receipts::transient_rejection;
use ringpost_messaging::sending::{self, Receipts, SenderHandle, SentMessage};
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_net::runtime::log_throttle::LogThrottle;
use ringpost_protocol::client::{Receipt, Reply, RequestIds, Shared, TransientMessages};
use ringpost_protocol::inspect::Observation;
use tokio::sync::{OwnedSemaphorePermit, oneshot};

use super::observer::Observer;
use super::session::Session;
use crate::clock::NodeClock;

/// The sender of a stored message.
#[derive(Debug)]
pub enum Sender {
    Session(Arc<Session>),
    Backend(Box<PendingReceipt>),
}

impl SenderHandle for Sender {
    fn session(&self) -> Option<Self> {
        match self {
            Self::Session(session) => Some(Self::Session(Arc::clone(session))),
            Self::Backend(_) => None,
        }
    }

    fn count_failed_parts(&self, before: usize, after: usize) {
        if let Self::Session(session) = self {
            session.count_failed_parts(before, after);
        }
    }
}

impl sending::Sender for Sender {
    fn is_gone(&self) -> bool {
        matches!(self, Self::Session(session) if session.is_gone())
    }

    fn read_at(&self) -> Option<Duration> {
        match self {
            Self::Backend(pending) => pending.read_at,
            Self::Session(_) => None,
        }
    }

    fn account(&self) -> Option<&CpuCounter> {
        match self {
            Self::Session(session) => Some(session.cpu()),
            Self::Backend(_) => None,
        }
    }
}

/// A sender of transient messages that requested a receipt.
#[derive(Debug)]
pub struct TransientSender {
    pub who: TransientSource,
    /// When the node read the first message.
    pub read_at: Duration,
    /// Which node decided the outcome.
    pub path: Path,
}

/// The origin of transient messages.
#[derive(Debug)]
pub enum TransientSource {
    Session {
        session: Arc<Session>,
        to: StreamKey,
        /// The client-assigned message IDs.
        ids: RequestIds,
    },
    /// A backend and its message.
    Backend(Box<PendingReceipt>, Shared<TransientMessages>),
}

/// The node that decided the outcome of transient messages, which selects the latency histogram.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Path {
    Local,
    /// A remote owner.
    Hop,
    /// The nodes hosting the recipient's guest sessions. This node is the owner, and has already
    /// recorded the latency.
    Guests,
}

/// The result of sending a backend's message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendReceipt {
    pub receipt: Receipt,
    /// The position of an accepted message in its stream. For a duplicate, this is the original's
    /// position.
    pub position: Option<Position>,
}

impl From<ErrorCode> for BackendReceipt {
    fn from(code: ErrorCode) -> Self {
        let receipt = code.into();
        let position = None;
        Self { receipt, position }
    }
}

/// A receipt that a backend or the embedding application is waiting for.
#[derive(Debug)]
pub struct PendingReceipt {
    receipt: oneshot::Sender<BackendReceipt>,
    /// When the node received the message from a backend. `None` for a message from the
    /// application, which pauses together with the node.
    read_at: Option<Duration>,
    /// The message's reservation in the memory budget for pending sends, released on drop.
    _memory: OwnedSemaphorePermit,
}

impl PendingReceipt {
    /// Creates a pending receipt that holds `memory` until it is settled.
    pub fn new(
        receipt: oneshot::Sender<BackendReceipt>,
        memory: OwnedSemaphorePermit,
        read_at: Option<Duration>,
    ) -> Self {
        Self {
            receipt,
            read_at,
            _memory: memory,
        }
    }

    /// Sends a receipt without a position.
    pub fn settle(self, receipt: Receipt) {
        self.settle_at(receipt, None);
    }

    fn settle_at(self, receipt: Receipt, position: Option<Position>) {
        let position = position.filter(|_| matches!(receipt, Receipt::Accepted { .. }));
        // The backend may have disconnected.
        let _ = self.receipt.send(BackendReceipt { receipt, position });
    }
}

/// Delivers receipts to senders and reports them to the observer. It never locks a shard, so it is
/// safe to call while holding a shard lock.
#[derive(Debug)]
pub struct ReceiptSender {
    me: NodeId,
    clock: NodeClock,
    counters: Arc<Counters>,
    observer: Arc<Observer>,
    /// Throttles the warning about users who have exhausted their memory quota.
    quota_warnings: Mutex<LogThrottle>,
}

impl ReceiptSender {
    pub(super) fn new(
        me: NodeId,
        clock: NodeClock,
        counters: Arc<Counters>,
        observer: Arc<Observer>,
    ) -> Self {
        Self {
            me,
            clock,
            counters,
            observer,
            quota_warnings: Mutex::default(),
        }
    }

    /// Sends the receipts for stored messages.
    pub(super) fn stored(&self, receipts: Receipts<Sender>) {
        let Receipts {
            to,
            messages,
            outcome,
            receipt,
            ..
        } = receipts;
        let first = &messages[0];
        if outcome == Outcome::OverNodeQuota
            && let Some(count) = locked(&self.quota_warnings).allow()
        {
            tracing::warn!(node = %self.me, user = %Quoted::new(first.message.from()), count,
                "a user has exhausted their share of a node's memory; rejecting further messages");
        }
        let session = match &first.sender {
            Sender::Session(session) => Some(Arc::clone(session)),
            Sender::Backend(_) => None,
        };
        let observations = messages
            .iter()
            .map(|SentMessage { message, .. }| Observation {
                from: Some(message.from()),
                to: Some(&to),
                id: Some(message.id()),
                body: Some(message.meta_and_body().1),
                ..session.as_deref().map_or_default(Session::observed)
            });
        self.observer.receipt(&receipt, observations);
        // A session gets one reply for all the messages, so collect their IDs before the loop
        // consumes them. A backend gets one receipt per message.
        let ids = messages.iter().map(|sent| sent.message.id().into());
        let client = session.map(|session| (session, ids.collect()));
        // `Unknown` is not a rejection, because the message may have been stored.
        let is_rejected =
            matches!(&receipt, Receipt::Failed { code, .. } if *code != ErrorCode::Unknown);
        for SentMessage {
            sender,
            message,
            position,
        } in messages
        {
            match sender {
                Sender::Session(session) => {
                    // A rejected message's ID may be reused for another recipient.
                    if is_rejected {
                        session.release_id(message.id());
                    }
                    session.take_pending(message.content_len());
                }
                Sender::Backend(pending) => pending.settle_at(receipt.clone(), position),
            }
        }
        if let Some((session, ids)) = client {
            session.send_reply(Reply::Receipts { ids, receipt });
        }
    }

    /// Sends the receipts for transient messages and records their latency.
    pub(super) fn transient(&self, timings: &Timings, sender: TransientSender, outcome: Outcome) {
        let count = match &sender.who {
            TransientSource::Session { ids, .. } => ids.len() as u64,
            TransientSource::Backend(..) => 1,
        };
        let elapsed = self.clock.since_start().saturating_sub(sender.read_at);
        let rejection = transient_rejection(&self.counters, outcome, count);
        timings.receipts[0].record_many(elapsed, count);
        match (&rejection, sender.path) {
            (None, Path::Local) => timings.local.record_many(elapsed, count),
            (None, Path::Hop) => timings.hop.record_many(elapsed, count),
            (None, Path::Guests) | (Some(_), _) => {}
        }
        let receipt = rejection.map_or(Receipt::Sent, Rejection::into);
        match sender.who {
            TransientSource::Session { session, to, ids } => {
                let observations = ids.iter().map(|id| Observation {
                    from: Some(session.user().as_str()),
                    to: Some(&to),
                    id: Some(id),
                    ..session.observed()
                });
                self.observer.receipt(&receipt, observations);
                session.send_reply(Reply::Receipts { ids, receipt });
            }
            TransientSource::Backend(pending, message) => {
                let observations = message
                    .messages()
                    .map(|message| Observation::default().with_message(&message));
                self.observer.receipt(&receipt, observations);
                pending.settle(receipt);
            }
        }
    }

    /// Counts and reports the failure of transient messages whose sender did not request a receipt.
    pub(super) fn failed_without_receipt(&self, messages: &TransientMessages, outcome: Outcome) {
        if let Some(rejection) = transient_rejection(&self.counters, outcome, messages.count()) {
            self.observer
                .rejected_without_receipt(messages, rejection.code, &rejection.message);
        }
    }
}
