//! Holds back transient messages after an ownership change, until the stream's readers have
//! registered with the new owner. A message is held for at most half of `--request-timeout`.

use std::time::Duration;

use ringpost_protocol::link::Envelope;

/// Maximum total size of the messages held on a node, in bytes. This is half the default size of a
/// client's outbox.
const BYTES_MAX: usize = 512 * 1024;

/// A held envelope. `C` is the caller that receives its outcome.
#[derive(Debug)]
pub struct Held<C> {
    pub envelope: Envelope,
    pub sender: Option<C>,
    /// When the envelope must be released.
    pub until: Duration,
}

/// The envelopes held on this node. When the buffer is full, further envelopes are delivered only
/// to the readers that have already registered.
#[derive(Debug)]
pub struct HeldMessages<C> {
    waiting: Vec<Held<C>>,
    bytes: usize,
    envelopes_max: usize,
}

impl<C> HeldMessages<C> {
    /// Creates an empty buffer. `peer_window` is the number of messages that a peer may send
    /// without waiting for a response.
    pub fn new(peer_window: usize) -> Self {
        Self {
            waiting: Vec::new(),
            bytes: 0,
            // Leave most of the window for messages to other owners.
            envelopes_max: peer_window / 4,
        }
    }

    /// Holds an envelope. Returns it to the caller if it has expired or the buffer is full.
    pub fn push(&mut self, held: Held<C>, now: Duration) -> Option<Held<C>> {
        let bytes = self.bytes + held.envelope.size();
        if now >= held.until || bytes > BYTES_MAX || self.waiting.len() >= self.envelopes_max {
            return Some(held);
        }
        self.bytes = bytes;
        self.waiting.push(held);
        None
    }

    /// Removes and returns all envelopes, oldest first.
    pub fn take(&mut self) -> Vec<Held<C>> {
        self.bytes = 0;
        std::mem::take(&mut self.waiting)
    }
}
