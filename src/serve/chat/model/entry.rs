//! [`Entry`], a stored message together with its changes and reactions.
//!
//! *Invariant:* [`Entry::message`] does not include uncompacted changes. Use [`Entry::as_of`] to
//! show a message. A `through` parameter is the offset of the last change to take into account.

use ringpost_common::error::MessageState;
use ringpost_common::id::{SessionId, UserId};
use ringpost_replication::{Millis, Offset, Position};

use crate::model::budget::Usage;
use crate::model::limits::Author;
use crate::model::member::MembershipRecord;
use crate::model::message::{Message, NO_BODY};
use crate::model::meta::{ChangeKind, Mentions, MessageChange, Meta, NO_ID};
use crate::model::open_body::{Addition, Assembler, Growth};
use crate::model::preview::{Excerpt, PREFIX_BYTES, PREVIEW_BYTES, preview};
use crate::model::reactions::Reactions;
use crate::model::revision::{ChangeStep, Compacted, Ending, ParsedStep, ReactionLog, Revision};
use crate::model::tally::Number;
use crate::model::version::Version;

/// A message in a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Offset of the operation that appended or [loaded](Self::loaded_from) the message.
    pub offset: Offset,
    /// When the message was accepted, on the node's monotonic clock.
    pub at_ms: Millis,
    /// The message, including only its compacted changes. See [`Self::as_of`].
    pub message: Message,
    /// Assigned by the owner that accepted the message. A tombstone covers the message if its
    /// version is at least as high.
    pub version: Version,
    pub number: Number,
    rare: Option<Box<RareFields>>,
}

/// Rarely used fields, boxed so that they cost most entries only a pointer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct RareFields {
    is_restored: bool,
    revision: Option<Box<Revision>>,
    rewritten_at: Offset,
    loaded_from: Option<Box<Position>>,
}

impl Entry {
    /// Creates an unnumbered entry. For the last argument, see [`Self::is_restored`].
    pub fn new(
        offset: Offset,
        at_ms: Millis,
        message: Message,
        version: Version,
        is_restored: bool,
    ) -> Self {
        let mut entry = Self {
            offset,
            at_ms,
            message,
            version,
            number: 0,
            rare: is_restored.then(|| {
                Box::new(RareFields {
                    is_restored,
                    ..RareFields::default()
                })
            }),
        };
        entry.parse_body();
        entry
    }

    /// Returns the account to charge for the message, and the amount. See
    /// [`Stream::history_end`](crate::Stream::history_end).
    pub(crate) fn charge(&self, history_end: Offset) -> (Author, Usage) {
        let (author, bytes) = self.message.charge();
        // Reactions are charged to the users who added them.
        let bytes = bytes + self.revision().map_or(0, Revision::text_size);
        if self.offset <= history_end || self.is_loaded() {
            (author, Usage::history(bytes))
        } else {
            (author, Usage::pinned(bytes))
        }
    }

    /// Returns `None` unless the message has changed, is open, or has an excerpt or reactions.
    pub fn revision(&self) -> Option<&Revision> {
        self.rare.as_ref()?.revision.as_deref()
    }

    pub(crate) fn revision_mut(&mut self) -> &mut Revision {
        let rare = self.rare.get_or_insert_default();
        rare.revision.get_or_insert_default()
    }

    /// Returns the offset of the last operation that modified the entry invisibly to readers, by
    /// compacting it or changing its version, or 0. Snapshots use it to find outdated entries.
    pub fn rewritten_at(&self) -> Offset {
        self.rare.as_ref().map_or(0, |rare| rare.rewritten_at)
    }

    pub fn set_rewritten_at(&mut self, at: Offset) {
        self.rare.get_or_insert_default().rewritten_at = at;
    }

    /// Returns the approximate size of the message and its changes in a snapshot, in bytes.
    pub fn size(&self) -> usize {
        self.message.size() + self.revision_bytes()
    }

