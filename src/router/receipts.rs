//! Receipts: tells the sender of a message its outcome, and counts and times it.

use std::sync::Arc;
use std::time::Instant;

use super::session::Session;
use super::state::Router;
use super::state::senders::{QueuedSender, Sender, TransientSender};
use crate::error::{ErrorCode, Outcome, Refusal};
use crate::id::{Shown, StreamKey};
use crate::inspect::Observation;
use crate::link::{Answer, Item};
use crate::metrics::histogram::Histogram;
use crate::protocol::Receipt;
use crate::protocol::Reply;
use crate::util::lock::locked;

impl Router {
    /// Sends the receipts of messages that have the same send queue, deadline and outcome.
    pub(super) fn send_receipts(
        &self,
        to: &StreamKey,
        items: Vec<Item<QueuedSender>>,
        outcome: Outcome,
        answer: &Answer,
        deliveries: &Histogram,
    ) {
        let Some(first) = items.first() else { return };
        let (count, left) = (
            items.len() as u64,
            first.deadline.saturating_sub(self.clock.since_start()),
        );
        let took = self.config.node.limits.request_timeout.saturating_sub(left);
        self.timings.receipts[1].record_many(took, count);
        let (code, mut is_refused) = (self.error_of(outcome, count), false);
        let receipt = if let (None, &Answer::Appended { copies, .. }) = (code, answer) {
            if let Some(in_backlog) = &first.sender.in_backlog {
                in_backlog.backlog().record(items.len(), took);
            }
            let duplicate = outcome == Outcome::Repeated;
            if duplicate {
                self.counters.repeats.add_many(count);
            } else {
                self.counters.accepted.add_many(count);
                if let changes @ 1.. = items.iter().filter(|it| it.message.is_change()).count() {
                    self.counters.changes.add_many(changes as u64);
                }
                deliveries.record_many(took, count);
            }
            Receipt::Accepted { copies, duplicate }
        } else {
            let code = code.unwrap_or(ErrorCode::Unknown);
            is_refused = code != ErrorCode::Unknown;
            if outcome == Outcome::OverNodeShare
                && let Some(refused) = locked(&self.share_warnings).allow()
            {
                tracing::warn!(node = %self.me, user = %Shown::new(first.message.from()), refused,
                    "a user's messages have filled its share of a node's memory; more are refused");
            }
            Refusal::new(code, why(outcome, code)).into()
        };
        let session = match &first.sender.who {
            Sender::Session(session) => Some(Arc::clone(session)),
            Sender::Backend(_) => None,
        };
        let seen = items.iter().map(|Item { message, .. }| Observation {
            from: Some(message.from()),
            to: Some(to),
            id: Some(message.id()),
            body: Some(message.meta_and_body().1),
            ..(session.as_deref().map(Session::observed)).unwrap_or_default()
        });
        self.observer.receipt(&receipt, seen);
        let ids = items.iter().map(|item| item.message.id().into());
        let waiting = session.map(|session| (session, ids.collect()));
        // The id of a refused message may be used for another recipient.
        for Item {
            sender, message, ..
        } in items
        {
            match sender.who {
                Sender::Session(session) => {
                    if is_refused {
                        session.free(message.id());
                    }
                    session.take_pending(message.content_len());
                }
                Sender::Backend(pending) => pending.settle(receipt.clone()),
            }
        }
        if let Some((session, ids)) = waiting {
            session.send_reply(Reply::Receipts { ids, receipt });
        }
    }

    /// Sends the receipts of transient messages whose outcome this node has decided.
    pub(super) fn settle_here(&self, sender: Option<TransientSender>, outcome: Outcome) {
        if let Some(sender) = sender {
            self.settle_transient(sender, outcome, Some(&self.timings.local));
        }
    }

