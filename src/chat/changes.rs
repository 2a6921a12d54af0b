//! Edits, deletes, appends and cancels of stored messages. See "Edits, deletes, and appends" in
//! `docs/concepts/data-model.md`.
//!
//! A change is stored as a [`ChangeStep`] in the entry of its *target*, the message it modifies. It
//! is transferred and dropped with that message, and does not count toward message limits. An
//! append therefore replicates and persists only its own text.
//!
//! # Compaction
//!
//! [`Operation::Compact`] applies committed steps to the message and keeps only the offset of the
//! last one. The owner compacts edits and deletes immediately, and appends after one to two
//! seconds. Compaction copies the whole body, so appends to a long body wait until they amount to
//! an eighth of its size. Only committed changes are compacted or shown, so a change that is lost
//! with its owner leaves no trace. Clients cannot observe compaction, except that they may receive
//! one `changed` instead of several `appended`.
//!
//! *Invariant:* [`Entry::message`] does not include the steps. Use [`Entry::as_of`] to show a
//! message.
//!
//! # Readers
//!
//! A reader receives `changed` for every message whose last change is after its position. Messages
//! are shown in their current state, so a reader whose page was truncated can be ahead of its
//! position. It receives `appended` only if it is known to have exactly the preceding text, meaning
//! that it got that text on the same subscription and no delivery has been truncated since. History
//! pages never contain `appended`. A room's reader is a node, so a session that joins without a
//! position receives the node's appends and must fetch the earlier text.
//!
//! When a target is dropped, the stream's low watermark advances to the target's last change.
//!
//! # Deletes
//!
//! A delete leaves a tombstone, which counts toward its user's quota and hides the text in pending
//! events and in archive rows that are being read. The tombstone expires with the delete's ID, at
//! which point those events lose their text permanently. A later tombstone that covers the sender
//! or the stream replaces it immediately.

use ringpost_base::error::Outcome;
use ringpost_base::id::{StreamKey, UserId};
use ringpost_base::util::json_text::truncate_json;

use super::budget::{Budget, Usage};
use super::history::Offset;
use super::keyed::{Key, KeyedEntry, MessageName, Value, Versioned, size_of_entry};
use super::limits::Author;
use super::log::PartitionLog;
use super::message::Message;
use super::meta::{ChangeKind, Mentions, MessageChange, MessageState, Meta, NO_ID, OpenTimeout};
use super::open_body::{Addition, Assembler, Growth};
use super::operation::Operation;
use super::preview::{Excerpt, PREFIX_BYTES, PREVIEW_BYTES, preview};
use super::revision::{
    ChangeIndex, ChangeStep, Compacted, Ending, ParsedStep, ReactionLog, Revision,
};
use super::stream::{Entry, Stream};
use super::version::Version;

/// The body of a deleted message.
const NO_BODY: &str = "null";
/// Size to which a push notification shortens an oversized body, in bytes.
const PUSH_BYTES: usize = 4096;

/// Returns the size in bytes that a body of `before` bytes has after a change.
fn body_len_after(before: usize, change: &Message) -> usize {
    match change.kind() {
        Some(ChangeKind::Edit | ChangeKind::Replace) => change.body_len(),
        Some(ChangeKind::Delete) => NO_BODY.len(),
        Some(ChangeKind::Append | ChangeKind::Finish) => before + Addition::of(change.body()).len(),
        _ => before,
    }
}

impl Message {
    /// Returns the message with another state and body. A deleted message loses its tags, infos and
    /// mentions, too.
    pub(super) fn in_state(&self, state: Option<MessageState>, body: &str) -> Self {
        self.with_text(state, body, self.mentions())
    }

