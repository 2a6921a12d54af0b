//! Amendments: edits, deletes and reactions whose target exists only in the archive.
//!
//! The owner responds to such a change with `Busy` until it has looked up the target. With no
//! stored message to modify, the amendment then exists only as a feed event, plus a tombstone in
//! the case of a delete. The event goes to the archive and the webhook, and is also kept for a
//! while for the stream's readers, which act as a third consumer. During that time it counts toward
//! its sender's memory quota.

use indexmap::IndexMap;
use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;

use super::feed::Lane;
use super::feed_event::{Consumer, EventKind, FeedEvent, FeedFilter, MessageRecord};
use super::history::Offset;
use super::keyed::{Key, KeyedEntry, MessageName, Versioned};
use super::limits::{USER_MESSAGES_MIN, percent_of};
use super::log::PartitionLog;
use super::message::{Message, MessageKey};
use super::meta::{ChangeKind, MessageState};
use super::operation::{Operation, Reported};
use super::read::Served;
use super::sender_tombstones::SenderTombstones;
use super::stream::Entry;
use super::version::Version;

/// Maximum number of amendments that a stream keeps for its readers. It bounds the work of a
/// delivery, which reads all amendments of the stream.
const AMENDMENTS_MAX: usize = 256;
/// Number of the oldest amendments that are dropped when a stream has the maximum.
const DROP_BATCH: usize = AMENDMENTS_MAX / 4;

impl PartitionLog {
    /// Returns the name of the message that an edit, a delete or a reaction is about, if the stream
    /// does not have that message. The caller then has to look for it in the archive.
    pub fn absent_target(&self, key: &StreamKey, change: &Message) -> Option<MessageName> {
        let (kind, from, id) = change.target()?;
        let is_stored = || {
            self.stream(key)
                .is_some_and(|stream| stream.named(from, id).next().is_some())
        };
        ((matches!(kind, ChangeKind::Edit | ChangeKind::Delete) || kind.is_reaction())
            && !is_stored())
        .then(|| MessageName::new(from, id))
    }