    /// Returns whether this is the first message of a part restored from a backup. It may be older
    /// than its predecessors, and the original cluster may have had other messages in between.
    /// Imported messages and those without a [recorded ID](crate::MessageKey::NONE) count as well.
    pub fn is_restored(&self) -> bool {
        self.rare.as_ref().is_some_and(|rare| rare.is_restored)
    }

    /// Returns the message's position in the archive, if it was loaded from there to be changed.
    /// Readers receive its changes, but it is not one of the stream's messages.
    pub fn loaded_from(&self) -> Option<Position> {
        self.rare.as_ref()?.loaded_from.as_deref().copied()
    }

    pub fn set_loaded_from(&mut self, position: Position) {
        self.rare.get_or_insert_default().loaded_from = Some(Box::new(position));
    }

    pub fn is_loaded(&self) -> bool {
        self.loaded_from().is_some()
    }

    /// Returns the offset by which clients know the message.
    pub fn original_offset(&self) -> Offset {
        self.loaded_from().map_or(self.offset, |from| from.offset)
    }

    // ---- Changes --------------------------------------------------------------------------------

    pub(super) fn steps(&self) -> &[ChangeStep] {
        self.revision().map_or(&[], Revision::steps)
    }

    fn steps_through(&self, offset: Offset) -> &[ChangeStep] {
        let steps = self.steps();
        &steps[..steps.partition_point(|step| step.offset <= offset)]
    }

    fn compacted_offset(&self) -> Offset {
        self.revision()
            .map_or(0, |revision| revision.compacted.offset)
    }

    /// Returns the offset of the last change up to `through`, or the message's own offset if there
    /// is none. Compacted changes count regardless of `through`.
    pub fn changed_at(&self, through: Offset) -> Offset {
        let reacted = self.reaction_log().map_or(0, |log| log.last(through).0);
        self.text_changed_at(through).max(reacted)
    }

    /// Like [`Self::changed_at`], but ignores reactions.
    pub fn text_changed_at(&self, through: Offset) -> Offset {
        let last = self.steps_through(through).last();
        last.map_or(self.compacted_offset().max(self.offset), |step| step.offset)
    }

    /// Like [`Self::changed_at`], but includes all changes, even uncommitted ones.
    pub fn last_change(&self) -> Offset {
        self.changed_at(Offset::MAX)
    }

    /// Returns whether any operation after `offset` created or modified this entry.
    pub fn is_touched_after(&self, offset: Offset) -> bool {
        self.last_change().max(self.rewritten_at()) > offset
    }

    /// Returns the version of the last change up to `through`, or the default if there is none.
    pub(crate) fn version_as_of(&self, through: Offset) -> Version {
        let compacted = self.revision().map(|revision| revision.compacted.version);
        let last = self.steps_through(through).last().map(|step| step.version);
        let reacted = self.reaction_log().map(|log| log.last(through).1);
        last.or(compacted).max(reacted).unwrap_or_default()
    }

    pub fn state_as_of(&self, through: Offset) -> Option<MessageState> {
        let last = self.steps_through(through).last();
        last.map_or_else(|| self.message.state(), ChangeStep::state)
    }

    /// Returns whether the message accepts appends.
    pub fn is_open(&self) -> bool {
        self.state_as_of(Offset::MAX) == Some(MessageState::Open)
    }

    /// Returns the change that closed the message, even if it is uncommitted.
    pub fn ending(&self) -> Option<Ending> {
        self.revision()?.ending
    }

    pub(crate) fn is_deleted_as_of(&self, through: Offset) -> bool {
        self.state_as_of(through) == Some(MessageState::Deleted)
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.is_deleted_as_of(Offset::MAX)
    }