    /// Like [`Self::in_state`], with other mentions.
    pub(super) fn with_text(
        &self,
        state: Option<MessageState>,
        body: &str,
        mentions: Option<Mentions<'_>>,
    ) -> Self {
        let (mut meta, _) = self.meta_and_body();
        meta.mentions = mentions.filter(|all| !all.0.is_empty());
        if state == Some(MessageState::Deleted) {
            (meta.session_info, meta.room_info, meta.tags) = ("", "", "");
            (meta.is_truncated, meta.mentions, meta.reactions) = (false, None, "");
        }
        if state != Some(MessageState::Open) {
            meta.timeout = OpenTimeout::default();
        }
        self.rebuilt(self.id(), Meta { state, ..meta }, body)
    }

    /// Returns the message as it is after a delete.
    #[must_use]
    pub fn deleted(&self) -> Self {
        self.in_state(Some(MessageState::Deleted), NO_BODY)
    }

    /// Returns the message for a push notification. A body that has grown beyond `bytes_max` is
    /// truncated.
    #[must_use]
    pub(super) fn for_push(self, bytes_max: usize) -> Self {
        if self.body_len() <= bytes_max.max(PUSH_BYTES) {
            return self;
        }
        self.truncated_to(&truncate_json(self.body(), PUSH_BYTES))
    }

    /// Returns the message with a shortened body, marked as truncated.
    fn truncated_to(&self, body: &str) -> Self {
        let (mut meta, _) = self.meta_and_body();
        meta.is_truncated = true;
        self.rebuilt(self.id(), meta, body)
    }

    /// Returns true for a change that adds text to its target.
    pub fn is_append(&self) -> bool {
        self.change()
            .is_some_and(|change| matches!(change.kind, ChangeKind::Append | ChangeKind::Finish))
    }

    /// Returns true for a change that leaves its target deleted.
    pub(super) fn deletes(&self) -> bool {
        self.change()
            .is_some_and(|change| change.kind == ChangeKind::Delete || self.is_deleted())
    }

    /// Returns true for a deleted message, and for a change that replaces its target by a deleted
    /// message.
    pub fn is_deleted(&self) -> bool {
        self.state() == Some(MessageState::Deleted)
    }
}

impl Entry {
    fn steps(&self) -> &[ChangeStep] {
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

    /// Returns the offset of the last change up to `through`, or that of the message if there is
    /// none. Compacted changes count whatever their offset is.
    pub fn changed_at(&self, through: Offset) -> Offset {
        let reacted = self.reaction_log().map_or(0, |log| log.last(through).0);
        self.text_changed_at(through).max(reacted)
    }

    /// Like [`Self::changed_at`], without reactions.
    pub fn text_changed_at(&self, through: Offset) -> Offset {
        let last = self.steps_through(through).last();
        last.map_or(self.compacted_offset().max(self.offset), |step| step.offset)
    }

    /// Returns the offset of the last change, committed or not, or that of the message.
    pub fn last_change(&self) -> Offset {
        self.changed_at(Offset::MAX)
    }

    /// Returns true if an operation after `offset` has created this entry, or has changed it in any
    /// way.
    pub fn is_touched_after(&self, offset: Offset) -> bool {
        self.last_change().max(self.rewritten_at()) > offset
    }

    /// Returns the version of the last change up to an offset. It is the default for a message
    /// without changes.
    pub(super) fn version_as_of(&self, through: Offset) -> Version {
        let compacted = self.revision().map(|revision| revision.compacted.version);
        let last = self.steps_through(through).last().map(|step| step.version);
        let reacted = self.reaction_log().map(|log| log.last(through).1);
        last.or(compacted).max(reacted).unwrap_or_default()
    }

    /// Returns the state of the message after its changes up to an offset.
    pub fn state_as_of(&self, through: Offset) -> Option<MessageState> {
        let last = self.steps_through(through).last();
        last.map_or_else(|| self.message.state(), ChangeStep::state)
    }

    /// Returns true if the message takes appends.
    pub fn is_open(&self) -> bool {
        self.state_as_of(Offset::MAX) == Some(MessageState::Open)
    }

    /// Returns the end of a message that was open, committed or not.
    pub fn ending(&self) -> Option<Ending> {
        self.revision()?.ending
    }

    /// Returns true if a change up to an offset has deleted the message.
    pub(super) fn is_deleted_as_of(&self, through: Offset) -> bool {
        self.state_as_of(through) == Some(MessageState::Deleted)
    }

    fn is_deleted(&self) -> bool {
        self.is_deleted_as_of(Offset::MAX)
    }

    /// Returns the users that the message mentions after its changes up to an offset.
    pub(super) fn mentions_as_of(&self, through: Offset) -> Option<Mentions<'_>> {
        // No append follows an edit, so the search ends at the first one from the end.
        let steps = self.steps_through(through).iter().rev();
        let mut edits = steps.take_while(|step| !step.change.is_append());
        let edited = edits.find_map(|step| step.change.mentions());
        edited
            .or(self.message.mentions())
            .filter(|_| !self.is_deleted_as_of(through))
    }

