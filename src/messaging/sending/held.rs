//! Transient messages whose stream has a new owner, which does not know all readers yet. They wait for up to half of
//! `--request-timeout`.

use std::time::Duration;

use ringpost_protocol::link::Envelope;

/// Maximum size of the waiting messages of a node, in bytes: half of what a client's queue takes by default.
const BYTES_MAX: usize = 512 * 1024;

/// An envelope that waits. `C` gets its outcome.
#[derive(Debug)]
pub struct Held<C> {
    pub envelope: Envelope,
    pub sender: Option<C>,
    /// The end of its wait.
    pub until: Duration,
}

/// The envelopes that wait on this node. If it is full, further ones go only to the readers that are known.
#[derive(Debug)]
pub struct HeldMessages<C> {
    waiting: Vec<Held<C>>,
    bytes: usize,
    envelopes_max: usize,
}

impl<C> HeldMessages<C> {
    /// `peer_window` is the number of messages that another node may send before it needs an answer.
    pub fn new(peer_window: usize) -> Self {
        Self {
            waiting: Vec::new(),
            bytes: 0,
            // Messages to other owners need most of the window.
            envelopes_max: peer_window / 4,
        }
    }

    /// Lets an envelope wait. Returns it if its time is over, or if there is no space.
    pub fn push(&mut self, held: Held<C>, now: Duration) -> Option<Held<C>> {
        let bytes = self.bytes + held.envelope.size();
        if now >= held.until || bytes > BYTES_MAX || self.waiting.len() >= self.envelopes_max {
            return Some(held);
        }
        self.bytes = bytes;
        self.waiting.push(held);
        None
    }

    /// Takes all envelopes, the oldest first.
    pub fn take(&mut self) -> Vec<Held<C>> {
        self.bytes = 0;
        std::mem::take(&mut self.waiting)
    }
}
