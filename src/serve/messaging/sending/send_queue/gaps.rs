//! Prevents holes in open messages by tracking their failed parts.
//!
//! The *parts* of an open message are the send that opens it and its appends. A *gap* is the list
//! of parts that have failed for one message and source. A later append must not be applied until
//! the gap is filled.
//!
//! For example, a sender appends A, B and C, and B is rate limited. Applying C would leave a hole
//! in the text, so C fails too. The sender retries B and then C, which closes the gap.
//!
//! Neither side can enforce this alone. Only the sender's node sees every failure in send order,
//! including those that never reach the owner. Only the owner knows whether a failed part was
//! stored anyway: it may have been a duplicate, been retried through another node, or had its
//! response lost. The sender's node therefore rejects nothing itself. It attaches the keys of all
//! earlier failed parts to each append, and the owner accepts the append only if it has all of
//! them.

use std::time::Duration;

use ringpost_base::util::map::Map;
use ringpost_chat::{ChangeKind, Message, MessageKey, MessageState, OpenTimeout};
use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;

use super::source::{SenderHandle, Source};

/// How long a gap is kept after its last failure. This exceeds the longest possible timeout of an
/// open message.
const RETENTION: Duration = Duration::from_secs(OpenTimeout::SECONDS_MAX as u64 + 120);
/// Interval between sweeps for expired gaps and those of closed sessions.
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of parts per gap. Additional parts are recorded as [`UNTRACKED`].
pub(super) const GAP_PARTS_MAX: usize = 1024;
/// Maximum total number of parts in a shard's backend gaps. Beyond this, only the first part of a
/// gap is tracked, and the rest are recorded as [`UNTRACKED`].
const BACKEND_PARTS_MAX: usize = 64 * 1024;
/// Maximum number of backend gaps per shard. Beyond this, a backend's failure does not create a
/// gap.
pub(super) const BACKEND_GAPS_MAX: usize = 16 * 1024;
/// A placeholder for failed parts that do not fit in their gap. No owner has this key, so the
/// message can never be continued past them.
const UNTRACKED: MessageKey = MessageKey([0; 16]);

/// A failed part of an open message.
#[derive(Debug, Clone, Copy)]
struct FailedPart {
    /// The lowest sequence number that the part has had, so that a retry keeps its original place.
    number: u64,
    key: MessageKey,
    reason: Outcome,
}

/// The failed parts that one source has sent for one open message.
#[derive(Debug)]
struct Gap<S> {
    /// Sorted by sequence number, and never empty.
    failed: Vec<FailedPart>,
    expires_at: Duration,
    /// The session whose limit these parts count against, or `None` for backends.
    session: Option<S>,
}

impl<S> Gap<S> {
    /// Returns the number of failed parts that precede the part with the given number and key.
    fn count_before(&self, number: u64, key: MessageKey) -> usize {
        let precedes = |failed: &&FailedPart| failed.number < number && failed.key != key;
        self.failed.iter().take_while(precedes).count()
    }
}

/// The failed parts that must be stored before an append can be accepted. Never empty.
#[derive(Debug, Clone, Copy)]
pub(super) struct Predecessors<'a>(&'a [FailedPart]);

impl Predecessors<'_> {
    /// Returns the message keys that the owner must already have.
    pub fn keys(self) -> Vec<MessageKey> {
        self.0.iter().map(|failed| failed.key).collect()
    }

    /// Returns the outcome to report for the append if the owner is missing any of these parts.
    pub fn rejection(self) -> Outcome {
        self.0[0].reason
    }
}

/// The number of gaps and failed parts that a shard tracks for backends.
#[derive(Debug, Default)]
struct BackendUsage {
    gaps: usize,
    parts: usize,
}

impl BackendUsage {
    /// Records that a gap's size changed from `before` to `after` parts. The change is charged to
    /// the gap's session if it has one, and to the backends otherwise.
    fn count(&mut self, session: Option<&impl SenderHandle>, before: usize, after: usize) {
        if let Some(session) = session {
            session.count_failed_parts(before, after);
        } else {
            self.gaps = self.gaps + usize::from(after > 0) - usize::from(before > 0);
            self.parts = self.parts + after - before;
        }
    }
}

/// The gaps for one shard's send queues, keyed by open message and source.
///
/// Each session has its own limit across all shards, and is closed when it reaches that limit. A
/// client therefore cannot crowd out other clients or backends.
#[derive(Debug)]
pub(super) struct Gaps<S> {
    by_message: Map<(MessageKey, Source), Gap<S>>,
    backends: BackendUsage,
    /// The earliest time at which [`Self::expire`] sweeps again.
    next_sweep_at: Duration,
}

impl<S> Default for Gaps<S> {
    fn default() -> Self {
        Self {
            by_message: Map::default(),
            backends: BackendUsage::default(),
            next_sweep_at: Duration::ZERO,
        }
    }
}

/// Returns whether `message` opens a message or appends to one.
pub(super) fn is_part(message: &Message) -> bool {
    message.is_append() || message.state() == Some(MessageState::Open)
}

fn gap_key_for((stream, source): &(StreamKey, Source), part: &Message) -> (MessageKey, Source) {
    let id = part.change().map_or(part.id(), |change| change.target);
    (MessageKey::new(stream, part.from(), id), source.clone())
}

