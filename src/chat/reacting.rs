//! Adding and removing reactions. See "Reactions" in `docs/concepts/data-model.md`.
//!
//! A reaction is a change, like an edit: it is stored as a step on its target and compacted later,
//! once all nodes have it or after 5 s at the latest. Reaction steps are kept separate from text
//! steps, because neither depends on the other. As a result, a reaction copies no text, and a
//! thousand reactions do not slow down the search for the last edit.
//!
//! The owner checks the limits against all steps and writes the resulting count into the step,
//! which makes the step idempotent for a reader that is ahead. A reaction that changes nothing
//! stores only its ID.
//!
//! A tombstone that removes a user's messages is preceded by steps that remove the user's
//! reactions. These are compacted as soon as they commit, so that the user ID leaves memory.

use std::borrow::Cow;

use ringpost_base::error::Outcome;
use ringpost_base::id::{StreamKey, UserId};

use super::budget::{Budget, Usage};
use super::history::Offset;
use super::keyed::Key;
use super::limits::{Author, ID_BYTES};
use super::log::PartitionLog;
use super::message::Message;
use super::meta::{ChangeKind, MessageChange, Meta, NO_ID};
use super::operation::Operation;
use super::reactions::{Reaction, Reactions, Stamp};
use super::revision::{ChangeStep, ReactionLog};
use super::stream::Entry;
use super::version::Version;

impl Message {
    /// Returns the name of a reaction, and whether the change turns it on.
    pub fn reaction(&self) -> Option<(Cow<'_, str>, bool)> {
        let is_on = match self.kind()? {
            ChangeKind::React => true,
            ChangeKind::Unreact => false,
            _ => return None,
        };
        Some((serde_json::from_str(self.body()).ok()?, is_on))
    }

    /// Returns the message with what a reader sees of its reactions.
    #[must_use]
    pub(super) fn with_reactions(self, all: &Reactions, reader: Option<&UserId>) -> Self {
        if all.is_empty() {
            return self;
        }
        let (meta, body) = self.meta_and_body();
        let reactions = &all.summary(reader);
        self.rebuilt(self.id(), Meta { reactions, ..meta }, body)
    }

    /// Returns a reaction as its owner stores it and as readers get it: with its target, which has
    /// this offset and version, and with the number of users after it. `None` if it changes
    /// nothing.
    ///
    /// # Errors
    /// [`Outcome::TooManyReactions`].
    pub(super) fn counted(
        &self,
        before: &Reactions,
        offset: Offset,
        version: Version,
    ) -> Result<Option<Self>, Outcome> {
        let (name, is_on) = self.reaction().ok_or(Outcome::WrongForm)?;
        let (kind, author, target) = self.target().ok_or(Outcome::WrongForm)?;
        let count = before.count_after(&name, &self.sender(), is_on)?;
        Ok(count.map(|count| {
            let change = Some(MessageChange {
                kind,
                author,
                target,
                offset,
                version,
                count: count.try_into().expect("reactions are bounded"),
            });
            let meta = Meta {
                change,
                ..Meta::default()
            };
            self.rebuilt(self.id(), meta, self.body())
        }))
    }
}

impl Reactions {
    /// Applies a change that was accepted with this version.
    pub(super) fn apply(&mut self, change: &Message, version: Version) {
        let user = &change.sender();
        let is_from_backend = change.is_from_backend();
        let stamp = Stamp {
            version,
            is_from_backend,
        };
        match &change.reaction() {
            Some((name, true)) => self.insert(Reaction { name, user, stamp }),
            Some((name, false)) => self.remove(name, user),
            None => {}
        }
    }
}

impl Budget {
    /// Adds reactions to the accounts of their users. They count as pinned, because a user's quota
    /// must not make the node evict the message of another.
    pub(super) fn charge_reactions<'a>(&self, all: impl Iterator<Item = Reaction<'a>>) {
        for (author, bytes) in all.map(|reaction| reaction.charge()) {
            self.charge(author, Usage::NONE, Usage::pinned(bytes));
        }
    }

    /// Undoes [`Self::charge_reactions`].
    pub(super) fn refund_reactions<'a>(&self, all: impl Iterator<Item = Reaction<'a>>) {
        for (author, bytes) in all.map(|reaction| reaction.charge()) {
            self.charge(author, Usage::pinned(bytes), Usage::NONE);
        }
    }
}

impl ReactionLog {
    /// Returns the steps up to an offset.
    pub(super) fn steps_through(&self, offset: Offset) -> &[ChangeStep] {
        &self.steps[..self.steps.partition_point(|step| step.offset <= offset)]
    }

    /// Returns the offset and the version of the last change up to `through`. Compacted changes
    /// count whatever their offset is.
    pub(super) fn last(&self, through: Offset) -> (Offset, Version) {
        let last = self.steps_through(through).last();
        last.map_or((self.offset, self.version), |step| {
            (step.offset, step.version)
        })
    }

    /// Returns the reactions after the changes up to an offset.
    pub(super) fn as_of(&self, through: Offset) -> Reactions {
        let steps = self.steps_through(through);
        if steps.len() == self.steps.len() {
            return self.latest.clone();
        }
        let mut reactions = self.compacted.clone();
        for step in steps {
            reactions.apply(&step.change, step.version);
        }
        reactions
    }