    /// Returns true if the message mentions a user after its changes up to an offset.
    pub(super) fn mentions(&self, user: &UserId, through: Offset) -> bool {
        let all = self.mentions_as_of(through);
        all.is_some_and(|all| all.users().any(|name| name == user.as_str()))
    }

    /// Returns the keys that the message has in the index of mentions.
    fn mention_keys(&self) -> impl Iterator<Item = (Author, Offset)> {
        let changes = self.steps().iter().map(|step| &step.change);
        let lists = changes.chain([&self.message]).filter_map(Message::mentions);
        lists
            .flat_map(Mentions::users)
            .map(|user| (Author::user(user), self.offset))
    }

    /// Returns true if a change up to this offset is not compacted yet.
    pub fn can_compact(&self, through: Offset) -> bool {
        let reacted = self.reaction_steps().first();
        !self.steps_through(through).is_empty()
            || reacted.is_some_and(|step| step.offset <= through)
    }

    /// Returns true if a compaction saves enough memory for its cost. It copies the whole body, so
    /// an open message waits until its steps take an eighth of that. Then an append costs the same
    /// at any size.
    pub fn is_worth_compacting(&self) -> bool {
        let step_bytes = self.revision().map_or(0, Revision::all_step_bytes);
        !self.is_open() || step_bytes >= self.message.body_len() / 8
    }

    /// Describes the body of an open message after all its changes.
    fn growth(&self) -> Growth {
        self.revision()
            .map(|revision| revision.growth)
            .unwrap_or_default()
    }

    /// Returns the size of the body after all changes, in bytes.
    pub(super) fn body_len(&self) -> usize {
        let revision = self
            .revision()
            .filter(|revision| !revision.steps.is_empty());
        revision.map_or_else(|| self.message.body_len(), |revision| revision.body_len)
    }

    /// Returns the size that the message has after all its changes, in bytes.
    pub(super) fn size_with_changes(&self) -> usize {
        self.message.size() - self.message.body_len() + self.body_len()
    }

    /// Returns the bytes that a change adds to the body.
    pub(super) fn growth_by(&self, change: &Message) -> usize {
        let before = self.body_len();
        body_len_after(before, change).saturating_sub(before)
    }

    /// Returns the memory that the changes of the message take, in bytes.
    pub(super) fn revision_bytes(&self) -> usize {
        self.revision().map_or(0, Revision::size)
    }

    /// Returns the account in which the message counts after its changes up to an offset. A message
    /// that a backend has sent in a user's name moves to the user's account when the user first
    /// edits it or appends to it. Otherwise the user could make it grow without being charged.
    pub(super) fn author_as_of(&self, through: Offset) -> Author {
        let mut steps = self.steps_through(through).iter();
        if self.message.is_from_backend() && steps.any(ChangeStep::is_text_of_user) {
            Author::user(self.message.from())
        } else {
            self.message.author
        }
    }

    /// Returns the author of a change, and the bytes that it adds to the author's account; see
    /// [`Self::author_as_of`].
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

