//! What a handoff says to other nodes, to the app and to the operator.

use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::rules::member::ProcessId;
use crate::rules::target::Key;

/// The largest state that moves to another instance.
pub const STATE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// A key, as the value of `Ringpost-Key`.
pub type Name = Bytes;

/// What an app had in memory for a key.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct KeyState {
    pub content_type: Option<Bytes>,
    pub body: Bytes,
}

/// A call from a giver to a taker. It may be lost, repeated or late.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Message {
    pub from: ProcessId,
    pub key: Key,
    /// The giver runs one move at a time in each slot, so the taker need only remember one verdict.
    pub slot: usize,
    /// The number of the giver's latest offer in that slot.
    pub offer: u64,
    pub subject: Subject,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Subject {
    /// Could you take this key now?
    Propose,
    /// Take it, with the state that comes with this message.
    Offer {
        name: String,
        /// Whether it is idle, and need not be asked about again.
        is_parked: bool,
    },
    /// I no longer hold it.
    Confirm,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Verdict {
    Yes,
    /// The taker is not ready, or the nodes disagree about the ring.
    NotNow,
    /// The taker or its app declines, for this reason.
    No(String),
    /// The taker is serving the key itself, because there were two rings.
    Duplicate,
}

/// Identifies a call to the app.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ticket {
    Move(usize),
    Arrival(Key),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AppReply {
    /// 204 to a `DELETE`, or any 2xx to a `PUT`.
    Done,
    /// 200 to a `DELETE`.
    State(KeyState),
    /// Another status. The app has changed nothing.
    Refused(String),
    /// There was no connection, so the app has not seen the call.
    Unsent(String),
    /// The app may have acted on the call.
    Broken(String),
}

/// Something for the caller to do.
#[derive(Debug, Clone)]
pub enum Step {
    /// Pass the verdict, or that there is none, to [`Holds::on_verdict`](super::Holds::on_verdict).
    Call {
        to: ProcessId,
        message: Message,
        state: Option<KeyState>,
    },
    Delete(Ticket, Name),
    Put(Ticket, Name, KeyState),
    /// Write a state that no other app will get to a file.
    Spill(Name, KeyState),
    Report(Notice),
}

/// Something for the log and the metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    /// The app has let go of a key, which was closed for this long.
    Moved(Duration),
    /// The app has taken over a key's state from another.
    Arrived,
    /// The app has not let go of a key, for this reason.
    Refused(Name, String),
    /// The app may have unloaded a key, but its answer has not arrived.
    Unanswered(Name, String),
    /// A key stays, because its owner does not take it or its state is too large.
    Declined(Name, String),
    /// No app has a key's state, because the old one has not taken it back.
    Stranded(Name, String),
    /// A key was on two instances, and this one gives up its copy.
    Duplicate(Name),
}