impl<S: SenderHandle> Gaps<S> {
    /// Returns the failed parts that precede `message`, if it is an append that follows a gap.
    /// `number` is its sequence number in the send queue.
    pub fn predecessors(
        &self,
        queue: &(StreamKey, Source),
        number: u64,
        message: &Message,
    ) -> Option<Predecessors<'_>> {
        if self.by_message.is_empty() || !message.is_append() {
            return None;
        }
        let gap = self.by_message.get(&gap_key_for(queue, message))?;
        let before = &gap.failed[..gap.count_before(number, message.key(&queue.0))];
        // A part that was too large can never be stored, so let the author finish the message
        // without it.
        let is_empty_finish = before.first()?.reason == Outcome::TooLarge
            && message.change()?.kind == ChangeKind::Finish
            && message.body() == r#""""#;
        (!is_empty_finish).then_some(Predecessors(before))
    }

    /// Records the final outcome of `message`, whose sequence number is `number`. `sender` may be
    /// `None` for a backend.
    pub fn settle(
        &mut self,
        now: Duration,
        queue: &(StreamKey, Source),
        sender: Option<&S>,
        number: u64,
        message: &Message,
        outcome: Outcome,
    ) {
        // Retrying an append of the wrong form can never succeed, so it must not block later
        // appends.
        let is_failure = !matches!(
            outcome,
            Outcome::Done | Outcome::Repeated | Outcome::Closed(_) | Outcome::WrongForm
        );
        if (!is_failure && self.by_message.is_empty()) || !is_part(message) {
            return;
        }
        let gap_key = gap_key_for(queue, message);
        let key = message.key(&queue.0);
        if !is_failure {
            return self.close(&gap_key, number, key, outcome);
        }
        let reason = match outcome {
            // This part's outcome is unknown, but the appends that it blocks were definitely not
            // stored.
            Outcome::Unknown => Outcome::Unreachable,
            reason => reason,
        };
        let failed = FailedPart {
            number,
            key,
            reason,
        };
        self.add(now, gap_key, sender.and_then(S::session), failed);
    }

    /// Adds a failed part to its gap, creating the gap if needed.
    fn add(
        &mut self,
        now: Duration,
        gap_key: (MessageKey, Source),
        session: Option<S>,
        mut failed: FailedPart,
    ) {
        let is_backend = session.is_none();
        if is_backend
            && self.backends.gaps >= BACKEND_GAPS_MAX
            && !self.by_message.contains_key(&gap_key)
        {
            return;
        }
        let expires_at = now + RETENTION;
        let gap = self.by_message.entry(gap_key).or_insert_with(|| Gap {
            failed: Vec::with_capacity(1),
            expires_at,
            session,
        });
        gap.expires_at = expires_at;
        let before = gap.failed.len();
        // In a full gap, all further parts share a single placeholder entry.
        let is_full =
            before >= GAP_PARTS_MAX || (is_backend && self.backends.parts >= BACKEND_PARTS_MAX);
        if is_full && before > 0 && gap.failed.iter().all(|existing| existing.key != failed.key) {
            failed.key = UNTRACKED;
        }
        // A part that fails again replaces its entry, but keeps its place in the order.
        if let Some(existing) = gap.failed.iter().position(|other| other.key == failed.key) {
            failed.number = failed.number.min(gap.failed.remove(existing).number);
        }
        let index = gap.count_before(failed.number, failed.key);
        gap.failed.insert(index, failed);
        self.backends
            .count(gap.session.as_ref(), before, gap.failed.len());
    }

    /// Removes the failed parts that no longer block appends, given that the part `key` ended with
    /// `outcome`.
    fn close(
        &mut self,
        gap_key: &(MessageKey, Source),
        number: u64,
        key: MessageKey,
        outcome: Outcome,
    ) {
        let Some(gap) = self.by_message.get_mut(gap_key) else {
            return;
        };
        let before = gap.failed.len();
        let closed = match outcome {
            // For an append, the owner must have all earlier parts. For an opening send, any
            // earlier parts belonged to a different message.
            Outcome::Done | Outcome::WrongForm => gap.count_before(number, key),
            // The owner detects a duplicate without checking its predecessors.
            Outcome::Repeated => 0,
            // The message is closed, so the whole gap is obsolete.
            _ => before,
        };
        gap.failed.drain(..closed);
        gap.failed.retain(|failed| failed.key != key);
        gap.failed.shrink_to(2 * gap.failed.len());
        self.backends
            .count(gap.session.as_ref(), before, gap.failed.len());
        if gap.failed.is_empty() {
            self.by_message.swap_remove(gap_key);
        }
    }

    /// Removes expired gaps and those whose session `is_gone`. Does nothing if the last sweep was
    /// recent.
    pub fn expire(&mut self, now: Duration, is_gone: impl Fn(&S) -> bool) {
        if now < self.next_sweep_at {
            return;
        }
        self.next_sweep_at = now + SWEEP_INTERVAL;
        self.by_message.retain(|_, gap| {
            let session = gap.session.as_ref();
            let keep = now < gap.expires_at && !session.is_some_and(&is_gone);
            if !keep {
                self.backends.count(session, gap.failed.len(), 0);
            }
            keep
        });
        self.by_message.shrink_to_fit();
    }
}