    /// Returns the message with its changes up to an offset. This copies text only if some of these
    /// changes are not compacted.
    pub fn as_of(&self, through: Offset) -> Message {
        if self.steps_through(through).is_empty() {
            return self.message.clone();
        }
        self.with_body(through, &self.body_as_of(through, usize::MAX))
    }

    /// Returns about the first `bytes_max` bytes of the body, with its changes up to an offset.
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

    /// Returns the message as of an offset, but with the given body.
    fn with_body(&self, through: Offset, body: &str) -> Message {
        let state = self.state_as_of(through);
        let mentions = self.mentions_as_of(through);
        let mut message = self.message.with_text(state, body, mentions);
        message.author = self.author_as_of(through);
        message
    }

    /// Like [`Self::as_of`], with what a reader sees of the reactions.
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

    /// Derives from a newly stored body what appends and previews need to know about it.
    pub(super) fn parse_body(&mut self) {
        let is_open = self.message.state() == Some(MessageState::Open);
        let excerpt = Excerpt::of(self.message.body(), is_open);
        let growth = is_open.then(|| Growth::of(self.message.body()));
        if is_open || excerpt.is_some() {
            self.revision_mut()
                .set_base(growth.unwrap_or_default(), excerpt);
        }
    }

    /// Gives a new entry the changes that it has in another replica, after [`Self::set_reactions`].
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

    pub(super) fn add_step(&mut self, step: ChangeStep) {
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
    fn compact(&mut self, at: Offset, through: Offset) {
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
            id: last.edit_or_delete_id().into(),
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

    // ---- for readers ----------------------------------------------------------------------------

    fn target(&self, kind: ChangeKind) -> MessageChange<'_> {
        MessageChange {
            offset: self.offset,
            version: self.version,
            ..MessageChange::new(kind, self.message.id())
        }
    }

    /// Returns the change with this ID that replaces this entry's message by `message`.
    pub(super) fn replacement(&self, id: &str, message: &Message) -> Message {
        let (meta, body) = message.meta_and_body();
        let change = Some(self.target(ChangeKind::Replace));
        let id = if id.is_empty() { NO_ID } else { id };
        message.rebuilt(id, Meta { change, ..meta }, body)
    }

    /// Returns true if a reader can get the changes after `cursor` one by one, instead of the whole
    /// text. That needs three things: the last change is an append, none of the changes is
    /// compacted, and the reader has exactly the text before them. The last is certain only for a
    /// text that it got after `exact_after`.
    fn is_stepwise(&self, cursor: Offset, committed: Offset, exact_after: Offset) -> bool {
        let last = self.steps_through(committed).last();
        last.is_some_and(|step| step.kind() == Some(ChangeKind::Append))
            && self.compacted_offset() <= cursor
            && self.text_changed_at(cursor) > exact_after
    }

    /// Returns what a reader gets for the operation at `offset`, which has created or changed this
    /// message: the message, an append, a reaction or a replacement. Returns `None` if the reader
    /// will get a later change that includes this one. See [`super::next_messages`].
    pub(super) fn for_reader(
        &self,
        offset: Offset,
        cursor: Offset,
        committed: Offset,
        exact_after: Option<Offset>,
        reader: Option<&UserId>,
    ) -> Option<Message> {
        // A reaction says how many users have it afterwards. So unlike an append it does no harm to
        // a reader that is ahead, and each live reader gets it by itself.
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
        let id = match step.filter(|step| step.offset == offset) {
            Some(step) if is_stepwise && step.kind() == Some(ChangeKind::Append) => {
                let meta = Meta {
                    change: Some(self.target(ChangeKind::Append)),
                    ..Meta::default()
                };
                let append = &step.change;
                return Some(append.rebuilt(append.id(), meta, append.body()));
            }
            Some(step) => step.edit_or_delete_id(),
            None if offset == self.compacted_offset() => &self.revision()?.compacted.id,
            None => "",
        };
        // A sender who wants no echo of its edit still needs the reactions of others that come with
        // it.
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
        let id = if has_reactions { "" } else { id };
        let message = self.as_of(offset).with_reactions(&reactions(), reader);
        Some(self.replacement(id, &message))
    }

    // ---- operations of the owner ----------------------------------------------------------------

    /// Returns the operation that gives the message the state and the body of `message`.
    pub(super) fn replace_operation(
        &self,
        stream: &StreamKey,
        message: &Message,
        version: Version,
    ) -> Operation {
        self.change_operation(stream, self.replacement("", message), version)
    }

    /// Returns the operation by which the owner deletes the message, because a delete or a
    /// tombstone has its name.
    pub fn delete_operation(&self, stream: &StreamKey, version: Version) -> Operation {
        self.replace_operation(stream, &self.message.deleted(), version)
    }

    /// Returns the operation that closes an open message on the owner's own initiative.
    pub fn time_out_operation(&self, stream: &StreamKey, version: Version) -> Operation {
        let meta = Meta {
            state: Some(MessageState::TimedOut),
            change: Some(self.target(ChangeKind::Cancel)),
            ..Meta::default()
        };
        self.change_operation(stream, self.message.rebuilt(NO_ID, meta, NO_BODY), version)
    }

    fn change_operation(&self, stream: &StreamKey, change: Message, version: Version) -> Operation {
        Operation::Change {
            stream: stream.clone(),
            key: None,
            target: self.offset,
            after: self.last_change(),
            change,
            version,
        }
    }
}

impl Stream {
    /// Adds an entry of this stream to the index, if it has changes or mentions, or may get
    /// appends.
    pub(super) fn index(changes: &mut Option<Box<ChangeIndex>>, entry: &Entry) {
        if entry.is_open() || entry.can_compact(Offset::MAX) {
            changes.get_or_insert_default().active.insert(entry.offset);
        }
        if let Some(revision) = entry.revision() {
            let index = changes.get_or_insert_default();
            index
                .targets
                .extend(revision.offsets().map(|offset| (offset, entry.offset)));
            index
                .endings
                .extend(revision.ending.map(|ending| (ending.offset, entry.offset)));
            index.bytes += revision.size();
            index.step_bytes += revision.all_step_bytes();
        }
        if entry.message.mentions().is_some() || !entry.steps().is_empty() {
            let index = changes.get_or_insert_default();
            index.mentions.extend(entry.mention_keys());
            index.bytes += entry.message.mention_bytes();
        }
    }

