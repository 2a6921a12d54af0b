//! Translates send outcomes into receipts and error messages, and counts them in the metrics.

use ringpost_chat::Message;
use ringpost_common::error::{ErrorCode, MessageState, Outcome, Rejection};
use ringpost_common::metrics::counters::Counters;
use ringpost_protocol::client::Receipt;
use ringpost_protocol::link::ReplyBody;

/// Builds the receipt for stored messages that share an outcome, and updates the counters.
pub(super) fn stored_receipt<'a>(
    counters: &Counters,
    messages: impl ExactSizeIterator<Item = &'a Message>,
    outcome: Outcome,
    body: &ReplyBody,
) -> Receipt {
    let count = messages.len() as u64;
    let code = record_error(counters, outcome, count);
    let (None, &ReplyBody::Appended { replicas, .. }) = (code, body) else {
        let code = code.unwrap_or(ErrorCode::Unknown);
        let mut rejection = Rejection::new(code, stored_error_text(outcome, code));
        if let Outcome::Closed(state) = outcome {
            rejection.state = state;
        }
        return rejection.into();
    };
    let duplicate = outcome == Outcome::Repeated;
    if duplicate {
        counters.duplicates.inc_by(count);
    } else {
        counters.accepted.inc_by(count);
        if let changes @ 1.. = messages.filter(|message| message.is_change()).count() {
            counters.changes.inc_by(changes as u64);
        }
    }
    Receipt::Accepted {
        replicas,
        duplicate,
    }
}

/// Returns the rejection for a batch of `messages` transient messages, or `None` if they were
/// delivered. Updates the error counters.
pub fn transient_rejection(
    counters: &Counters,
    outcome: Outcome,
    messages: u64,
) -> Option<Rejection> {
    let code = record_error(counters, outcome, messages)?;
    Some(Rejection::new(code, transient_error_text(outcome, code)))
}

/// Maps an outcome to the client's error code, and adds `messages` to the matching counter. Returns
/// `None` on success.
fn record_error(counters: &Counters, outcome: Outcome, messages: u64) -> Option<ErrorCode> {
    let (code, counter) = match outcome {
        Outcome::Done | Outcome::Repeated => return None,
        Outcome::Offline => (ErrorCode::Offline, &counters.offline),
        Outcome::Unknown => (ErrorCode::Unknown, &counters.unknown),
        Outcome::InboxFull | Outcome::NodeFull => {
            (ErrorCode::InboxFull, &counters.messages_inbox_full)
        }
        Outcome::OverInboxQuota | Outcome::OverNodeQuota => {
            (ErrorCode::InboxFull, &counters.messages_over_quota)
        }
        Outcome::NotFound | Outcome::NoMember => (ErrorCode::NotFound, &counters.changes_rejected),
        Outcome::Closed(_) => (ErrorCode::Closed, &counters.changes_rejected),
        Outcome::WrongForm => (ErrorCode::BadRequest, &counters.changes_rejected),
        Outcome::TooLarge | Outcome::DataTooLarge | Outcome::TooManyReactions => {
            (ErrorCode::TooLarge, &counters.changes_rejected)
        }
        Outcome::NotAllowed => (ErrorCode::NotAllowed, &counters.not_allowed),
        Outcome::RateLimited => (ErrorCode::RateLimited, &counters.messages_over_room_rate),
        Outcome::Unreachable
        | Outcome::TooMany
        | Outcome::NotOwner
        | Outcome::Busy
        | Outcome::OutOfOrder => (ErrorCode::Unreachable, &counters.unreachable),
    };
    counter.inc_by(messages);
    Some(code)
}

/// Returns the error text for a rejected transient message.
fn transient_error_text(outcome: Outcome, code: ErrorCode) -> &'static str {
    match outcome {
        Outcome::Busy => "the recipient is reading too slowly; nothing was delivered",
        Outcome::Unreachable => {
            "the recipient is reading too slowly, or its node could not be reached; nothing was delivered"
        }
        _ => code.message(),
    }
}

/// Returns the error text for a rejected stored message.
fn stored_error_text(outcome: Outcome, code: ErrorCode) -> &'static str {
    match outcome {
        Outcome::OverInboxQuota => {
            "your share of the recipient's inbox is full; try again after the recipient has \
             acknowledged some of your messages"
        }
        Outcome::NodeFull => {
            "a node has no memory left for more messages; an operator can set --archive, set \
             --conversation-age or --inbox-age, raise --max-node-inbox-bytes, or add nodes"
        }
        Outcome::InboxFull => {
            "the recipient's inbox is full until they acknowledge messages; an operator can raise \
             --max-inbox-messages and --max-inbox-bytes, or set --inbox-age"
        }
        Outcome::OverNodeQuota => {
            "your share of the memory on the recipient's node is full; delete messages, or wait \
             until they are acknowledged. An operator can set --archive, set --conversation-age \
             or --inbox-age, or raise --max-node-inbox-bytes"
        }
        Outcome::TooLarge => {
            "this change, or an earlier append, would exceed the maximum message size"
        }
        Outcome::WrongForm => {
            "`parts` requires a message whose body is a list; `text` requires a string body, or a \
             last part whose `text` field is a string"
        }
        Outcome::Closed(Some(MessageState::TimedOut)) => {
            "the message is not open: it received no append within its `timeout_s`, \
             or the cluster may have lost one"
        }
        Outcome::NotAllowed => "you are not a member of this room, or have read-only access",
        Outcome::NoMember => "the room is not a conversation, or the user is not a member",
        Outcome::DataTooLarge => {
            "room data is limited to 8 KiB in total, and settings to 1 KiB; nothing was changed"
        }
        Outcome::TooManyReactions => {
            "a message is limited to 20 distinct reactions, 5 per user, and 20,000 in total"
        }
        _ => code.message(),
    }
}
