//! Feed events and their consumers. See "The event feed" in `docs/internals/data-model.md`.

use std::sync::Arc;

use ringpost_common::config::WebhookEvent;
use ringpost_common::id::{StreamKey, UserId};
use serde::{Deserialize, Serialize};

use super::budget::BacklogShare;
use super::limits::{Author, EVENT_BYTES, name_heap_bytes};
use super::member::Permissions;
use super::message::Message;
use super::row::{Key, MessageName};
use super::version::Version;
use crate::model::archive::RoomImage;
use crate::model::record::MessageRecord;
use crate::model::row::Row;
use crate::model::row::Value;
use ringpost_replication::Position;

/// A destination for feed events. Each consumer progresses independently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Consumer {
    Webhook,
    Archive,
}

impl Consumer {
    /// All consumers, in declaration order.
    pub const ALL: [Self; 2] = [Self::Webhook, Self::Archive];

    /// Returns whether the consumer's pending events are the *backlog*, which is bounded by
    /// rejecting writes, and never by dropping events.
    pub fn has_backlog(self) -> bool {
        self == Self::Archive
    }
}

/// Selects the events that an owner adds to the feed. The default selects none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FeedFilter {
    /// One bit for each [`WebhookEvent`].
    webhook: u16,
    has_archive: bool,
}

impl FeedFilter {
    /// Selects the given webhook events, plus those that the archive needs if there is one.
    pub fn new(webhook: &[WebhookEvent], has_archive: bool) -> Self {
        let webhook = webhook
            .iter()
            .fold(0, |bits, event| bits | 1 << *event as u16);
        Self {
            webhook,
            has_archive,
        }
    }

    /// Returns whether the webhook subscribes to `event`.
    pub fn posts(self, event: WebhookEvent) -> bool {
        self.webhook & 1 << event as u16 != 0
    }

    /// Returns whether this node is configured to deliver events to `consumer`.
    pub fn serves(self, consumer: Consumer) -> bool {
        match consumer {
            Consumer::Webhook => self.webhook != 0,
            Consumer::Archive => self.has_archive,
        }
    }

    /// Returns the filter for restored messages, which go to the archive but not to the webhook.
    #[must_use]
    pub fn for_restore(self) -> Self {
        Self { webhook: 0, ..self }
    }

    pub(crate) fn consumers(self, event: &FeedEvent) -> Vec<Consumer> {
        use WebhookEvent::{Changed, Message, Removed};
        let Some(name) = event.name() else {
            return Vec::from_iter(self.has_archive.then_some(Consumer::Archive));
        };
        let is_archived = self.has_archive && matches!(name, Message | Changed | Removed);
        // The webhook receives individual reactions instead of the resulting message.
        let is_result = event.record().is_some_and(|record| record.cause.is_some());
        let webhook = (self.posts(name) && !is_result).then_some(Consumer::Webhook);
        let archive = is_archived.then_some(Consumer::Archive);
        webhook.into_iter().chain(archive).collect()
    }
}

/// An event in a stream. It is self-contained, because its message may be dropped before the event
/// is delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeedEvent {
    pub stream: StreamKey,
    /// The owner's clock at the time of the event.
    pub at: Version,
    pub kind: EventKind,
}

/// The details of a [`FeedEvent`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventKind {
    /// A message was accepted. The archive also receives this when a restore moves a message.
    Message(MessageRecord),
    /// A message was edited, deleted, completed or canceled. The archive also receives this for
    /// reactions.
    Changed(MessageRecord),
    /// A reaction was added or removed. The record describes the change rather than its target.
    Reacted(MessageRecord),
    /// Some users did not read this message in time. A consumer receives one
    /// [part](FeedEvent::part) per user.
    Unread {
        /// Never empty.
        users: Arc<[UnreadCount]>,
        record: MessageRecord,
    },
    /// A membership was added or changed, or was removed if `permissions` is `None`.
    Member {
        user: UserId,
        permissions: Option<Permissions>,
        version: Version,
    },
    /// A member's read position advanced.
    Read { user: UserId, position: Position },
    /// A tombstone removed messages up to its version. `key` is [`Key::Messages`],
    /// [`Key::MessagesFrom`] or [`Key::Sent`].
    Removed { key: Key, version: Version },
    /// Events were dropped without being delivered.
    Gap(Gap),
    /// The state of some rows, for the archive. Each has the offset at which it took that state.
    Rows(Arc<[Row]>),
    /// A room that is about to be passivated, for the archive.
    Saved(Arc<RoomImage>),
}