    pub(super) fn add_step(&mut self, step: ChangeStep) {
        self.latest.apply(&step.change, step.version);
        self.step_bytes += step.size();
        self.steps.push(step);
    }

    /// Applies the steps up to an offset, and drops them.
    pub(super) fn compact(&mut self, through: Offset) {
        (self.compacted, (self.offset, self.version)) = (self.as_of(through), self.last(through));
        self.steps = self.steps.split_off(self.steps_through(through).len());
        self.step_bytes = self.steps.iter().map(ChangeStep::size).sum();
    }
}

impl Entry {
    /// Returns the reactions after all changes. A deleted message has them until its delete is
    /// compacted.
    pub(super) fn reactions(&self) -> &Reactions {
        static NONE: Reactions = Reactions::NONE;
        self.reaction_log().map_or(&NONE, |log| &log.latest)
    }

    pub(super) fn reaction_log(&self) -> Option<&ReactionLog> {
        self.revision()?.reactions.as_deref()
    }

    /// Returns the reactions that are not compacted yet, the oldest first.
    pub fn reaction_steps(&self) -> &[ChangeStep] {
        self.reaction_log().map_or(&[], |log| &log.steps)
    }

    /// Returns the reactions after the changes up to an offset.
    pub fn reactions_as_of(&self, through: Offset) -> Reactions {
        let log = self
            .reaction_log()
            .filter(|_| !self.is_deleted_as_of(through));
        log.map(|log| log.as_of(through)).unwrap_or_default()
    }

    /// Gives a new entry the reactions that are compacted into it elsewhere. The last of them had
    /// this offset and version, or 0 if no reader needs it.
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

impl PartitionLog {
    /// Checks what a reaction needs beside its target, which was accepted with the version
    /// `accepted`.
    ///
    /// # Errors
    /// [`Outcome::NotFound`] if the target is hidden from the user, and the errors of a full node
    /// or a full quota.
    pub(super) fn admit_reaction(
        &self,
        room: &StreamKey,
        change: &Message,
        accepted: Version,
    ) -> Result<(), Outcome> {
        let member = self.member(room, &change.sender());
        if member.is_some_and(|member| accepted < member.visible_from()) {
            return Err(Outcome::NotFound);
        }
        self.budget
            .check_fits((change.author, ID_BYTES + change.charge().1))
    }

    /// Returns the reaction that the owner stores for a change of `target`, or `None` if that
    /// changes nothing.
    ///
    /// # Errors
    /// [`Outcome::TooManyReactions`], and those of [`Self::admit_reaction`].
    pub fn accepted_reaction(
        &self,
        room: &StreamKey,
        target: &Entry,
        change: &Message,
    ) -> Result<Option<Message>, Outcome> {
        let counted = change.counted(target.reactions(), target.offset, target.version);
        let frees = change.kind() == Some(ChangeKind::Unreact) && matches!(counted, Ok(Some(_)));
        // A user whose reactions have filled its quota must be able to take them off.
        if !frees {
            self.admit_reaction(room, change, target.version)?;
        }
        counted
    }

    /// Returns the operations that take off a user's reactions, if this operation is a tombstone
    /// that removes what the user has sent. They have to precede it, as the next operations of the
    /// replica. As ordinary changes they reach the readers and the archive like any other.
    pub fn unreact_operations(&self, operation: &Operation, clock: Version) -> Vec<Operation> {
        let Operation::Put {
            stream,
            key: Key::MessagesFrom(user),
            state: tombstone,
            ..
        } = operation
        else {
            return Vec::new();
        };
        let version = self.next_version(clock);
        let mut operations = Vec::new();
        for entry in self
            .messages(stream)
            .filter(|entry| !entry.is_deleted_as_of(Offset::MAX))
        {
            let all = entry.reactions();
            let mut after = entry.last_change();
            for reaction in all
                .of(user)
                .filter(|own| own.stamp.version <= tombstone.version)
            {
                let change = unreaction(entry, reaction, version);
                let Ok(Some(change)) = change.counted(all, entry.offset, entry.version) else {
                    continue;
                };
                operations.push(Operation::Change {
                    stream: stream.clone(),
                    key: None,
                    target: entry.offset,
                    after,
                    change,
                    version,
                });
                after = self.end() + operations.len() as Offset;
            }
        }
        operations
    }

    /// Returns the reactions that no tombstone covers. `is_erased` knows the tombstones of other
    /// partitions.
    pub(super) fn visible_reactions(
        &self,
        stream: &StreamKey,
        all: &Reactions,
        is_erased: impl Fn(&str, Version) -> bool,
    ) -> Reactions {
        all.without(|reaction| {
            let user = reaction.user.as_str();
            let version = reaction.stamp.version;
            self.keyed.removes_from(stream, user, version) || is_erased(user, version)
        })
    }
}

/// Returns the change by which the owner takes off a reaction.
fn unreaction(target: &Entry, reaction: Reaction<'_>, version: Version) -> Message {
    let change = Some(MessageChange {
        author: target.message.from(),
        ..MessageChange::new(ChangeKind::Unreact, target.message.id())
    });
    let meta = Meta {
        change,
        ..Meta::default()
    };
    let name = serde_json::Value::from(reaction.name).to_string();
    let user = reaction.user.as_str();
    let mut change = Message::joined(user, NO_ID, meta, &name, version.unix_ms(), false);
    change.author = Author::BACKEND;
    change
}
