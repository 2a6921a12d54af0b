//! The parts of texts that have failed, so that no later append of their sender leaves a hole. The *parts* of a text are
//! the send that opens it, and its appends.
//!
//! Only the sender's node sees all failures in the order of sending: also those that never reach the owner. But only the
//! owner knows whether a part is stored after all: the failed one may have been a repeat, may have been repeated at another
//! node, or may have arrived without an answer. So this node refuses nothing by itself. It names all failed parts before an
//! append, and the owner accepts the append only if it has each of them.

use std::time::Duration;

use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;
use ringpost_base::util::map::Map;
use ringpost_chat::{ChangeKind, Message, MessageKey, MessageState, OpenTimeout};

use super::source::{SenderHandle, Source};

/// Time for which a gap outlasts its last failure. The message has timed out by then, whatever its timeout is.
const KEPT: Duration = Duration::from_secs(OpenTimeout::SECONDS_MAX as u64 + 120);
/// Interval between two searches for old gaps, and for those of sessions that have ended.
const EXPIRE: Duration = Duration::from_secs(5);
/// Maximum number of parts in one gap. Further ones are [`FORGOTTEN`].
pub(super) const GAP_PARTS_MAX: usize = 1024;
/// Maximum number of parts in the gaps of backends in one shard. Beyond it all but the first of a gap are [`FORGOTTEN`].
const BACKEND_PARTS_MAX: usize = 64 * 1024;
/// Maximum number of gaps of backends in one shard. Beyond it a backend's failure begins no gap.
pub(super) const BACKEND_GAPS_MAX: usize = 16 * 1024;
/// Stands for the failed parts for which a gap has no space. No owner has this key, so the text ends before them.
const FORGOTTEN: MessageKey = MessageKey([0; 16]);

/// A part that has failed.
#[derive(Debug, Clone, Copy)]
struct Failed {
    /// Its lowest number in its send queue. So a repeat keeps its place.
    number: u64,
    key: MessageKey,
    reason: Outcome,
}

/// The failed parts that one source has sent for one text.
#[derive(Debug)]
struct Gap<S> {
    /// By rising number. There is at least one.
    failed: Vec<Failed>,
    until: Duration,
    /// The session in whose limit the parts count. `None` for backends.
    session: Option<S>,
}

impl<S> Gap<S> {
    /// Returns how many of the failed parts precede the one with this number and key.
    fn count_before(&self, number: u64, key: MessageKey) -> usize {
        let precedes = |failed: &&Failed| failed.number < number && failed.key != key;
        self.failed.iter().take_while(precedes).count()
    }
}

/// The failed parts that have to precede an append. There is at least one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Predecessors<'a>(&'a [Failed]);

impl Predecessors<'_> {
    /// Returns the keys that the owner must have.
    pub fn keys(self) -> Vec<MessageKey> {
        self.0.iter().map(|failed| failed.key).collect()
    }

    /// Returns the outcome of the append if the owner lacks one of them.
    pub fn rejection(self) -> Outcome {
        self.0[0].reason
    }
}

/// What the gaps of backends take in one shard.
#[derive(Debug, Default)]
struct BackendUsage {
    gaps: usize,
    parts: usize,
}

impl BackendUsage {
    /// Counts that a gap has `after` parts instead of `before`: here, or in its session if it has one.
    fn count(&mut self, session: Option<&impl SenderHandle>, before: usize, after: usize) {
        if let Some(session) = session {
            session.count_failed_parts(before, after);
        } else {
            self.gaps = self.gaps + usize::from(after > 0) - usize::from(before > 0);
            self.parts = self.parts + after - before;
        }
    }
}

/// The gaps of the send queues of one shard, by their text and their source.
///
/// Each session has a limit of its own for all shards, and is closed when it reaches that. So no client takes space from
/// another one, or from backends.
#[derive(Debug)]
pub(super) struct Gaps<S> {
    by_text: Map<(MessageKey, Source), Gap<S>>,
    backends: BackendUsage,
    /// Time before which [`Self::expire`] does not look at the gaps again.
    expires: Duration,
}

impl<S> Default for Gaps<S> {
    fn default() -> Self {
        Self {
            by_text: Map::default(),
            backends: BackendUsage::default(),
            expires: Duration::ZERO,
        }
    }
}

/// Returns true for a part of a text.
pub(super) fn is_part(message: &Message) -> bool {
    message.is_append() || message.state() == Some(MessageState::Open)
}

fn text_of((stream, source): &(StreamKey, Source), part: &Message) -> (MessageKey, Source) {
    let id = part.change().map_or(part.id(), |change| change.target);
    (MessageKey::new(stream, part.from(), id), source.clone())
}

