//! The stored form of message changes. The rules for creating and compacting them are in `changes`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::history::Offset;
use super::limits::{Author, ENTRY_BYTES, REVISION_BYTES};
use super::message::Message;
use super::meta::{ChangeKind, MessageState};
use super::open_body::{Addition, Growth, Splice};
use super::preview::Excerpt;
use super::reactions::Reactions;
use super::version::Version;

/// A change that is not compacted into its target yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeStep {
    /// Offset of the operation that made the change.
    pub offset: Offset,
    pub version: Version,
    /// A message for which [`Message::is_change`] is true.
    pub change: Message,
}

impl ChangeStep {
    pub(super) fn kind(&self) -> Option<ChangeKind> {
        self.change.kind()
    }

    /// Returns the state in which a step of the text leaves its target.
    pub(super) fn state(&self) -> Option<MessageState> {
        match self.kind()? {
            ChangeKind::Edit => Some(MessageState::Edited),
            ChangeKind::Delete => Some(MessageState::Deleted),
            ChangeKind::Append => Some(MessageState::Open),
            ChangeKind::Finish => None,
            ChangeKind::Cancel => self.change.state().or(Some(MessageState::Cancelled)),
            ChangeKind::Replace => self.change.state(),
            // These are no steps of a text.
            ChangeKind::React | ChangeKind::Unreact | ChangeKind::RoomData | ChangeKind::Prefs => {
                None
            }
        }
    }

    /// Returns the sender's ID for an edit or a delete, and an empty text for other changes. Only
    /// these two kinds determine the whole new state of their target.
    pub(super) fn edit_or_delete_id(&self) -> &str {
        match self.kind() {
            Some(ChangeKind::Edit | ChangeKind::Delete) => self.change.id(),
            _ => "",
        }
    }

    /// Returns true if the step puts text into its target that no backend has sent.
    pub(super) fn is_text_of_user(&self) -> bool {
        !self.change.is_from_backend()
            && !matches!(self.kind(), Some(ChangeKind::Delete | ChangeKind::Cancel))
    }

    /// Returns the memory that the step takes, in bytes.
    pub(super) fn size(&self) -> usize {
        ENTRY_BYTES + self.change.size()
    }
}

/// The result of parsing a step when it was written, so that reads need not. Each replica derives
/// this for itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ParsedStep {
    pub splice: Splice,
    /// Describes the body after this step, if the message is still open.
    pub growth: Growth,
    /// The excerpt of the body after this step. Shared with the previous step if it is the same.
    pub excerpt: Option<Arc<Excerpt>>,
}

/// What is left of the last change that was compacted into a message. The default stands for none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Compacted {
    /// Readers with an earlier position get the message again. 0 if none needs that.
    pub offset: Offset,
    /// The version of that change. Every later change has a higher one.
    pub version: Version,
    /// The sender's ID for the change, if it was an edit or a delete. Else empty.
    pub id: Box<str>,
}

/// The end of an open message: the first change after which it was not open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ending {
    pub offset: Offset,
    /// The version of that change, which also tells its time.
    pub version: Version,
}

/// The reactions to one message, and their changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReactionLog {
    /// The reactions before `steps`.
    pub compacted: Reactions,
    /// The offset of the last change that is compacted. Readers with an earlier position get the
    /// message again. 0 if none needs that.
    pub offset: Offset,
    /// The version of that change.
    pub version: Version,
    /// By rising offset, all after `offset`.
    pub(super) steps: Vec<ChangeStep>,
    /// Sum of the sizes of the steps.
    pub(super) step_bytes: usize,
    /// The reactions after all steps, against which the owner checks the next one.
    pub(super) latest: Reactions,
}

/// The changes of one message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Revision {
    pub compacted: Compacted,
    /// Set if the message was open, and is not any more. That change may be compacted or a step.
    pub ending: Option<Ending>,
    /// By rising offset, all after `compacted`.
    pub(super) steps: Vec<ChangeStep>,
    /// Sum of the sizes of the steps.
    pub(super) step_bytes: usize,
    /// One for each of `steps`.
    pub(super) parsed: Vec<ParsedStep>,
    /// The excerpt of the body before `steps`.
    pub(super) excerpt: Option<Arc<Excerpt>>,
    /// Memory of all distinct excerpts, in bytes.
    pub(super) excerpt_bytes: usize,
    /// Size of the body after all steps, in bytes. It means nothing without steps.
    pub(super) body_len: usize,
    /// Describes the body after all steps, if the message is open.
    pub(super) growth: Growth,
    /// Set once the message has had a reaction. All other fields are about its text.
    pub reactions: Option<Box<ReactionLog>>,
}

