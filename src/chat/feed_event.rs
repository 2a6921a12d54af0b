//! Feed events and their consumers. See "The event feed" in `docs/concepts/data-model.md`.

use std::sync::Arc;

use ringpost_base::config::WebhookEvent;
use ringpost_base::id::{StreamKey, UserId};

use super::history::{Offset, Position};
use super::keyed::{Key, MessageName};
use super::limits::{Author, EVENT_BYTES, Millis, name_heap_bytes};
use super::member::Permissions;
use super::message::Message;
use super::reactions::Reactions;
use super::version::Version;

/// A receiver of the feed's events. Each takes them at its own pace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Consumer {
    Webhook,
    Archive,
    /// The readers of the stream. They get only the changes of archived messages from the feed. All
    /// other changes are stored with their message.
    Readers,
}

impl Consumer {
    /// All consumers, in the order of their declaration.
    pub const ALL: [Self; 3] = [Self::Webhook, Self::Archive, Self::Readers];
}

/// Says which events an owner adds to the feed. The default adds none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FeedFilter {
    /// One bit for each [`WebhookEvent`].
    webhook: u16,
    has_archive: bool,
}

impl FeedFilter {
    /// Selects these events for the webhook, and those that an archive needs.
    pub fn new(webhook: &[WebhookEvent], has_archive: bool) -> Self {
        let webhook = webhook
            .iter()
            .fold(0, |bits, event| bits | 1 << *event as u16);
        Self {
            webhook,
            has_archive,
        }
    }

    /// Returns true if the webhook gets these events.
    pub fn posts(self, event: WebhookEvent) -> bool {
        self.webhook & 1 << event as u16 != 0
    }

    /// Returns true if the node takes the events of this consumer.
    pub fn serves(self, consumer: Consumer) -> bool {
        match consumer {
            Consumer::Webhook => self.webhook != 0,
            Consumer::Archive => self.has_archive,
            Consumer::Readers => false,
        }
    }

    /// Returns the filter for a restore. The archive gets restored messages, but the webhook does
    /// not.
    #[must_use]
    pub fn for_restore(self) -> Self {
        Self { webhook: 0, ..self }
    }

    /// Returns the consumers of an event.
    pub(super) fn consumers(self, event: &FeedEvent) -> Vec<Consumer> {
        use WebhookEvent::{Changed, Message, Removed};
        let name = event.name();
        let is_archived = self.has_archive && matches!(name, Message | Changed | Removed);
        // The webhook gets each reaction by itself, and not the message that results.
        let is_result = event.record().is_some_and(|record| record.cause.is_some());
        let webhook = (self.posts(name) && !is_result).then_some(Consumer::Webhook);
        let archive = is_archived.then_some(Consumer::Archive);
        webhook.into_iter().chain(archive).collect()
    }
}

/// A message outside of its stream: in an event, or in the archive.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageRecord {
    /// The message with all its changes up to `revision`.
    pub message: Message,
    pub position: Position,
    /// The version with which it was accepted.
    pub version: Version,
    /// The version of its last change, or 0.
    pub revision: Version,
    /// Its reactions at `revision`.
    pub reactions: Reactions,
    /// The last reaction, if the record was made only because of reactions.
    pub cause: Option<Message>,
}

/// Orders the messages of a stream in the archive. Offsets alone cannot: they start over with a
/// cluster that has lost its data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SortKey {
    pub version: Version,
    pub offset: Offset,
}

impl MessageRecord {
    /// Describes a message that has had no change.
    pub fn new(message: Message, position: Position, version: Version) -> Self {
        Self {
            message,
            position,
            version,
            revision: Version::default(),
            reactions: Reactions::NONE,
            cause: None,
        }
    }

    /// Returns the message with what a reader sees of its reactions.
    pub fn shown(&self, reader: Option<&UserId>) -> Message {
        self.message.clone().with_reactions(&self.reactions, reader)
    }

    /// Takes away all that a delete takes.
    pub(super) fn delete(&mut self) {
        (self.message, self.reactions, self.cause) =
            (self.message.deleted(), Reactions::NONE, None);
    }

    /// Returns the message or the change whose sender pays for this record.
    pub(super) fn charged_message(&self) -> &Message {
        self.cause.as_ref().unwrap_or(&self.message)
    }

    /// Returns the key by which the archive orders the message.
    pub fn sort_key(&self) -> SortKey {
        SortKey {
            version: self.version,
            offset: self.position.offset,
        }
    }

    /// Returns true if `other` is a record of the same message; both must be from one stream. The
    /// versions may differ, because a sender may have repeated the message after a loss. If they
    /// differ by `dedupe_ms` or more, the sender has used the ID for a new message.
    pub fn is_same(&self, other: &Self, dedupe_ms: Millis) -> bool {
        let own = &self.message;
        let theirs = &other.message;
        (own.from(), own.id()) == (theirs.from(), theirs.id())
            && self.version.is_within(dedupe_ms, other.version)
    }

    /// Takes the text and the reactions of another record of the same message, if that record has a
    /// later state. Returns true if it did. A deleted message stays deleted.
    pub fn update(&mut self, other: &Self) -> bool {
        let state = |record: &Self| (record.message.is_deleted(), record.revision);
        let is_later = state(other) > state(self);
        if is_later {
            (self.message, self.revision) = (other.message.clone(), other.revision);
            self.reactions = other.reactions.clone();
        }
        is_later
    }
}

