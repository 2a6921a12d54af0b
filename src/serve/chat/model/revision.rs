//! The stored form of message changes. See [`edits`](crate::features::edits) for how they are
//! created and compacted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ringpost_common::error::MessageState;
use ringpost_common::id::SessionId;
use ringpost_replication::Offset;

use crate::model::limits::{Author, ENTRY_BYTES, REVISION_BYTES};
use crate::model::message::Message;
use crate::model::meta::ChangeKind;
use crate::model::open_body::{Addition, Growth, Splice};
use crate::model::preview::Excerpt;
use crate::model::reactions::Reactions;
use crate::model::version::Version;

/// How many of a message's reactions a compaction may copy for each new one, and for each second
/// that it has waited.
const COPIES_PER_REACTION: usize = 100;

/// A change that has not been compacted into its target yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeStep {
    /// Offset of the operation that made the change.
    pub offset: Offset,
    pub version: Version,
    /// A message for which [`Message::is_change`] is true.
    pub change: Message,
}

impl ChangeStep {
    pub(crate) fn kind(&self) -> Option<ChangeKind> {
        self.change.kind()
    }

    /// Returns the state in which a text step leaves its target.
    pub(crate) fn state(&self) -> Option<MessageState> {
        match self.kind()? {
            ChangeKind::Edit => Some(MessageState::Edited),
            ChangeKind::Delete => Some(MessageState::Deleted),
            ChangeKind::Append => Some(MessageState::Open),
            ChangeKind::Finish => None,
            ChangeKind::Cancel => self.change.state().or(Some(MessageState::Cancelled)),
            ChangeKind::Replace => self.change.state(),
            // These never occur as text steps.
            ChangeKind::React | ChangeKind::Unreact | ChangeKind::RoomData | ChangeKind::Prefs => {
                None
            }
        }
    }

    /// Returns the session that needs no notice of the target's new state. Only an edit or a delete
    /// can have one, because only they fully determine that state.
    pub(crate) fn except(&self) -> Option<SessionId> {
        let is_whole = matches!(self.kind(), Some(ChangeKind::Edit | ChangeKind::Delete));
        self.change.except().filter(|_| is_whole)
    }

    /// Returns whether the step writes text that came from a user rather than a backend.
    pub(crate) fn is_text_of_user(&self) -> bool {
        !self.change.is_from_backend()
            && !matches!(self.kind(), Some(ChangeKind::Delete | ChangeKind::Cancel))
    }

    /// Returns the step's memory usage, in bytes.
    pub(crate) fn size(&self) -> usize {
        ENTRY_BYTES + self.change.size()
    }
}

/// The result of parsing a step on write, so that reads do not have to. Each replica derives it
/// locally.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ParsedStep {
    pub splice: Splice,
    /// The body's size and shape after this step, if the message is still open.
    pub growth: Growth,
    /// The body's excerpt after this step, shared with the previous step if unchanged.
    pub excerpt: Option<Arc<Excerpt>>,
}

/// What remains of the last change that was compacted into a message. The default means none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Compacted {
    /// Readers at an earlier position receive the message again. 0 if no reader needs to.
    pub offset: Offset,
    /// Every later change has a higher version.
    pub version: Version,
    /// The session that made the change with `echo:false`, if it was an edit or delete.
    pub except: Option<SessionId>,
}

/// The change that closed an open message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ending {
    pub offset: Offset,
    /// The change's version, which also encodes its time.
    pub version: Version,
}

/// The reactions to one message, and the changes to them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReactionLog {
    /// The reactions before `steps`.
    pub compacted: Reactions,
    /// Offset of the last compacted change. Readers at an earlier position receive the message
    /// again. 0 if no reader needs to.
    pub offset: Offset,
    /// Version of the last compacted change.
    pub version: Version,
    /// Sorted by offset, and all after `offset`.
    pub(crate) steps: Vec<ChangeStep>,
    pub(crate) step_bytes: usize,
    /// The reactions after all steps. The owner validates the next reaction against them.
    pub(crate) latest: Reactions,
}