/// A user's number of unread messages in a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreadCount {
    pub user: UserId,
    pub count: u32,
    /// Whether the user has an unread mention that no earlier event reported.
    pub is_mentioned: bool,
}

impl UnreadCount {
    /// Returns the memory usage, in bytes.
    fn size(&self) -> usize {
        size_of::<Self>() + name_heap_bytes(self.user.as_str())
    }
}

/// The account that an event is attributed to when the feed is full or its consumer is slow. Like
/// an [`Author`], it is meaningful only on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FeedAccount {
    /// A user's clients, or all anonymous clients from one address.
    Client(Author),
    /// Backends that send on this user's behalf. Each user has a separate account, because a
    /// backend may be relaying user input.
    BackendAs(Author),
    /// Backends that change members or remove messages. Gap events also use this account.
    Backend,
}

/// Events that a consumer will never receive. The first one occurred at [`FeedEvent::at`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gap {
    /// The number of dropped events, which is at least 1.
    pub count: u64,
    /// The time of the last dropped event.
    pub until: Version,
    /// Whether some of the events belonged to other streams.
    pub has_other_streams: bool,
    /// The message, if the gap replaces a single event about a message.
    pub message: Option<MessageName>,
}

impl FeedEvent {
    /// Returns the event's type, as named in the configuration and in webhook requests. Returns
    /// `None` for the events that only the archive receives.
    pub fn name(&self) -> Option<WebhookEvent> {
        Some(match self.kind {
            EventKind::Message(_) => WebhookEvent::Message,
            EventKind::Changed(_) => WebhookEvent::Changed,
            EventKind::Reacted(_) => WebhookEvent::Reacted,
            EventKind::Unread { .. } => WebhookEvent::Unread,
            EventKind::Member { .. } => WebhookEvent::Member,
            EventKind::Read { .. } => WebhookEvent::Read,
            EventKind::Removed { .. } => WebhookEvent::Removed,
            EventKind::Gap(_) => WebhookEvent::Gap,
            EventKind::Rows(_) | EventKind::Saved(_) => return None,
        })
    }

    /// Returns the message that the event is about.
    pub fn record(&self) -> Option<&MessageRecord> {
        match &self.kind {
            EventKind::Message(record)
            | EventKind::Changed(record)
            | EventKind::Reacted(record)
            | EventKind::Unread { record, .. } => Some(record),
            _ => None,
        }
    }

    /// Returns the account that caused the event. A message event is attributed to the message's
    /// sender, who controls its size, unless a reaction caused it.
    pub fn account(&self) -> FeedAccount {
        match (
            self.record().map(MessageRecord::charged_message),
            &self.kind,
        ) {
            (Some(message), _) if message.is_from_backend() => {
                FeedAccount::BackendAs(Author::user(message.from()))
            }
            (Some(message), _) => FeedAccount::Client(message.author),
            (None, EventKind::Read { user, .. }) => {
                FeedAccount::Client(Author::user(user.as_str()))
            }
            (None, _) => FeedAccount::Backend,
        }
    }

    /// Returns the users in an `unread` event, or an empty slice for other events.
    pub fn unread_by(&self) -> &[UnreadCount] {
        match &self.kind {
            EventKind::Unread { users, .. } => users,
            _ => &[],
        }
    }

    /// Returns the number of events that this one expands to on delivery: one per user for an
    /// `unread` event, and otherwise one.
    pub fn parts(&self) -> usize {
        self.unread_by().len().max(1)
    }