    pub(crate) fn mentions_as_of(&self, through: Offset) -> Option<Mentions<'_>> {
        // Appends never follow an edit, so the backward search can stop at the first append.
        let steps = self.steps_through(through).iter().rev();
        let mut edits = steps.take_while(|step| !step.change.is_append());
        let edited = edits.find_map(|step| step.change.mentions());
        edited
            .or(self.message.mentions())
            .filter(|_| !self.is_deleted_as_of(through))
    }

    pub(crate) fn mentions(&self, user: &UserId, through: Offset) -> bool {
        let all = self.mentions_as_of(through);
        all.is_some_and(|all| all.users().any(|name| name == user.as_str()))
    }

    /// Returns the message's keys in the stream's mention index.
    pub(super) fn mention_keys(&self) -> impl Iterator<Item = (Author, Offset)> {
        let changes = self.steps().iter().map(|step| &step.change);
        let lists = changes.chain([&self.message]).filter_map(Message::mentions);
        lists
            .flat_map(Mentions::users)
            .map(|user| (Author::user(user), self.offset))
    }

    /// Returns whether there are uncompacted changes up to `through`.
    pub fn can_compact(&self, through: Offset) -> bool {
        let reacted = self.reaction_steps().first();
        !self.steps_through(through).is_empty()
            || reacted.is_some_and(|step| step.offset <= through)
    }

    /// Returns whether compaction is worth copying the whole body and all reactions. An open
    /// message waits until its steps amount to an eighth of the body, which makes the amortized cost
    /// of an append independent of the body's size. Reactions wait in the same way.
    pub fn is_worth_compacting(&self, unix_ms: u64) -> bool {
        if self.is_open() {
            let step_bytes = self.revision().map_or(0, Revision::all_step_bytes);
            return step_bytes >= self.message.body_len() / 8;
        }
        let has_text_steps = !self.steps_through(Offset::MAX).is_empty();
        // Each reaction to a loaded message has already been reported.
        let log = self.reaction_log().filter(|_| !self.is_loaded());
        has_text_steps || log.is_none_or(|log| log.is_worth_compacting(unix_ms))
    }

    /// Returns the size and shape of an open body after all changes.
    pub(super) fn growth(&self) -> Growth {
        self.revision().map_or_default(|revision| revision.growth)
    }

    /// Returns the body's size after all changes, in bytes.
    pub(crate) fn body_len(&self) -> usize {
        let revision = self
            .revision()
            .filter(|revision| !revision.steps.is_empty());
        revision.map_or_else(|| self.message.body_len(), |revision| revision.body_len)
    }

    /// Returns the message's size after all changes, in bytes.
    pub(crate) fn size_with_changes(&self) -> usize {
        self.message.size() - self.message.body_len() + self.body_len()
    }

    /// Returns the number of bytes that `change` would add to the body.
    pub(crate) fn growth_by(&self, change: &Message) -> usize {
        let before = self.body_len();
        body_len_after(before, change).saturating_sub(before)
    }

    /// Returns the memory used by the message's changes, in bytes.
    pub(crate) fn revision_bytes(&self) -> usize {
        self.revision().map_or(0, Revision::size)
    }

    /// Returns the account that the message is charged to. If a backend sent it on a user's behalf,
    /// it moves to the user's account with the user's first edit or append. Otherwise, the user
    /// could grow it for free.
    pub(crate) fn author_as_of(&self, through: Offset) -> Author {
        let mut steps = self.steps_through(through).iter();
        if self.message.is_from_backend() && steps.any(ChangeStep::is_text_of_user) {
            Author::user(self.message.from())
        } else {
            self.message.author
        }
    }

    /// Returns the account to charge for `change`, and the amount in bytes. This includes the whole
    /// message if it [moves to that account](Self::author_as_of).
    pub fn charge_of(&self, change: &Message) -> (Author, usize) {
        let (author, bytes) = change.charge();
        let takes_over =
            !change.is_from_backend() && self.author_as_of(Offset::MAX) == Author::BACKEND;
        if takes_over {
            (author, bytes + self.size_with_changes())
        } else {
            (author, bytes)
        }
    }

    /// Returns the message with its changes up to `through` applied. Text is copied only if some of
    /// them are uncompacted.
    pub fn as_of(&self, through: Offset) -> Message {
        if self.steps_through(through).is_empty() {
            return self.message.clone();
        }
        self.with_body(through, &self.body_as_of(through, usize::MAX))
    }

    /// Assembles roughly the first `bytes_max` bytes of the body.
    fn body_as_of(&self, through: Offset, bytes_max: usize) -> String {
        let parsed = self.revision().map_or(&[][..], |revision| &revision.parsed);
        let mut body = Assembler::new(self.message.body(), bytes_max);
        for (step, parsed) in self.steps_through(through).iter().zip(parsed) {
            match step.kind() {
                Some(ChangeKind::Edit | ChangeKind::Replace) => {
                    body = Assembler::new(step.change.body(), bytes_max);
                }
                Some(ChangeKind::Delete) => body = Assembler::new(NO_BODY, bytes_max),
                _ => body.append(step.change.body(), &parsed.splice),
            }
        }
        body.finish()
    }

    /// Like [`Self::as_of`], but with the given body.
    fn with_body(&self, through: Offset, body: &str) -> Message {
        let state = self.state_as_of(through);
        let mentions = self.mentions_as_of(through);
        let mut message = self.message.with_text(state, body, mentions);
        message.author = self.author_as_of(through);
        message
    }

    /// Like [`Self::as_of`], but includes the reaction summary for `reader`.
    pub fn shown(&self, through: Offset, reader: Option<&UserId>) -> Message {
        self.as_of(through)
            .with_reactions(&self.reactions_as_of(through), reader)
    }

    /// Like [`Self::shown`], but a body over [`PREVIEW_BYTES`] is replaced by its preview. Only
    /// a bounded prefix of the body is read.
    pub fn preview(&self, through: Offset, reader: &UserId) -> Message {
        let steps = self.steps_through(through).len();
        if steps == 0 && self.message.body_len() <= PREVIEW_BYTES {
            return self.shown(through, Some(reader));
        }
        let body = self.body_as_of(through, PREFIX_BYTES);
        let mut message = self.with_body(through, &body);
        if body.len() > PREVIEW_BYTES {
            let excerpt = self.revision().and_then(|all| all.excerpt_after(steps));
            message = message.truncated_to(&preview(&body, excerpt.map(|excerpt| &**excerpt)));
        }
        message.with_reactions(&self.reactions_as_of(through), Some(reader))
    }

    /// Extracts what appends and previews need from a newly stored body.
    pub(crate) fn parse_body(&mut self) {
        let is_open = self.message.state() == Some(MessageState::Open);
        let excerpt = Excerpt::of(self.message.body(), is_open);
        let growth = is_open.then(|| Growth::of(self.message.body()));
        if is_open || excerpt.is_some() {
            self.revision_mut()
                .set_base(growth.unwrap_or_default(), excerpt);
        }
    }

    /// Initializes a new entry with another replica's changes. Call [`Self::set_reactions`] first.
    pub fn set_changes(
        &mut self,
        compacted: Compacted,
        ending: Option<Ending>,
        steps: impl IntoIterator<Item = ChangeStep>,
    ) {
        let revision = self.revision_mut();
        assert!(revision.steps.is_empty(), "the entry already has changes");
        (revision.compacted, revision.ending) = (compacted, ending);
        steps.into_iter().for_each(|step| self.add_step(step));
    }

    pub(crate) fn add_step(&mut self, step: ChangeStep) {
        if step.change.is_reaction() {
            return self
                .revision_mut()
                .reactions
                .get_or_insert_default()
                .add_step(step);
        }
        let body_len = body_len_after(self.body_len(), &step.change);
        let ends = self.is_open() && step.state() != Some(MessageState::Open);
        let offset = step.offset;
        let version = step.version;
        let revision = self.revision_mut();
        revision.ending = revision
            .ending
            .or(ends.then_some(Ending { offset, version }));
        revision.body_len = body_len;
        revision.push_step(step);
    }

    /// Applies the steps up to `through` to the stored message, and drops them. `at` is the offset
    /// of the compaction itself.
    pub(super) fn compact(&mut self, at: Offset, through: Offset) {
        if !self.can_compact(through) {
            return;
        }
        self.set_rewritten_at(at);
        let is_deleted = self.is_deleted_as_of(through);
        let reactions = &mut self.revision_mut().reactions;
        reactions.take_if(|_| is_deleted);
        if let Some(log) = reactions {
            log.compact(through);
        }
        let done = self.steps_through(through);
        let Some(last) = done.last() else { return };
        let compacted = Compacted {
            offset: last.offset,
            version: last.version,
            except: last.except(),
        };
        let later = self.steps()[done.len()..].to_vec();
        let last_index = done.len() - 1;
        let ending = self.ending();
        self.message = self.as_of(through);
        let before = std::mem::take(self.revision_mut());
        self.revision_mut().reactions = before.reactions;
        if self.is_open() {
            // An open message is compacted many times, and no user pays for that. So it is not
            // parsed.
            let ParsedStep {
                growth, excerpt, ..
            } = before.parsed[last_index].clone();
            self.revision_mut().set_base(growth, excerpt);
        } else {
            self.parse_body();
        }
        self.set_changes(compacted, ending, later);
    }

    // ---- Readers --------------------------------------------------------------------------------

    pub(crate) fn target(&self, kind: ChangeKind) -> MessageChange<'_> {
        MessageChange {
            offset: self.original_offset(),
            version: self.version,
            ..MessageChange::new(kind, self.message.id())
        }
    }

    /// Builds a change that replaces this entry's message with `message`, for all sessions but
    /// `except`.
    pub(crate) fn replacement(&self, except: Option<SessionId>, message: &Message) -> Message {
        let (meta, body) = message.meta_and_body();
        let change = Some(self.target(ChangeKind::Replace));
        let meta = Meta {
            except,
            change,
            ..meta
        };
        message.rebuilt(NO_ID, meta, body)
    }

    /// Returns whether a reader can receive the changes after `cursor` individually instead of the
    /// full text. The last change must be an append, none of the changes may be compacted, and the
    /// reader must have exactly the text that precedes them. That is guaranteed only for text
    /// received after `exact_after`.
    fn is_stepwise(&self, cursor: Offset, committed: Offset, exact_after: Offset) -> bool {
        let last = self.steps_through(committed).last();
        last.is_some_and(|step| step.kind() == Some(ChangeKind::Append))
            && self.compacted_offset() <= cursor
            && self.text_changed_at(cursor) > exact_after
    }

    /// Returns what to send to a reader for the operation at `offset`, which created or changed
    /// this entry: the message, an append, a reaction or a replacement. Returns `None` if a later
    /// change supersedes this one. See [`next_messages`](crate::features::history::next_messages).
    pub(crate) fn for_reader(
        &self,
        offset: Offset,
        cursor: Offset,
        committed: Offset,
        exact_after: Option<Offset>,
        reader: Option<&UserId>,
    ) -> Option<Message> {
        // A reaction carries the resulting count, so unlike an append, it is harmless to a reader
        // that is ahead. Live readers therefore receive each reaction individually.
        let is_live = exact_after.is_some();
        let reacted = self.reaction_log().filter(|_| is_live);
        let step = reacted.and_then(|log| log.steps_through(offset).last());
        if let Some(step) = step.filter(|step| step.offset == offset) {
            return Some(step.change.clone());
        }
        let is_stepwise =
            exact_after.is_some_and(|after| self.is_stepwise(cursor, committed, after));
        let reactions = || self.reactions_as_of(if is_live { offset } else { committed });
        if offset == self.offset {
            let message = self.as_of(if is_stepwise { offset } else { committed });
            return Some(message.with_reactions(&reactions(), reader));
        }
        let last = reacted.map_or(self.changed_at(committed), |log| {
            self.text_changed_at(committed).max(log.offset)
        });
        if !is_stepwise && offset != last {
            return None;
        }
        let step = self.steps_through(offset).last();
        let except = match step.filter(|step| step.offset == offset) {
            Some(step) if is_stepwise && step.kind() == Some(ChangeKind::Append) => {
                let append = &step.change;
                let meta = Meta {
                    except: append.except(),
                    change: Some(self.target(ChangeKind::Append)),
                    ..Meta::default()
                };
                return Some(append.rebuilt(append.id(), meta, append.body()));
            }
            Some(step) => step.except(),
            None if offset == self.compacted_offset() => self.revision()?.compacted.except,
            None => None,
        };
        // The sender needs any new reactions, even if it has disabled the echo of its own edit.
        let included = |log: &ReactionLog| {
            if is_live {
                log.offset
            } else {
                log.last(committed).0
            }
        };
        let has_reactions = self
            .reaction_log()
            .is_some_and(|log| included(log) > cursor);
        let except = except.filter(|_| !has_reactions);
        let message = self.as_of(offset).with_reactions(&reactions(), reader);
        Some(self.replacement(except, &message))
    }

    // ---- Reactions ------------------------------------------------------------------------------

    /// Returns the reactions after all changes. A deleted message keeps its reactions until the
    /// delete is compacted.
    pub(crate) fn reactions(&self) -> &Reactions {
        static NONE: Reactions = Reactions::NONE;
        self.reaction_log().map_or(&NONE, |log| &log.latest)
    }

    pub(crate) fn reaction_log(&self) -> Option<&ReactionLog> {
        self.revision()?.reactions.as_deref()
    }

    /// Returns the uncompacted reaction changes, oldest first.
    pub fn reaction_steps(&self) -> &[ChangeStep] {
        self.reaction_log().map_or(&[], |log| &log.steps)
    }

    pub fn reactions_as_of(&self, through: Offset) -> Reactions {
        let log = self
            .reaction_log()
            .filter(|_| !self.is_deleted_as_of(through));
        log.map_or_default(|log| log.as_of(through))
    }

    /// Initializes a new entry with already compacted reactions. `offset` and `version` identify
    /// the last reaction change, and are 0 if no reader needs it.
    pub fn set_reactions(&mut self, compacted: Reactions, offset: Offset, version: Version) {
        if !compacted.is_empty() || offset > 0 {
            self.revision_mut().reactions = Some(Box::new(ReactionLog {
                latest: compacted.clone(),
                compacted,
                offset,
                version,
                ..ReactionLog::default()
            }));
        }
    }
}