/// The changes to one message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Revision {
    pub compacted: Compacted,
    /// Set once an open message is closed, whether or not that change has been compacted.
    pub ending: Option<Ending>,
    /// Sorted by offset, and all after `compacted`.
    pub(crate) steps: Vec<ChangeStep>,
    pub(crate) step_bytes: usize,
    /// Parallel to `steps`.
    pub(crate) parsed: Vec<ParsedStep>,
    /// The body's excerpt before `steps`.
    pub(crate) excerpt: Option<Arc<Excerpt>>,
    /// Memory used by all distinct excerpts.
    pub(crate) excerpt_bytes: usize,
    /// The body's size after all steps, in bytes. Meaningless if there are no steps.
    pub(crate) body_len: usize,
    /// The body's size and shape after all steps, if the message is open.
    pub(crate) growth: Growth,
    /// Set by the first reaction. All other fields concern only the text.
    pub reactions: Option<Box<ReactionLog>>,
}

impl Revision {
    /// Returns the uncompacted text changes, oldest first.
    pub fn steps(&self) -> &[ChangeStep] {
        &self.steps
    }

    /// Returns the uncompacted text changes, followed by the uncompacted reaction changes.
    pub fn all_steps(&self) -> impl Iterator<Item = &ChangeStep> {
        let reactions = self.reactions.iter().flat_map(|log| &log.steps);
        self.steps.iter().chain(reactions)
    }

    /// Records the properties of the body before any steps.
    pub(crate) fn set_base(&mut self, growth: Growth, excerpt: Option<Arc<Excerpt>>) {
        self.growth = growth;
        self.excerpt_bytes = excerpt.as_deref().map_or(0, Excerpt::size);
        self.excerpt = excerpt;
    }

    /// Parses a text change and appends it to the steps.
    pub(crate) fn push_step(&mut self, step: ChangeStep) {
        debug_assert_eq!(self.steps.len(), self.parsed.len());
        let body = step.change.body();
        let is_open = step.state() == Some(MessageState::Open);
        let mut excerpt = self.excerpt_after(self.steps.len()).cloned();
        let mut splice = Splice::default();
        let mut growth = self.growth;
        let mut new_excerpt = None;
        match step.kind() {
            Some(ChangeKind::Append | ChangeKind::Finish) => {
                let addition = Addition::of(body);
                // The owner accepts only appends that match the body's shape. Others are ignored.
                if let Some(after) = growth.after(addition) {
                    splice = Splice::new(body, addition, growth, after);
                    new_excerpt = excerpt.as_ref().and_then(|before| before.after(addition));
                    growth = after;
                }
            }
            Some(ChangeKind::Cancel) => {}
            _ => {
                (excerpt, new_excerpt) = (None, Excerpt::of(body, is_open));
                if is_open {
                    growth = Growth::of(body);
                }
            }
        }
        self.growth = if is_open { growth } else { Growth::default() };
        self.excerpt_bytes += new_excerpt.as_deref().map_or(0, Excerpt::size);
        self.step_bytes += step.size();
        self.steps.push(step);
        let excerpt = new_excerpt.or(excerpt);
        self.parsed.push(ParsedStep {
            splice,
            growth: self.growth,
            excerpt,
        });
    }

    /// Returns the body's excerpt after the first `steps` steps.
    pub(crate) fn excerpt_after(&self, steps: usize) -> Option<&Arc<Excerpt>> {
        let last = self.parsed[..steps].last();
        last.map_or(&self.excerpt, |step| &step.excerpt).as_ref()
    }

    /// Returns the memory used by text and reaction steps.
    pub(crate) fn all_step_bytes(&self) -> usize {
        self.step_bytes + self.reactions.as_ref().map_or(0, |log| log.step_bytes)
    }