    /// Returns the messages that still wait in the feed for the archive, up to an offset, the
    /// newest event first.
    pub fn unarchived(
        &self,
        key: &StreamKey,
        through: Offset,
    ) -> impl Iterator<Item = &MessageRecord> + use<'_> {
        let lane = self.feed.lane(Consumer::Archive, key).into_iter();
        let events = lane.flat_map(move |lane| lane.range(..=through).rev());
        events.filter_map(|(_, event)| event.record())
    }

    /// Brings a record up to date that a lookup has found, which began at the offset `since`.
    ///
    /// # Errors
    /// [`Outcome::Busy`] if the stream may have dropped an amendment since then.
    pub fn update_target(
        &self,
        stream: &StreamKey,
        target: &mut MessageRecord,
        since: Offset,
        sent: &SenderTombstones,
    ) -> Result<(), Outcome> {
        if let Some(lane) = self.amendments(stream) {
            if lane.len() > AMENDMENTS_MAX - DROP_BATCH && lane.keys().next() > Some(&since) {
                return Err(Outcome::Busy);
            }
            for later in lane.values().filter_map(|event| event.record()) {
                if later.is_same(target, 1) {
                    target.update(later);
                }
            }
        }
        let is_erased = |user: &str, version| sent.covers_from(user, version);
        target.reactions = self.visible_reactions(stream, &target.reactions, is_erased);
        Ok(())
    }

    /// Checks whether an archived message may get an edit, a delete or a reaction. The result may
    /// have `bytes_max` bytes.
    ///
    /// # Errors
    /// [`Outcome::NotFound`] if the message is deleted or removed, [`Outcome::TooLarge`], and the
    /// errors of a full node or a full quota.
    pub fn admit_amendment(
        &self,
        stream: &StreamKey,
        target: &MessageRecord,
        change: &Message,
        sent: &SenderTombstones,
        bytes_max: usize,
    ) -> Result<(), Outcome> {
        if target.message.is_deleted()
            || self.erased_at(stream, target).is_some()
            || sent.covers(&target.message, target.version)
        {
            Err(Outcome::NotFound)
        } else if change.deletes() {
            self.admit_tombstone(stream, &target.message, change)
        } else if change.is_reaction() {
            self.admit_reaction(stream, change, target.version)?;
            // The amendment has the whole message, and the user pays for it.
            self.budget.check_fits((
                change.author,
                target.message.size() + target.reactions.size(),
            ))
        } else if target.message.meta_and_body().0.text_bytes() + change.body_len() > bytes_max {
            Err(Outcome::TooLarge)
        } else {
            self.budget.check_fits(change.charge())
        }
    }

    /// Checks whether a user's edit or reaction stays within `user_percent` of the amendments that
    /// a stream keeps. A user can edit a message any number of times, and would push out the
    /// amendments of all other users. Deletes are not limited: a message can be deleted only once,
    /// and a delete must not have to wait until older amendments expire.
    ///
    /// # Errors
    /// [`Outcome::RateLimited`] until the user's earlier amendments have gone.
    pub fn check_amendment_quota(
        &self,
        stream: &StreamKey,
        change: &Message,
        user_percent: u8,
    ) -> Result<(), Outcome> {
        let own_max = percent_of(AMENDMENTS_MAX, user_percent).max(USER_MESSAGES_MIN);
        if change.deletes() || change.is_from_backend() || own_max >= AMENDMENTS_MAX {
            return Ok(());
        }
        let events = self.amendments(stream).into_iter().flat_map(Lane::values);
        let records = events.filter_map(|event| event.record());
        let own = records.filter(|record| record.charged_message().author == change.author);
        if own.count() < own_max {
            Ok(())
        } else {
            Err(Outcome::RateLimited)
        }
    }

    /// Returns the operations that apply a change with this key to an archived message. There are
    /// none for a reaction that changes nothing. They must be the next operations of the replica.
    ///
    /// # Errors
    /// [`Outcome::TooManyReactions`].
    pub fn amend_operations(
        &self,
        stream: &StreamKey,
        target: &MessageRecord,
        change: &Message,
        key: MessageKey,
        version: Version,
        filter: FeedFilter,
    ) -> Result<Vec<Operation>, Outcome> {
        // The amendment must win over every earlier state of the message, even if this node's clock
        // is behind.
        let version = version.max(target.version.max(target.revision).next());
        let old = &target.message;
        let mut operation = Operation::Barrier;
        let mut record = MessageRecord {
            revision: version,
            cause: None,
            ..target.clone()
        };
        if change.is_reaction() {
            record.cause =
                change.counted(&target.reactions, target.position.offset, target.version)?;
            if record.cause.is_none() {
                return Ok(Vec::new());
            }
            record.reactions.apply(change, version);
        } else if change.deletes() {
            let name = Key::Message(MessageName::new(old.from(), old.id()));
            operation = Self::put_operation(stream, name, Versioned::removed(version));
            record.delete();
        } else {
            let mentions = change.mentions().or(old.mentions());
            record.message = old.with_text(Some(MessageState::Edited), change.body(), mentions);
        }
        if record.cause.is_none() {
            record.message.author = change.author;
        }
        let event = |kind| FeedEvent {
            stream: stream.clone(),
            at: version,
            kind,
        };
        let mut operations: Vec<_> = self
            .limit_amendments_operation(stream)
            .into_iter()
            .collect();
        let position = self
            .history()
            .position(self.end() + operations.len() as Offset + 1);
        let reacted = record.cause.clone().map(|change| {
            event(EventKind::Reacted(MessageRecord::new(
                change, position, version,
            )))
        });
        let changed = event(EventKind::Changed(record));
        let mut consumers = filter.consumers(&changed);
        consumers.push(Consumer::Readers);
        let mut report = Reported::new(operation, changed, consumers);
        report.key = Some(key);
        operations.push(report.into());
        operations.extend(reacted.and_then(|event| {
            let consumers = Some(filter.consumers(&event)).filter(|all| !all.is_empty())?;
            Some(Reported::new(Operation::Barrier, event, consumers).into())
        }));
        Ok(operations)
    }

    /// Returns the amendments that the readers of a stream can get.
    pub fn amendments(&self, key: &StreamKey) -> Option<&Lane> {
        self.feed.lane(Consumer::Readers, key)
    }

    /// Returns the operation that drops the oldest quarter of a stream's amendments, if the stream
    /// has the maximum number. It has to precede the next amendment.
    fn limit_amendments_operation(&self, key: &StreamKey) -> Option<Operation> {
        let lane = self
            .amendments(key)
            .filter(|lane| lane.len() >= AMENDMENTS_MAX)?;
        Some(Operation::Settle {
            consumer: Consumer::Readers,
            stream: key.clone(),
            offsets: lane.keys().copied().take(DROP_BATCH).collect(),
        })
    }

    /// Removes the amendments of the messages that a tombstone removes. Readers no longer get these
    /// amendments, so they should not fill the quotas of their senders.
    pub(super) fn remove_covered_amendments(&mut self, tombstone: &KeyedEntry) {
        let key = &tombstone.stream;
        let is_covered = |record: &MessageRecord| {
            tombstone.key.applies_to(&record.message) && record.version <= tombstone.state.version
        };
        let all = self.amendments(key).into_iter().flatten();
        let covered = all.filter(|(_, event)| event.record().is_some_and(is_covered));
        let offsets: Vec<Offset> = covered.map(|(offset, _)| *offset).collect();
        self.feed.remove(Consumer::Readers, key, &offsets);
    }

    /// Returns the stored message that an amendment is about. There normally is none, but a restore
    /// can bring the message back into its stream.
    fn stored(&self, key: &StreamKey, record: &MessageRecord) -> Option<&Entry> {
        let mut named = self
            .stream(key)?
            .named(record.message.from(), record.message.id());
        let offset = named.find(|entry| entry.version <= record.revision)?.offset;
        self.stream(key)?.entry(offset)
    }
}

