//! The appends that have failed, so that no later one of their sender leaves a hole in the text.
//!
//! Only the sender's node sees all failures in the order of sending: also those that never reach the owner. But only the
//! owner knows whether an append is stored after all, by a repeat at another node or by an attempt without an answer. So
//! this node refuses nothing by itself. It names the failed append as the one that has to precede the next.

use std::time::Duration;

use super::source::Source;
use crate::error::Outcome;
use crate::id::StreamKey;
use crate::store::{ChangeKind, Message, MessageKey};
use crate::util::map::Map;

/// Time for which a gap outlasts its last failure. The owner has cancelled the message by then, also after a take-over.
const KEPT: Duration = Duration::from_secs(120);
/// Interval between two searches for old gaps.
const EXPIRE: Duration = Duration::from_secs(5);
/// Maximum number of appends in one gap. Further ones are held back by the last of these.
const GAP_APPENDS_MAX: usize = 1024;
/// Maximum number of gaps in one shard. Beyond it a failure begins no gap.
const GAPS_MAX: usize = 16 * 1024;
/// Maximum number of appends in all gaps of a shard. Beyond it each gap has only its first.
const APPENDS_MAX: usize = 64 * 1024;

/// An append that has failed.
#[derive(Debug, Clone, Copy)]
struct Failed {
    /// Its first number in its send queue. A repeat keeps this place.
    number: u64,
    key: MessageKey,
    reason: Outcome,
}

/// The failed appends of one sender to one message, by rising number. There is at least one.
#[derive(Debug)]
struct Gap {
    failed: Vec<Failed>,
    until: Duration,
}

impl Gap {
    fn place_of(&self, key: MessageKey) -> Option<usize> {
        self.failed.iter().position(|it| it.key == key)
    }

    /// Returns how many of the failed appends precede this one.
    fn count_before(&self, number: u64, key: MessageKey) -> usize {
        let by_number = || self.failed.partition_point(|it| it.number < number);
        self.place_of(key).unwrap_or_else(by_number)
    }
}

/// The failed append that has to precede another one.
#[derive(Debug, Clone, Copy)]
pub(super) struct Predecessor {
    /// The owner must have this append.
    pub key: MessageKey,
    /// The outcome if it has not.
    pub refusal: Outcome,
}

/// The gaps of the send queues of one shard, by their message and their sender.
#[derive(Debug, Default)]
pub(super) struct Gaps {
    by_target: Map<(MessageKey, Source), Gap>,
    /// Number of appends in all gaps.
    appends: usize,
    /// Time before which [`Self::expire`] does not look at the gaps again.
    expires: Duration,
}

fn target_of((stream, source): &(StreamKey, Source), append: &Message) -> (MessageKey, Source) {
    let target = append.change().map_or("", |change| change.target);
    (
        MessageKey::new(stream, append.from(), target),
        source.clone(),
    )
}

impl Gaps {
    /// Returns the predecessor of the message with this number in a send queue, if it is an append behind a gap.
    pub fn predecessor(
        &self,
        queue: &(StreamKey, Source),
        number: u64,
        message: &Message,
    ) -> Option<Predecessor> {
        if self.by_target.is_empty() || !message.is_append() {
            return None;
        }
        let gap = self.by_target.get(&target_of(queue, message))?;
        let place = gap
            .count_before(number, message.key(&queue.0))
            .checked_sub(1)?;
        let refusal = gap.failed[0].reason;
        // The rest of the text cannot come, so its author may end it as it is.
        let is_finish = message.change()?.kind == ChangeKind::Finish;
        let ends = refusal == Outcome::TooLarge && is_finish && message.body() == r#""""#;
        (!ends).then_some(Predecessor {
            key: gap.failed[place].key,
            refusal,
        })
    }

    /// Notes the final outcome of the message with this number in a send queue.
    pub fn settle(
        &mut self,
        now: Duration,
        queue: &(StreamKey, Source),
        (number, message): (u64, &Message),
        outcome: Outcome,
    ) {
        let is_success = matches!(outcome, Outcome::Done | Outcome::Repeated);
        if (is_success && self.by_target.is_empty()) || !message.is_append() {
            return;
        }
        let (target, key) = (target_of(queue, message), message.key(&queue.0));
        let reason = match outcome {
            Outcome::Done | Outcome::Repeated | Outcome::NotFound | Outcome::Closed => {
                return self.close(&target, number, key, outcome);
            }
            // The appends behind it are certainly not stored.
            Outcome::Unknown => Outcome::Unreachable,
            reason => reason,
        };
        if self.by_target.len() >= GAPS_MAX && !self.by_target.contains_key(&target) {
            return;
        }
        let until = now + KEPT;
        let gap = self.by_target.entry(target).or_insert(Gap {
            failed: Vec::new(),
            until,
        });
        gap.until = until;
        let place = gap.count_before(number, key);
        let has_space = gap.failed.len() < GAP_APPENDS_MAX && self.appends < APPENDS_MAX;
        if let Some(known) = gap.failed.get_mut(place).filter(|it| it.key == key) {
            known.reason = reason;
        } else if has_space || gap.failed.is_empty() {
            gap.failed.insert(
                place,
                Failed {
                    number,
                    key,
                    reason,
                },
            );
            self.appends += 1;
        }
    }

    /// Forgets the failed appends that no longer hold back others, now that one has this outcome.
    fn close(
        &mut self,
        target: &(MessageKey, Source),
        number: u64,
        key: MessageKey,
        outcome: Outcome,
    ) {
        let Some(gap) = self.by_target.get_mut(target) else {
            return;
        };
        let start = gap.count_before(number, key);
        let end = start + usize::from(gap.place_of(key).is_some());
        let closed = match outcome {
            Outcome::Done => 0..end,
            // The owner recognises a repeat whatever precedes it.
            Outcome::Repeated => start..end,
            _ => 0..gap.failed.len(),
        };
        self.appends -= gap.failed.drain(closed).len();
        if gap.failed.is_empty() {
            self.by_target.swap_remove(target);
        }
    }

    /// Forgets old gaps. Most calls cost nothing.
    pub fn expire(&mut self, now: Duration) {
        if now >= self.expires {
            self.expires = now + EXPIRE;
            self.by_target.retain(|_, gap| now < gap.until);
            self.by_target.shrink_to_fit();
            self.appends = self.by_target.values().map(|gap| gap.failed.len()).sum();
        }
    }
}
