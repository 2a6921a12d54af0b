//! Tracks failed appends, so that a later append cannot leave a *hole* in an open message.
//!
//! Suppose that the application appends A, B and C to a message, and B fails. If C were accepted,
//! readers would see "AC", with a hole where B belongs. The node prevents this by rejecting all
//! later appends to that message, but it remembers the failure only for the duration of the
//! session.
//!
//! We therefore record the failure as well, and enforce the same rule on subsequent connections:
//! later appends fail until the failed ones are retried in order and with their original IDs.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::messages::Recipient;
use crate::send_error::Failure;

/// How long a hole is remembered after the last result for one of its appends. This exceeds the
/// maximum timeout of an open message.
const HOLE_LIFETIME: Duration = Duration::from_mins(60 + 2);
/// The maximum number of messages with holes. Failures for further messages are not recorded.
const HOLES_MAX: usize = 1024;
/// The maximum number of failed appends recorded per message. Further appends are not recorded, but
/// are still blocked by the recorded ones.
const APPENDS_MAX: usize = 1024;

/// Identifies one of the user's open messages.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct OpenMessage {
    pub to: Recipient,
    pub id: String,
}

/// An append request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Append<'a> {
    pub target: &'a OpenMessage,
    pub id: &'a str,
    /// The request's place in the order of all the client's requests.
    pub number: u64,
}

#[derive(Debug)]
struct FailedAppend {
    id: String,
    /// The number of the original request. A retry keeps its place in the order.
    number: u64,
    failure: Failure,
}

/// The failed appends to one message, in request order.
#[derive(Debug)]
struct Hole {
    failed: Vec<FailedAppend>,
    /// Whether all of these appends failed in the current session. If so, the node rejects later
    /// appends, and the client does not have to.
    is_known_to_node: bool,
    expires_at: Instant,
}

impl Hole {
    fn index_of(&self, id: &str) -> Option<usize> {
        self.failed.iter().position(|failed| failed.id == id)
    }

    /// Returns the number of failed appends that precede `append`.
    fn count_before(&self, append: Append<'_>) -> usize {
        let by_number = || {
            self.failed
                .partition_point(|failed| failed.number < append.number)
        };
        self.index_of(append.id).unwrap_or_else(by_number)
    }
}

/// The holes in the user's open messages.
#[derive(Debug, Default)]
pub(super) struct AppendHoles(HashMap<OpenMessage, Hole>);

impl AppendHoles {
    /// Records the start of a new session, whose node is unaware of earlier failures.
    pub fn on_welcome(&mut self) {
        for hole in self.0.values_mut() {
            hole.is_known_to_node = false;
        }
    }

    /// Returns a failure if sending `append` would leave a hole.
    ///
    /// `is_last` is `true` if the append closes the message without adding text. `is_pending`
    /// reports whether the failed append with a given ID is being retried.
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
        // Find the first earlier append that failed and is not being retried.
        let before = &hole.failed[..hole.count_before(append)];
        let FailedAppend { id, failure, .. } =
            before.iter().find(|failed| !is_pending(&failed.id))?;
        let code = match &*failure.code {
            // The text has reached the size limit, but the author can still close the message as it
            // is.
            "too_large" if is_last => return None,
            // The earlier append may have been delivered, but this one definitely was not, so it
            // must not inherit the code `unknown`.
            "unknown" => "unreachable",
            code => code,
        };
        Some(Failure {
            code: code.to_owned(),
            message: format!("the earlier append {id} failed"),
            ..failure.clone()
        })
    }

    /// Records a failed append. `rejected_by_node` is `true` if the current node rejected it, and
    /// `false` if the client never sent it to that node.
    pub fn record_failure(
        &mut self,
        now: Instant,
        append: Append<'_>,
        failure: &Failure,
        rejected_by_node: bool,
    ) {
        // The message is gone or closed, so no later append can succeed anyway.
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
            expires_at: now,
        });
        hole.is_known_to_node &= rejected_by_node;
        hole.expires_at = now + HOLE_LIFETIME;
        let failure = failure.clone();
        if let Some(index) = hole.index_of(append.id) {
            hole.failed[index].failure = failure;
        } else if hole.failed.len() < APPENDS_MAX {
            let failed = FailedAppend {
                id: append.id.to_owned(),
                number: append.number,
                failure,
            };
            hole.failed.insert(hole.count_before(append), failed);
        }
    }

    /// Records an accepted append.
    ///
    /// Unless it was a duplicate, this also clears the failed appends before it, which by now are
    /// either stored or can never be.
    pub fn record_success(&mut self, now: Instant, append: Append<'_>, is_duplicate: bool) {
        let Some(hole) = self.0.get_mut(append.target) else {
            return;
        };
        // `index..end` is this append's own record, or an empty range if it never failed.
        let index = hole.count_before(append);
        let end = index + usize::from(hole.index_of(append.id).is_some());
        hole.failed.drain(if is_duplicate { index } else { 0 }..end);
        hole.expires_at = now + HOLE_LIFETIME;
        if hole.failed.is_empty() {
            self.0.remove(append.target);
        }
    }

    /// Removes expired holes.
    pub fn expire(&mut self, now: Instant) {
        if !self.0.is_empty() {
            self.0.retain(|_, hole| now < hole.expires_at);
        }
    }
}
