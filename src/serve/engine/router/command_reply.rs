//! The reply to a backend's session command.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use ringpost_base::util::lock::locked;
use ringpost_common::error::Outcome;
use ringpost_common::rpc::SafeInteger;
use ringpost_messaging::subsystem::Response;
use ringpost_protocol::api::sessions::SessionCommand;
use ringpost_protocol::link::ReplyBody;

use super::replies::ReplyTo;

/// Accumulates the result of a session command, and sends it when the last reference is dropped.
///
/// The reply carries the number of sessions closed. Its outcome is `Done`, `TooMany` if a session
/// would exceed its room limit, or `Unreachable` if a join failed and is worth retrying.
#[derive(Debug)]
pub struct CommandReply {
    outcome: Mutex<Outcome>,
    closed: AtomicU64,
    /// `None` once the reply has been sent.
    reply_to: Option<ReplyTo>,
}

impl CommandReply {
    /// Creates a reply whose outcome is `Done` unless a failure is recorded.
    pub fn new(reply_to: ReplyTo) -> Self {
        Self {
            outcome: Mutex::new(Outcome::Done),
            closed: AtomicU64::new(0),
            reply_to: Some(reply_to),
        }
    }

    /// Records that a session could not be added to the room.
    pub fn fail(&self, outcome: Outcome) {
        *locked(&self.outcome) = outcome;
    }

    /// Adds to the number of sessions that the command closed.
    pub fn add_closed(&self, sessions: u64) {
        self.closed.fetch_add(sessions, Ordering::Relaxed);
    }
}

impl Drop for CommandReply {
    fn drop(&mut self) {
        if let Some(reply_to) = self.reply_to.take() {
            reply_to.respond(Response {
                outcome: *locked(&self.outcome),
                body: ReplyBody::of::<SessionCommand>(SafeInteger(*self.closed.get_mut())),
            });
        }
    }
}