    /// Returns one of the expanded events, without copying the text. `index` must be less than
    /// [`Self::parts`].
    pub fn part(self: &Arc<Self>, index: usize) -> Arc<Self> {
        match &self.kind {
            EventKind::Unread { users, record } if users.len() > 1 => Arc::new(Self {
                stream: self.stream.clone(),
                at: self.at,
                kind: EventKind::Unread {
                    users: [users[index].clone()].into(),
                    record: record.clone(),
                },
            }),
            _ => Arc::clone(self),
        }
    }

    /// Returns a copy of the event with `change` applied to its record, if it has one.
    #[must_use]
    pub(crate) fn with_record(&self, change: impl FnOnce(&mut MessageRecord)) -> Self {
        let mut event = self.clone();
        if let EventKind::Message(record)
        | EventKind::Changed(record)
        | EventKind::Reacted(record)
        | EventKind::Unread { record, .. } = &mut event.kind
        {
            change(record);
        }
        event
    }

    /// Returns the event's stream, or `None` if the event also affects other streams.
    pub fn only_stream(&self) -> Option<&StreamKey> {
        match &self.kind {
            EventKind::Removed { key: Key::Sent, .. } => None,
            EventKind::Gap(gap) if gap.has_other_streams => None,
            _ => Some(&self.stream),
        }
    }

    /// Returns the sender, if the event reports the removal of one sender's messages.
    pub fn removed_sender(&self) -> Option<&str> {
        match &self.kind {
            EventKind::Removed { key: Key::Sent, .. } => Some(self.stream.as_str()),
            EventKind::Removed {
                key: Key::MessagesFrom(sender),
                ..
            } => Some(sender.as_str()),
            _ => None,
        }
    }

    /// Returns the shares of the [backlog](Consumer::has_backlog) that the event counts toward.
    pub(crate) fn backlog_shares(&self) -> impl Iterator<Item = BacklogShare> + use<> {
        let user = match &self.kind {
            EventKind::Rows(rows) => match &**rows {
                [
                    Row {
                        key: Key::Member(user),
                        ..
                    },
                ] => Some(user.as_str()),
                _ => None,
            },
            _ => self.record().map(|record| record.charged_message().from()),
        };
        BacklogShare::of(self.stream.as_str(), user)
    }

    /// Returns whether the event removes messages or members, or deletes a message.
    pub fn is_removal(&self) -> bool {
        match &self.kind {
            EventKind::Removed { .. } => true,
            EventKind::Changed(record) => record.message.is_deleted(),
            EventKind::Rows(rows) => rows
                .iter()
                .any(|row| matches!(row.state.value, Value::Removed | Value::Leaving)),
            _ => false,
        }
    }

    /// Returns whether a consumer's event may be replaced with a gap. Deletes, removals, gaps and
    /// the [backlog](Consumer::has_backlog) may not.
    pub fn is_expendable(&self, consumer: Consumer) -> bool {
        match &self.kind {
            _ if consumer.has_backlog() => false,
            EventKind::Message(_)
            | EventKind::Reacted(_)
            | EventKind::Unread { .. }
            | EventKind::Read { .. } => true,
            EventKind::Changed(record) => !record.message.is_deleted(),
            EventKind::Member { permissions, .. } => permissions.is_some(),
            EventKind::Removed { .. }
            | EventKind::Gap(_)
            | EventKind::Rows(_)
            | EventKind::Saved(_) => false,
        }
    }

    /// Returns the memory usage in bytes, including text that may be shared with a stored message.
    pub fn size(&self) -> usize {
        let text = self.record().map_or(0, |record| {
            record.message.size()
                + record.reactions.size()
                + record.cause.as_ref().map_or(0, Message::size)
        });
        let users: usize = self.unread_by().iter().map(UnreadCount::size).sum();
        let rows = match &self.kind {
            EventKind::Rows(rows) => rows.iter().map(Row::size).sum(),
            EventKind::Saved(image) => image.size(),
            _ => 0,
        };
        EVENT_BYTES + self.stream.as_str().len() + text + users + rows
    }

    /// Returns a copy in which the message is deleted.
    pub(crate) fn without_text(&self) -> Arc<Self> {
        Arc::new(self.with_record(|record| {
            // Replicas may or may not have redacted the cause already, and must agree either way.
            record.remove_cause();
            record.delete();
        }))
    }
}
