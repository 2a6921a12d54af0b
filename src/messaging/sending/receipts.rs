//! What the outcome of a message means for its sender, and how it is counted.

use ringpost_base::error::{ErrorCode, MessageState, Outcome, Rejection};
use ringpost_base::metrics::counters::Counters;
use ringpost_chat::Message;
use ringpost_protocol::client::Receipt;
use ringpost_protocol::link::Answer;

/// Returns the receipt of stored messages with the same outcome, and counts them.
pub(super) fn of_stored<'a>(
    counters: &Counters,
    messages: impl ExactSizeIterator<Item = &'a Message>,
    outcome: Outcome,
    answer: &Answer,
) -> Receipt {
    let count = messages.len() as u64;
    let code = error_of(counters, outcome, count);
    let (None, &Answer::Appended { copies, .. }) = (code, answer) else {
        let code = code.unwrap_or(ErrorCode::Unknown);
        let mut rejection = Rejection::new(code, why(outcome, code));
        if let Outcome::Closed(state) = outcome {
            rejection.state = state;
        }
        return rejection.into();
    };
    let duplicate = outcome == Outcome::Repeated;
    if duplicate {
        counters.repeats.inc_by(count);
    } else {
        counters.accepted.inc_by(count);
        if let changes @ 1.. = messages.filter(|message| message.is_change()).count() {
            counters.changes.inc_by(changes as u64);
        }
    }
    Receipt::Accepted { copies, duplicate }
}

/// Returns the refusal of so many transient messages, or `None` if they were delivered. Counts it.
pub fn rejection_of_transient(
    counters: &Counters,
    outcome: Outcome,
    messages: u64,
) -> Option<Rejection> {
    let code = error_of(counters, outcome, messages)?;
    Some(Rejection::new(code, why_transient(outcome, code)))
}

/// Returns the client's error code for an outcome, or `None` for success. Counts it as the error of `messages` messages.
fn error_of(counters: &Counters, outcome: Outcome, messages: u64) -> Option<ErrorCode> {
    let (code, counter) = match outcome {
        Outcome::Done | Outcome::Repeated => return None,
        Outcome::Offline => (ErrorCode::Offline, &counters.offline),
        Outcome::Unknown => (ErrorCode::Unknown, &counters.unknown),
        Outcome::InboxFull | Outcome::NodeFull => {
            (ErrorCode::InboxFull, &counters.messages_inbox_full)
        }
        Outcome::OverInboxShare | Outcome::OverNodeShare => {
            (ErrorCode::InboxFull, &counters.messages_over_share)
        }
        Outcome::NotFound | Outcome::NoMember => (ErrorCode::NotFound, &counters.changes_refused),
        Outcome::Closed(_) => (ErrorCode::Closed, &counters.changes_refused),
        Outcome::WrongForm => (ErrorCode::BadRequest, &counters.changes_refused),
        Outcome::TooLarge | Outcome::DataTooLarge | Outcome::TooManyReactions => {
            (ErrorCode::TooLarge, &counters.changes_refused)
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

/// Returns the explanation for the sender of a refused transient message.
fn why_transient(outcome: Outcome, code: ErrorCode) -> &'static str {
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
            "your unread messages, your last ones of conversations, your reactions and settings, and the marks of those that you have deleted have \
             filled your share of the memory of the recipient's node; it takes more once some of them are acked, answered \
             or too old, or you delete long last messages"
        }
        Outcome::TooLarge => {
            "the change, or an append before it, would make its message larger than a message may be"
        }
        Outcome::WrongForm => {
            "`parts` needs a message whose body is a list, and `text` a string or a last part with a string in its field `text`"
        }
        Outcome::Closed(Some(MessageState::TimedOut)) => {
            "the message is not open: it got no append within its `timeout_s`, \
             or the cluster may have lost one"
        }
        Outcome::NotAllowed => "you are not a member of this room, or one who may only read",
        Outcome::NoMember => "the room has no members, or the user is not one of them",
        Outcome::DataTooLarge => {
            "the data of a room may have 8 KiB in all, and that of settings 1 KiB; nothing has changed"
        }
        Outcome::TooManyReactions => {
            "a message may have reactions with 20 names, 5 of one user, and 20,000 in all"
        }
        _ => code.message(),
    }
}