impl<S: SenderHandle> Gaps<S> {
    /// Returns the predecessors of the message with this number in a send queue, if it is an append behind a gap.
    pub fn predecessors(
        &self,
        queue: &(StreamKey, Source),
        number: u64,
        message: &Message,
    ) -> Option<Predecessors<'_>> {
        if self.by_text.is_empty() || !message.is_append() {
            return None;
        }
        let gap = self.by_text.get(&text_of(queue, message))?;
        let before = &gap.failed[..gap.count_before(number, message.key(&queue.0))];
        // The rest of the text cannot come, so its author may end it as it is.
        let ends = before.first()?.reason == Outcome::TooLarge
            && message.change()?.kind == ChangeKind::Finish
            && message.body() == r#""""#;
        (!ends).then_some(Predecessors(before))
    }

    /// Notes the final outcome of the message with this number in a send queue. `sender` may be `None` for a backend.
    pub fn settle(
        &mut self,
        now: Duration,
        (queue, sender): (&(StreamKey, Source), Option<&S>),
        (number, message): (u64, &Message),
        outcome: Outcome,
    ) {
        // An append of the wrong form can never be repeated with success, so the later ones do not wait for it.
        let is_failure = !matches!(
            outcome,
            Outcome::Done | Outcome::Repeated | Outcome::Closed(_) | Outcome::WrongForm
        );
        if (!is_failure && self.by_text.is_empty()) || !is_part(message) {
            return;
        }
        let (text, key) = (text_of(queue, message), message.key(&queue.0));
        if !is_failure {
            return self.close(&text, number, key, outcome);
        }
        let reason = match outcome {
            // The appends behind it are certainly not stored.
            Outcome::Unknown => Outcome::Unreachable,
            reason => reason,
        };
        let failed = Failed {
            number,
            key,
            reason,
        };
        self.add(now, text, sender.and_then(S::session), failed);
    }

    /// Remembers a failed part.
    fn add(
        &mut self,
        now: Duration,
        text: (MessageKey, Source),
        session: Option<S>,
        mut failed: Failed,
    ) {
        let is_backend = session.is_none();
        if is_backend && self.backends.gaps >= BACKEND_GAPS_MAX && !self.by_text.contains_key(&text)
        {
            return;
        }
        let until = now + KEPT;
        let gap = self.by_text.entry(text).or_insert_with(|| Gap {
            failed: Vec::with_capacity(1),
            until,
            session,
        });
        gap.until = until;
        let before = gap.failed.len();
        let is_full =
            before >= GAP_PARTS_MAX || (is_backend && self.backends.parts >= BACKEND_PARTS_MAX);
        if is_full && before > 0 && gap.failed.iter().all(|known| known.key != failed.key) {
            failed.key = FORGOTTEN;
        }
        if let Some(known) = gap.failed.iter().position(|other| other.key == failed.key) {
            failed.number = failed.number.min(gap.failed.remove(known).number);
        }
        let place = gap.count_before(failed.number, failed.key);
        gap.failed.insert(place, failed);
        self.backends
            .count(gap.session.as_ref(), before, gap.failed.len());
    }

    /// Forgets the failed parts that no longer hold back others, now that one has this outcome.
    fn close(
        &mut self,
        text: &(MessageKey, Source),
        number: u64,
        key: MessageKey,
        outcome: Outcome,
    ) {
        let Some(gap) = self.by_text.get_mut(text) else {
            return;
        };
        let before = gap.failed.len();
        let closed = match outcome {
            // The owner has the parts before an append. Those before an opening send were not of this text.
            Outcome::Done | Outcome::WrongForm => gap.count_before(number, key),
            // The owner recognises a repeat whatever precedes it.
            Outcome::Repeated => 0,
            _ => before,
        };
        gap.failed.drain(..closed);
        gap.failed.retain(|failed| failed.key != key);
        gap.failed.shrink_to(2 * gap.failed.len());
        self.backends
            .count(gap.session.as_ref(), before, gap.failed.len());
        if gap.failed.is_empty() {
            self.by_text.swap_remove(text);
        }
    }

    /// Forgets old gaps, and those whose session `is_gone`. Most calls cost nothing.
    pub fn expire(&mut self, now: Duration, is_gone: impl Fn(&S) -> bool) {
        if now < self.expires {
            return;
        }
        self.expires = now + EXPIRE;
        self.by_text.retain(|_, gap| {
            let session = gap.session.as_ref();
            let stays = now < gap.until && !session.is_some_and(&is_gone);
            if !stays {
                self.backends.count(session, gap.failed.len(), 0);
            }
            stays
        });
        self.by_text.shrink_to_fit();
    }
}
