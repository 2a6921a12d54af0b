//! Remembers the appends that have failed, so that no later one leaves a hole in the text.
//!
//! A node refuses all appends after a failed one, but it remembers the failure only within
//! a session. So on a later connection the client refuses them itself, by the same rule:
//! later appends fail until the failed ones are repeated with their ids and in their order.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::error::Failure;
use crate::messages::Recipient;

/// A hole is forgotten this long after the last result of one of its appends. The message has timed out by then, whatever its timeout is.
const HOLE_LIFETIME: Duration = Duration::from_secs(3600 + 120);
/// Maximum number of messages with a hole. Beyond it a failure is not remembered.
const HOLES_MAX: usize = 1024;
/// Maximum number of appends that one hole remembers. Later ones are not recorded, but the recorded ones still block them.
const APPENDS_MAX: usize = 1024;

/// One of the user's open messages.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct OpenMessage {
    pub to: Recipient,
    pub id: String,
}

/// A request that appends to a message.
#[derive(Debug, Clone, Copy)]
pub(super) struct Append<'a> {
    pub target: &'a OpenMessage,
    pub id: &'a str,
    /// Orders the client's requests.
    pub number: u64,
}

#[derive(Debug)]
struct Failed {
    id: String,
    /// The number of its first request. A repeat keeps this place in the order.
    number: u64,
    failure: Failure,
}

/// The failed appends to one message, by rising number.
#[derive(Debug)]
struct Hole {
    failed: Vec<Failed>,
    /// All of these appends failed in the current session. Its node therefore refuses later appends, and the client need not.
    is_known_to_node: bool,
    /// When the hole is forgotten.
    until: Instant,
}

impl Hole {
    fn index_of(&self, id: &str) -> Option<usize> {
        self.failed.iter().position(|failed| failed.id == id)
    }

    /// Returns how many of the failed appends precede this one.
    fn count_before(&self, append: Append<'_>) -> usize {
        let by_number = || {
            self.failed
                .partition_point(|failed| failed.number < append.number)
        };
        self.index_of(append.id).unwrap_or_else(by_number)
    }
}

/// The user's messages that lack appends.
#[derive(Debug, Default)]
pub(super) struct AppendHoles(HashMap<OpenMessage, Hole>);

impl AppendHoles {
    /// Records that a new session has begun.
    pub fn welcomed(&mut self) {
        for hole in self.0.values_mut() {
            hole.is_known_to_node = false;
        }
    }

    /// Returns the failure for an append that must not be written. `is_last` is true if it ends the message without more
    /// text. `is_pending` tells whether a failed append is being repeated.
    pub fn rejection(
        &self,
        append: Append<'_>,
        is_last: bool,
        is_pending: impl Fn(&str) -> bool,
    ) -> Option<Failure> {
        let hole = self
            .0
            .get(append.target)
            .filter(|hole| !hole.is_known_to_node)?;
        let before = &hole.failed[..hole.count_before(append)];
        let Failed { id, failure, .. } = before.iter().find(|failed| !is_pending(&failed.id))?;
        let code = match &*failure.code {
            // The text has reached its limit. Its author may still close the message as it is.
            "too_large" if is_last => return None,
            // The earlier append may have been delivered, but this one certainly was not. So it must not get the code `unknown`.
            "unknown" => "unreachable",
            code => code,
        };
        Some(Failure {
            code: code.to_owned(),
            message: format!("the earlier append {id} has failed"),
            ..failure.clone()
        })
    }

    /// Records that an append has failed. `at_node` is true if the current node refused
    /// it, and false if the client never wrote it there.
    pub fn failed(&mut self, now: Instant, append: Append<'_>, failure: &Failure, at_node: bool) {
        // The message is gone or closed, so no later append can succeed, and there is nothing to protect.
        if ["not_found", "closed"].contains(&&*failure.code) {
            self.0.remove(append.target);
            return;
        }
        if self.0.len() >= HOLES_MAX && !self.0.contains_key(append.target) {
            return;
        }
        let hole = self.0.entry(append.target.clone()).or_insert(Hole {
            failed: Vec::new(),
            is_known_to_node: true,
            until: now,
        });
        hole.is_known_to_node &= at_node;
        hole.until = now + HOLE_LIFETIME;
        let failure = failure.clone();
        if let Some(index) = hole.index_of(append.id) {
            hole.failed[index].failure = failure;
        } else if hole.failed.len() < APPENDS_MAX {
            let failed = Failed {
                id: append.id.to_owned(),
                number: append.number,
                failure,
            };
            hole.failed.insert(hole.count_before(append), failed);
        }
    }

    /// Records that the cluster has accepted an append. If this was its first acceptance (`is_repeat`
    /// is false), the failed appends before it no longer matter: they are stored, or can never be.
    pub fn accepted(&mut self, now: Instant, append: Append<'_>, is_repeat: bool) {
        let Some(hole) = self.0.get_mut(append.target) else {
            return;
        };
        let index = hole.count_before(append);
        let end = index + usize::from(hole.index_of(append.id).is_some());
        hole.failed.drain(if is_repeat { index } else { 0 }..end);
        hole.until = now + HOLE_LIFETIME;
        if hole.failed.is_empty() {
            self.0.remove(append.target);
        }
    }

    /// Forgets old holes.
    pub fn expire(&mut self, now: Instant) {
        if !self.0.is_empty() {
            self.0.retain(|_, hole| now < hole.until);
        }
    }
}