/// Returns the size of a body of `before` bytes after applying `change`.
fn body_len_after(before: usize, change: &Message) -> usize {
    match change.kind() {
        Some(ChangeKind::Edit | ChangeKind::Replace) => change.body_len(),
        Some(ChangeKind::Delete) => NO_BODY.len(),
        Some(ChangeKind::Append | ChangeKind::Finish) => before + Addition::of(change.body()).len(),
        _ => before,
    }
}

/// The point at which a message becomes unread: when it is appended or, if it was open, closed.
#[derive(Debug, Clone, Copy)]
pub struct Arrival<'a> {
    pub offset: Offset,
    pub entry: &'a Entry,
}

impl Arrival<'_> {
    /// Returns whether this is the closing of an open message.
    pub fn is_ending(&self) -> bool {
        self.offset != self.entry.offset
    }

    pub(crate) fn is_deleted(&self, through: Offset) -> bool {
        self.entry.is_deleted_as_of(through)
    }

    /// Returns whether this is a streaming response that ended without any text or parts.
    pub(crate) fn is_empty_response(&self) -> bool {
        // Check the length first, because assembling a long body is expensive.
        self.is_ending()
            && self.entry.body_len() == 2
            && matches!(self.entry.as_of(Offset::MAX).body(), r#""""# | "[]")
    }

    /// Returns whether this counts as unread for a member whose read position precedes it.
    pub(crate) fn is_for(&self, user: &UserId, member: &MembershipRecord) -> bool {
        let entry = self.entry;
        let is_new = if self.is_ending() {
            !member.hides_history || entry.version >= member.since
        } else {
            // Only a restore can place already read messages, or ones that predate the membership,
            // after the read position.
            entry.number > member.count && entry.version >= member.since
        };
        is_new && entry.message.from() != user.as_str()
    }
}