/// Something that has happened in a stream. The event has all data that a consumer needs, because
/// its message may be dropped before the event is delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FeedEvent {
    pub stream: StreamKey,
    /// The owner's clock when it happened.
    pub at: Version,
    pub kind: EventKind,
}

/// The details of a [`FeedEvent`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventKind {
    /// A message was accepted. The archive also gets this when a restore gives it another position.
    Message(MessageRecord),
    /// A message was edited, deleted, completed or cancelled. The archive also gets this for
    /// reactions.
    Changed(MessageRecord),
    /// A reaction was turned on or off. The record is that of the change, not of its target.
    Reacted(MessageRecord),
    /// Users have not read this message in time. A consumer gets one [part](FeedEvent::part) for
    /// each of them.
    Unread {
        /// At least one.
        users: Arc<[UnreadCount]>,
        record: MessageRecord,
    },
    /// A membership has begun or changed. Without permissions it has ended.
    Member {
        user: UserId,
        permissions: Option<Permissions>,
        version: Version,
    },
    /// A member has moved its read position.
    Read { user: UserId, position: Position },
    /// A tombstone has removed messages up to its version. `key` is [`Key::Messages`],
    /// [`Key::MessagesFrom`] or [`Key::Sent`].
    Removed { key: Key, version: Version },
    /// Events were dropped without being delivered.
    Gap(Gap),
}

/// A user, and the number of its unread messages in a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreadCount {
    pub user: UserId,
    pub count: u32,
    /// An unread message mentions the user, and no earlier event has said so.
    pub is_mentioned: bool,
}

impl UnreadCount {
    /// Returns the memory that it takes, in bytes.
    fn size(&self) -> usize {
        size_of::<Self>() + name_heap_bytes(self.user.as_str())
    }
}

/// The account in which an event counts when the feed is full, or its consumer is slow. It has a
/// hash with a random key, so it means nothing on other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum FeedAccount {
    /// The clients of a user, or the anonymous clients of an address.
    Client(Author),
    /// Backends that send in this user's name. A backend may pass on what a user has written, so
    /// each name has its own account.
    BackendAs(Author),
    /// Backends that change members or remove messages. Gaps count here, too.
    Backend,
}

/// Events that a consumer will never get. The first of them happened at [`FeedEvent::at`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Gap {
    /// Their number, at least 1.
    pub count: u64,
    /// When the last of them happened.
    pub until: Version,
    /// Some of them were in other streams.
    pub has_other_streams: bool,
    /// The message, if the gap replaces a single event about a message.
    pub message: Option<MessageName>,
}

impl FeedEvent {
    /// Returns the name by which settings and requests know the event.
    pub fn name(&self) -> WebhookEvent {
        match self.kind {
            EventKind::Message(_) => WebhookEvent::Message,
            EventKind::Changed(_) => WebhookEvent::Changed,
            EventKind::Reacted(_) => WebhookEvent::Reacted,
            EventKind::Unread { .. } => WebhookEvent::Unread,
            EventKind::Member { .. } => WebhookEvent::Member,
            EventKind::Read { .. } => WebhookEvent::Read,
            EventKind::Removed { .. } => WebhookEvent::Removed,
            EventKind::Gap(_) => WebhookEvent::Gap,
        }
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

    /// Returns the account of whoever has caused the event. An event about a message counts for the
    /// message's sender, who has chosen its size, unless a reaction has caused it.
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

    /// Returns the users of an `unread`. Other events have none.
    pub fn unread_by(&self) -> &[UnreadCount] {
        match &self.kind {
            EventKind::Unread { users, .. } => users,
            _ => &[],
        }
    }

    /// Returns the number of events that a consumer gets for this one: one for each user of an
    /// `unread`, and otherwise one.
    pub fn parts(&self) -> usize {
        self.unread_by().len().max(1)
    }

    /// Returns one of the events that a consumer gets. It shares the text. Panics unless `index` is
    /// below [`Self::parts`].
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

    /// Returns a copy of the event in which `change` has changed the message.
    #[must_use]
    pub(super) fn with_record(&self, change: impl FnOnce(&mut MessageRecord)) -> Self {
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

    /// Returns the event's stream, unless it is also about others.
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

    /// Returns true if the event may be dropped for lack of memory. Events that report a delete, a
    /// removal or a gap may not.
    pub fn is_expendable(&self) -> bool {
        match &self.kind {
            EventKind::Message(_)
            | EventKind::Reacted(_)
            | EventKind::Unread { .. }
            | EventKind::Read { .. } => true,
            EventKind::Changed(record) => !record.message.is_deleted(),
            EventKind::Member { permissions, .. } => permissions.is_some(),
            EventKind::Removed { .. } | EventKind::Gap(_) => false,
        }
    }

    /// Returns the memory that the event takes, in bytes. That includes its text, which a stored
    /// message may share.
    pub fn size(&self) -> usize {
        let text = self.record().map_or(0, |record| {
            record.message.size()
                + record.reactions.size()
                + record.cause.as_ref().map_or(0, Message::size)
        });
        let users: usize = self.unread_by().iter().map(UnreadCount::size).sum();
        EVENT_BYTES + self.stream.as_str().len() + text + users
    }
}
