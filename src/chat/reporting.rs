//! Decides which operations produce feed events, and redacts removed text from pending events.
//!
//! The archive receives a message with all its reactions once per compaction, and before a message
//! with uncompacted steps is dropped.
//!
//! A removal does not scan the feed, which can be very long. Instead, an event is *redacted*
//! whenever it leaves the replica (for a consumer, a snapshot chunk or a checkpoint), and
//! permanently before the tombstones that cover it expire.

use std::sync::Arc;

use ringpost_base::id::{StreamKey, UserId};

use super::feed::FeedEntry;
use super::feed_event::{Consumer, EventKind, FeedEvent, FeedFilter, MessageRecord};
use super::history::{Offset, Position};
use super::keyed::{Key, KeyedEntry, MessageName, Versioned};
use super::log::PartitionLog;
use super::members::{membership, record};
use super::message::Message;
use super::meta::{ChangeKind, MessageState};
use super::operation::{Operation, Reported};
use super::revision::ChangeStep;
use super::sender_tombstones::SenderTombstones;
use super::stream::{Entry, Stream};
use super::version::Version;

impl PartitionLog {
    /// Returns the next operation together with its event, or `None` if it has none. `clock` is the
    /// node's wall clock.
    pub fn reported_operation(
        &self,
        operation: &Operation,
        filter: FeedFilter,
        clock: Version,
    ) -> Option<Operation> {
        if filter == FeedFilter::default() {
            return None;
        }
        let event = FeedEvent {
            kind: self.event_of(operation, filter)?,
            stream: operation.stream()?.clone(),
            at: self.next_version(clock),
        };
        let consumers = filter.consumers(&event);
        (!consumers.is_empty()).then(|| Reported::new(operation.clone(), event, consumers).into())
    }

    fn event_of(&self, operation: &Operation, filter: FeedFilter) -> Option<EventKind> {
        let stream = operation.stream()?;
        let next = self.end() + 1;
        match operation {
            Operation::Append {
                message,
                version,
                reactions,
                ..
            } => Some(EventKind::Message(MessageRecord {
                reactions: reactions.clone(),
                ..MessageRecord::new(message.clone(), self.history().position(next), *version)
            })),
            // Those that the owner takes off have no key. The removal that causes them is reported.
            Operation::Change {
                key,
                change,
                version,
                ..
            } if change.is_reaction() => key.map(|_| {
                let position = self.history().position(next);
                EventKind::Reacted(MessageRecord::new(change.clone(), position, *version))
            }),
            Operation::Compact { target, .. } if filter.serves(Consumer::Archive) => self
                .record_of_reactions(self.stream(stream)?.entry(*target)?)
                .map(EventKind::Changed),
            Operation::Change {
                target,
                change,
                version,
                ..
            } if change.change()?.kind != ChangeKind::Append => {
                let mut entry = self.stream(stream)?.entry(*target)?.clone();
                entry.add_step(ChangeStep {
                    offset: next,
                    version: *version,
                    change: change.clone(),
                });
                Some(EventKind::Changed(self.record_of(&entry, next)))
            }
            Operation::Put { key, state, .. } => match key {
                Key::Messages | Key::MessagesFrom(_) | Key::Sent => Some(EventKind::Removed {
                    key: key.clone(),
                    version: state.version,
                }),
                Key::Member(user) => self.member_event(stream, user, state),
                _ => None,
            },
            _ => None,
        }
    }

    fn member_event(
        &self,
        room: &StreamKey,
        user: &UserId,
        state: &Versioned,
    ) -> Option<EventKind> {
        let old = self.keyed(room, &Key::Member(user.clone()));
        let changed = |permissions| EventKind::Member {
            user: user.clone(),
            permissions,
            version: state.version,
        };
        let Some(after) = membership(Some(state), self.erased(room)) else {
            // The members of an erased room are reported one by one, as each gets a tombstone of
            // its own.
            return membership(old, None).map(|_| changed(None));
        };
        let data = |state| record(state, None).map(|(member, _)| &member.details.data);
        match membership(old, self.erased(room)) {
            Some(before)
                if before.permissions == after.permissions && data(old) == data(Some(state)) =>
            {
                (after.read > before.read).then(|| EventKind::Read {
                    user: user.clone(),
                    position: self.history().position(after.read),
                })
            }
            _ => Some(changed(Some(after.permissions))),
        }
    }