    /// Takes an entry out of the index.
    pub(super) fn unindex(changes: &mut Option<Box<ChangeIndex>>, entry: &Entry) {
        let Some(index) = changes else { return };
        index.active.remove(&entry.offset);
        if let Some(revision) = entry.revision() {
            revision
                .offsets()
                .for_each(|offset| _ = index.targets.remove(&offset));
            if let Some(ending) = revision.ending {
                index.endings.remove(&ending.offset);
            }
            index.bytes -= revision.size();
            index.step_bytes -= revision.all_step_bytes();
        }
        entry
            .mention_keys()
            .for_each(|key| _ = index.mentions.remove(&key));
        index.bytes -= entry.message.mention_bytes();
        changes.take_if(|index| index.bytes == 0 && index.active.is_empty());
    }

    fn entry_index_of(&self, offset: Offset) -> Option<usize> {
        self.entries
            .binary_search_by_key(&offset, |entry| entry.offset)
            .ok()
    }

    /// Returns the message that has this offset.
    pub fn entry(&self, offset: Offset) -> Option<&Entry> {
        self.entries.get(self.entry_index_of(offset)?)
    }

    /// Returns true if a message is open, or has changes that are not compacted.
    pub(super) fn is_changing(&self) -> bool {
        self.changes
            .as_ref()
            .is_some_and(|index| !index.active.is_empty())
    }

