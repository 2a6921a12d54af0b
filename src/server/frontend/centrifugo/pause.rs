//! The pause after the reply to `connect`, in which a library sends the `subscribe` commands of its program.
//!
//! A program may have its own subscription to a conversation, with its own position. Until that `subscribe` is answered, some
//! libraries give the conversation's messages to the program's subscription, and the reply then repeats them. So the node
//! pings the client and holds everything back until the answer, which the library sends after its `subscribe` commands.

use std::time::{Duration, Instant};

use ringpost_protocol::client::Outgoing;

/// Longest time to wait for the answer to the ping.
const TIME_MAX: Duration = Duration::from_secs(1);
/// The pause ends early when more than this many bytes wait.
const BYTES_MAX: usize = 1024 * 1024;

/// What waits for the end of the pause.
#[derive(Debug)]
pub(super) struct Pause {
    held: Vec<Outgoing>,
    bytes: usize,
    /// `None` once the time is over. The next thing that is encoded for the client then ends the pause.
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

    /// Records the answer to the ping. Nothing can be written while a command is decoded, so this only makes the deadline due.
    pub fn on_pong(&mut self, now: Instant) {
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

    /// Ends the pause, and returns what has waited.
    pub fn into_held(self) -> Vec<Outgoing> {
        self.held
    }
}