    /// Returns the memory usage excluding reactions, in bytes.
    pub(crate) fn text_size(&self) -> usize {
        REVISION_BYTES + self.step_bytes + self.excerpt_bytes
    }

    /// Returns the total memory usage, in bytes.
    pub(crate) fn size(&self) -> usize {
        let reactions = self.reactions.as_deref().map_or(0, |log| {
            // Without steps, `compacted` and `latest` share one allocation.
            let compacted = if log.steps.is_empty() {
                0
            } else {
                log.compacted.size()
            };
            size_of_val(log) + log.step_bytes + compacted + log.latest.size()
        });
        self.text_size() + reactions
    }

    pub(crate) fn offsets(&self) -> impl Iterator<Item = Offset> {
        let reacted = self.reactions.as_ref().map_or(0, |log| log.offset);
        let compacted = [self.compacted.offset, reacted].into_iter();
        compacted
            .filter(|offset| *offset > 0)
            .chain(self.all_steps().map(|step| step.offset))
    }
}

/// An index of a stream's changes and mentions. It is derived from the entries, and is neither
/// replicated nor persisted.
#[derive(Debug, Clone, Default)]
pub(crate) struct ChangeIndex {
    /// Maps the offset of each step, and of each last compacted change, to that of its target.
    pub(crate) targets: BTreeMap<Offset, Offset>,
    /// Maps the offset of each [`Ending`] to that of its message.
    pub(crate) endings: BTreeMap<Offset, Offset>,
    /// The messages that are open or have steps.
    pub(crate) active: BTreeSet<Offset>,
    /// The messages that mention each user, counting uncompacted edits and the mentions they
    /// replace.
    pub(crate) mentions: BTreeSet<(Author, Offset)>,
    /// Memory used by all revisions, mentions and loaded messages.
    pub(crate) bytes: usize,
    /// The portion of `bytes` used by steps.
    pub(crate) step_bytes: usize,
}

impl ReactionLog {
    pub(crate) fn steps_through(&self, offset: Offset) -> &[ChangeStep] {
        &self.steps[..self.steps.partition_point(|step| step.offset <= offset)]
    }

    /// Returns the offset and version of the last change up to `through`. Compacted changes count
    /// regardless of `through`.
    pub(crate) fn last(&self, through: Offset) -> (Offset, Version) {
        let last = self.steps_through(through).last();
        last.map_or((self.offset, self.version), |step| {
            (step.offset, step.version)
        })
    }

    pub(crate) fn as_of(&self, through: Offset) -> Reactions {
        let steps = self.steps_through(through);
        if steps.len() == self.steps.len() {
            return self.latest.clone();
        }
        let mut reactions = self.compacted.clone();
        for step in steps {
            step.change.react(&mut reactions, step.version);
        }
        reactions
    }

    pub(crate) fn add_step(&mut self, step: ChangeStep) {
        step.change.react(&mut self.latest, step.version);
        self.step_bytes += step.size();
        self.steps.push(step);
    }

    /// Returns whether the steps are many or old enough to be compacted.
    ///
    /// Each compaction gives the journal, the replicas and the archive all of the reactions. Waiting
    /// in proportion to their number keeps the amortized cost of one more independent of it.
    pub(crate) fn is_worth_compacting(&self, unix_ms: u64) -> bool {
        // A step from an owner whose clock was far ahead must not wait for this one to catch up.
        let age_s = |step: &ChangeStep| step.version.unix_ms().abs_diff(unix_ms) / 1000;
        let credit = self.steps.len() as u64 + self.steps.first().map_or(0, age_s);
        credit >= (self.latest.count() / COPIES_PER_REACTION) as u64
    }

    /// Applies the steps up to `through`, and drops them.
    pub(crate) fn compact(&mut self, through: Offset) {
        (self.compacted, (self.offset, self.version)) = (self.as_of(through), self.last(through));
        self.steps = self.steps.split_off(self.steps_through(through).len());
        self.step_bytes = self.steps.iter().map(ChangeStep::size).sum();
    }
}