    /// Returns the messages that are open, or have changes that are not compacted.
    pub fn changing(&self) -> impl DoubleEndedIterator<Item = &Entry> {
        let offsets = self.changes.iter().flat_map(|index| &index.active);
        offsets.filter_map(|offset| self.entry(*offset))
    }

    /// Returns the messages after an offset that may mention a user, the oldest first. The index
    /// has only a hash of the user, and also the mentions that an edit has replaced, so
    /// [`Entry::mentions`] decides.
    pub(super) fn may_mention<'a>(
        &'a self,
        user: &'a UserId,
        after: Offset,
    ) -> impl DoubleEndedIterator<Item = &'a Entry> {
        let index = self
            .changes
            .iter()
            .filter(|index| !index.mentions.is_empty());
        let keys = index.flat_map(move |index| {
            let key = Author::user(user.as_str());
            index
                .mentions
                .range((key, after.saturating_add(1))..=(key, Offset::MAX))
        });
        keys.filter_map(|(_, offset)| self.entry(*offset))
    }

    /// Returns the memory of the changes that are not compacted, in bytes.
    pub fn step_bytes(&self) -> usize {
        self.changes.as_ref().map_or(0, |index| index.step_bytes)
    }

    /// Returns the offset of the last change up to `through`, or 0.
    pub fn last_change(&self, through: Offset) -> Offset {
        let index = self.changes.as_ref();
        let last = index.and_then(|index| index.targets.range(..=through).next_back());
        last.map_or(0, |(offset, _)| *offset)
    }

    /// Returns the messages and changes after an offset, in their order. Each item has the offset
    /// of the operation, and the entry that it created or changed.
    pub(super) fn events_after(&self, offset: Offset) -> impl Iterator<Item = (Offset, &Entry)> {
        let mut messages = self
            .after(offset)
            .map(|entry| (entry.offset, entry))
            .peekable();
        let index = self.changes.iter();
        let changes = index.flat_map(move |index| index.targets.range(offset.saturating_add(1)..));
        let changes = changes.filter_map(|(offset, target)| Some((*offset, self.entry(*target)?)));
        let mut changes = changes.peekable();
        std::iter::from_fn(move || match changes.peek() {
            Some(&(change, _)) => messages
                .next_if(|(message, _)| *message < change)
                .or_else(|| changes.next()),
            None => messages.next(),
        })
    }

    /// Checks a change against its target, and returns the target. An edit may give the message
    /// `bytes_max` bytes, including its [`Meta`]. Appends may give its body `open_bytes_max` bytes
    /// of UTF-8. Messages of others from before `visible_from` are hidden from the sender of the
    /// change.
    ///
    /// # Errors
    /// [`Outcome::NotFound`], [`Outcome::Closed`], [`Outcome::WrongForm`] or [`Outcome::TooLarge`].
    pub fn target_of(
        &self,
        change: &Message,
        visible_from: Version,
        bytes_max: usize,
        open_bytes_max: usize,
    ) -> Result<&Entry, Outcome> {
        let (kind, author, id) = change.target().ok_or(Outcome::NotFound)?;
        let mut named = self.named(author, id);
        let entry = named.find(|entry| kind != ChangeKind::Delete || !entry.is_deleted());
        let entry = entry.filter(|entry| entry.version >= visible_from || author == change.from());
        let entry = entry.ok_or(Outcome::NotFound)?;
        let needs_open = matches!(
            kind,
            ChangeKind::Append | ChangeKind::Finish | ChangeKind::Cancel
        );
        if needs_open && !entry.is_open() {
            return Err(Outcome::Closed(entry.state_as_of(Offset::MAX)));
        }
        // Only an owner makes a `Replace`, and it does not call this function for that.
        if entry.is_deleted() || kind == ChangeKind::Replace {
            return Err(Outcome::NotFound);
        }
        let is_over_limit = if change.is_append() {
            let after = entry.growth().after(Addition::of(change.body()));
            after.ok_or(Outcome::WrongForm)?.size > open_bytes_max
        } else {
            entry.message.meta_and_body().0.text_bytes() + change.body_len() > bytes_max
        };
        if is_over_limit && entry.growth_by(change) > 0 {
            return Err(Outcome::TooLarge);
        }
        Ok(entry)
    }

    /// Returns the older messages with the same sender and ID as `target`. A delete of `target`
    /// deletes them, too.
    pub fn older_with_same_id<'a>(&'a self, target: &'a Entry) -> impl Iterator<Item = &'a Entry> {
        let named = self.named(target.message.from(), target.message.id());
        named.filter(|entry| entry.offset < target.offset && !entry.is_deleted())
    }

    /// Adds a step to the message at this index of `entries`.
    fn add_step(&mut self, entry_index: usize, step: ChangeStep) {
        let entry = &mut self.entries[entry_index];
        let index = self.changes.get_or_insert_default();
        index.targets.insert(step.offset, entry.offset);
        index.active.insert(entry.offset);
        index.step_bytes += step.size();
        index.bytes -= entry.revision_bytes();
        let mentioned = step.change.mentions().into_iter().flat_map(Mentions::users);
        index
            .mentions
            .extend(mentioned.map(|user| (Author::user(user), entry.offset)));
        entry.add_step(step);
        index
            .endings
            .extend(entry.ending().map(|ending| (ending.offset, entry.offset)));
        index.bytes += entry.revision_bytes();
    }

    /// Compacts the steps up to `through` into the message at this index of `entries`. `at` is the
    /// offset of the compaction itself.
    fn compact(&mut self, entry_index: usize, at: Offset, through: Offset) {
        let entry = &mut self.entries[entry_index];
        let before = entry.message.size();
        Self::unindex(&mut self.changes, entry);
        entry.compact(at, through);
        Self::index(&mut self.changes, entry);
        let offset = entry.offset;
        let after = entry.message.size();
        self.resize(offset, before, after);
    }
}

