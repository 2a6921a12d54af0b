//! The pause after the answer to `connect`, in which a library sends the `subscribe` commands of its program.
//!
//! A program may have a subscription of its own to a conversation, with a position of its own. Until its `subscribe` is answered,
//! some libraries give it the conversation's messages, which the answer then repeats. So all waits until the library has
//! answered a ping, which it does after these commands.

use std::time::{Duration, Instant};

use crate::protocol::Outgoing;

/// Longest time to wait for the answer to the ping.
const TIME_MAX: Duration = Duration::from_secs(1);
/// The pause ends early when so many bytes wait.
const BYTES_MAX: usize = 1024 * 1024;

/// What waits for the end of the pause.
#[derive(Debug)]
pub(super) struct Pause {
    held: Vec<Outgoing>,
    bytes: usize,
    /// `None` once the time is over. The next thing for the client ends the pause.
    until: Option<Instant>,
}

impl Pause {
    /// Begins a pause.
    pub fn new(now: Instant) -> Self {
        Self {
            held: Vec::new(),
            bytes: 0,
            until: Some(now + TIME_MAX),
        }
    }

    /// Keeps something for the client. Returns false if the pause ends instead.
    pub fn hold(&mut self, outgoing: &Outgoing) -> bool {
        self.bytes += outgoing.size();
        let is_last = matches!(outgoing, Outgoing::Close(_));
        let goes_on = self.until.is_some() && self.bytes <= BYTES_MAX && !is_last;
        if goes_on {
            self.held.push(outgoing.clone());
        }
        goes_on
    }

    /// Records the answer to the ping.
    pub fn on_answer(&mut self, now: Instant) {
        self.until = self.until.map(|_| now);
    }

    /// Returns when to call [`Self::on_deadline`].
    pub fn deadline(&self) -> Option<Instant> {
        self.until
    }

    /// Returns whether to ping now, which ends the pause.
    pub fn on_deadline(&mut self, now: Instant) -> bool {
        self.until.take_if(|until| now >= *until).is_some()
    }

    /// Returns what has waited.
    pub fn end(self) -> Vec<Outgoing> {
        self.held
    }
}

/// Returns whether a client with this `name` in its `connect` command is a library that answers pings at once, and subscribes
/// again by itself.
pub(super) fn is_library(name: &str) -> bool {
    ["js", "go", "python"].contains(&name)
}
