//! Transient messages whose stream has a new owner, which does not know all readers yet. They wait for up to half of
//! `--request-timeout`.

use std::sync::Mutex;
use std::time::Instant;

use super::senders::TransientSender;
use crate::link::Envelope;
use crate::util::lock::locked;

/// Maximum size of the waiting messages of a node, in bytes: half of what a client's queue takes by default.
const BYTES_MAX: usize = 512 * 1024;

/// An envelope that waits.
#[derive(Debug)]
pub struct Held {
    pub envelope: Envelope,
    pub sender: Option<TransientSender>,
    /// The end of its wait.
    pub until: Instant,
}

/// The envelopes that wait on this node. If it is full, further ones go only to the readers that are known.
#[derive(Debug)]
pub struct HeldMessages {
    queue: Mutex<Queue>,
    envelopes_max: usize,
}

#[derive(Debug, Default)]
struct Queue {
    waiting: Vec<Held>,
    bytes: usize,
}

impl HeldMessages {
    /// `peer_window` is the number of messages that another node may send before it needs an answer.
    pub fn new(peer_window: usize) -> Self {
        Self {
            queue: Mutex::default(),
            // Messages to other owners need most of the window.
            envelopes_max: peer_window / 4,
        }
    }

    /// Lets an envelope wait. Returns it if its time is over, or if there is no space.
    pub fn push(&self, held: Held, now: Instant) -> Option<Held> {
        let mut queue = locked(&self.queue);
        let bytes = queue.bytes + held.envelope.size();
        if now >= held.until || bytes > BYTES_MAX || queue.waiting.len() >= self.envelopes_max {
            return Some(held);
        }
        queue.bytes = bytes;
        queue.waiting.push(held);
        None
    }

    /// Takes all envelopes, the oldest first.
    pub fn take(&self) -> Vec<Held> {
        std::mem::take(&mut *locked(&self.queue)).waiting
    }
}