impl Served<'_> {
    /// Returns what a reader gets for the committed amendments after an offset, in their order: the
    /// offset, the target and the change. A live reader gets each reaction by itself. Otherwise
    /// there is one change for each message, with its latest state.
    pub(super) fn amended(&self, after: Offset, is_live: bool) -> Vec<(Offset, Entry, Message)> {
        let Some((lane, (_, first))) = self
            .amendments
            .and_then(|lane| Some((lane, lane.range(after + 1..).next()?)))
        else {
            return Vec::new();
        };
        let replica = self.replica;
        let key = &first.stream;
        let through = self.committed;
        let all = lane
            .range(..=through)
            .filter_map(|(at, event)| Some((*at, event.record()?)));
        let (reactions, others): (Vec<_>, Vec<_>) =
            all.partition(|(_, record)| is_live && record.cause.is_some());
        let mut all = latest_states(&others);
        all.extend(
            reactions
                .into_iter()
                .map(|(at, record)| (at, record.clone())),
        );
        // A reader gets a restored message from its stream, and a removed one not at all.
        all.retain(|(offset, record)| {
            *offset > after
                && replica.stored(key, record).is_none()
                && !replica.keyed.removes(key, &record.message, record.version)
        });
        all.sort_unstable_by_key(|(offset, _)| *offset);
        let for_reader = |(offset, mut record): (_, MessageRecord)| {
            if replica
                .erased_at(key, &record)
                .is_some_and(|at| at <= through)
            {
                record.delete();
            }
            let reaction = record.cause.take().filter(|_| is_live);
            // The entry only identifies the target. Given a body, it would parse it.
            let at = record.position.offset;
            let message = record.message.without_body();
            let entry = Entry::new(at, 0, message, record.version, false);
            let change = reaction.unwrap_or_else(|| {
                record.reactions = replica.visible_reactions(key, &record.reactions, |_, _| false);
                entry.replacement("", &record.shown(self.viewer.user))
            });
            (offset, entry, change)
        };
        all.into_iter().map(for_reader).collect()
    }
}

/// Returns the latest state of each message among these amendments, with the offset of its last
/// one.
fn latest_states(all: &[(Offset, &MessageRecord)]) -> Vec<(Offset, MessageRecord)> {
    let mut states = IndexMap::new();
    for &(offset, record) in all.iter().rev() {
        let state = states.entry((record.message.from(), record.message.id()));
        state
            .or_insert_with(|| (offset, record.clone()))
            .1
            .update(record);
    }
    states.into_values().collect()
}