impl Revision {
    /// Returns the changes of the text that are not compacted yet, the oldest first.
    pub fn steps(&self) -> &[ChangeStep] {
        &self.steps
    }

    /// Returns these, and then the reactions that are not compacted yet.
    pub fn all_steps(&self) -> impl Iterator<Item = &ChangeStep> {
        let reactions = self.reactions.iter().flat_map(|log| &log.steps);
        self.steps.iter().chain(reactions)
    }

    /// Sets what is known about the body before all steps.
    pub(super) fn set_base(&mut self, growth: Growth, excerpt: Option<Arc<Excerpt>>) {
        self.growth = growth;
        self.excerpt_bytes = excerpt.as_deref().map_or(0, Excerpt::size);
        self.excerpt = excerpt;
    }

    /// Parses a change of the text, and adds it.
    pub(super) fn push_step(&mut self, step: ChangeStep) {
        let body = step.change.body();
        let is_open = step.state() == Some(MessageState::Open);
        let mut excerpt = self.excerpt_after(self.steps.len()).cloned();
        let mut splice = Splice::default();
        let mut growth = self.growth;
        let mut new_excerpt = None;
        match step.kind() {
            Some(ChangeKind::Append | ChangeKind::Finish) => {
                let addition = Addition::of(body);
                // An owner accepts only appends that fit. Any other changes nothing.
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

    /// Returns the excerpt of the body after the first `steps` steps.
    pub(super) fn excerpt_after(&self, steps: usize) -> Option<&Arc<Excerpt>> {
        let last = self.parsed[..steps].last();
        last.map_or(&self.excerpt, |step| &step.excerpt).as_ref()
    }

    /// Returns the memory of all steps, in bytes.
    pub(super) fn all_step_bytes(&self) -> usize {
        self.step_bytes + self.reactions.as_ref().map_or(0, |log| log.step_bytes)
    }

    /// Returns the memory that the changes of the text take, in bytes.
    pub(super) fn text_size(&self) -> usize {
        REVISION_BYTES + self.compacted.id.len() + self.step_bytes + self.excerpt_bytes
    }

    /// Returns the memory that all changes take, in bytes.
    pub(super) fn size(&self) -> usize {
        let reactions = self.reactions.as_deref().map_or(0, |log| {
            // Without steps, both are the same memory.
            let compacted = if log.steps.is_empty() {
                0
            } else {
                log.compacted.size()
            };
            size_of_val(log) + log.step_bytes + compacted + log.latest.size()
        });
        self.text_size() + reactions
    }

    pub(super) fn offsets(&self) -> impl Iterator<Item = Offset> {
        let reacted = self.reactions.as_ref().map_or(0, |log| log.offset);
        let compacted = [self.compacted.offset, reacted].into_iter();
        compacted
            .filter(|offset| *offset > 0)
            .chain(self.all_steps().map(|step| step.offset))
    }
}

/// An index of the changes and the mentions of a stream's messages. It can be computed from the
/// entries, so it is neither sent to other nodes nor written to disk.
#[derive(Debug, Clone, Default)]
pub(super) struct ChangeIndex {
    /// The offset of each step and each last compacted change, with that of its target.
    pub(super) targets: BTreeMap<Offset, Offset>,
    /// The offset of each [`Ending`], with that of its message.
    pub(super) endings: BTreeMap<Offset, Offset>,
    /// The messages that are open or have steps.
    pub(super) active: BTreeSet<Offset>,
    /// The messages that mention a user, also by an edit that is not compacted or no longer do.
    pub(super) mentions: BTreeSet<(Author, Offset)>,
    /// Memory of all revisions and mentions, in bytes.
    pub(super) bytes: usize,
    /// The part of it that steps take.
    pub(super) step_bytes: usize,
}