    /// Returns the record that brings the archive the reactions which are not compacted, if a
    /// message has any. The archive gets one for each compaction and not for each reaction, because
    /// a record has them all.
    fn record_of_reactions(&self, entry: &Entry) -> Option<MessageRecord> {
        let last = entry.reaction_steps().last();
        let last = last.filter(|_| !entry.is_deleted_as_of(Offset::MAX))?;
        Some(MessageRecord {
            cause: Some(last.change.clone()),
            ..self.record_of(entry, Offset::MAX)
        })
    }

    /// Returns the operations that report the appends and reactions of messages, if this operation
    /// drops them before a consumer has those. They have to precede it. An open message is reported
    /// as cancelled.
    pub fn report_unfinished_operations(
        &self,
        operation: &Operation,
        filter: FeedFilter,
        clock: Version,
    ) -> Vec<Operation> {
        // Look only at the messages that are dropped, not at all open ones. A user may keep
        // thousands of messages open, and cause a drop with each new one.
        let is_relevant = |stream: &Stream| stream.is_changing() && filter != FeedFilter::default();
        let Some((stream, dropped)) = self.dropped_by(operation, is_relevant) else {
            return Vec::new();
        };
        let cancelled = |entry: &Entry| {
            let mut record = self.record_of(entry, Offset::MAX);
            let cancelled = Some(MessageState::Cancelled);
            record.message = record.message.in_state(cancelled, record.message.body());
            record.revision = record.revision.max(record.version).next();
            record
        };
        let report = |entry: &Entry| {
            let record = entry.is_open().then(|| cancelled(entry));
            let event = FeedEvent {
                stream: stream.clone(),
                at: self.next_version(clock),
                kind: EventKind::Changed(record.or_else(|| self.record_of_reactions(entry))?),
            };
            let consumers = filter.consumers(&event);
            (!consumers.is_empty())
                .then(|| Reported::new(Operation::Barrier, event, consumers).into())
        };
        dropped.filter_map(report).collect()
    }

    /// Returns a stored message with its changes up to an offset. Its position is in the epoch that
    /// appended it.
    pub(super) fn record_of(&self, entry: &Entry, through: Offset) -> MessageRecord {
        let position = self.history().operation(entry.offset);
        MessageRecord {
            message: entry.as_of(through),
            position: position.unwrap_or_else(|| self.history().position(entry.offset)),
            version: entry.version,
            revision: entry.version_as_of(through),
            reactions: entry.reactions_as_of(through),
            cause: None,
        }
    }

    // ---- redaction ------------------------------------------------------------------------------

    /// Returns the offset of a tombstone with this key, if that covers a message.
    fn covering_tombstone_offset(
        &self,
        stream: &StreamKey,
        key: &Key,
        record: &MessageRecord,
    ) -> Option<Offset> {
        let tombstone = self.keyed(stream, key)?;
        (record.version <= tombstone.version).then(|| self.keyed_offset(stream, key))
    }

    /// Returns the offset of the first tombstone of its stream that removes or deletes a message.
    pub(super) fn erased_at(&self, stream: &StreamKey, record: &MessageRecord) -> Option<Offset> {
        if self.tombstone_count() == 0 {
            return None;
        }
        let message = &record.message;
        let keys = [
            Key::Messages,
            Key::MessagesFrom(message.sender()),
            Key::Message(MessageName::new(message.from(), message.id())),
        ];
        keys.iter()
            .filter_map(|key| self.covering_tombstone_offset(stream, key, record))
            .min()
    }