impl PartitionLog {
    /// Returns the streams that have open messages, or changes that are not compacted.
    pub fn changing_streams(&self) -> impl Iterator<Item = (&StreamKey, &Stream)> {
        self.changing
            .iter()
            .filter_map(|key| Some((key, self.stream(key)?)))
    }

    /// Returns true if a message is open, or has changes that are not compacted.
    pub fn is_changing(&self) -> bool {
        !self.changing.is_empty()
    }

    /// Returns the operations that close the open messages from before the latest loss. Each may
    /// have lost an acknowledged append, so its next append would leave a hole.
    pub fn interrupt_operations(&self, clock: Version) -> Vec<Operation> {
        let first_intact = self.history().first_after_loss();
        let mut operations = Vec::new();
        for (key, stream) in self.changing_streams() {
            for entry in stream.changing() {
                if entry.is_open() && entry.offset < first_intact {
                    operations.push(entry.time_out_operation(key, self.next_version(clock)));
                }
            }
        }
        operations
    }

    /// Checks whether the node has memory for the tombstone of a `delete`. The check is needed if
    /// the delete frees nothing in the account of the user who deletes: the message is archived, or
    /// a backend has sent it in the user's name.
    ///
    /// # Errors
    /// Those of [`Budget::check_tombstone_fits`].
    pub fn admit_tombstone(
        &self,
        stream: &StreamKey,
        target: &Message,
        delete: &Message,
    ) -> Result<(), Outcome> {
        let key = Key::Message(MessageName::new(target.from(), target.id()));
        let bytes = size_of_entry(stream, &key, &Value::Removed);
        self.budget.check_tombstone_fits(delete.author, bytes)
    }

