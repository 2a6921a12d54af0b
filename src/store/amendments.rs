//! *Amendments:* edits and deletes of messages that have left their stream and are only in the
//! archive.
//!
//! There is no stored message to change, so an amendment exists only as an event of the feed. (A
//! delete also leaves a mark.) The event goes to the archive and to the webhook, and stays for a
//! while for the readers of its stream. While it stays, it counts in its sender's share of the
//! memory.

use indexmap::IndexMap;

use super::feed::Lane;
use super::feed_event::{Consumer, EventKind, FeedEvent, FeedFilter, MessageRecord};
use super::history::Offset;
use super::keyed::{Key, KeyedEntry, MessageName, Versioned};
use super::limits::{USER_MESSAGES_MIN, share};
use super::log::PartitionLog;
use super::message::{Message, MessageKey};
use super::meta::{ChangeKind, MessageState};
use super::operation::{Operation, Reported};
use super::sent::SentMarks;
use super::stream::Entry;
use super::version::Version;
use crate::config::WebhookEvent;
use crate::error::Outcome;
use crate::id::StreamKey;

/// Maximum number of amendments that a stream keeps for its readers. It bounds the work of a
/// delivery, which reads all amendments of the stream.
const AMENDMENTS_MAX: usize = 256;

impl PartitionLog {
    /// Returns the name of the message that an edit or a delete is about, if the stream does not
    /// have that message. The caller then has to look for it in the archive.
    pub(crate) fn absent_target(&self, key: &StreamKey, change: &Message) -> Option<MessageName> {
        let (kind, from, id) = change.target()?;
        let is_here =
            || (self.stream(key)).is_some_and(|stream| stream.named(from, id).next().is_some());
        (matches!(kind, ChangeKind::Edit | ChangeKind::Delete) && !is_here())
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

    /// Checks whether an archived message may get an edit or a delete. The result may have
    /// `bytes_max` bytes.
    ///
    /// # Errors
    /// [`Outcome::NotFound`] if the message is deleted or removed, [`Outcome::TooLarge`], and the
    /// errors of a full node or a full share.
    pub(crate) fn admit_amendment(
        &self,
        stream: &StreamKey,
        (target, change): (&MessageRecord, &Message),
        sent: &SentMarks,
        bytes_max: usize,
    ) -> Result<(), Outcome> {
        if target.message.is_deleted()
            || self.erased_at(stream, target).is_some()
            || sent.covers(&target.message, target.version)
        {
            Err(Outcome::NotFound)
        } else if change.deletes() {
            self.admit_mark(stream, &target.message, change)
        } else if target.message.meta_and_body().0.text_bytes() + change.body_len() > bytes_max {
            Err(Outcome::TooLarge)
        } else {
            self.budget.check_fits(change.charge())
        }
    }

    /// Checks whether a user's edit stays within `user_percent` of the amendments that a stream
    /// keeps. A user can edit a message any number of times, and would push out the amendments of
    /// all other users. Deletes are not limited: a message can be deleted only once, and a delete
    /// must not have to wait until older amendments expire.
    ///
    /// # Errors
    /// [`Outcome::RateLimited`] until the user's earlier amendments have gone.
    pub(crate) fn admit_among_amendments(
        &self,
        stream: &StreamKey,
        change: &Message,
        user_percent: u8,
    ) -> Result<(), Outcome> {
        let own_max = share(AMENDMENTS_MAX, user_percent).max(USER_MESSAGES_MIN);
        if change.deletes() || change.is_of_backend() || own_max >= AMENDMENTS_MAX {
            return Ok(());
        }
        let events = self.amendments(stream).into_iter().flat_map(Lane::values);
        let records = events.filter_map(|event| event.record());
        let own = records.filter(|record| record.message.author == change.author);
        if own.count() < own_max {
            Ok(())
        } else {
            Err(Outcome::RateLimited)
        }
    }

    /// Returns the operation that applies an edit or a delete with this key to an archived message.
    pub(crate) fn amend_operation(
        stream: &StreamKey,
        (target, change): (&MessageRecord, &Message),
        key: MessageKey,
        version: Version,
        filter: FeedFilter,
    ) -> Operation {
        // The amendment must win over every earlier state of the message, even if this node's clock
        // is behind.
        let version = version.max(target.version.max(target.revision).next());
        let old = &target.message;
        let (mut message, operation) = if change.deletes() {
            let name = Key::Message(MessageName::new(old.from(), old.id()));
            let mark = Self::put_operation(stream, name, Versioned::removed(version));
            (old.deleted(), mark)
        } else {
            let edited = old.in_state(Some(MessageState::Edited), change.body());
            (edited, Operation::Barrier)
        };
        message.author = change.author;
        let event = FeedEvent {
            stream: stream.clone(),
            at: version,
            kind: EventKind::Changed(MessageRecord {
                message,
                revision: version,
                ..*target
            }),
        };
        let mut consumers = filter.consumers(WebhookEvent::Changed);
        consumers.push(Consumer::Readers);
        let mut report = Reported::new(operation, event, consumers);
        report.key = Some(key);
        report.into()
    }

    /// Returns the amendments that the readers of a stream can get.
    pub fn amendments(&self, key: &StreamKey) -> Option<&Lane> {
        self.feed.lane(Consumer::Readers, key)
    }

    /// Returns the operation that drops the oldest quarter of a stream's amendments, if the stream
    /// has the maximum number. It has to precede the next amendment.
    pub(crate) fn limit_amendments_operation(&self, key: &StreamKey) -> Option<Operation> {
        let lane = self
            .amendments(key)
            .filter(|lane| lane.len() >= AMENDMENTS_MAX)?;
        Some(Operation::Settle {
            consumer: Consumer::Readers,
            stream: key.clone(),
            offsets: lane.keys().copied().take(AMENDMENTS_MAX / 4).collect(),
        })
    }

    /// Removes the amendments of the messages that a mark removes. Readers no longer get these
    /// amendments, so they should not fill the shares of their senders.
    pub(super) fn remove_covered_amendments(&mut self, mark: &KeyedEntry) {
        let key = &mark.stream;
        let is_covered = |record: &MessageRecord| {
            mark.key.is_about(&record.message) && record.version <= mark.state.version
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

    /// Returns the latest state of each message that was amended after `after` and up to `through`,
    /// with the offset of its last amendment.
    pub(super) fn amended(
        &self,
        amendments: Option<&Lane>,
        after: Offset,
        through: Offset,
    ) -> Vec<(Offset, Entry)> {
        let Some((lane, (_, first))) =
            amendments.and_then(|lane| Some((lane, lane.range(after + 1..).next()?)))
        else {
            return Vec::new();
        };
        let key = &first.stream;
        // A reader gets a restored message from its stream, and a removed one not at all.
        let all = last_states(lane, through)
            .into_iter()
            .filter(|(offset, record)| {
                *offset > after
                    && self.stored(key, record).is_none()
                    && !self.keyed.removes(key, &record.message, record.version)
            });
        let entry = |(offset, record): (_, MessageRecord)| {
            let is_deleted = self.erased_at(key, &record).is_some_and(|at| at <= through);
            let message = if is_deleted {
                record.message.deleted()
            } else {
                record.message
            };
            (
                offset,
                Entry::new(record.position.offset, 0, message, record.version, false),
            )
        };
        all.map(entry).collect()
    }
}

/// Returns the latest state of each message that was amended up to an offset, by the offset of its
/// last amendment.
fn last_states(lane: &Lane, through: Offset) -> Vec<(Offset, MessageRecord)> {
    let mut states = IndexMap::new();
    for (offset, record) in lane
        .range(..=through)
        .rev()
        .filter_map(|(at, event)| Some((*at, event.record()?)))
    {
        let state = states.entry((record.message.from(), record.message.id()));
        state
            .or_insert_with(|| (offset, record.clone()))
            .1
            .update(record);
    }
    states.into_values().rev().collect()
}