    /// Returns an event without the text and the reactions that a tombstone of this replica has
    /// removed.
    pub(super) fn redacted(&self, event: &Arc<FeedEvent>) -> Arc<FeedEvent> {
        let (stream, Some(record)) = (
            &event.stream,
            event.record().filter(|_| self.tombstone_count() > 0),
        ) else {
            return Arc::clone(event);
        };
        if self.erased_at(stream, record).is_some() {
            return without_text(event);
        }
        let reactions = self.visible_reactions(stream, &record.reactions, |_, _| false);
        let is_erased = |cause: &Message| self.keyed.removes(stream, cause, record.revision);
        let has_erased_cause = record.cause.as_ref().is_some_and(is_erased);
        if reactions.size() == record.reactions.size() && !has_erased_cause {
            return Arc::clone(event);
        }
        Arc::new(event.with_record(|record| {
            record.reactions = reactions;
            if has_erased_cause {
                // The sender of the message must not pay in place of the erased user.
                record.cause = None;
                record.message.set_from_backend();
            }
        }))
    }

    /// Returns the event at an offset as its consumer gets it. `None` if it is gone, or depends on
    /// what is not committed.
    pub fn committed_event(
        &self,
        consumer: Consumer,
        stream: &StreamKey,
        offset: Offset,
        committed: Offset,
        sent: &SenderTombstones,
    ) -> Option<Arc<FeedEvent>> {
        let event = self.feed.event(consumer, stream, offset)?;
        let record = event.record();
        let erased = record.and_then(|record| self.erased_at(stream, record));
        if Some(offset).max(erased) > Some(committed) {
            None
        } else if erased.is_some()
            || record.is_some_and(|record| sent.covers(&record.message, record.version))
        {
            Some(without_text(event))
        } else {
            Some(Arc::clone(event))
        }
    }

    /// Returns the events that a replica may lack if it is complete up to `since`, redacted: all,
    /// or those that follow `after`. Among them are older events that have lost their text, because
    /// the tombstone of that delete may be expired.
    pub fn feed_entries(
        &self,
        since: Offset,
        after: Option<&FeedEntry>,
    ) -> impl Iterator<Item = FeedEntry> + use<'_> {
        let redacted = self.feed.entries(after).map(|entry| FeedEntry {
            event: self.redacted(&entry.event),
            ..entry
        });
        redacted.filter(move |entry| {
            let record = entry.event.record();
            entry.offset > since || record.is_some_and(|record| record.message.is_deleted())
        })
    }

    /// Redacts the stored events themselves, because tombstones are about to be expired.
    pub(super) fn redact_feed(&mut self) {
        let redacted = self.feed_entries(Offset::MAX, None).collect();
        self.feed.extend(redacted);
    }

    /// Updates the events of the messages that a new tombstone spares, so that they have the same
    /// new version as these messages; see [`Operation::Put`].
    pub(super) fn spare_events(&mut self, tombstone: &KeyedEntry, through: Offset) {
        let version = tombstone.state.version;
        for consumer in Consumer::ALL {
            let lane = self.feed.lane(consumer, &tombstone.stream).into_iter();
            let spare = |(&offset, event): (&Offset, &Arc<FeedEvent>)| {
                // The tombstone takes off all reactions up to its version, also those after
                // `through`.
                let record = event
                    .record()
                    .filter(|record| !record.message.is_reaction())?;
                let is_new = |at: Position| {
                    at.offset > through && self.history().operation(at.offset) == Some(at)
                };
                let is_covered =
                    tombstone.key.applies_to(&record.message) && record.version <= version;
                (is_covered && is_new(record.position)).then(|| FeedEntry {
                    consumer,
                    offset,
                    event: Arc::new(event.with_record(|record| record.version = version.next())),
                })
            };
            let later = lane.flat_map(|lane| lane.range(through + 1..));
            let spared: Vec<_> = later.filter_map(spare).collect();
            self.feed.extend(spared);
        }
    }
}

fn without_text(event: &FeedEvent) -> Arc<FeedEvent> {
    Arc::new(event.with_record(MessageRecord::delete))
}