    /// Calls `change` with the index of the message at `target`, and updates the memory budget
    /// afterwards. `at` is the offset of the operation.
    fn change_entry(
        &mut self,
        key: &StreamKey,
        at: Offset,
        target: Offset,
        change: impl FnOnce(&mut Stream, usize, &Budget),
    ) {
        self.change(key, at, |stream, budget| {
            let Some(entry_index) = stream.entry_index_of(target) else {
                return;
            };
            let history_end = stream.history_end(key);
            let (author, before) = stream.entries[entry_index].charge(history_end);
            change(stream, entry_index, budget);
            // Compaction may move the message to another account; see `Entry::author_as_of`.
            let (next_author, after) = stream.entries[entry_index].charge(history_end);
            budget.charge(next_author, Usage::NONE, after);
            budget.charge(author, before, Usage::NONE);
        });
    }

    /// Applies [`Operation::Change`]. Returns false if the change cannot be applied, because the
    /// target, or what precedes an append or a reaction, is in this replica's gap. A chunk of the
    /// snapshot then brings the changed message.
    pub(super) fn add_step(
        &mut self,
        key: &StreamKey,
        target: Offset,
        after: Offset,
        step: ChangeStep,
    ) -> bool {
        self.clock = self.clock.max(step.version);
        let entry = self.stream(key).and_then(|stream| stream.entry(target));
        let is_partial = step.change.is_append() || step.change.is_reaction();
        let fits = entry.is_some_and(|entry| !is_partial || entry.last_change() == after);
        // The tombstone is set even if the target is missing, because it also hides the text in the
        // feed and in the archive.
        if step.change.deletes()
            && let Some((_, author, id)) = step.change.target()
        {
            let version = entry.map_or(step.version, |entry| entry.version.max(step.version));
            let name = Key::Message(MessageName::new(author, id));
            let before = self.keyed(key, &name).map(|tombstone| tombstone.version);
            let state = Versioned::removed(version.max(before.unwrap_or_default()));
            self.set_keyed(KeyedEntry {
                stream: key.clone(),
                key: name,
                state,
                offset: step.offset,
            });
        }
        self.change_entry(key, step.offset, target, |stream, entry_index, budget| {
            if fits {
                let user = step.change.sender();
                budget.refund_reactions(stream.entries[entry_index].reactions().of(&user));
                stream.add_step(entry_index, step);
                budget.charge_reactions(stream.entries[entry_index].reactions().of(&user));
            }
        });
        fits
    }

    /// Applies [`Operation::Compact`].
    pub(super) fn compact(&mut self, key: &StreamKey, at: Offset, target: Offset, through: Offset) {
        self.change_entry(key, at, target, |stream, entry_index, budget| {
            let entry = &stream.entries[entry_index];
            if entry.is_deleted_as_of(through) && entry.can_compact(through) {
                budget.refund_reactions(entry.reactions().iter());
            }
            stream.compact(entry_index, at, through);
        });
    }

    // ---- backups --------------------------------------------------------------------------------

    /// Returns a message from a backup or the archive, without its text if this replica has the
    /// tombstone of its delete.
    pub(super) fn unless_deleted(
        &self,
        key: &StreamKey,
        message: Message,
        version: Version,
    ) -> Message {
        let name = || Key::Message(MessageName::new(message.from(), message.id()));
        let tombstone = (self.tombstone_count() > 0).then(|| self.keyed(key, &name()));
        if tombstone
            .flatten()
            .is_some_and(|tombstone| version <= tombstone.version)
        {
            message.deleted()
        } else {
            message
        }
    }

    /// Returns the operations that delete the messages that a tombstone records as deleted, if
    /// their text is still here.
    pub(super) fn delete_tombstoned_operations(
        &self,
        stream: &StreamKey,
        key: &Key,
        tombstone: Version,
    ) -> Vec<Operation> {
        let (Key::Message(name), Some(existing)) = (key, self.stream(stream)) else {
            return Vec::new();
        };
        let named = existing.named(name.sender(), name.id());
        let covered = named.filter(|entry| entry.version <= tombstone && !entry.is_deleted());
        covered
            .map(|entry| entry.delete_operation(stream, tombstone))
            .collect()
    }
}