    /// Sends the receipts of transient messages. `path` times their delivery, and is `None` if that was recorded before.
    pub(super) fn settle_transient(
        &self,
        sender: TransientSender,
        outcome: Outcome,
        path: Option<&Histogram>,
    ) {
        match sender {
            TransientSender::Session {
                session,
                to,
                ids,
                taken,
            } => {
                let receipt = self.transient_receipt((taken, ids.len()), path, outcome);
                let seen = ids.iter().map(|id| Observation {
                    from: Some(session.user().as_str()),
                    to: Some(&to),
                    id: Some(id),
                    ..session.observed()
                });
                self.observer.receipt(&receipt, seen);
                session.send_reply(Reply::Receipts { ids, receipt });
            }
            TransientSender::Backend {
                pending,
                message,
                taken,
            } => {
                let receipt = self.transient_receipt((taken, 1), path, outcome);
                let seen = (message.messages()).map(|it| Observation::default().with_message(&it));
                self.observer.receipt(&receipt, seen);
                pending.settle(receipt);
            }
            TransientSender::Peer(reply_to) => reply_to.answer(outcome, Answer::None),
            TransientSender::Guests(copies) => {
                if outcome == Outcome::Done {
                    self.timings.guest.record(self.clock.since(copies.sent));
                }
                if let Some((sender, outcome)) = copies.answered(outcome) {
                    self.settle_transient(sender, outcome, None);
                }
            }
        }
    }

    /// Records the receipts of `qos` 0 messages, and their delivery on `path` unless it failed. Returns their receipt.
    fn transient_receipt(
        &self,
        (taken, messages): (Instant, usize),
        path: Option<&Histogram>,
        outcome: Outcome,
    ) -> Receipt {
        let (took, count) = (self.clock.since(taken), messages as u64);
        let code = self.error_of(outcome, count);
        self.timings.receipts[0].record_many(took, count);
        if let Some(path) = path.filter(|_| code.is_none()) {
            path.record_many(took, count);
        }
        code.map_or(Receipt::Sent, |code| {
            Refusal::new(code, why_transient(outcome, code)).into()
        })
    }

    /// Returns the client's error code for an outcome, or `None` for success. Counts it as the error of `messages` messages.
    pub(super) fn error_of(&self, outcome: Outcome, messages: u64) -> Option<ErrorCode> {
        let (code, counter) = match outcome {
            Outcome::Done | Outcome::Repeated => return None,
            Outcome::Offline => (ErrorCode::Offline, &self.counters.offline),
            Outcome::Unknown => (ErrorCode::Unknown, &self.counters.unknown),
            Outcome::InboxFull | Outcome::NodeFull => {
                (ErrorCode::InboxFull, &self.counters.messages_inbox_full)
            }
            Outcome::OverInboxShare | Outcome::OverNodeShare => {
                (ErrorCode::InboxFull, &self.counters.messages_over_share)
            }
            Outcome::NotFound => (ErrorCode::NotFound, &self.counters.changes_refused),
            Outcome::Closed => (ErrorCode::Closed, &self.counters.changes_refused),
            Outcome::TooLarge => (ErrorCode::TooLarge, &self.counters.changes_refused),
            Outcome::NotAllowed => (ErrorCode::NotAllowed, &self.counters.not_allowed),
            Outcome::RateLimited => (
                ErrorCode::RateLimited,
                &self.counters.messages_over_room_rate,
            ),
            Outcome::Unreachable
            | Outcome::TooMany
            | Outcome::NotOwner
            | Outcome::Busy
            | Outcome::OutOfOrder => (ErrorCode::Unreachable, &self.counters.unreachable),
        };
        counter.add_many(messages);
        Some(code)
    }
}

/// Returns the explanation for the sender of a refused transient message.
pub(super) fn why_transient(outcome: Outcome, code: ErrorCode) -> &'static str {
    match outcome {
        Outcome::Busy => "the recipient reads too slowly; nothing was delivered",
        Outcome::Unreachable => {
            "the recipient reads too slowly, or its node could not be reached; nothing was delivered"
        }
        _ => code.message(),
    }
}

/// Returns the explanation for the sender of a refused stored message.
fn why(outcome: Outcome, code: ErrorCode) -> &'static str {
    match outcome {
        Outcome::OverInboxShare => {
            "your messages have filled your share of the recipient's inbox; it takes more once the recipient has \
             acked some"
        }
        Outcome::NodeFull => "the recipient's node has no memory left for more messages",
        Outcome::OverNodeShare => {
            "your unread messages, your last ones of conversations, and the marks of those that you have deleted have \
             filled your share of the memory of the recipient's node; it takes more once some of them are acked, answered \
             or too old, or you delete long last messages"
        }
        Outcome::TooLarge => {
            "the change, or an append before it, would make its message larger than a message may be"
        }
        Outcome::NotAllowed => "you are no longer a member who may send to this room",
        _ => code.message(),
    }
}
